//! Adds disks to a running VM and removes them, also while processes are killed in the middle.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::{Cases, Cluster, Options, Watch, wait_for};

const SOON: Duration = Duration::from_secs(40);
const REFUSED: i32 = 1;
const CONFLICT: i32 = 4;
const VM: &str = "web";

#[tokio::test]
async fn disk_is_hotplugged_and_removed_while_its_vm_runs() -> Result<()> {
    let options = Options { failpoints: true, ..Options::default() };
    let mut cluster = Cluster::start(options).await?;
    let mut guest = cluster.guest(VM)?;
    // Create the guest's disk file now, so that it is known to be valid, but start the VM without it.
    let path = guest.disk.take().context("the guest has a disk")?;
    let watch = cluster.run(&guest).await?;
    let mut cases = Cases::new();
    cases.run("what cannot be", refusals(&cluster)).await;
    cases.run("comes, moves and goes", comes_and_goes(&cluster, &watch, &path)).await;
    cases.run("the leader dies", leader_dies(&mut cluster, &watch, &path)).await;
    cases.run("the agent dies", agent_dies(&mut cluster, &path)).await;
    cases.run("the guest was never disturbed", undisturbed(&watch)).await;
    cases.finish()?;
    drop(watch);
    cluster.finish()
}

fn written(path: &Path) -> String {
    format!("path={},format=raw", path.display())
}

/// Returns the number of the VM's disks, and the number of changes that are pending until its next stop.
async fn disks(cluster: &Cluster) -> Result<(usize, usize)> {
    let vm = cluster.admin().vm(VM).await?;
    Ok((vm.spec.context("the VM has no specification")?.disks.len(), vm.next_changes.len()))
}

/// Waits until the guest has written and flushed new records on its disk.
async fn wait_for_new_journal_records(watch: &Watch) -> Result<()> {
    let before = watch.acknowledged();
    wait_for("records on the disk", SOON, async || {
        Ok((watch.acknowledged() > before + 5).then_some(()))
    })
    .await
}

async fn refusals(cluster: &Cluster) -> Result<()> {
    let bell = cluster.bell();
    let missing = written(&cluster.storage().join("missing.raw"));
    bell.refused(&["vm", "disk", "add", VM, &missing], REFUSED, &["missing.raw", "does not exist"])
        .await?;
    bell.refused(&["vm", "nic", "add", VM, "bridge=nowhere"], REFUSED, &["nowhere"]).await?;
    ensure!(disks(cluster).await? == (0, 0), "something was left behind");
    // A process outside the cluster locks the disk. The VMM detects that, and the change stays pending.
    let held = cluster.storage().join("held.raw");
    File::create(&held)?.set_len(1 << 20)?;
    let holder = File::options().read(true).write(true).open(&held)?;
    rustix::fs::fcntl_lock(&holder, rustix::fs::FlockOperation::NonBlockingLockExclusive)?;
    let answer = bell.run(&["vm", "disk", "add", VM, &written(&held)]).await?;
    ensure!(answer.code == 0 && answer.err.contains("in use"), "{}: {}", answer.code, answer.err);
    ensure!(disks(cluster).await? == (0, 1), "it does not wait");
    drop(holder);
    // Repeating the request retries the hotplug.
    bell.text(&["vm", "disk", "add", VM, &written(&held)]).await?;
    ensure!(disks(cluster).await? == (1, 0), "it did not come");
    bell.text(&["vm", "disk", "remove", VM, &held.display().to_string()]).await?;
    ensure!(disks(cluster).await? == (0, 0), "it did not go");
    Ok(())
}

async fn comes_and_goes(cluster: &Cluster, watch: &Watch, path: &Path) -> Result<()> {
    let (bell, name) = (cluster.bell(), path.display().to_string());
    let vm = bell.json(&["vm", "disk", "add", VM, &written(path)]).await?;
    ensure!(vm["spec"]["disks"][0]["path"] == name.as_str() && vm["next_spec"].is_null(), "{vm}");
    wait_for_new_journal_records(watch).await?;
    let other = ["vm", "create", "thief", "--memory", "64M", "--disk", &written(path)];
    bell.refused(&other, CONFLICT, &["belongs to VM web"]).await?;
    let home = cluster.home_of(VM).await?;
    cluster.migrate(VM, cluster.other_than(&[home])?).await?;
    wait_for_new_journal_records(watch).await?;
    bell.text(&["vm", "save", VM]).await?;
    bell.text(&["vm", "restore", VM]).await?;
    wait_for_new_journal_records(watch).await?;
    bell.text(&["vm", "disk", "remove", VM, &name]).await?;
    ensure!(disks(cluster).await? == (0, 0), "it did not go");
    reads_it_whole(cluster, path, watch.acknowledged()).await
}

/// Gives the disk to a second VM, and checks that the second guest finds every journal record that the first one
/// acknowledged.
async fn reads_it_whole(cluster: &Cluster, path: &Path, acknowledged: u64) -> Result<()> {
    let mut reader = cluster.guest("reader")?;
    reader.disk = Some(path.to_owned());
    let watch = cluster.run(&reader).await?;
    wait_for("a record behind the last one", SOON, async || {
        Ok((watch.acknowledged() > acknowledged).then_some(()))
    })
    .await?;
    watch.check()?;
    drop(watch);
    cluster.remove("reader").await
}

/// The leader dies after the VMM has attached the disk, but before the change is committed.
async fn leader_dies(cluster: &mut Cluster, watch: &Watch, path: &Path) -> Result<()> {
    let hold = cluster.failpoints()?.hold("task.plug.plug.after")?;
    let bell = cluster.bell().clone();
    let disk = written(path);
    let add = tokio::spawn(async move { bell.text(&["vm", "disk", "add", VM, &disk]).await });
    let held = hold.wait_reached(SOON).await?;
    let leader = cluster.nodes().iter().position(|node| node.controller_pid() == Some(held));
    let leader = leader.context("no controller is held")? + 1;
    cluster.node(leader).kill_controller();
    hold.release();
    add.await??;
    ensure!(disks(cluster).await? == (1, 0), "the next leader did not continue the task");
    wait_for_new_journal_records(watch).await?;
    cluster.node(leader).start_controller()?;
    cluster.wait_whole().await
}

/// The agent dies after the guest has been asked to release the disk, so the reply is lost.
async fn agent_dies(cluster: &mut Cluster, path: &Path) -> Result<()> {
    let home = cluster.home_of(VM).await?;
    let hold = cluster.failpoints()?.hold("agent.adjust.after")?;
    let (bell, name) = (cluster.bell().clone(), path.display().to_string());
    let remove = tokio::spawn(async move { bell.text(&["vm", "disk", "remove", VM, &name]).await });
    hold.wait_reached(SOON).await?;
    cluster.node(home).kill_agent();
    hold.release();
    cluster.node(home).start_agent()?;
    remove.await??;
    ensure!(disks(cluster).await? == (0, 0), "it did not go");
    Ok(())
}

async fn undisturbed(watch: &Watch) -> Result<()> {
    watch.ticks_on(SOON).await?;
    ensure!(watch.record().boots() == 1, "the guest booted again");
    watch.check()
}
