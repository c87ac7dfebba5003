//! Storage errors under a running guest.

use std::path::Path;

use crate::common::{Config, Console, Vmm, disk};
use bellwether_proto::v1::ResumeRequest;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tempfile::tempdir;

const MIB: u64 = 1 << 20;
/// VIRTIO_BLK_S_IOERR
const IO_ERROR: &str = "status=1";

/// Limits the size of the VMM's files, to simulate full storage.
fn limit(vmm: &Vmm, bytes: Option<u64>) {
    let pid = Pid::from_child(&vmm.child);
    prlimit(Some(pid), Resource::Fsize, Rlimit { current: bytes, maximum: None }).unwrap();
}

fn config(disk: &Path, on_error: &str) -> Config {
    let mut config = Config::new().with_disk(disk);
    config.spec().disks[0].on_error = on_error.into();
    config
}

/// Starts a guest, lets it write some journal records, and then simulates full storage.
async fn on_full_storage(directory: &Path, config: &Config) -> (Vmm, Console) {
    let mut vmm = Vmm::running(directory, config, 1).await;
    let mut console = vmm.console().await;
    console.wait_for("journal 2").await;
    limit(&vmm, Some(512));
    (vmm, console)
}

/// Asserts that the guest writes three more consecutive records and sees no I/O error.
async fn assert_keeps_writing(console: &mut Console, last: u64) {
    for seq in last + 1..last + 4 {
        assert_eq!(console.number("journal").await, seq);
    }
    assert!(!console.lines.iter().any(|line| line.starts_with("ioerror")), "{:?}", console.lines);
}

#[tokio::test]
async fn full_storage_pauses_the_vm_and_resume_retries_the_write() {
    let directory = tempdir().unwrap();
    let disk = disk(directory.path(), "disk.raw", 8 * MIB);
    let (mut vmm, mut console) = on_full_storage(directory.path(), &config(&disk, "")).await;
    let status = vmm.wait_state("paused", "disk-error: a write of 512 bytes at byte ").await;
    assert!(status.reason.contains(disk.to_str().unwrap()), "{}", status.reason);
    assert!(status.reason.contains("File too large"), "{}", status.reason);
    // The storage is still full, so the VM pauses again for the same reason.
    vmm.client.resume(ResumeRequest {}).await.unwrap();
    vmm.wait_state("paused", "disk-error: a write").await;
    limit(&vmm, None);
    vmm.client.resume(ResumeRequest {}).await.unwrap();
    vmm.wait_state("running", "").await;
    let last = console.number("journal").await;
    assert_keeps_writing(&mut console, last).await;
}

#[tokio::test]
async fn the_guest_resumes_automatically_when_space_is_available() {
    let directory = tempdir().unwrap();
    let disk = disk(directory.path(), "disk.raw", 8 * MIB);
    let (mut vmm, mut console) = on_full_storage(directory.path(), &config(&disk, "")).await;
    vmm.wait_state("paused", "disk-error: a write").await;
    limit(&vmm, None);
    vmm.wait_state("running", "").await;
    let last = console.number("journal").await;
    assert_keeps_writing(&mut console, last).await;
}

#[tokio::test]
async fn a_vm_paused_by_a_disk_error_can_be_saved_and_restored() {
    let directory = tempdir().unwrap();
    let disk = disk(directory.path(), "disk.raw", 8 * MIB);
    let config = config(&disk, "stop");
    let (mut vmm, _) = on_full_storage(directory.path(), &config).await;
    vmm.wait_state("paused", "disk-error").await;
    limit(&vmm, None);
    let saved = vmm.save(directory.path(), 1).await.unwrap();
    vmm.stop().await;
    let mut next = Vmm::created(directory.path(), &config).await;
    next.load(saved.file.as_ref().unwrap()).await.unwrap();
    next.start(2).await.unwrap();
    let mut console = next.console().await;
    let last = console.number("journal").await;
    assert_keeps_writing(&mut console, last).await;
}

#[tokio::test]
async fn the_report_policy_passes_a_failed_write_to_the_guest() {
    let directory = tempdir().unwrap();
    let disk = disk(directory.path(), "disk.raw", 8 * MIB);
    let (mut vmm, mut console) = on_full_storage(directory.path(), &config(&disk, "report")).await;
    let error = console.wait_for("ioerror write").await;
    assert!(error.contains(IO_ERROR), "{error}");
    console.number("tick").await;
    assert_eq!(vmm.status().await.state, "running");
    limit(&vmm, None);
    let next = console.number("journal").await;
    console.wait_for(&format!("journal {}", next + 3)).await;
}

#[tokio::test]
async fn a_truncated_disk_pauses_the_vm_until_its_size_is_restored() {
    let directory = tempdir().unwrap();
    let disk = disk(directory.path(), "disk.raw", 8 * MIB);
    // Create the machine while the disk has its full size. The disk is truncated before the guest starts and scans it.
    let mut vmm = Vmm::created(directory.path(), &config(&disk, "")).await;
    let resize = |bytes| {
        std::fs::File::options().write(true).open(&disk).unwrap().set_len(bytes).unwrap();
    };
    resize(MIB);
    vmm.start(1).await.unwrap();
    let status = vmm.wait_state("paused", "disk-error: a read").await;
    assert!(status.reason.contains("shorter"), "{}", status.reason);
    resize(8 * MIB);
    vmm.client.resume(ResumeRequest {}).await.unwrap();
    let mut console = vmm.console().await;
    console.wait_for("disk sectors=16384").await;
    let last = console.number("journal").await;
    assert_keeps_writing(&mut console, last).await;
}
