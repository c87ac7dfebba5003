//! Disks that are block devices. Each is a loop device on a memfd, and sealing the memfd makes writeback fail.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;

use crate::common::{Config, Vmm};
use crate::plug::{disks, listening, plug, plug_in_the_end};
use bellwether_types::vm::DiskSpec;
use bellwether_vmm::devices::block::{Caching, Disk, DiskError, SECTOR_BYTES, SyncError};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use tempfile::tempdir;

const SECTORS: u64 = 16384;

struct Device {
    path: PathBuf,
    memory: File,
}

impl Device {
    fn new() -> Self {
        let flags = MemfdFlags::ALLOW_SEALING | MemfdFlags::CLOEXEC;
        let memory = File::from(memfd_create("disk", flags).unwrap());
        memory.set_len(SECTORS * SECTOR_BYTES).unwrap();
        let file = format!("/proc/{}/fd/{}", std::process::id(), memory.as_raw_fd());
        let made = Command::new("losetup").args(["--find", "--show", &file]).output().unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let path = PathBuf::from(String::from_utf8(made.stdout).unwrap().trim());
        Self { path, memory }
    }

    /// Makes the device lose all further writes.
    fn fail(&self) {
        fcntl_add_seals(&self.memory, SealFlags::WRITE).unwrap();
    }

    fn open(&self) -> Disk {
        Disk::open(0, &DiskSpec::raw(self.path.clone()), Caching::UntilFlush).unwrap()
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        let _detached = Command::new("losetup").arg("--detach").arg(&self.path).status();
    }
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_grown_device_can_still_be_used_at_its_old_size() {
    let device = Device::new();
    let disk = device.open();
    assert!(disk.keep_length(SECTORS / 2));
    assert_eq!(disk.sectors(), SECTORS / 2);
    assert!(!disk.keep_length(SECTORS), "the disk is in use at a smaller size");
    let too_long = disk.set_length((SECTORS + 1) * SECTOR_BYTES);
    assert!(matches!(too_long, Err(DiskError::Short { .. })), "{too_long:?}");
    disk.set_length(SECTORS * SECTOR_BYTES).unwrap();
    assert_eq!(disk.sectors(), SECTORS);
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_flush_reports_a_lost_write_that_another_sync_saw_first() {
    let device = Device::new();
    let disk = device.open();
    disk.file().write_all_at(&[1; 512], 0).unwrap();
    disk.sync().unwrap();
    disk.file().write_all_at(&[2; 512], 0).unwrap();
    device.fail();
    assert!(matches!(disk.sync(), Err(SyncError::Failed(_))));
    // The failed `sync` above used a separate descriptor, and marked the disk as having lost writes. A guest flush that
    // is already in flight would not see that mark. So the kernel must also report the error on the descriptor that
    // serves the guest's I/O.
    disk.file().sync_data().unwrap_err();
    assert!(matches!(disk.sync(), Err(SyncError::Lost)));
}

#[tokio::test]
#[ignore = "needs root and loop devices"]
async fn a_disk_that_has_lost_writes_can_be_removed() {
    let device = Device::new();
    let directory = tempdir().unwrap();
    let mut vmm: Vmm = listening(directory.path(), &Config::new()).await;
    let mut wanted = disks(&[&device.path]);
    wanted.disks[0].cache = "host".into();
    wanted.disks[0].on_error = "report".into();
    plug(&mut vmm, wanted).await;
    let mut console = vmm.console().await;
    console.wait_for("journal 2").await;
    device.fail();
    console.wait_for("ioerror").await;
    let plugged = plug_in_the_end(&mut vmm, disks(&[])).await;
    assert_eq!(plugged.disks, [] as [String; 0], "{:?}", plugged.problems);
    assert!(plugged.problems[0].contains("flush"), "{:?}", plugged.problems);
    let mut other = Vmm::created(directory.path(), &Config::new().with_disk(&device.path)).await;
    other.start(1).await.unwrap();
}
