//! Migration over the network, and failures before the destination takes over. `migration_faults.rs` covers later
//! failures.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::migration::{runs_once, verifies_all};
use bellwether_cluster_tests::process::processes_of;
use bellwether_cluster_tests::{Cases, Cluster, Options, Watch, wait_for};

use crate::jail::is_root;

const SOON: Duration = Duration::from_secs(40);
const VM: &str = "web";

#[tokio::test]
async fn a_guest_migrates_over_the_network_or_stays_at_its_source() -> Result<()> {
    let cluster = Cluster::start(Options { failpoints: true, ..Options::patient(2) }).await?;
    let guest = cluster
        .guest(VM)?
        .memory_mib(32)
        .cmdline("tick_ms=10 mem_mib=12 dirty_mib_s=16 verify_mib_s=96 fill=100");
    let watch = cluster.run(&guest).await?;
    let mut cases = Cases::new();
    cases.run("there and back", there_and_back(&cluster, &watch)).await;
    cases.run("no address in the migration network", no_address(&cluster)).await;
    cases.run("the destination is killed", killed_destination(&cluster, &watch)).await;
    cases.run("it is cancelled", cancelled(&cluster, &watch)).await;
    cases.run("pre-copy is off", without_pre_copy(&cluster)).await;
    cases.finish()?;
    runs_once(&cluster, &watch, SOON).await?;
    ensure!(watch.record().boots() == 1, "the guest has booted again");
    drop(watch);
    cluster.finish()
}

async fn other_node(cluster: &Cluster) -> Result<usize> {
    cluster.other_than(&[cluster.home_of(VM).await?])
}

async fn there_and_back(cluster: &Cluster, watch: &Watch) -> Result<()> {
    // Reset the directory's modification time, so that creating or removing any state file is detected.
    let state = cluster.storage().join("state");
    File::open(&state)?.set_modified(SystemTime::UNIX_EPOCH)?;
    let output = cluster.bell().text(&["vm", "migrate", VM, "--via", "network"]).await?;
    ensure!(output.contains("via network"), "{output}");
    verifies_all(cluster, watch, SOON).await?;

    let settings = ["--migrate-via", "network", "--migration-network", "127.0.0.0/8"];
    cluster.bell().text(&[&["cluster", "set"][..], &settings].concat()).await?;
    let to = other_node(cluster).await?;
    let task = cluster.migrate(VM, to).await?;
    ensure!(task.via == "network", "{task:?}");
    verifies_all(cluster, watch, SOON).await?;
    ensure!(fs::metadata(&state)?.modified()? == SystemTime::UNIX_EPOCH, "a file was written");
    if is_root() {
        let processes = processes_of(cluster.nodes()[to - 1].dir());
        let vmm = processes.iter().find(|it| it.is_vmm()).context("no VMM")?;
        ensure!(bellwether_cluster_tests::process::jailer_of(vmm).is_some(), "it is not jailed");
    }
    Ok(())
}

async fn no_address(cluster: &Cluster) -> Result<()> {
    // No test cluster has an address in this loopback subnet. The destination therefore refuses the migration before
    // anything listens or connects.
    cluster.bell().text(&["cluster", "set", "--migration-network", "127.1.0.0/24"]).await?;
    let home = cluster.home_of(VM).await?;
    let task = cluster.admin().migrate(VM, "").await?;
    let task = cluster.admin().task_ended(task, SOON).await?;
    cluster.bell().text(&["cluster", "set", "--migration-network", "none"]).await?;
    ensure!(task.error.contains("no address in the migration network"), "{task:?}");
    ensure!(cluster.home_of(VM).await? == home);
    Ok(())
}

/// Kills the destination's VMM in two migrations: first when it is listening but the source has not connected yet, and
/// then after the last pre-copy round.
async fn killed_destination(cluster: &Cluster, watch: &Watch) -> Result<()> {
    let (home, to) = (cluster.home_of(VM).await?, other_node(cluster).await?);
    for point in ["agent.pre-copy.before", "task.migrate.pre-copy.after"] {
        let hold = cluster.failpoints()?.hold(point)?;
        let task = cluster.admin().migrate(VM, "").await?;
        hold.wait_reached(SOON).await?;
        ensure!(cluster.kill_vmm(to, watch.vm_id()) > 0, "{point}: no VMM at the destination");
        hold.release();
        let task = cluster.admin().task_ended(task, SOON).await?;
        ensure!(task.outcome == "failed", "{point}: {task:?}");
        ensure!(cluster.home_of(VM).await? == home, "{point}: {task:?}");
        watch.ticks_on(SOON).await?;
    }
    verifies_all(cluster, watch, SOON).await
}

async fn cancelled(cluster: &Cluster, watch: &Watch) -> Result<()> {
    let home = cluster.home_of(VM).await?;
    // The guest dirties its memory faster than this rate limit, so the pre-copy does not converge.
    cluster.bell().text(&["cluster", "set", "--pre-copy-mib-s", "1"]).await?;
    let id = cluster.admin().migrate(VM, "").await?;
    let copying = wait_for("the pre-copy", SOON, async || {
        let task = cluster.admin().task(id).await?;
        Ok(task.measures.contains_key("precopy_bytes").then_some(task))
    })
    .await?;
    cluster.bell().text(&["task", "cancel", &id.to_string()]).await?;
    let task = cluster.admin().task_ended(id, SOON).await?;
    cluster.bell().text(&["cluster", "set", "--pre-copy-mib-s", "0"]).await?;
    ensure!(task.error.contains("cancelled"), "{task:?}");
    ensure!(!copying.measures.contains_key("pieces_left_out"), "a measure of storage: {copying:?}");
    ensure!(cluster.home_of(VM).await? == home, "{task:?}");
    runs_once(cluster, watch, SOON).await?;
    ensure!(cluster.migrate(VM, other_node(cluster).await?).await?.via == "network");
    verifies_all(cluster, watch, SOON).await
}

async fn without_pre_copy(cluster: &Cluster) -> Result<()> {
    cluster.bell().text(&["vm", "set", VM, "--pre-copy", "never"]).await?;
    let refusal = cluster.admin().migrate_via(VM, "", "network").await.err().context("accepted")?;
    ensure!(refusal.message().contains("--via storage"), "{refusal}");
    let task = cluster.migrate(VM, other_node(cluster).await?).await?;
    ensure!(task.via == "storage", "{task:?}");
    Ok(())
}
