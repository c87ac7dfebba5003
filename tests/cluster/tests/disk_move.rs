//! Moves a guest's second disk between two storages. The disk must keep every journal record that the test guest has
//! written to it, even if any process is killed at any step.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::journal::Journal;
use bellwether_cluster_tests::{Cases, Cluster, Options, Watch, wait_for};
use bellwether_proto::v1;

const SOON: Duration = Duration::from_secs(40);
const CONFLICT: i32 = 4;
const NOT_FOUND: i32 = 3;
const VM: &str = "web";
/// The failpoint at which the VMM has reported the copy as ready, and nothing is committed yet.
const READY: &str = "task.move-disk.copy-disk.after";
/// The failpoint at which the switch to the new file is committed, but the VMM has not been told yet.
const COMMITTED: &str = "task.move-disk.switch-disk.before";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Victim {
    Leader,
    Agent,
    Vmm,
}

#[tokio::test]
async fn disk_move_to_another_storage_loses_no_write_in_any_crash() -> Result<()> {
    let mut cluster = Cluster::start(Options { failpoints: true, ..Options::default() }).await?;
    let fast = cluster.root().join("fast");
    std::fs::create_dir(&fast)?;
    let mut watch = run(&cluster).await?;
    let add = ["storage", "add", "fast", "--path", &fast.display().to_string()];
    wait_for("cluster version 2", SOON, async || Ok(cluster.bell().text(&add).await.ok())).await?;
    let mut cases = Cases::new();
    cases.run("moves, migrates and is saved", moves(&cluster, &watch)).await;
    cases.run("is cancelled", cancelled(&cluster, &watch)).await;
    for (victim, point) in [
        (Victim::Leader, READY),
        (Victim::Agent, COMMITTED),
        (Victim::Vmm, "task.move-disk.copy-disk.before"),
        (Victim::Vmm, COMMITTED),
    ] {
        let name = format!("{victim:?} dies at {point}");
        cases.run(&name, crash(&mut cluster, &watch, victim, point)).await;
    }
    cases.run("is reverted to a checkpoint", reverts(&cluster, &mut watch)).await;
    cases.run("moves while stopped", stopped(&cluster, &watch)).await;
    cases.finish()?;
    drop(watch);
    cluster.finish()
}

/// Starts a guest that writes to its second disk. The first disk is read-only, so `vm disk move --all` skips it.
async fn run(cluster: &Cluster) -> Result<Watch> {
    let (mut spec, first) = (cluster.guest(VM)?.spec(), cluster.storage().join("first.raw"));
    std::fs::write(&first, [0; 4096])?;
    // Enlarge the disk, so that the guest's journal never reaches its last bytes.
    std::fs::File::options().write(true).open(&spec.disks[0].path)?.set_len(5 << 20)?;
    let path = first.display().to_string();
    spec.disks.insert(0, v1::Disk { path, read_only: true, ..spec.disks[0].clone() });
    spec.cmdline += " device=1";
    let created = cluster.admin().create_vm(&spec, true).await?;
    let watch = Watch::start(cluster.runtime_dirs(), &created.vm.context("no VM was created")?.id);
    cluster.admin().settled(VM, &["running"], SOON).await?;
    watch.ticks_on(SOON).await?;
    Ok(watch)
}

async fn disk(cluster: &Cluster) -> Result<PathBuf> {
    let spec = cluster.admin().vm(VM).await?.spec.context("the VM has no specification")?;
    Ok(spec.disks.get(1).context("the VM has no second disk")?.path.clone().into())
}

async fn other_storage(cluster: &Cluster) -> Result<&'static str> {
    Ok(if disk(cluster).await?.starts_with(cluster.root().join("fast")) {
        "default"
    } else {
        "fast"
    })
}

async fn begin(cluster: &Cluster) -> Result<u64> {
    let to = other_storage(cluster).await?;
    let words = ["vm", "disk", "move", VM, "--all", "--to", to, "--no-wait"];
    Ok(cluster.bell().text(&words).await?.trim().parse()?)
}

/// Checks that the guest still writes, its disk has every acknowledged record, and no other managed disk is left.
async fn intact(cluster: &Cluster, watch: &Watch) -> Result<()> {
    cluster.admin().settled(VM, &["running"], SOON).await?;
    let before = watch.acknowledged();
    let written = async || Ok(Some(watch.acknowledged()).filter(|now| *now > before + 2));
    let acknowledged = wait_for("records on the disk", SOON, written).await?;
    let path = disk(cluster).await?;
    Journal::scan(&path)?.check(acknowledged)?;
    wait_for("the removal of the unused file", SOON, async || {
        let directories = [cluster.storage().join("disks"), cluster.root().join("fast/disks")];
        let entries = directories.iter().filter_map(|it| it.read_dir().ok()).flatten().flatten();
        let mut managed = entries.filter(|it| it.file_name().to_string_lossy().starts_with("web-"));
        Ok(managed.all(|entry| entry.path() == path).then_some(()))
    })
    .await?;
    watch.check()
}

async fn moves(cluster: &Cluster, watch: &Watch) -> Result<()> {
    let (bell, source) = (cluster.bell(), disk(cluster).await?);
    let to = |disk, storage| ["vm", "disk", "move", VM, disk, "--to", storage];
    bell.refused(&to("--all", "nowhere"), NOT_FOUND, &["no storage"]).await?;
    bell.refused(&to("nothing", "fast"), NOT_FOUND, &["no disk"]).await?;
    let output = bell.text(&to("--all", "fast")).await?;
    ensure!(output.contains("left in place") && source.exists(), "{output}");
    let (old, new) = (source.metadata()?, disk(cluster).await?.metadata()?);
    ensure!(new.len() == old.len() && new.blocks() * 512 < new.len(), "not sparse: {new:?}");
    intact(cluster, watch).await?;
    ensure!(bell.text(&to("--all", "fast")).await?.contains("already on storage fast"));
    cluster.migrate(VM, cluster.other_than(&[cluster.home_of(VM).await?])?).await?;
    bell.text(&["vm", "save", VM]).await?;
    bell.refused(&to("--all", "default"), CONFLICT, &["bell vm restore"]).await?;
    bell.text(&["vm", "restore", VM]).await?;
    intact(cluster, watch).await
}

async fn cancelled(cluster: &Cluster, watch: &Watch) -> Result<()> {
    let (source, hold) = (disk(cluster).await?, cluster.failpoints()?.hold(READY)?);
    let task = begin(cluster).await?;
    hold.wait_reached(SOON).await?;
    cluster.bell().text(&["task", "cancel", &task.to_string(), "--no-wait"]).await?;
    hold.release();
    let ended = cluster.admin().task_ended(task, SOON).await?;
    ensure!(ended.error.contains("cancelled") && disk(cluster).await? == source, "{ended:?}");
    intact(cluster, watch).await
}

async fn crash(cluster: &mut Cluster, watch: &Watch, victim: Victim, point: &str) -> Result<()> {
    let (source, home) = (disk(cluster).await?, cluster.home_of(VM).await?);
    let leader = cluster.leader().await?;
    let boots = watch.record().boots();
    let hold = cluster.failpoints()?.hold(point)?;
    let task = begin(cluster).await?;
    hold.wait_reached(SOON).await?;
    match victim {
        Victim::Leader => cluster.node(leader).kill_controller(),
        Victim::Agent => cluster.node(home).kill_agent(),
        Victim::Vmm => ensure!(cluster.kill_vmm(home, watch.vm_id()) > 0, "there is no VMM"),
    }
    hold.release();
    // If the agent was killed, the leader revokes the runner. Another task must then tell the VMM which file to use.
    cluster.admin().task_ended(task, SOON).await?;
    match victim {
        Victim::Leader => cluster.node(leader).start_controller()?,
        Victim::Agent => cluster.node(home).start_agent()?,
        Victim::Vmm => {
            let booted = async || Ok((watch.record().boots() > boots).then_some(()));
            wait_for("the restart of the guest", SOON, booted).await?;
        }
    }
    cluster.wait_whole().await?;
    intact(cluster, watch).await?;
    let is_moved = disk(cluster).await? != source;
    ensure!(is_moved == (victim == Victim::Leader || point == COMMITTED), "moved: {is_moved}");
    ensure!(victim == Victim::Vmm || watch.record().boots() == boots, "the guest was restarted");
    Ok(())
}

/// Moves the disk, takes a checkpoint with the same VMM, and moves the disk again. A revert must then restore the disk
/// at its new path.
async fn reverts(cluster: &Cluster, watch: &mut Watch) -> Result<()> {
    let bell = cluster.bell();
    cluster.admin().task_done(begin(cluster).await?, SOON).await?;
    bell.text(&["vm", "checkpoint", "create", VM, "--name", "moved"]).await?;
    cluster.admin().task_done(begin(cluster).await?, SOON).await?;
    intact(cluster, watch).await?;
    let path = disk(cluster).await?;
    // Use the disk's last byte, which the guest's journal never reaches.
    let file = std::fs::File::options().write(true).open(&path)?;
    file.write_all_at(&[1], file.metadata()?.len() - 1)?;
    bell.text(&["vm", "checkpoint", "restore", VM, "moved", "--stop", "--yes"]).await?;
    // The revert has reset the guest's tick and record numbers, so start a new watch.
    *watch = Watch::start(cluster.runtime_dirs(), watch.vm_id());
    bell.text(&["vm", "checkpoint", "delete", VM, "moved", "--yes"]).await?;
    let is_reverted = disk(cluster).await? == path && std::fs::read(&path)?.ends_with(&[0]);
    ensure!(is_reverted, "{} was not reverted", path.display());
    intact(cluster, watch).await
}

async fn stopped(cluster: &Cluster, watch: &Watch) -> Result<()> {
    let (bell, to) = (cluster.bell(), other_storage(cluster).await?);
    cluster.admin().task_done(cluster.admin().stop(VM).await?, SOON).await?;
    let source = disk(cluster).await?;
    let words =
        ["vm", "disk", "move", VM, "--all", "--to", to, "--keep-source", "--bandwidth", "50M"];
    let (output, target) = (bell.text(&words).await?, disk(cluster).await?);
    ensure!(output.contains("was kept as disk") && target != source, "{output}");
    ensure!(std::fs::read(&source)? == std::fs::read(&target)?, "broken promise: the copy differs");
    Journal::scan(&target)?.check(watch.acknowledged())
}
