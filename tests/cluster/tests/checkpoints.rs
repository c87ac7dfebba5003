//! Checkpoints a running VM and reverts it repeatedly. Both must work even if a process is killed in the middle.

use std::io::Write;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::journal::Journal;
use bellwether_cluster_tests::lines::Line;
use bellwether_cluster_tests::{Cases, Cluster, Options, Watch, wait_for};

const SOON: Duration = Duration::from_secs(60);
const NOT_FOUND: i32 = 3;
const CONFLICT: i32 = 4;
const VM: &str = "web";

#[tokio::test]
async fn vm_reverts_to_its_checkpoints_whichever_process_dies() -> Result<()> {
    let options = Options { failpoints: true, ..Options::default() };
    let mut cluster = Cluster::start(options).await?;
    let guest = cluster.guest(VM)?;
    let disk = guest.disk.clone().context("the guest has a disk")?;
    // Append data after the test guest's on-disk journal, so that copying the disk takes some time.
    std::fs::OpenOptions::new().append(true).open(&disk)?.write_all(&vec![7; 24 << 20])?;
    let watch = cluster.run(&guest).await?;
    let one = take(&cluster, &watch, "one").await?;
    let mut cases = Cases::new();
    cases.run("what would lose something", refusals(&cluster)).await;
    cases.run("the guest was never disturbed", undisturbed(&watch)).await;
    drop(watch);
    cases.run("back to it", back(&cluster, "one", &one)).await;
    cases.run("and again", back(&cluster, "one", &one)).await;
    cases.run("the leader dies while one is taken", leader_dies(&mut cluster)).await;
    cases.run("the agent dies while one is taken", agent_dies(&mut cluster)).await;
    cases.run("the VMM dies while one is taken", vmm_dies(&cluster)).await;
    cases.run("the VMM dies on the way back", back_is_cut_off(&cluster, &one)).await;
    cases.run("the disk is of one instant", whole(&cluster, &disk)).await;
    cases.run("deleted", deleted(&cluster)).await;
    cases.finish()?;
    cluster.finish()
}

/// An instant, given by the numbers of the guest's last tick before it and first tick after it.
type Moment = RangeInclusive<u64>;

fn last_tick(watch: &Watch) -> Result<u64> {
    watch.record().ticks(0).last().map(|tick| tick.number).context("the guest has not ticked")
}

async fn take(cluster: &Cluster, watch: &Watch, name: &str) -> Result<Moment> {
    let before = last_tick(watch)?;
    let created = cluster.bell().json(&["vm", "checkpoint", "create", VM, "--name", name]).await?;
    let measures =
        cluster.admin().task(created["task_id"].as_u64().context("no task")?).await?.measures;
    let part = |name: &str| measures.get(name).copied();
    ensure!(part("precopy_bytes") > Some(0), "it was not pre-copied: {measures:?}");
    let parts = ["stop_us", "save_us", "seal_us", "keep_us"].map(part);
    let stood: Option<u64> = parts.into_iter().sum();
    ensure!(stood.is_some() && stood == part("outage_us"), "a part is left out: {measures:?}");
    watch.ticks_on(SOON).await?;
    Ok(before..=last_tick(watch)?)
}

async fn checkpoints(cluster: &Cluster) -> Result<Vec<String>> {
    let listed = cluster.bell().json(&["vm", "checkpoint", "list", VM]).await?;
    let listed = listed.as_array().context("no list")?;
    ensure!(listed.iter().all(|it| it["state"] == "taken" && it["bytes"] != 0), "{listed:?}");
    Ok(listed.iter().filter_map(|it| Some(it["name"].as_str()?.to_owned())).collect())
}

async fn refusals(cluster: &Cluster) -> Result<()> {
    let bell = cluster.bell();
    let restore = ["vm", "checkpoint", "restore", VM, "one", "--yes"];
    bell.refused(&restore, CONFLICT, &["is running", "lost", "--stop"]).await?;
    let unknown = ["vm", "checkpoint", "restore", VM, "two", "--stop"];
    bell.refused(&unknown, NOT_FOUND, &["no checkpoint two"]).await?;
    let again = ["vm", "checkpoint", "create", VM, "--name", "one"];
    bell.refused(&again, CONFLICT, &["already"]).await?;
    ensure!(checkpoints(cluster).await? == ["one"], "something was left behind");
    Ok(())
}

async fn undisturbed(watch: &Watch) -> Result<()> {
    watch.ticks_on(SOON).await?;
    watch.verifies_again(SOON).await?;
    ensure!(watch.record().boots() == 1, "the guest booted again");
    watch.check()
}

/// Reverts the VM. Checks that the guest resumes at the checkpoint's instant, has its memory, and writes to its disk.
async fn back(cluster: &Cluster, name: &str, moment: &Moment) -> Result<()> {
    cluster.bell().text(&["vm", "checkpoint", "restore", VM, name, "--stop", "--yes"]).await?;
    came_back(cluster, moment).await
}

async fn came_back(cluster: &Cluster, moment: &Moment) -> Result<()> {
    let vm = cluster.admin().settled(VM, &["running"], SOON).await?;
    let watch = Watch::start(cluster.runtime_dirs(), &vm.id);
    watch.ticks_on(SOON).await?;
    let first = watch.record().ticks(0).next().map(|tick| tick.number);
    let first = first.context("no tick")?;
    ensure!(moment.contains(&first), "it resumes at tick {first}, not one of {moment:?}");
    watch.verifies_again(SOON).await?;
    let journal = |line: &Line| matches!(line, Line::Journal(_));
    watch.await_line_since(watch.mark(), "a record on the disk", SOON, journal).await?;
    ensure!(watch.record().boots() == 0, "the guest booted");
    watch.check()
}

/// The leader dies when all the checkpoint's files are complete, but before it commits the checkpoint.
async fn leader_dies(cluster: &mut Cluster) -> Result<()> {
    let hold = cluster.failpoints()?.hold("task.checkpoint.checkpoint.after")?;
    let bell = cluster.bell().clone();
    let create = ["vm", "checkpoint", "create", VM, "--name", "two"];
    let create = tokio::spawn(async move { bell.text(&create).await });
    let held = hold.wait_reached(SOON).await?;
    let leader = cluster.nodes().iter().position(|node| node.controller_pid() == Some(held));
    let leader = leader.context("no controller is held")? + 1;
    cluster.node(leader).kill_controller();
    hold.release();
    create.await??;
    ensure!(
        checkpoints(cluster).await? == ["one", "two"],
        "the next leader did not continue the task"
    );
    cluster.node(leader).start_controller()?;
    cluster.wait_whole().await
}

async fn agent_dies(cluster: &mut Cluster) -> Result<()> {
    let home = cluster.home_of(VM).await?;
    let hold = cluster.failpoints()?.hold("agent.checkpoint.after")?;
    let bell = cluster.bell().clone();
    let create = ["vm", "checkpoint", "create", VM, "--name", "three"];
    let create = tokio::spawn(async move { bell.text(&create).await });
    hold.wait_reached(SOON).await?;
    cluster.node(home).kill_agent();
    hold.release();
    cluster.node(home).start_agent()?;
    create.await??;
    ensure!(checkpoints(cluster).await? == ["one", "two", "three"], "it was not taken");
    Ok(())
}

async fn vmm_dies(cluster: &Cluster) -> Result<()> {
    let vm = cluster.admin().vm(VM).await?;
    let bell = cluster.bell().clone();
    // Slow the copy down. This VM gets half of the rate limit, because two VMs may be copied at once.
    bell.text(&["cluster", "set", "--pre-copy-mib-s", "16"]).await?;
    let create = ["vm", "checkpoint", "create", VM, "--name", "four"];
    let create = tokio::spawn(async move { bell.run(&create).await });
    wait_for("its disks to be copied", SOON, async || {
        let task = cluster.admin().vm(VM).await?.task;
        let copied = if task == 0 { None } else { Some(cluster.admin().task(task).await?) };
        Ok(copied.filter(|task| task.measures.get("disk_bytes").is_some_and(|bytes| *bytes > 0)))
    })
    .await?;
    let home = cluster.home_of(VM).await?;
    ensure!(cluster.kill_vmm(home, &vm.id) == 1, "there is no VMM");
    let answer = create.await??;
    cluster.bell().text(&["cluster", "set", "--pre-copy-mib-s", "0"]).await?;
    ensure!(answer.code != 0, "it was taken of a dead guest: {answer:?}");
    // The VM restarts as after any crash, and its start deletes the partial checkpoint.
    cluster.admin().settled(VM, &["running"], SOON).await?;
    ensure!(checkpoints(cluster).await?.len() == 3, "half a checkpoint is listed");
    wait_for("the rest of it to be removed", SOON, async || {
        Ok((directories(cluster)? == 3).then_some(()))
    })
    .await
}

/// The number of checkpoint directories on the storage.
fn directories(cluster: &Cluster) -> Result<usize> {
    let entries = std::fs::read_dir(cluster.storage().join("state"))?;
    let entries = entries.collect::<Result<Vec<_>, _>>()?;
    Ok(entries.iter().filter(|entry| entry.path().is_dir()).count())
}

/// The process that reverts the disks dies halfway. No guest may start from those disks, and the revert must continue.
async fn back_is_cut_off(cluster: &Cluster, moment: &Moment) -> Result<()> {
    let vm = cluster.admin().vm(VM).await?;
    cluster.bell().text(&["vm", "stop", VM, "--yes"]).await?;
    let hold = cluster.failpoints()?.hold("agent.bring-back.after")?;
    let bell = cluster.bell().clone();
    let restore = ["vm", "checkpoint", "restore", VM, "one", "--yes"];
    let restore = tokio::spawn(async move { bell.run(&restore).await });
    hold.wait_reached(SOON).await?;
    let killed: usize =
        (1..=cluster.nodes().len()).map(|node| cluster.kill_vmm(node, &vm.id)).sum();
    ensure!(killed == 1, "{killed} VMMs were on it");
    let start = ["vm", "start", VM];
    cluster.bell().refused(&start, CONFLICT, &[]).await?;
    hold.release();
    let answer = restore.await??;
    ensure!(answer.code == 0, "nobody went on: {answer:?}");
    came_back(cluster, moment).await
}

async fn whole(cluster: &Cluster, disk: &Path) -> Result<()> {
    cluster.bell().text(&["vm", "stop", VM, "--yes"]).await?;
    let journal = Journal::scan(disk)?;
    ensure!(journal.bad == 0 && journal.holes.is_empty(), "{journal:?}");
    Ok(())
}

async fn deleted(cluster: &Cluster) -> Result<()> {
    let bell = cluster.bell();
    bell.refused(&["vm", "delete", VM], CONFLICT, &["one, two, three"]).await?;
    for name in checkpoints(cluster).await? {
        bell.text(&["vm", "checkpoint", "delete", VM, &name, "--yes"]).await?;
    }
    ensure!(directories(cluster)? == 0, "files are left");
    bell.text(&["vm", "delete", VM]).await.map(drop)
}
