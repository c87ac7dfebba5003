//! `bell task cancel`, a stop during a migration, and the migration of a paused VM.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::failpoints::Hold;
use bellwether_cluster_tests::migration::nothing_left;
use bellwether_cluster_tests::{Cluster, Options, Watch, wait_for};

const SOON: Duration = Duration::from_secs(40);
/// The exit code of a request that the cluster refuses.
const REFUSED: i32 = 4;

#[tokio::test]
async fn tasks_can_be_cancelled_safely_and_a_paused_vm_migrates_paused() -> Result<()> {
    let options = Options { nodes: 2, failpoints: true, ..Options::default() };
    let mut cluster = Cluster::start(options).await?;
    let watch = cluster.run(&cluster.guest("web")?).await?;
    cancelled_tasks_leave_nothing(&cluster, &watch).await?;
    a_paused_vm_stays_paused(&mut cluster, &watch).await?;
    ensure!(watch.record().boots() == 1, "the guest booted again");
    watch.check()?;
    a_stop_ends_a_migration(&cluster).await?;
    a_clone_is_cancelled(&cluster).await?;
    cluster.finish()
}

/// Begins a task, and holds the leader at the failpoint `point` of that task.
async fn held(cluster: &Cluster, command: &[&str], point: &str) -> Result<(u64, Hold)> {
    let hold = cluster.failpoints()?.hold(point)?;
    let task = cluster.bell().text(&[command, &["--no-wait"]].concat()).await?;
    hold.wait_reached(SOON).await?;
    Ok((task.trim().parse().with_context(|| format!("no task in `{task}`"))?, hold))
}

async fn ends_cancelled(cluster: &Cluster, task: u64) -> Result<()> {
    let ended = cluster.admin().task_ended(task, SOON).await?;
    ensure!(ended.error.starts_with("cancelled by "), "{ended:?}");
    Ok(())
}

async fn cancelled_tasks_leave_nothing(cluster: &Cluster, watch: &Watch) -> Result<()> {
    let before = cluster.admin().vm("web").await?;
    let checkpoint: &[&str] = &["vm", "checkpoint", "create", "web"];
    for (command, point) in [
        (&["vm", "migrate", "web"][..], "task.migrate.pre-copy.after"),
        (&["vm", "save", "web"], "task.save.pre-copy.after"),
        (checkpoint, "task.checkpoint.pre-copy.after"),
        (checkpoint, "task.checkpoint.checkpoint.after"),
    ] {
        let (task, hold) = held(cluster, command, point).await?;
        cluster.bell().text(&["task", "cancel", &task.to_string(), "--no-wait"]).await?;
        hold.release();
        ends_cancelled(cluster, task).await?;
        let left = Vec::from_iter(std::fs::read_dir(cluster.storage().join("state"))?);
        ensure!(left.is_empty(), "{point} left {left:?}");
        watch.ticks_on(SOON).await?;
    }
    let after = cluster.admin().vm("web").await?;
    ensure!(after.node == before.node && after.checkpoints.is_empty(), "{after:?}");
    ensure!(cluster.incarnations(watch.vm_id()).len() == 1, "the destination's VMM is left");
    Ok(())
}

/// A paused VM stays paused through two migrations. In the second, the source VMM has to seal a guest that it has never
/// run.
async fn a_paused_vm_stays_paused(cluster: &mut Cluster, watch: &Watch) -> Result<()> {
    let home = cluster.home_of("web").await?;
    let home_name = format!("node{home}");
    cluster.bell().text(&["vm", "pause", "web"]).await?;
    cluster.bell().text(&["node", "drain", &home_name]).await?;
    ensure!(cluster.home_of("web").await? != home, "the drain left the VM");
    let mark = watch.mark();
    cluster.bell().text(&["node", "resume", &home_name]).await?;
    cluster.migrate("web", home).await?;
    cluster.node(home).kill_agent();
    cluster.node(home).start_agent()?;
    cluster.wait_whole().await?;
    cluster.admin().settled("web", &["paused"], SOON).await?;
    ensure!(watch.record().ticks(mark).count() == 0, "the paused guest ran");
    ensure!(cluster.running_instances(watch.vm_id()).await.is_empty(), "its vCPUs are running");
    cluster.bell().text(&["vm", "resume", "web"]).await?;
    watch.verifies_again(SOON).await
}

async fn a_stop_ends_a_migration(cluster: &Cluster) -> Result<()> {
    let (migrate, stop) = (["vm", "migrate", "web"], ["vm", "stop", "web", "--yes"]);
    let (task, hold) = held(cluster, &migrate, "task.migrate.pre-copy.after").await?;
    cluster.bell().text(&stop).await?;
    hold.release();
    ends_cancelled(cluster, task).await?;
    nothing_left(cluster, SOON).await?;

    cluster.bell().text(&["vm", "start", "web"]).await?;
    let (task, hold) = held(cluster, &migrate, "task.migrate.seal.after").await?;
    let cancel = ["task", "cancel", &task.to_string()];
    cluster.bell().refused(&cancel, REFUSED, &["let the migration finish"]).await?;
    let awaited = cluster.bell().text(&[&stop[..], &["--no-wait"]].concat()).await?;
    ensure!(awaited.trim() == task.to_string(), "the stop waits for task {awaited}");
    hold.release();
    cluster.admin().task_done(task, SOON).await?;
    ensure!(cluster.admin().vm("web").await?.state == "stopped", "the VM was not stopped");
    Ok(())
}

async fn a_clone_is_cancelled(cluster: &Cluster) -> Result<()> {
    let (bell, _hold) = (cluster.bell(), cluster.failpoints()?.hold("copy.begun")?);
    let clone = bell.refused(&["vm", "clone", "web", "twin"], REFUSED, &["cancelled by"]);
    let cancel = async {
        let task = wait_for("the clone's task", SOON, async || {
            Ok(bell.json(&["task", "list"]).await?.get(0).cloned())
        });
        let task = task.await?;
        ensure!(task["kind"] == "copy" && task["subject"] == "clone of VM web as twin", "{task}");
        let output = bell.text(&["task", "cancel", &task["id"].to_string()]).await?;
        ensure!(output.contains("was cancelled"), "{output}");
        Ok(())
    };
    tokio::try_join!(clone, cancel)?;
    let disks = bell.json(&["disk", "list"]).await?;
    ensure!(!disks.to_string().contains("twin"), "{disks}");
    ensure!(cluster.admin().vm("twin").await.is_err(), "the clone exists");
    Ok(())
}
