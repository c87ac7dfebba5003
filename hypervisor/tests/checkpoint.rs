//! Takes checkpoints of a running guest and reverts to them. The guest verifies its own memory. The last record of its
//! journal shows at which instant the disk was copied.

use bellwether_guest_logic::journal_format;
use bellwether_test_support::wait::wait_for;

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::common::{Config, Vmm, assert_refused, disk};
use bellwether_proto::v1::{
    BringBackRequest, CheckpointReply, CopyProgress, LockRequest, PreCopyRequest, StateFile,
    TakeCheckpointRequest,
};
use journal_format::{SECTOR_BYTES, checksum, decode};
use tempfile::TempDir;
use tonic::{Code, Status};

const MIB: u64 = 1 << 20;
const DISK: u64 = 64 * MIB;

/// A guest that rewrites memory and writes its journal as fast as it can. Its disk is half full.
struct Busy {
    directory: TempDir,
    config: Config,
    disk: PathBuf,
    vmm: Vmm,
}

impl Busy {
    async fn new() -> Self {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let path = disk(directory.path(), "disk.raw", DISK);
        let other = fs::File::options().write(true).open(&path).unwrap();
        let data: Vec<u8> = (0..16 * MIB).map(|at| (at % 251) as u8).collect();
        other.write_all_at(&data, 32 * MIB).unwrap();
        let mut config = Config::new().with_disk(&path);
        config.spec().memory_mib = 96;
        config.spec().cmdline =
            "tick_ms=10 journal_ms=1 journal_sectors=4096 mem_mib=32 dirty_mib_s=64".into();
        let mut vmm = Vmm::running(directory.path(), &config, 1).await;
        let mut console = vmm.console().await;
        console.wait_for("pattern ").await;
        console.wait_for("journal 50").await;
        Self { directory, config, disk: path, vmm }
    }

    /// Creates the checkpoint's directory, as an agent would.
    fn place(&self, generation: u64) -> PathBuf {
        let place = self.directory.path().join(format!("checkpoint.{generation}"));
        fs::create_dir_all(&place).unwrap();
        place
    }

    fn is_left(&self, generation: u64) -> bool {
        self.directory.path().join(format!("checkpoint.{generation}")).exists()
    }

    /// Whether the file system supports reflinks, which make disk copies instantaneous.
    fn can_clone(&self) -> bool {
        let file = || tempfile::tempfile_in(self.directory.path()).unwrap();
        rustix::fs::ioctl_ficlone(file(), file()).is_ok()
    }

    async fn pre_copy(&mut self, generation: u64) {
        let request = PreCopyRequest {
            directory: self.place(generation).display().to_string(),
            generation,
            finish_anyway: true,
            with_disks: true,
            ..Default::default()
        };
        let mut stream = self.vmm.client.pre_copy(request).await.unwrap().into_inner();
        while stream.message().await.unwrap().unwrap().phase != "ready" {}
    }

    async fn ask(&mut self, generation: u64, rate: u64) -> Result<CheckpointReply, Status> {
        let directory = self.place(generation).display().to_string();
        let request =
            TakeCheckpointRequest { thin: false, directory, generation, rate_bytes_per_s: rate };
        Ok(self.vmm.client.take_checkpoint(request).await?.into_inner())
    }

    /// Waits until the checkpoint is complete, including its disk copies.
    async fn complete(&mut self, generation: u64) -> CheckpointReply {
        wait_for("the checkpoint is never complete", async || {
            let reply = self.ask(generation, 0).await.unwrap();
            reply.disks.unwrap().done.then_some(reply)
        })
        .await
    }

    /// Reverts to the checkpoint in a new VMM at this epoch. Returns the number of the first journal record that
    /// the guest then acknowledges.
    async fn go_back(&mut self, file: &StateFile, epoch: u64) -> u64 {
        self.vmm.stop().await;
        spoil(&self.disk);
        self.vmm = Vmm::created(self.directory.path(), &self.config).await;
        self.vmm.client.lock(LockRequest { epoch, wait_ms: 0 }).await.unwrap();
        let to = self.directory.path().join(format!("again.{epoch}.state"));
        let to = to.display().to_string();
        wait_for("the disks never come back", async || {
            bring_back(&mut self.vmm, &file.path, &to).await.unwrap().done.then_some(())
        })
        .await;
        let then = Path::new(&file.path).with_file_name("disk-0.raw");
        assert!(
            fs::read(&self.disk).unwrap() == fs::read(then).unwrap(),
            "the disk is another one"
        );
        self.vmm.load(&StateFile { path: to.clone(), ..file.clone() }).await.unwrap();
        self.vmm.start_within(epoch, 0, true).await.unwrap();
        let first = self.vmm.console().await.number("journal").await;
        self.vmm.wait_memory().await;
        assert!(fs::exists(&file.path).unwrap(), "the checkpoint keeps its state file");
        first
    }

    /// Waits until the guest has verified all its memory and has written another journal record.
    async fn assert_whole(&mut self) {
        let mut console = self.vmm.console().await;
        console.wait_for("pattern ").await;
        console.wait_for("pattern ").await;
        console.number("journal").await;
    }
}

/// Grows the disk, and overwrites parts of it: data, a hole, and the added space.
fn spoil(disk: &Path) {
    let disk = fs::File::options().write(true).open(disk).unwrap();
    disk.set_len(DISK + MIB).unwrap();
    for offset in [40 * MIB, 60 * MIB - 5, DISK] {
        disk.write_all_at(&[9; 9000], offset).unwrap();
    }
}

async fn bring_back(vmm: &mut Vmm, from: &str, to: &str) -> Result<CopyProgress, Status> {
    let request = BringBackRequest { from: from.into(), to: to.into(), hash: vec![] };
    Ok(vmm.client.bring_back(request).await?.into_inner())
}

/// Returns the number of the last record in the journal that the test guest writes to its disk, after checking that the
/// records form one chain.
pub fn last_record(disk: &Path) -> u64 {
    let bytes = fs::read(disk).unwrap();
    let (sectors, _) = bytes[..4096 * SECTOR_BYTES].as_chunks::<SECTOR_BYTES>();
    let mut records: Vec<_> =
        sectors.iter().filter_map(|it| Some((decode(it).ok()?, checksum(it)))).collect();
    records.sort_by_key(|(record, _)| record.seq);
    for pair in records.windows(2) {
        assert_eq!(pair[0].0.seq + 1, pair[1].0.seq, "a record is missing");
        assert_eq!(pair[0].1, pair[1].0.previous, "the chain is broken");
    }
    records.last().unwrap().0.seq
}

#[tokio::test]
async fn memory_and_disk_are_consistent_despite_concurrent_writes() {
    let mut busy = Busy::new().await;
    busy.pre_copy(2).await;
    // The disk copy is rate-limited, so that the guest writes its journal while the copy is in progress.
    let taken = busy.ask(2, 8 * MIB).await.unwrap();
    assert!(busy.can_clone() || !taken.disks.unwrap().done && taken.bytes == 0, "{taken:?}");
    let taken = busy.complete(2).await;
    busy.assert_whole().await;
    let copy = busy.place(2).join("disk-0.raw");
    let last = last_record(&copy);
    assert!(last < last_record(&busy.disk), "the guest wrote nothing during the copy");
    assert!(taken.bytes > 16 * MIB && fs::metadata(&copy).unwrap().blocks() * 512 < 48 * MIB);

    let file = taken.file.unwrap();
    for epoch in [2, 3] {
        let first = busy.go_back(&file, epoch).await;
        // The last journal record on the copied disk and the first that the resumed guest reports may differ by one,
        // because the guest submits a record before it reports the previous one.
        assert!(
            (last - 1..=last + 1).contains(&first),
            "the disk ends with {last}, memory continues with {first}"
        );
        busy.assert_whole().await;
    }
    busy.vmm.stop().await;
    last_record(&busy.disk);
}

#[tokio::test]
async fn a_checkpoint_works_without_pre_copy_and_cancels_an_unfinished_one() {
    let mut busy = Busy::new().await;
    let slow = busy.ask(2, MIB).await.unwrap();
    assert!(busy.can_clone() || !slow.disks.unwrap().done);
    busy.ask(3, 0).await.unwrap();
    let file = busy.complete(3).await.file.unwrap();
    assert_eq!(busy.is_left(2), busy.can_clone(), "an incomplete checkpoint must be removed");
    busy.assert_whole().await;
    busy.go_back(&file, 2).await;
    busy.assert_whole().await;
    // Stopping the VMM also cancels an unfinished checkpoint.
    busy.ask(4, MIB).await.unwrap();
    busy.vmm.stop().await;
    assert_eq!(busy.is_left(4), busy.can_clone());
}

#[tokio::test]
async fn invalid_checkpoint_requests_are_refused_and_the_guest_keeps_running() {
    let mut busy = Busy::new().await;
    let nowhere = TakeCheckpointRequest { directory: "/nowhere".into(), ..Default::default() };
    assert_refused(
        busy.vmm.client.take_checkpoint(nowhere).await,
        Code::NotFound,
        &["checkpoint", "/nowhere"],
    );
    let file = busy.ask(2, 0).await.unwrap().file.unwrap();
    busy.complete(2).await;
    busy.ask(3, 0).await.unwrap();
    assert_refused(busy.ask(2, 0).await, Code::FailedPrecondition, &["disk-0.raw"]);
    assert!(busy.place(2).join("disk-0.raw").exists(), "a checkpoint has lost its disk");
    let to = busy.directory.path().join("again.state").display().to_string();
    assert_refused(
        bring_back(&mut busy.vmm, &file.path, &to).await,
        Code::FailedPrecondition,
        &["revert", "running"],
    );
    busy.assert_whole().await;
    busy.vmm.stop().await;

    let mut other = Vmm::created(busy.directory.path(), &busy.config).await;
    let unlocked = bring_back(&mut other, &file.path, &to).await;
    assert_refused(unlocked, Code::FailedPrecondition, &["not locked"]);
    let more = disk(busy.directory.path(), "more.raw", MIB);
    let mut other =
        Vmm::created(busy.directory.path(), &busy.config.clone().with_disk(&more)).await;
    other.client.lock(LockRequest { epoch: 2, wait_ms: 0 }).await.unwrap();
    assert_refused(
        bring_back(&mut other, &file.path, &to).await,
        Code::InvalidArgument,
        &["disk-1.raw"],
    );
}

/// After a refused revert the cluster runs the VM on its current disks, so a late retry must not overwrite them.
#[tokio::test]
async fn a_refused_revert_writes_no_disk_even_when_retried() {
    let mut busy = Busy::new().await;
    let file = busy.ask(2, 0).await.unwrap().file.unwrap();
    busy.complete(2).await;
    busy.vmm.stop().await;
    spoil(&busy.disk);
    let now = fs::read(&busy.disk).unwrap();

    let strange = disk(&busy.place(2), "disk-1.raw", MIB);
    let mut other = Vmm::created(busy.directory.path(), &busy.config).await;
    other.client.lock(LockRequest { epoch: 2, wait_ms: 0 }).await.unwrap();
    let to = busy.directory.path().join("again.state").display().to_string();
    let refused = bring_back(&mut other, &file.path, &to).await;
    assert_refused(refused, Code::InvalidArgument, &["has 2 writable disks", "the VM has 1"]);
    fs::remove_file(strange).unwrap();
    let late = bring_back(&mut other, &file.path, &to).await;
    assert_refused(late, Code::FailedPrecondition, &["not locked"]);
    assert!(fs::read(&busy.disk).unwrap() == now, "a disk was written");
}

/// If the checkpoint's memory cannot be loaded, the disks must not be reverted, because no memory would match them.
#[tokio::test]
async fn no_disk_is_written_for_a_checkpoint_whose_memory_cannot_be_loaded() {
    let mut busy = Busy::new().await;
    let file = busy.ask(2, 0).await.unwrap().file.unwrap();
    busy.complete(2).await;
    busy.vmm.stop().await;
    spoil(&busy.disk);
    let now = fs::read(&busy.disk).unwrap();
    let whole = fs::read(&file.path).unwrap();
    let to = busy.directory.path().join("again.state").display().to_string();
    let damages: [(&str, &dyn Fn()); 4] = [
        ("bytes", &|| fs::write(&file.path, &whole[..whole.len() / 2]).unwrap()),
        ("no magic number", &|| fs::write(&file.path, vec![0; whole.len()]).unwrap()),
        ("No such file", &|| fs::remove_file(&file.path).unwrap()),
        ("hash", &|| fs::write(&file.path, &whole).unwrap()),
    ];
    for (word, damage) in damages {
        damage();
        let mut other = Vmm::created(busy.directory.path(), &busy.config).await;
        other.client.lock(LockRequest { epoch: 2, wait_ms: 0 }).await.unwrap();
        let hash = if word == "hash" { vec![7; 32] } else { file.hash.clone() };
        let request = BringBackRequest { from: file.path.clone(), to: to.clone(), hash };
        let refused = other.client.bring_back(request).await;
        assert_refused(refused, Code::InvalidArgument, &["revert the disks", word]);
        other.stop().await;
        assert!(fs::read(&busy.disk).unwrap() == now, "a disk was written: {word}");
    }
}
