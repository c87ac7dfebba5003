//! Storage with sectors of 4096 bytes (4Kn), which refuses direct I/O of a guest's 512-byte sectors.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::fs::{OFlags, fcntl_getfl};
use tempfile::TempDir;
use vm_memory::Bytes;

use crate::common::{Config, Vmm, disk};
use crate::driver::{Device, Driver, WRITE};
use crate::selftest::{finding, selftest};

/// A shell script that mounts ext4 on a 4Kn loop device, and an overlay on top that hides which device holds the files.
/// When the shell's standard input closes, the mounts disappear and the device is detached.
const MOUNT: &str = "
    truncate -s 128M image && mke2fs -q -t ext4 -b 4096 -O ^has_journal image && mkdir ext4 overlay &&
    device=$(losetup --sector-size 4096 --find --show image) &&
    { mount $device ext4; mounted=$?; losetup --detach $device; [ $mounted = 0 ]; } &&
    mkdir ext4/lower ext4/upper ext4/work &&
    mount -t overlay -o lowerdir=ext4/lower,upperdir=ext4/upper,workdir=ext4/work none overlay &&
    echo mounted && read line";

struct Storage {
    shell: Child,
    directory: TempDir,
}

impl Storage {
    fn mount() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut shell = Command::new("unshare");
        shell.args(["--mount", "sh", "-c", MOUNT]).current_dir(directory.path());
        let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines();
        let storage = Self { shell, directory };
        assert!(lines.any(|line| line.unwrap() == "mounted"), "the storage cannot be mounted");
        storage
    }

    /// A mount point, as seen from outside the shell's mount namespace.
    fn path(&self, name: &str) -> PathBuf {
        format!("/proc/{}/root{}/{name}", self.shell.id(), self.directory.path().display()).into()
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        // `wait` closes the shell's standard input, which ends the shell and its mounts.
        let _ended = self.shell.wait();
    }
}

/// Makes a guest write one sector to a blank disk. Returns whether the VMM opened the disk with direct I/O.
fn write_one_sector(directory: &Path) -> bool {
    let path = disk(directory, "blank.raw", 1 << 20);
    let mut driver = Driver::new(1, 4096);
    let device = Device::new(&path, ",on-error=report", &driver.ram);
    let was_direct = fcntl_getfl(device.block.disk().file()).unwrap().contains(OFlags::DIRECT);
    driver.ram.memory().write_slice(&[7; 512], driver.data(0)).unwrap();
    driver.put(0, WRITE, 3, 512);
    device.start(&driver);
    assert_eq!(driver.wait(), (0, 0), "the write failed in {}", directory.display());
    let mut sector = [0; 512];
    File::open(path).unwrap().read_exact_at(&mut sector, 3 * 512).unwrap();
    assert_eq!(sector, [7; 512]);
    was_direct
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_blank_disk_on_4kn_storage_takes_a_single_sector() {
    let storage = Storage::mount();
    assert!(!write_one_sector(&storage.path("ext4")), "the sector size is known in advance");
    assert!(write_one_sector(&storage.path("overlay")), "only the write reveals the sector size");
    crate::disk_queue::refuse(libc::SYS_io_uring_setup);
    std::fs::remove_file(storage.path("overlay/blank.raw")).unwrap();
    assert!(write_one_sector(&storage.path("overlay")), "threads fall back in the same way");
}

#[tokio::test]
#[ignore = "needs root and loop devices"]
async fn state_files_work_on_4kn_storage_and_the_selftest_warns() {
    let (storage, directory) = (Storage::mount(), tempfile::tempdir().unwrap());
    let config = Config::new().with_disk(&disk(&storage.path("ext4"), "blank.raw", 8 << 20));
    let mut source = Vmm::running(directory.path(), &config, 1).await;
    source.console().await.wait_for("journal 2").await;
    let file = source.save(&storage.path("ext4"), 1).await.unwrap().file.unwrap();
    let mut target = Vmm::created(directory.path(), &config).await;
    target.load(&file).await.unwrap();
    source.stop().await;
    target.start(2).await.unwrap();
    target.console().await.wait_for("journal").await;
    target.wait_memory().await;

    let output = selftest(&storage.path("ext4")).output().unwrap();
    let (verdict, text) = finding(&output, "direct-io");
    assert!(verdict == "warning" && text.contains("4096 bytes"), "{verdict}: {text}");
}
