//! No acknowledged write is lost when disk files are shared, deleted, replaced or written from outside the VM.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::journal::Journal;
use bellwether_cluster_tests::{Cases, Cluster, Options, Watch, wait_for};

const SOON: Duration = Duration::from_secs(40);
const REFUSED: i32 = 1;
const USAGE: i32 = 2;
const NOT_FOUND: i32 = 3;
const CONFLICT: i32 = 4;
const VM: &str = "web";

/// A cluster with one running VM that writes to its disk.
struct Setup {
    cluster: Cluster,
    watch: Watch,
    disk: String,
}

#[tokio::test]
async fn no_write_is_lost_when_a_disk_file_is_shared_deleted_or_replaced() -> Result<()> {
    let cluster = Cluster::start(Options::patient(2)).await?;
    let guest = cluster.guest(VM)?;
    let disk = guest.disk.as_ref().context("the guest has a disk")?.display().to_string();
    let watch = cluster.run(&guest).await?;
    let setup = Setup { cluster, watch, disk };
    let mut cases = Cases::new();
    cases.run("a link to the disk of another VM", setup.linked()).await;
    cases.run("deleted, then rescued", setup.deleted()).await;
    cases.run("replaced by an old copy, then rescued", setup.replaced()).await;
    cases.run("written while the VM is saved", setup.written_while_saved()).await;
    cases.run("the guest kept its memory and its records", setup.undisturbed()).await;
    let Setup { cluster, watch, .. } = setup;
    drop(watch);
    cases.run("a checkpoint names what it reverts", reverts(&cluster)).await;
    cases.finish()?;
    cluster.finish()
}

fn option(path: &Path) -> String {
    format!("path={},format=raw", path.display())
}

fn empty_disk(cluster: &Cluster, name: &str) -> Result<PathBuf> {
    let path = cluster.storage().join(name);
    File::create(&path)?.set_len(1 << 20)?;
    Ok(path)
}

impl Setup {
    async fn linked(&self) -> Result<()> {
        let (cluster, bell) = (&self.cluster, self.cluster.bell());
        let [soft, hard] = ["soft.raw", "hard.raw"].map(|name| cluster.storage().join(name));
        symlink(&self.disk, &soft)?;
        fs::hard_link(&self.disk, &hard)?;
        let kernel = cluster.binaries().guest.display().to_string();
        let create = ["vm", "create", "other", "--memory", "64M", "--kernel", &kernel];
        for link in [&soft, &hard] {
            let option = option(link);
            let create = [&create[..], &["--disk", &option, "--start"]].concat();
            bell.refused(&create, CONFLICT, &["same file", "VM web"]).await?;
        }
        bell.text(&create).await?;
        for vm in ["other", VM] {
            let add = ["vm", "disk", "add", vm, &option(&soft)];
            bell.refused(&add, CONFLICT, &["same file", "VM web"]).await?;
        }
        fs::remove_file(hard)?;

        // Add the symlink to the VM `other` while it points to an unused file. Then redirect it to the disk of the VM
        // `web`.
        fs::remove_file(&soft)?;
        symlink(empty_disk(cluster, "other.raw")?, &soft)?;
        bell.text(&["vm", "disk", "add", "other", &option(&soft)]).await?;
        fs::remove_file(&soft)?;
        symlink(&self.disk, &soft)?;
        let report = bell.text(&["cluster", "validate"]).await?;
        let warns =
            |line: &str| ["warning", "VM web", "VM other"].iter().all(|it| line.contains(it));
        ensure!(report.lines().any(warns), "{report}");
        bell.text(&["vm", "save", VM]).await?;
        bell.refused(&["vm", "start", "other"], CONFLICT, &["VM web", "saved"]).await?;
        bell.text(&["vm", "restore", VM]).await?;
        cluster.remove("other").await
    }

    async fn deleted(&self) -> Result<()> {
        let bell = self.cluster.bell();
        fs::remove_file(&self.disk)?;
        let refusal = bell.refused(&["vm", "save", VM], REFUSED, &["is gone", "rescue"]).await?;
        self.journal_grows().await?;
        let events = bell.text(&["event", "list"]).await?;
        ensure!(events.contains("is gone") && events.contains("bell vm disk accept"), "{events}");
        wait_for("the VM's warning", SOON, async || {
            let vm = self.cluster.admin().vm(VM).await?;
            Ok((vm.state == "running" && vm.reason.contains("is gone")).then_some(()))
        })
        .await?;
        bell.refused(&["vm", "shutdown", VM], CONFLICT, &["is gone", "bell vm stop web"]).await?;
        let report = bell.refused(&["cluster", "validate"], REFUSED, &["1 of"]).await?.out;
        ensure!(report.contains("is gone"), "{report}");

        let accept = ["vm", "disk", "accept", VM, &self.disk, "--yes"];
        bell.refused(&accept, CONFLICT, &["no such file"]).await?;
        File::create(&self.disk)?.set_len(512)?;
        bell.refused(&accept, CONFLICT, &["sectors"]).await?;
        bell.refused(&accept[..5], USAGE, &["--yes"]).await?;
        bell.refused(&["vm", "disk", "accept", VM, "/other.raw", "-y"], NOT_FOUND, &["no disk"])
            .await?;
        self.rescue(&refusal.err).await
    }

    async fn replaced(&self) -> Result<()> {
        let bell = self.cluster.bell();
        let copy = self.cluster.storage().join("copy");
        fs::copy(&self.disk, &copy)?;
        self.journal_grows().await?;
        fs::rename(&copy, &self.disk)?;
        let migrate = ["vm", "migrate", VM];
        let refusal = bell.refused(&migrate, REFUSED, &["no longer names the open file"]).await?;
        self.journal_grows().await?;
        self.rescue(&refusal.err).await?;
        bell.text(&migrate).await?;
        self.journal_grows().await
    }

    /// Runs the rescue commands from a refusal's message, exactly as printed.
    async fn rescue(&self, refusal: &str) -> Result<()> {
        let steps = refusal.split_once("To rescue it").context("no rescue is described")?.1;
        let commands: Vec<&str> = steps.split('`').skip(1).step_by(2).take(4).collect();
        for command in commands {
            let yes = if command.contains("accept") { " --yes" } else { "" };
            let script =
                format!("bell() {{ {} \"$@\"; }}; {command}{yes}", self.cluster.bell().words());
            let done = tokio::process::Command::new("sh").args(["-c", &script]).output().await?;
            ensure!(done.status.success(), "{command}: {done:?}");
        }
        self.journal_grows().await?;
        self.has_all_records()
    }

    async fn written_while_saved(&self) -> Result<()> {
        let bell = self.cluster.bell();
        bell.text(&["vm", "save", VM]).await?;
        // The guest's journal has not reached this sector, so writing zeros there leaves the disk valid.
        File::options().write(true).open(&self.disk)?.write_all_at(&[0; 512], 8191 * 512)?;
        let words = ["was written since", "bell vm disk accept web", "bell vm discard web"];
        bell.refused(&["vm", "restore", VM], REFUSED, &words).await?;
        ensure!(self.cluster.admin().vm(VM).await?.state == "saved", "its memory is gone");
        bell.text(&["vm", "disk", "accept", VM, &self.disk, "--yes"]).await?;
        bell.text(&["vm", "restore", VM]).await?;
        wait_for("the state file and its acceptance to be removed", SOON, async || {
            Ok(fs::read_dir(self.cluster.storage().join("state"))?.next().is_none().then_some(()))
        })
        .await
    }

    async fn undisturbed(&self) -> Result<()> {
        self.journal_grows().await?;
        self.watch.verifies_again(SOON).await?;
        ensure!(self.watch.record().boots() == 1, "the guest has rebooted");
        self.has_all_records()?;
        self.watch.check()
    }

    async fn journal_grows(&self) -> Result<()> {
        let before = self.watch.acknowledged();
        wait_for("records on the disk", SOON, async || {
            Ok((self.watch.acknowledged() > before + 5).then_some(()))
        })
        .await
    }

    fn has_all_records(&self) -> Result<()> {
        let acknowledged = self.watch.acknowledged();
        let lost = Journal::scan(Path::new(&self.disk))?.lost(acknowledged);
        ensure!(
            lost == 0,
            "broken promise: {lost} of {acknowledged} acknowledged records are lost"
        );
        Ok(())
    }
}

async fn reverts(cluster: &Cluster) -> Result<()> {
    let bell = cluster.bell();
    bell.text(&["vm", "checkpoint", "create", VM, "--name", "one"]).await?;
    bell.text(&["vm", "disk", "add", VM, &option(&empty_disk(cluster, "later.raw")?)]).await?;
    bell.text(&["vm", "set", VM, "--memory", "128M"]).await?;
    let restore = ["vm", "checkpoint", "restore", VM, "one", "--stop", "--yes"];
    let changes = ["later.raw is detached", "memory: from 128 MiB to 64 MiB"];
    bell.refused(&restore[..6], USAGE, &changes).await?;
    let confirmed = bell.refused(&restore, 0, &changes).await?;
    ensure!(confirmed.out.contains("running"), "{confirmed:?}");
    Ok(())
}
