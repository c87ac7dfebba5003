//! Logins through LDAP. The users and groups are in `example.ldif`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::rest::{Reply, Rest};
use bellwether_cluster_tests::{Cluster, Server, tool, wait_for};
use serde_json::json;

use super::{
    SOON, administrator, bell, bell_fails, grant, is_session, listens, log_in, write,
    write_certificate,
};

const ENTRIES: &str = include_str!("example.ldif");
const PASSWORD: &str = "ldap-password";
const STARTTLS_PORT: u16 = 1389;
const TLS_PORT: u16 = 1636;
/// A port on which nothing listens.
const CLOSED_PORT: u16 = 1637;

pub async fn check(cluster: &mut Cluster) -> Result<()> {
    let ca = write_certificate(cluster)?;
    let slapd = start_slapd(cluster, ENTRIES).await?;
    add_directories(cluster, &ca).await?;
    let (rest, admin) = (Rest::new(cluster, 2)?, administrator(cluster, "ldap").await?);
    for (group, role) in [
        ("operators@corp", "operator"),
        ("viewers@corp", "viewer"),
        ("unlisted@corp", "viewer"),
        ("admins@corp", "operator"),
        ("cn=admins,ou=it,dc=example@corp", "admin"),
        ("operators@upgraded", "viewer"),
    ] {
        grant(&admin, group, role).await?;
    }

    let alice = log_in(&rest, "ALICE@corp", PASSWORD).await?;
    is_session(&alice, "alice@corp", "operator")?;
    for (user, role) in [
        ("bob(*)@corp", "viewer"),
        ("carol@corp", "viewer"),
        ("dave@corp", "admin"),
        ("alice@upgraded", "viewer"),
    ] {
        is_session(&log_in(&rest, user, PASSWORD).await?, user, role)?;
    }
    for (user, password) in [
        ("alice@corp", ""),
        ("alice@corp", "wrong"),
        ("al*@corp", PASSWORD),
        ("twin@corp", PASSWORD),
    ] {
        let reply = log_in(&rest, user, password).await?;
        ensure!(matches!(reply.status, 400 | 401), "{user} with `{password}`: {reply:?}");
    }
    let namesake = log_in(&rest, "mallory@corp", PASSWORD).await?;
    ensure!(
        matches!(namesake.status, 401 | 403),
        "a group of the same name gave a role: {namesake:?}"
    );
    let found = bell(cluster, "directory test corp --user mallory").await?;
    ensure!(found["groups"] == json!(["cn=admins,ou=lab,dc=example@corp"]), "{found}");
    let shown = bell(cluster, "directory show corp").await?;
    ensure!(shown["ldap"]["bind_password"] == "", "{shown}");
    let kept = admin.send("PUT", "/api/v1/directories/corp", Some(shown)).await?;
    ensure!(kept.status == 200, "the password was not kept: {kept:?}");

    let slapd = disabling_an_account_ends_its_access(cluster, slapd).await?;
    slapd.kill();
    let down = log_in(&rest, "dave@corp", PASSWORD).await?;
    ensure!(down.status != 200 && down.text.contains("cannot be reached"), "{down:?}");
    let password = cluster.user("local", "viewer").await?;
    is_session(&log_in(&rest, "local", &password).await?, "local", "viewer")?;
    let alice = with_secret(&rest, &alice)?;
    ensure!(alice.get("/api/v1/vms").await?.status == 200, "a session ended with the server");
    bell(cluster, "directory remove corp --yes").await?;
    ensure!(alice.get("/api/v1/vms").await?.status == 401, "a session outlived its directory");
    Ok(())
}

/// Returns the server that replaces `slapd`, in which dave is disabled.
async fn disabling_an_account_ends_its_access(
    cluster: &mut Cluster,
    slapd: Server,
) -> Result<Server> {
    let rest = Rest::new(cluster, 1)?;
    let alice = with_secret(&rest, &log_in(&rest, "alice@corp", PASSWORD).await?)?;
    let session = with_secret(&rest, &log_in(&rest, "dave@corp", PASSWORD).await?)?;
    let request = json!({ "name": "script", "role": "viewer" });
    let token = with_secret(&rest, &session.post("/api/v1/tokens", request).await?)?;
    wait_for_reply(&token, 200, "").await?;

    slapd.kill();
    let disabled = "uid: dave\nobjectClass: extensibleObject\nnsAccountLock: TRUE\n";
    let slapd = start_slapd(cluster, &ENTRIES.replace("uid: dave\n", disabled)).await?;
    // A new leader checks the accounts at once, which saves waiting for the next check.
    let leader = cluster.leader().await?;
    cluster.node(leader).kill_controller();
    cluster.node(leader).start_controller()?;
    wait_for_reply(&token, 401, "disabled in the directory").await?;
    wait_for_reply(&session, 401, "was ended").await?;
    wait_for_reply(&alice, 200, "").await?;
    // The rest of the test needs every controller.
    for node in 1..=cluster.nodes().len() {
        let through_node = Rest::new(cluster, node)?;
        let logs_in = async || {
            let reply = log_in(&through_node, "alice@corp", PASSWORD).await?;
            is_session(&reply, "alice@corp", "operator").map(Some)
        };
        wait_for("a login through each controller", SOON, logs_in).await?;
    }
    Ok(slapd)
}

/// A client with the session or the API token that `reply` has given.
fn with_secret(rest: &Rest, reply: &Reply) -> Result<Rest> {
    let secret = reply.json["token"].as_str().with_context(|| format!("no token: {reply:?}"))?;
    Ok(rest.with_token(secret))
}

async fn wait_for_reply(client: &Rest, status: u16, text: &str) -> Result<()> {
    wait_for(&format!("the status {status}"), SOON, async || {
        let reply = client.get("/api/v1/vms").await?;
        ensure!(reply.status == status && reply.text.contains(text), "{reply:?}");
        Ok(Some(()))
    })
    .await
}

/// Starts a server whose database has only these entries.
async fn start_slapd(cluster: &Cluster, entries: &str) -> Result<Server> {
    for name in ["data.mdb", "lock.mdb"] {
        let path = cluster.root().join(name);
        if path.exists() {
            std::fs::remove_file(path)?;
        }
    }
    let config = write(cluster, "slapd.conf", include_str!("slapd.conf"))?;
    let entries = write(cluster, "example.ldif", entries)?;
    let mut load = Command::new(tool("slapadd")?);
    let loaded = load.current_dir(cluster.root()).args(["-f", &config, "-l", &entries]).output()?;
    ensure!(loaded.status.success(), "slapadd: {}", String::from_utf8_lossy(&loaded.stderr));
    let [plain, tls] = [STARTTLS_PORT, TLS_PORT].map(|port| cluster.spare_address(port));
    let mut command = Command::new(tool("slapd")?);
    let urls = format!("ldap://{plain} ldaps://{tls}");
    command.current_dir(cluster.root()).args(["-d", "stats", "-f", &config, "-h", &urls]);
    let server = cluster.spawn_server("slapd", command)?;
    listens(tls).await?;
    Ok(server)
}

async fn add_directories(cluster: &Cluster, ca: &str) -> Result<()> {
    let [plain, tls, closed] =
        [STARTTLS_PORT, TLS_PORT, CLOSED_PORT].map(|port| cluster.spare_address(port));
    let (right, wrong) = (write(cluster, "right", PASSWORD)?, write(cluster, "wrong", "wrong")?);
    let add = |rest: String, ca: &str, password: &str| {
        format!(
            "directory add-ldap {rest} --base-dn dc=example --ca-file {ca} --bind-dn uid=search,dc=example \
             --bind-password-file {password}"
        )
    };
    let other_ca = cluster.ca_file().display().to_string();
    for url in [format!("ldaps://{tls}"), format!("ldap://{plain}")] {
        bell_fails(cluster, &add(format!("corp --url {url}"), &other_ca, &right), "certificate")
            .await?;
    }
    bell_fails(cluster, &add(format!("corp --url ldaps://{tls}"), ca, &wrong), "search account")
        .await?;
    bell(cluster, &add(format!("corp --url ldaps://{closed} --url ldaps://{tls}"), ca, &right))
        .await?;
    bell(cluster, &add(format!("upgraded --url ldap://{plain}"), ca, &right)).await.map(drop)
}
