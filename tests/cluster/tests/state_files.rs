//! Saved VMs are restored with intact memory on any node. A state file that differs from the sealed one is rejected
//! with the reason, and the VM stays saved.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bellwether_cluster_tests::{Cases, Cluster, Options, Watch, wait_for};
use bellwether_proto::v1;
use xxhash_rust::xxh3::xxh3_64;

const SOON: Duration = Duration::from_secs(40);

/// Offsets in a state file's header, from docs/dev/formats.md. They locate the header slot that sealing writes,
/// that slot's version and checksum, and the field that holds the memory's offset.
const SEALED_SLOT: u64 = 4096;
const SLOT_BYTES: usize = 4096;
const VERSION_AT: usize = 8;
const CHECKSUM_AT: usize = SLOT_BYTES - 8;
const MEMORY_OFFSET_AT: u64 = SEALED_SLOT + 120;

#[tokio::test]
async fn state_files_restore_completely_or_not_at_all() -> Result<()> {
    let cluster = Cluster::start(Options::patient(2)).await?;
    let saved = Saved::create(&cluster).await?;
    let mut cases = Cases::new();
    cases.run("truncated", saved.refused(truncate, "truncated|instead of")).await;
    cases.run("empty", saved.refused(empty, "truncated|instead of|state file")).await;
    cases.run("a bit flipped in the header", saved.refused(flip_header, "hash|damaged|seal")).await;
    cases
        .run("a bit flipped in a device's state", saved.refused(flip_end, "damaged|checksum|hash"))
        .await;
    cases.run("of a newer version", saved.refused(newer, "newer|version")).await;
    cases.run("of another VM", saved.of_another_vm()).await;
    cases.run("restored on another node", saved.restored()).await;
    cases.run("missing", missing(&cluster)).await;
    cases.run("given up", given_up(&cluster)).await;
    cases.run("a bit flipped in memory", flipped_memory(&cluster)).await;
    cases.finish()?;
    drop(saved);
    cluster.finish()
}

/// Two saved VMs, with good copies of their files.
struct Saved<'a> {
    cluster: &'a Cluster,
    watch: Watch,
    file: PathBuf,
    good: PathBuf,
    other: PathBuf,
    home: usize,
    boots: usize,
}

impl<'a> Saved<'a> {
    async fn create(cluster: &'a Cluster) -> Result<Self> {
        let watch = cluster.run(&cluster.guest("alpha")?).await?;
        watch.verifies_again(SOON).await?;
        let home = cluster.home_of("alpha").await?;
        // Save with compression, which must restore the same memory.
        cluster.bell().text(&["vm", "save", "alpha", "--compress"]).await?;
        let file = saved_file(cluster, "alpha").await?;
        let good = copy(&file)?;
        drop(cluster.run(&cluster.guest("beta")?).await?);
        let other = copy(&save(cluster, "beta").await?)?;
        let boots = watch.record().boots();
        Ok(Self { cluster, watch, file, good, other, home, boots })
    }

    /// Damages the state file with `spoil`, and checks that the restore is refused. The error must contain one of the
    /// alternatives in `words`, which are separated by `|`.
    async fn refused(&self, spoil: fn(&Path) -> Result<()>, words: &str) -> Result<()> {
        spoil(&self.file)?;
        let refused = self.try_restore(words).await;
        std::fs::copy(&self.good, &self.file).context("put the good file back")?;
        refused
    }

    async fn of_another_vm(&self) -> Result<()> {
        std::fs::copy(&self.other, &self.file)?;
        let refused = self.try_restore("belongs to|hash").await;
        std::fs::copy(&self.good, &self.file).context("put the good file back")?;
        refused
    }

    async fn try_restore(&self, words: &str) -> Result<()> {
        let task = self.cluster.admin().restore("alpha", "").await?;
        let task = self.cluster.admin().task_ended(task, SOON).await?;
        ensure!(task.outcome == "failed", "it was restored: {:?}", task.log);
        let report = format!("{} {:?}", task.error, task.log).to_lowercase();
        ensure!(
            words.split('|').any(|word| report.contains(word)),
            "no word of `{words}` in: {report}"
        );
        ensure!(task.error.contains("`bell vm discard alpha`"), "no remedy in: {}", task.error);
        let vm = self.cluster.admin().settled("alpha", &["saved"], SOON).await?;
        ensure!(vm.state_file.is_some(), "the VM has no state file any more");
        let running = self.cluster.running_instances(self.watch.vm_id()).await;
        ensure!(running.is_empty(), "it runs all the same: {running:?}");
        ensure!(self.file.exists(), "the file was removed");
        self.watch.check()
    }

    async fn restored(&self) -> Result<()> {
        let to = format!("node{}", self.cluster.other_than(&[self.home])?);
        self.cluster.bell().text(&["vm", "restore", "alpha", "--on", &to]).await?;
        self.watch.ticks_on(SOON).await?;
        self.watch.verifies_again(SOON).await?;
        ensure!(self.watch.record().boots() == self.boots, "the guest booted again");
        ensure!(self.cluster.admin().vm("alpha").await?.node == to, "it is not on {to}");
        self.watch.check()?;
        wait_for("the consumed file to be removed", SOON, async || {
            Ok((!self.file.exists()).then_some(()))
        })
        .await?;
        std::fs::copy(&self.good, &self.file).context("lay the consumed file there again")?;
        let again = self.cluster.bell().run(&["vm", "restore", "alpha"]).await?;
        let running = self.cluster.running_instances(self.watch.vm_id()).await.len();
        ensure!(running <= 1, "broken promise: restored twice; bell printed {again:?}");
        ensure!(running == 1, "the VM has stopped; bell printed {again:?}");
        self.watch.check()
    }
}

/// Checks that a VM whose state file is missing stays saved, and can be restored once the file is back. The storage may
/// be unavailable only temporarily.
async fn missing(cluster: &Cluster) -> Result<()> {
    let vm = cluster.admin().vm("beta").await?;
    let file = PathBuf::from(vm.state_file.context("beta is saved")?.path);
    let away = file.with_extension("away");
    std::fs::rename(&file, &away)?;
    let task = cluster.admin().restore("beta", "").await?;
    let task = cluster.admin().task_ended(task, SOON).await?;
    let error = task.error.to_lowercase();
    ensure!(task.outcome == "failed" && error.contains("no such file"), "it ended: {}", task.error);
    let vm = cluster.admin().settled("beta", &["saved"], SOON).await?;
    ensure!(vm.desired == "saved", "it is still wanted {}", vm.desired);
    std::fs::rename(&away, &file)?;
    cluster.bell().text(&["vm", "restore", "beta"]).await?;
    cluster.admin().settled("beta", &["running"], SOON).await.map(|_| ())
}

/// Discarding the state file loses the guest's memory, so it needs confirmation. The VM and its disk remain.
async fn given_up(cluster: &Cluster) -> Result<()> {
    let file = save(cluster, "beta").await?;
    cluster.bell().refused(&["vm", "discard", "beta"], 2, &["vm discard beta --yes"]).await?;
    ensure!(file.exists(), "a refused discard removed the file");
    let output = cluster.bell().text(&["vm", "discard", "beta", "--yes"]).await?;
    ensure!(
        output.contains("beta is stopped") && !file.exists(),
        "the file is there; bell: {output}"
    );
    cluster.bell().text(&["vm", "start", "beta"]).await?;
    let console = ["vm", "console", "beta", "--for", "40s", "--until", "boot "];
    cluster.bell().text(&console).await.context("it does not boot").map(drop)
}

/// Saves a VM, and returns the path of its state file.
async fn save(cluster: &Cluster, name: &str) -> Result<PathBuf> {
    cluster.bell().text(&["vm", "save", name]).await?;
    saved_file(cluster, name).await
}

async fn saved_file(cluster: &Cluster, name: &str) -> Result<PathBuf> {
    let vm = cluster.admin().settled(name, &["saved"], SOON).await?;
    let file = vm.state_file.context("a saved VM has a state file")?;
    ensure!(file.bytes > 0 && Path::new(&file.path).is_file(), "there is no {}", file.path);
    Ok(file.path.into())
}

fn copy(file: &Path) -> Result<PathBuf> {
    let good = file.with_extension("good");
    std::fs::copy(file, &good).with_context(|| format!("copy {}", file.display()))?;
    Ok(good)
}

fn open(file: &Path) -> Result<File> {
    File::options()
        .read(true)
        .write(true)
        .open(file)
        .with_context(|| format!("open {}", file.display()))
}

fn truncate(file: &Path) -> Result<()> {
    let file = open(file)?;
    let half = file.metadata()?.len() / 2;
    file.set_len(half).context("truncate")
}

fn empty(file: &Path) -> Result<()> {
    open(file)?.set_len(0).context("empty")
}

fn flip(file: &File, at: u64) -> Result<()> {
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    file.write_all_at(&[byte[0] ^ 0x10], at).context("flip a bit")
}

fn flip_header(file: &Path) -> Result<()> {
    flip(&open(file)?, SEALED_SLOT + 64)
}

/// Damages the end of the file, where the devices' sections are.
fn flip_end(file: &Path) -> Result<()> {
    let file = open(file)?;
    let length = file.metadata()?.len();
    flip(&file, length - 20)
}

/// Writes a header of a future version, with a valid checksum.
fn newer(file: &Path) -> Result<()> {
    let file = open(file)?;
    let mut slot = [0; SLOT_BYTES];
    file.read_exact_at(&mut slot, SEALED_SLOT)?;
    slot[VERSION_AT] = u8::MAX;
    let checksum = xxh3_64(&slot[..CHECKSUM_AT]);
    slot[CHECKSUM_AT..].copy_from_slice(&checksum.to_le_bytes());
    file.write_all_at(&slot, SEALED_SLOT).context("write the header")
}

/// The test guest's own code and data end below this address.
const GUEST_KERNEL_END: u64 = 8 << 20;

/// Damages the memory in a state file. Memory is loaded on demand, so the damage is found at the latest when the guest
/// needs the page. The guest must never see damaged memory, the administrator must be told, and the VM must be able to
/// start again.
async fn flipped_memory(cluster: &Cluster) -> Result<()> {
    let guest = cluster.guest("gamma")?.cmdline("mem_mib=16 verify_mib_s=64 fill=100");
    let watch = cluster.run(&guest).await?;
    let filled = |line: &bellwether_cluster_tests::lines::Line| {
        *line == bellwether_cluster_tests::lines::Line::Filled
    };
    watch.await_line_since(0, "the guest to fill its memory", SOON, filled).await?;
    // Turn pre-copy off, so that all memory is loaded on demand. With pre-copy, the pages that later rounds wrote would
    // be read at the start of the restore, so damage to them would be found at once.
    cluster.bell().text(&["vm", "set", "gamma", "--pre-copy", "never"]).await?;
    let path = save(cluster, "gamma").await?;
    let file = open(&path)?;
    let mut offset = [0; 8];
    file.read_exact_at(&mut offset, MEMORY_OFFSET_AT)?;
    let start = u64::from_le_bytes(offset);
    // Damage all memory that the guest verifies, but spare the guest's kernel at the lower addresses. KVM needs the
    // kernel's clock page during the load. If that page were damaged, the load would be refused and the VM would stay
    // saved.
    for at in (start + GUEST_KERNEL_END..file.metadata()?.len() - (1 << 20)).step_by(64 << 10) {
        flip(&file, at + 100)?;
    }
    let boots = watch.record().boots();
    let task = cluster.admin().restore("gamma", "").await?;
    let task = cluster.admin().task_ended(task, SOON).await?;
    await_damage_report(cluster, &task).await?;
    watch.check().context("the guest saw the damage")?;
    // The VM counts as running until the damage is found, so wait until it is paused or saved. Its disk is intact, but
    // before it can boot again an operator has to confirm the loss of its memory.
    cluster.admin().settled("gamma", &["paused", "saved"], SOON).await?;
    let bell = cluster.bell();
    bell.text(&["vm", "stop", "gamma", "--yes"]).await.context("give the memory up")?;
    bell.text(&["vm", "start", "gamma"]).await.context("start it again")?;
    wait_for("the VM to boot again", SOON, async || {
        Ok((watch.record().boots() > boots).then_some(()))
    })
    .await?;
    watch.ticks_on(SOON).await?;
    watch.check()
}

/// Waits until the damage is reported to the administrator: in the task, in the VM's status, or in the events.
async fn await_damage_report(cluster: &Cluster, task: &v1::Task) -> Result<()> {
    let is_it = |text: &str| {
        let text = text.to_lowercase();
        ["damaged", "checksum"].iter().any(|word| text.contains(word))
    };
    wait_for("the damage to be reported", SOON, async || {
        let vm = cluster.admin().vm("gamma").await?;
        let events = cluster.bell().text(&["event", "list"]).await?;
        let is_reported =
            [&task.error, &vm.reason, &vm.pending, &events].iter().any(|text| is_it(text));
        if is_reported {
            Ok(Some(()))
        } else {
            bail!("VM: {} {}; task: {}; events: {events}", vm.reason, vm.pending, task.error)
        }
    })
    .await
}
