//! SeaBIOS boots a real boot loader from a disk, and its firmware calls keep working after a save and a restore.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::common::{Config, Console, Vmm, assert_refused, disk, loader};
use bellwether_statefile::{AlignedBuf, CHUNK_SIZE, Expect, StateFile};
use tempfile::tempdir;
use tonic::Code;

fn bootable(directory: &Path) -> PathBuf {
    let path = directory.join("disk.raw");
    std::fs::write(&path, loader::disk()).unwrap();
    path
}

/// A VM without a kernel, whose first disk is empty.
fn config(bootable: &Path) -> Config {
    let data = disk(bootable.parent().unwrap(), "data.raw", 1 << 20);
    let mut config = Config::new().with_disk(&data).with_disk(bootable);
    (config.spec().kernel, config.spec().cmdline) = Default::default();
    config
}

/// Returns the number of the next sector that the boot loader prints. The firmware writes control sequences between the
/// lines, and a newly opened console may start in the middle of a line.
pub async fn next_sector(console: &mut Console) -> usize {
    let is_whole = |line: &str| line.contains("sector ") && line.ends_with(" of the disk");
    let line = console.wait_until("a sector", is_whole).await;
    let number = line.split_whitespace().rev().nth(3).unwrap();
    number.parse().unwrap()
}

#[tokio::test]
#[ignore = "needs a real KVM"]
async fn a_disk_boots_and_its_loader_continues_after_a_restore() {
    let directory = tempdir().unwrap();
    let config = config(&bootable(directory.path()));
    let mut source = Vmm::running(directory.path(), &config, 1).await;
    let mut console = source.console().await;
    assert_eq!(next_sector(&mut console).await, 1);
    assert_eq!(next_sector(&mut console).await, 2);
    let mut target = source.moved(directory.path(), &config).await;
    let mut console = target.console().await;
    let first = next_sector(&mut console).await;
    assert!(first > 2, "the loader restarted at sector {first}");
    assert_eq!(next_sector(&mut console).await, first + 1);
    assert_eq!(next_sector(&mut console).await, first + 2);
}

#[tokio::test]
#[ignore = "needs a real KVM"]
async fn a_vm_saved_during_firmware_startup_boots_after_a_restore() {
    let directory = tempdir().unwrap();
    let config = config(&bootable(directory.path()));
    let mut source = Vmm::running(directory.path(), &config, 1).await;
    // After 100 exits the firmware has read the fw_cfg directory, but has not found a disk yet.
    while source.status().await.vcpu_exits < 100 {}
    let mut target = source.moved(directory.path(), &config).await;
    assert_eq!(next_sector(&mut target.console().await).await, 1);
}

#[tokio::test]
#[ignore = "needs a real KVM"]
async fn the_firmware_gives_the_guest_the_smbios_uuid() {
    const UUID: &str = "00112233-4455-6677-8899-aabbccddeeff";
    /// SeaBIOS puts small tables into the segment that begins here.
    const BIOS_START: u64 = 0xf_0000;
    /// How the structure of type 1 begins, with the UUID, whose first three fields are little-endian.
    const SYSTEM: &[u8] = b"\x01\x1b\x00\x01\x01\x02\x00\x03\
        \x33\x22\x11\x00\x55\x44\x77\x66\x88\x99\xaa\xbb\xcc\xdd\xee\xff";
    let directory = tempdir().unwrap();
    let mut config = config(&bootable(directory.path()));
    config.spec().settings.insert("smbios_uuid".into(), UUID.into());
    let mut vmm = Vmm::running(directory.path(), &config, 1).await;
    next_sector(&mut vmm.console().await).await;

    let saved = vmm.save(directory.path(), 1).await.unwrap().file.unwrap();
    let path = Path::new(&saved.path);
    let found = StateFile::inspect(path).unwrap();
    let (vm_id, epoch) = (found.header.identity.vm_id, found.header.identity.epoch);
    let expect = Expect { vm_id, epoch, generation: None, hash: found.hash };
    let mut chunk = AlignedBuf::new(CHUNK_SIZE as usize);
    let file = StateFile::open(path, &expect).unwrap();
    file.read_group(BIOS_START / CHUNK_SIZE, 1, &mut chunk).map_err(|it| it.error).unwrap();
    let has = |bytes: &[u8]| chunk.as_slice().windows(bytes.len()).any(|it| it == bytes);
    assert!(has(SYSTEM), "the UUID is missing");
    assert!(has(UUID.as_bytes()), "the serial number is missing");
}

/// The disk is a compressed qcow2 image, which two guests share read-only.
#[tokio::test]
#[ignore = "needs a real KVM"]
async fn qcow2_image_boots_only_as_a_read_only_disk() {
    let directory = tempdir().unwrap();
    let raw = bootable(directory.path());
    let image = directory.path().join("base.qcow2");
    let convert = ["convert", "-c", "-f", "raw", "-O", "qcow2"];
    let made = Command::new("qemu-img").args(convert).args([&raw, &image]).status();
    assert!(made.expect("there is no qemu-img: run `cargo xtask setup`").success());
    let mut config = config(&raw);
    let disk = &mut config.spec().disks[1];
    (disk.path, disk.format) = (image.display().to_string(), "qcow2".into());
    let mut vmm = Vmm::spawn(directory.path()).await;
    let words = ["only read", "bell disk import"];
    assert_refused(vmm.create(&config).await, Code::InvalidArgument, &words);
    config.spec().disks[1].read_only = true;
    config.spec().disks.remove(0);
    let before = std::fs::read(&image).unwrap();
    let mut source = Vmm::running(directory.path(), &config, 1).await;
    let mut other = Vmm::running(directory.path(), &config, 1).await;
    for vmm in [&mut source, &mut other] {
        assert_eq!(next_sector(&mut vmm.console().await).await, 1);
    }
    let mut target = source.moved(directory.path(), &config).await;
    assert!(next_sector(&mut target.console().await).await > 1);
    assert_eq!(std::fs::read(&image).unwrap(), before);
}

fn run(disk: &Path, firmware: &Path) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_bellwether-vmm"));
    command.args(["run", "--memory", "64M", "--serial", "stdio", "--firmware"]).arg(firmware);
    command.arg("--disk").arg(format!("path={},format=raw", disk.display()));
    command.stdin(std::process::Stdio::null()).output().unwrap()
}

#[test]
fn an_invalid_firmware_file_is_refused_before_the_guest_starts() {
    let directory = tempdir().unwrap();
    let disk = bootable(directory.path());
    let path = |name: &str| directory.path().join(name);
    std::fs::write(path("short"), "firmware").unwrap();
    std::fs::write(path("zeros"), vec![0; 256 << 10]).unwrap();
    for (name, words) in [("none", "open firmware"), ("short", "128 to 256 KiB"), ("zeros", "jump")]
    {
        let output = run(&disk, &path(name));
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(text.contains(words) && text.contains(name), "{text}");
        assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0));
    }
}
