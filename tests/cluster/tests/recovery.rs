//! Two controllers are lost and the third is recovered from an old database. Then that one is lost too, and the
//! cluster is restored from a backup at another address. No guest restarts.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::Site;
use bellwether_cluster_tests::{Cluster, Options, wait_for};
use tokio::process::Command;

const SOON: Duration = Duration::from_secs(40);

/// Runs `bellwether-controller recover` on node 1, and returns its standard error if it refuses.
async fn recover(cluster: &Cluster, options: &[&str]) -> Result<Option<String>> {
    let mut command = Command::new(&cluster.binaries().controller);
    command.arg("recover").arg("--data-dir").arg(cluster.nodes()[0].controller_dir());
    command.env("BELLWETHER_CONFIG", cluster.bell().config());
    let output = command.args(options).stdin(std::process::Stdio::null()).output().await?;
    Ok((!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned()))
}

async fn refused(cluster: &Cluster, options: &[&str], reason: &str) -> Result<()> {
    let stderr = recover(cluster, options).await?.context("`recover` was not refused")?;
    ensure!(stderr.contains(reason), "{stderr}");
    Ok(())
}

pub async fn recovered(cluster: &Cluster) -> Result<()> {
    wait_for("the recovery to end", SOON, async || {
        let status = cluster.admin().status().await?;
        let recovery = status.recovery.context("the status says nothing of a recovery")?;
        let is_done = recovery.recovered_at_ms > 0 && !recovery.recovering;
        Ok((is_done
            && status.nodes_online as usize == cluster.nodes().len()
            && status.controllers.len() == 1)
            .then_some(()))
    })
    .await
}

/// Replaces a site's only controller with one that is restored from these files in the site's directory.
pub async fn restore_site(site: &mut Site, backup: &str, key: &str) -> Result<()> {
    let root = site.cluster.root().display().to_string();
    let node = site.cluster.node(1);
    node.kill_controller();
    std::fs::remove_dir_all(node.controller_dir())?;
    let line = format!(
        "cluster restore {root}/{backup} --yes --name node1 --data-dir {} --key-file {root}/{key} --address {}",
        node.controller_dir().display(),
        node.address,
    );
    site.bell(&line).await?;
    site.cluster.ensure_running()?;
    recovered(&site.cluster).await
}

async fn exits_as_removed(cluster: &mut Cluster, number: usize) -> Result<()> {
    wait_for("a lost controller to exit", SOON, async || {
        Ok((!cluster.node(number).has_controller()).then_some(()))
    })
    .await?;
    let log = std::fs::read_to_string(cluster.node(number).log("controller"))?;
    ensure!(log.contains("this controller was removed from the cluster"), "{log}");
    Ok(())
}

/// Restores the cluster's configuration from a backup onto node 2, whose controller was removed.
async fn restore(cluster: &mut Cluster, key: &Path) -> Result<()> {
    let (dir, node) = (cluster.node(2).controller_dir(), &cluster.nodes()[1]);
    std::fs::remove_dir_all(&dir)?;
    let line = |key: &Path| {
        let (api, raft, join) = (node.api(), node.raft().port(), node.join_port().port());
        format!(
            "cluster restore {}/configuration --yes --name node2 --data-dir {} --key-file {} --address {} \
             --api-port {} --raft-port {raft} --join-port {join}",
            cluster.storage().display(),
            dir.display(),
            key.display(),
            api.ip(),
            api.port(),
        )
    };
    let wrong = key.with_extension("wrong");
    std::fs::write(&wrong, format!("bwrk1-{}", "a".repeat(52)))?;
    let (bad, good) = (line(&wrong), line(key));
    cluster.bell().refused(&Vec::from_iter(bad.split(' ')), 1, &["another recovery key"]).await?;
    ensure!(!dir.exists(), "a failed restore left a directory");
    cluster.bell().text(&Vec::from_iter(good.split(' '))).await?;
    cluster.node(2).write_controller_toml()?;
    cluster.node(2).start_controller()
}

/// Moves the disk of the VM `idle` while it runs, and again once it is stopped. Returns its disks.
async fn move_and_stop(cluster: &Cluster) -> Result<Vec<String>> {
    let fast = cluster.root().join("fast");
    std::fs::create_dir(&fast)?;
    cluster.bell().text(&["storage", "add", "fast", "--path", &fast.display().to_string()]).await?;
    let to = |storage| ["vm", "disk", "move", "idle", "--all", "--keep-source", "--to", storage];
    cluster.bell().text(&to("fast")).await?;
    cluster.admin().task_done(cluster.admin().stop("idle").await?, SOON).await?;
    cluster.bell().text(&to("default")).await?;
    disks(cluster, "idle").await
}

async fn disks(cluster: &Cluster, vm: &str) -> Result<Vec<String>> {
    let spec = cluster.admin().vm(vm).await?.spec.context("the VM has no specification")?;
    Ok(spec.disks.into_iter().map(|disk| disk.path).collect())
}

#[tokio::test]
async fn a_cluster_survives_the_loss_of_two_controllers_and_then_of_all() -> Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    let web = cluster.run(&cluster.guest("web")?).await?;
    drop(cluster.run(&cluster.guest("idle")?).await?);
    let key = cluster.root().join("recovery.key");
    std::fs::write(&key, cluster.bell().text(&["cluster", "recovery-key"]).await?)?;
    refused(&cluster, &["--yes"], "the controller is running").await?;

    // Stop the controller that will be recovered later, so that it misses a migration, a new VM and two disk moves.
    cluster.node(1).kill_controller();
    refused(&cluster, &["--yes"], "the quorum is not lost").await?;
    let away = cluster.other_than(&[cluster.home_of("web").await?])?;
    cluster.migrate("web", away).await?;
    let db = cluster.run(&cluster.guest("db")?).await?;
    let moved = move_and_stop(&cluster).await?;
    let boots = (web.record().boots(), db.record().boots());
    (2..=3).for_each(|number| cluster.node(number).kill_controller());
    refused(&cluster, &[], "--yes").await?;
    ensure!(recover(&cluster, &["--yes"]).await?.is_none());
    cluster.node(1).start_controller()?;
    for number in 2..=3 {
        cluster.node(number).start_controller()?;
    }
    for number in 2..=3 {
        exits_as_removed(&mut cluster, number).await?;
    }
    recovered(&cluster).await?;
    ensure!(cluster.home_of("web").await? == away);
    let events = cluster.bell().text(&["event", "list"]).await?;
    ensure!(events.contains("VM db was not recorded, and is adopted"), "{events}");
    ensure!(!events.contains("other hardware"), "{events}");
    ensure!(disks(&cluster, "idle").await? == moved, "{events}");

    cluster.bell().text(&["cluster", "backup"]).await?;
    cluster.node(1).kill_controller();
    restore(&mut cluster, &key).await?;
    recovered(&cluster).await?;
    cluster.node(1).start_controller()?;
    exits_as_removed(&mut cluster, 1).await?;
    cluster.migrate("db", cluster.other_than(&[cluster.home_of("db").await?])?).await?;
    ensure!((web.record().boots(), db.record().boots()) == boots, "a guest was restarted");
    web.check()?;
    db.check()?;
    drop((web, db));
    cluster.finish()
}
