//! Shutdowns of the whole cluster and of one host, with real guests.

use std::time::Duration;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::{Cluster, Options};

const SOON: Duration = Duration::from_secs(40);
const REFUSED: i32 = 1;
const USAGE: i32 = 2;
const CONFLICT: i32 = 4;

#[tokio::test]
async fn guests_keep_their_memory_through_shutdowns() -> Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    let mut watches = Vec::new();
    for name in ["db", "web", "idle"] {
        watches.push(cluster.run(&cluster.guest(name)?).await?);
    }
    cluster.bell().text(&["vm", "set", "web", "--after", "db"]).await?;
    cluster.bell().text(&["vm", "pause", "idle"]).await?;
    whole_cluster(&mut cluster).await?;
    cluster.bell().text(&["vm", "resume", "idle"]).await?;
    leading_host(&mut cluster).await?;
    for watch in &watches {
        watch.ticks_on(SOON).await?;
        watch.check()?;
        ensure!(watch.record().boots() == 1, "a guest has rebooted");
    }
    drop(watches);
    cluster.finish()
}

async fn whole_cluster(cluster: &mut Cluster) -> Result<()> {
    let homes = [cluster.home_of("db").await?, cluster.home_of("web").await?];
    let bell = cluster.bell();
    bell.refused(&["cluster", "shutdown"], USAGE, &["--yes"]).await?;
    bell.refused(&["cluster", "shutdown", "-y", "--guest-timeout", "2h"], REFUSED, &["one hour"])
        .await?;
    ensure!(bell.text(&["cluster", "start"]).await?.contains("not shut down"));
    bell.text(&["cluster", "shutdown", "--yes"]).await?;
    bell.refused(&["vm", "restore", "db"], CONFLICT, &["bell cluster start"]).await?;

    cluster.power_off();
    cluster.power_on().await?;
    let status = cluster.bell().text(&["cluster", "status"]).await?;
    ensure!(status.contains("SHUT DOWN") && status.contains("0 of 3 running"), "{status}");
    cluster.bell().text(&["cluster", "start"]).await?;
    ensure!([cluster.home_of("db").await?, cluster.home_of("web").await?] == homes);
    cluster.admin().settled("idle", &["paused"], SOON).await?;
    ensure!(cluster.bell().json(&["cluster", "status"]).await?["shutdown"].is_null());
    Ok(())
}

/// Tests the shutdown policies on the leader's host. The VM `db` can migrate, and `web` may run nowhere else.
async fn leading_host(cluster: &mut Cluster) -> Result<()> {
    let host = cluster.leader().await?;
    let name = cluster.nodes()[host - 1].name.clone();
    for vm in ["db", "web"] {
        if cluster.home_of(vm).await? != host {
            cluster.migrate(vm, host).await?;
        }
    }
    cluster.bell().text(&["vm", "set", "web", "--owner", &name]).await?;
    leave(cluster, host).await?;
    ensure!(cluster.home_of("db").await? == host, "the default policy moved a VM");

    cluster.bell().text(&["cluster", "set", "--host-shutdown", "migrate-or-save"]).await?;
    leave(cluster, host).await?;
    ensure!(cluster.leader().await? != host && cluster.home_of("db").await? != host);
    ensure!(cluster.admin().vm("web").await?.state_file.is_some(), "web was not saved");
    cluster.node(host).power_off();
    cluster.node(host).power_on()?;
    cluster.admin().node_is(&name, "online", SOON).await?;
    cluster.admin().settled("web", &["running"], SOON).await.map(drop)
}

/// Runs `bellwether-agent leave`, as `bellwether-leave.service` does when a host shuts down. The host stays powered on.
async fn leave(cluster: &Cluster, host: usize) -> Result<()> {
    let node = &cluster.nodes()[host - 1];
    let mut command = tokio::process::Command::new(&cluster.binaries().node()?.agent);
    command.args(["leave", "--timeout-s", "60", "--data-dir"]).arg(node.agent_dir());
    let output = command.arg("--config").arg(node.dir().join("agent.toml")).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
