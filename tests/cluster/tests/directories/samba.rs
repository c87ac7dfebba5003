//! Logins at a Samba Active Directory domain controller, which needs root. The users and groups are in `samba.sh`.

use std::process::Command;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::{Cluster, Server, tool};

use super::{
    administrator, bell, bell_fails, grant, is_session, listens, log_in, write, write_certificate,
};

const PASSWORD: &str = "Domain-password-1";
const TLS_PORT: u16 = 636;

pub async fn check(cluster: &Cluster) -> Result<()> {
    let (ca, password) = (write_certificate(cluster)?, write(cluster, "password", PASSWORD)?);
    let _samba = start_samba(cluster).await?;
    let add = format!(
        "directory add-ldap corp --active-directory --url ldaps://{} --base-dn dc=example,dc=test \
         --ca-file {ca} --bind-dn search@example.test --bind-password-file {password}",
        cluster.spare_address(TLS_PORT)
    );
    bell(cluster, &add).await?;
    // The users are in this group only through two others.
    grant(&administrator(cluster, "samba").await?, "operators@corp", "operator").await?;

    let rest = Rest::new(cluster, 2)?;
    for name in [
        "alice@corp",
        r"WORKS\Alice",
        r"works\alice@corp",
        r"example.test\alice",
        "alice@EXAMPLE.test",
        "alice.smith@other.test",
        "alice.smith@other.test@corp",
    ] {
        is_session(&log_in(&rest, name, PASSWORD).await?, "alice@corp", "operator")?;
    }
    let disabled = ["bob@corp", r"WORKS\bob"];
    let unknown = [r"EXAMPLE\alice", "alice@other.test", r"*\alice", r"WORKS\al*"];
    for name in disabled.into_iter().chain(unknown) {
        let reply = log_in(&rest, name, PASSWORD).await?;
        ensure!(reply.status == 401, "{name}: {reply:?}");
    }
    let found = bell(cluster, r"directory test corp --user WORKS\alice").await?;
    ensure!(found["dn"] == "CN=alice,CN=Users,DC=example,DC=test", "{found}");
    for (line, cause) in [
        ("directory test corp --user bob@corp", "is disabled"),
        (r"role grant viewer --group WORKS\Staff@corp", "write `staff@corp`"),
        ("role grant viewer --user alice.smith@other.test@corp", "write `alice@corp`"),
        ("user logout alice@example.test", "write `alice@corp`"),
    ] {
        bell_fails(cluster, line, cause).await?;
    }

    // All names of an account share its five attempts.
    let names = [r"WORKS\carol", "carol@example.test", "carol.jones@other.test"];
    is_session(&log_in(&rest, names[2], PASSWORD).await?, "carol@corp", "operator")?;
    let passwords = ["wrong"; 5].into_iter().chain([PASSWORD]);
    for (name, password) in names.into_iter().cycle().zip(passwords) {
        let reply = log_in(&rest, name, password).await?;
        ensure!(reply.status == 401, "{name} with `{password}`: {reply:?}");
    }
    Ok(())
}

async fn start_samba(cluster: &Cluster) -> Result<Server> {
    let (address, mut samba) = (cluster.spare_address(TLS_PORT), Command::new(tool("samba")?));
    let script = write(cluster, "samba.sh", include_str!("samba.sh"))?;
    let mut provision = Command::new("sh");
    provision.current_dir(cluster.root()).args([&script, &address.ip().to_string(), PASSWORD]);
    let output = provision.output()?;
    ensure!(output.status.success(), "samba.sh: {}", String::from_utf8_lossy(&output.stderr));
    samba.args(["--foreground", "--no-process-group", "--debug-stdout", "--model=single"]);
    samba.arg("--configfile").arg(cluster.root().join("samba/etc/smb.conf"));
    let server = cluster.spawn_server("samba", samba)?;
    listens(address).await?;
    Ok(server)
}
