//! Point-in-time captures of a disk that the guest keeps writing, and a guest that runs while its disk is restored.

use std::fs;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_proto::v1::capture_client::CaptureClient;
use bellwether_proto::v1::point_reply::Kind as Reply;
use bellwether_proto::v1::point_request::Kind as Step;
use bellwether_proto::v1::{
    CutPoint, FillBlock, FreezeGuest, PointReady, PointReply, PointRequest, ResumeGuest,
};
use bellwether_tracking::{Bitmap, restoring};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::common::{Config, Vmm, assert_refused, disk};

const MIB: u64 = 1 << 20;
const DISK: u64 = 64 * MIB;
const BLOCK: u64 = 256 << 10;

async fn client(vmm: &Vmm) -> CaptureClient<Channel> {
    CaptureClient::new(bellwether_vmm::api::connect(&vmm.socket()).await.unwrap())
}

/// A disk with data at 32 MiB, and a guest that writes to its first 2 MiB.
fn machine() -> (TempDir, PathBuf, Config) {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let path = disk(directory.path(), "disk.raw", DISK);
    let data: Vec<u8> = (0..8 * MIB).map(|at| (at % 251) as u8).collect();
    fs::File::options().write(true).open(&path).unwrap().write_all_at(&data, 32 * MIB).unwrap();
    let mut config = Config::new().with_disk(&path);
    config.spec().cmdline = "tick_ms=10 journal_ms=1 journal_sectors=4096 mem_mib=8 agent=1".into();
    config.request.claim_path = directory.path().join("vm.claim").display().to_string();
    (directory, path, config)
}

struct Session {
    requests: mpsc::Sender<PointRequest>,
    replies: Streaming<PointReply>,
}

impl Session {
    async fn open(vmm: &Vmm) -> Self {
        let (requests, queue) = mpsc::channel(1);
        let replies = client(vmm).await.take_point(ReceiverStream::new(queue)).await;
        Self { requests, replies: replies.unwrap().into_inner() }
    }

    async fn step(&mut self, step: Step) -> Result<Reply, Status> {
        self.requests.send(PointRequest { kind: Some(step) }).await.unwrap();
        Ok(self.replies.message().await?.unwrap().kind.unwrap())
    }

    /// Takes a new point-in-time capture of the disk, and leaves the guest paused.
    async fn cut(&mut self, directory: &Path, since: &str, scratch_bytes_max: u64) {
        let cut = CutPoint {
            consumer: "test".into(),
            since: [(0, since.into())].into(),
            hold: true,
            block_bytes: BLOCK as u32,
            scratch_directory: directory.display().to_string(),
            scratch_bytes_max,
            ..Default::default()
        };
        self.step(Step::Cut(cut)).await.unwrap();
    }

    async fn resume(&mut self) -> Result<PointReady, Status> {
        match self.step(Step::Resume(ResumeGuest {})).await? {
            Reply::Ready(ready) => Ok(ready),
            other => panic!("{other:?}"),
        }
    }
}

/// Takes a point-in-time capture, and updates `copy` from it while the guest keeps writing. Asserts that `copy` then
/// equals the disk at the time of the capture. Returns the number of bytes read.
async fn back_up(vmm: &mut Vmm, disk: &Path, copy: &mut [u8], token: &mut String) -> u64 {
    let mut console = vmm.console().await;
    console.wait_for("journal ").await;
    let mut session = Session::open(vmm).await;
    session.cut(disk.parent().unwrap(), token, 0).await;
    let at_cut = fs::read(disk).unwrap();
    let ready = session.resume().await.unwrap();
    while fs::read(disk).unwrap() == at_cut {
        console.wait_for("journal ").await;
    }
    let point = &ready.disks[0];
    assert_eq!(point.is_tracked, !token.is_empty(), "{}", point.doubt);
    let stream = UnixStream::connect(&ready.nbd_socket).unwrap();
    let mut nbd = bellwether_nbd::Client::connect(stream, "disk-0").unwrap();
    let wanted = Bitmap::from_bytes(BLOCK, &point.wanted);
    for block in wanted.blocks_from(0) {
        nbd.read(block.start, &mut copy[block.start as usize..block.end as usize]).unwrap();
    }
    assert!(copy == at_cut, "the point is not the disk as it was at the cut");
    token.clone_from(&point.token);
    wanted.bytes()
}

#[tokio::test]
async fn points_stay_exact_and_incremental_across_migration_crash_and_stop() {
    let (directory, disk, config) = machine();
    let mut vmm = Vmm::running(directory.path(), &config, 1).await;
    let (mut copy, mut token) = (vec![0; DISK as usize], String::new());
    let full = back_up(&mut vmm, &disk, &mut copy, &mut token).await;
    assert!((8 * MIB..=10 * MIB).contains(&full), "holes are not read: {full}");
    assert!(back_up(&mut vmm, &disk, &mut copy, &mut token).await <= 2 * MIB);
    let mut vmm = vmm.moved(directory.path(), &config).await;
    assert!(back_up(&mut vmm, &disk, &mut copy, &mut token).await <= 2 * MIB);
    vmm.kill();
    let mut vmm = Vmm::running(directory.path(), &config, 3).await;
    assert!(back_up(&mut vmm, &disk, &mut copy, &mut token).await <= 4 * MIB);
    vmm.stop().await;
    let mut vmm = Vmm::running(directory.path(), &config, 4).await;
    assert!(back_up(&mut vmm, &disk, &mut copy, &mut token).await <= 2 * MIB);
}

#[tokio::test]
async fn a_point_that_fails_or_is_abandoned_leaves_the_guest_running_and_thawed() {
    let (directory, _disk, config) = machine();
    let mut vmm = Vmm::running(directory.path(), &config, 1).await;
    let mut console = vmm.console().await;
    console.wait_for("journal 50").await;

    let mut session = Session::open(&vmm).await;
    session.cut(directory.path(), "", 1).await;
    let failed = async {
        session.resume().await?;
        session.replies.message().await
    };
    assert_refused(failed.await, Code::ResourceExhausted, &["scratch space"]);

    let mut session = Session::open(&vmm).await;
    let Ok(Reply::Frozen(frozen)) = session.step(Step::Freeze(FreezeGuest {})).await else {
        panic!()
    };
    assert_eq!(frozen.level, "file-system", "{}", frozen.note);
    session.cut(directory.path(), "", 0).await;
    drop(session);
    console.wait_for("thawed").await;
    console.wait_for("journal ").await;

    let mut session = Session::open(&vmm).await;
    session.step(Step::Freeze(FreezeGuest {})).await.unwrap();
    let mut target = vmm.moved(directory.path(), &config).await;
    target.console().await.wait_for("journal ").await;
}

#[tokio::test]
async fn two_consumers_hold_points_at_once_and_a_cut_can_request_extra_blocks() {
    let (directory, disk, config) = machine();
    let mut vmm = Vmm::running(directory.path(), &config, 1).await;
    let mut cut = CutPoint {
        consumer: "replica".into(),
        block_bytes: BLOCK as u32,
        scratch_directory: directory.path().display().to_string(),
        hold: true,
        ..Default::default()
    };
    vmm.console().await.wait_for("journal ").await;
    let mut first = Session::open(&vmm).await;
    first.step(Step::Cut(cut.clone())).await.unwrap();
    let at_cut = fs::read(&disk).unwrap();
    let ready = first.resume().await.unwrap();
    back_up(&mut vmm, &disk, &mut vec![0; DISK as usize], &mut String::new()).await;
    let stream = UnixStream::connect(&ready.nbd_socket).unwrap();
    let mut start = vec![0; BLOCK as usize];
    bellwether_nbd::Client::connect(stream, "disk-0").unwrap().read(0, &mut start).unwrap();
    assert!(at_cut.starts_with(&start), "the other point has displaced this one");
    drop(first);

    let mut also = Bitmap::new(BLOCK);
    also.set(&(33 * MIB..33 * MIB + 1));
    cut.since = [(0, ready.disks[0].token.clone())].into();
    cut.also = [(0, also.to_bytes(DISK))].into();
    let mut second = Session::open(&vmm).await;
    second.step(Step::Cut(cut)).await.unwrap();
    let wanted = Bitmap::from_bytes(BLOCK, &second.resume().await.unwrap().disks[0].wanted);
    assert!(wanted.blocks_from(4 * MIB).eq(also.blocks_from(0)));
}

#[tokio::test]
async fn saving_the_vm_aborts_its_open_backup_point() {
    let (directory, _disk, config) = machine();
    let mut vmm = Vmm::running(directory.path(), &config, 1).await;
    let mut session = Session::open(&vmm).await;
    session.cut(directory.path(), "", 0).await;
    session.resume().await.unwrap();
    vmm.save(directory.path(), 1).await.unwrap();
    assert_refused(session.replies.message().await, Code::Aborted, &["migrated or saved"]);
}

/// Sends the VMM blocks from `backup`, as long as `goes_on` returns true for a block's offset. Returns whether the disk
/// is completely restored.
async fn feed(vmm: &Vmm, backup: &[u8], goes_on: impl Fn(u64) -> bool) -> bool {
    let (blocks, queue) = mpsc::channel(64);
    let requests = client(vmm).await.fill_disks(ReceiverStream::new(queue)).await;
    let mut requests = requests.unwrap().into_inner();
    loop {
        let request = requests.message().await.unwrap().unwrap();
        if request.complete || !goes_on(request.offset) {
            return request.complete;
        }
        let data = backup[request.offset as usize..][..request.length as usize].to_vec();
        blocks.send(FillBlock { path: request.path, offset: request.offset, data }).await.unwrap();
    }
}

#[tokio::test]
async fn a_guest_waits_for_missing_blocks_and_its_writes_survive_a_crash() {
    let (directory, disk, config) = machine();
    let mut vmm = Vmm::running(directory.path(), &config, 1).await;
    vmm.console().await.wait_for("journal 50").await;
    vmm.stop().await;
    let backup = fs::read(&disk).unwrap();
    fs::File::create(&disk).unwrap().set_len(DISK).unwrap();
    restoring::create(&disk, DISK, std::iter::once(0..DISK)).unwrap();

    let mut vmm = Vmm::running(directory.path(), &config, 2).await;
    let mut console = vmm.console().await;
    console.wait_for("tick 20 ").await;
    assert!(!console.lines.iter().any(|line| line.starts_with("disk ")), "read missing blocks");
    // A disk request that waits for the instant restore to fill its block does not prevent a migration.
    let file = vmm.save(directory.path(), 1).await.unwrap().file.unwrap();
    vmm.stop().await;
    let mut vmm = Vmm::created(directory.path(), &config).await;
    vmm.load(&file).await.unwrap();
    let mut console = vmm.console().await;
    vmm.start(3).await.unwrap();
    assert!(!feed(&vmm, &backup, |offset| offset < 16 * MIB).await);
    let first = console.number("journal").await;
    assert!(first > 50, "the restored journal was not found");
    console.wait_for(&format!("journal {}", first + 100)).await;
    vmm.kill();

    let mut vmm = Vmm::running(directory.path(), &config, 4).await;
    let mut console = vmm.console().await;
    let fed = tokio::time::timeout(Duration::from_secs(60), feed(&vmm, &backup, |_| true));
    assert!(fed.await.unwrap() && !restoring::map_path(&disk).exists());
    assert!(console.number("journal").await > first + 100, "new writes were lost");
    assert!(fs::read(&disk).unwrap()[4 * MIB as usize..] == backup[4 * MIB as usize..]);
}
