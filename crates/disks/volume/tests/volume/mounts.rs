//! Tests that need a small file system or a block device.

use bellwether_volume::{
    CreateOptions, VolumeError, adopt, copy_storage, create, create_with, grow, remove, replace,
    space, upload, upload_from,
};
use tempfile::tempdir;

use super::transfer::{data, frames_of, last};
use super::tree::MARK;
use super::*;

/// Runs the test `name` again in its own mount namespace, and gives it a tmpfs of 8 MiB.
fn on_small_storage(name: &str, body: impl FnOnce(&Path)) {
    in_mount_namespace(name, |storage| {
        run(Command::new("mount").args(["-t", "tmpfs", "-o", "size=8m", "tmpfs"]).arg(storage));
        body(storage);
    });
}

/// Runs the test `name` again in its own mount namespace, and gives it an empty directory.
fn in_mount_namespace(name: &str, body: impl FnOnce(&Path)) {
    const MOUNT_POINT: &str = "BELLWETHER_TEST_MOUNT_POINT";
    if let Some(storage) = std::env::var_os(MOUNT_POINT) {
        return body(Path::new(&storage));
    }
    let dir = tempdir().unwrap();
    let mut inside = Command::new("unshare");
    inside.arg("--mount").arg(std::env::current_exe().unwrap()).env(MOUNT_POINT, dir.path());
    let output = run(inside.args([&format!("mounts::{name}"), "--exact", "--include-ignored"]));
    assert!(output.contains("1 passed"), "{output}");
}

#[test]
#[ignore = "needs the right to mount"]
fn a_full_storage_is_named_and_keeps_no_partial_file() {
    on_small_storage("a_full_storage_is_named_and_keeps_no_partial_file", |storage| {
        let (dir, disk) = (tempdir().unwrap(), target(storage, "disk"));
        let large = sparse(dir.path().join("large"), 64, 0..12);
        fs::write(dir.path().join(MARK), "id\n").unwrap();
        let full = format!("storage `{}` does not have enough free space", storage.display());
        let needed = format!("{full} (12 MiB needed, 8 MiB free); delete disks");
        assert_fails(create(&disk, Some(&large), 0, &proceed), &needed);
        // The copy's journal takes one block.
        let needed = needed.replace("8 MiB free", "7.9 MiB free");
        assert_fails(copy_storage(dir.path(), storage, MARK, &proceed), &needed);

        let frames = (0..12).map(|at| data(at * MIB, MIB)).chain([last()]);
        let error = upload(&disk, 12 * MIB, frames, &proceed).unwrap_err();
        assert!(matches!(error, VolumeError::Full { .. }), "{error}");
        assert!(error.to_string().starts_with(&format!("{full} (8 MiB free)")), "{error}");
        assert!(names(storage).is_empty());
        let frames = (0..12).map(|at| data(at * MIB, MIB)).chain([last()]);
        assert_fails(upload_from(&disk, 12 * MIB, Some(0), frames, &proceed), &full);
        assert!(names(storage).is_empty());
        assert_eq!(space(storage).unwrap().free_bytes, 8 * MIB);
    });
}

#[test]
#[ignore = "needs the right to mount"]
fn a_sparse_file_may_be_larger_than_the_free_space() {
    on_small_storage("a_sparse_file_may_be_larger_than_the_free_space", |storage| {
        let (dir, disk) = (tempdir().unwrap(), target(storage, "disk"));
        let source = sparse(dir.path().join("source"), 100, [0, 50, 99]);
        create(&disk, Some(&source), 0, &proceed).unwrap();
        assert_same(&source, disk.path());
        assert_eq!(allocated_mib(disk.path()), 3);
    });
}

#[test]
#[ignore = "needs the right to mount"]
fn a_resumed_copy_needs_space_only_for_the_rest() {
    on_small_storage("a_resumed_copy_needs_space_only_for_the_rest", |storage| {
        let (dir, disk) = (tempdir().unwrap(), target(storage, "disk"));
        let source = sparse(dir.path().join("source"), 20, [0, 1, 2, 3, 4, 10]);
        let options = CreateOptions { resumable: true, ..CreateOptions::default() };
        let cancel =
            |it: Progress| (it.bytes < 5 * MIB).then_some(()).ok_or(VolumeError::Cancelled);
        assert_fails(create_with(&disk, Some(&source), options, &cancel), "cancelled");
        assert!(space(storage).unwrap().free_bytes <= 3 * MIB);
        create_with(&disk, Some(&source), options, &proceed).unwrap();
        assert_same(&source, disk.path());
    });
}

struct LoopDevice(PathBuf);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        run(Command::new("losetup").arg("--detach").arg(&self.0));
    }
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_block_device_is_read_sparsely_and_never_changed() {
    let dir = tempdir().unwrap();
    let backing = sparse(dir.path().join("backing"), 20, [0, 7, 8, 18]);
    let device = run(Command::new("losetup").args(["--find", "--show"]).arg(&backing));
    let device = LoopDevice(device.trim().into());
    let disk = target(dir.path(), "disk");
    assert_eq!(create(&disk, Some(&device.0), 0, &proceed).unwrap(), 20 * MIB);
    assert_same(&backing, disk.path());
    assert_eq!(allocated_mib(disk.path()), 4);
    assert!(frames_of(&device.0).unwrap() == frames_of(&backing).unwrap());

    let link = target(dir.path(), "link");
    std::os::unix::fs::symlink(&device.0, link.path()).unwrap();
    assert_fails(replace(disk.path(), link.path()), "not a regular file");
    assert_fails(grow(&link, 40 * MIB, None, None), "not a regular file");
    assert_fails(remove(&link), "not a regular file");
}

#[test]
#[ignore = "needs loop devices and XFS"]
fn an_adopted_reflink_leaves_the_source_as_it_is() {
    in_mount_namespace("an_adopted_reflink_leaves_the_source_as_it_is", |storage| {
        let dir = tempdir().unwrap();
        let image = sparse(dir.path().join("xfs"), 400, []);
        run(Command::new("mkfs.xfs").args(["-q", "-m", "reflink=1"]).arg(&image));
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(storage));
        // There is no space for a second copy.
        let source = sparse(storage.join("web-flat.vmdk"), 200, 0..200);
        let disk = target(storage, "disks/web.raw");
        assert!(adopt::check(&disk, &source).unwrap());
        adopt::take(&disk, &source, true).unwrap();
        adopt::release(&disk, &source).unwrap();
        assert_same(&source, disk.path());
        File::options().write(true).open(disk.path()).unwrap().write_all_at(&[0], 0).unwrap();
        assert_eq!(fs::read(&source).unwrap()[0], 1);
    });
}

#[test]
#[ignore = "needs the right to mount"]
fn a_linked_source_keeps_its_name_until_it_is_released() {
    on_small_storage("a_linked_source_keeps_its_name_until_it_is_released", |storage| {
        let (source, disk) = (sparse(storage.join("web.raw"), 2, [1]), target(storage, "disks/a"));
        let contents = fs::read(&source).unwrap();
        assert!(!adopt::check(&disk, &source).unwrap());
        assert_fails(adopt::take(&disk, &source, false), "without reflinks");
        // A cancellation removes the new name.
        adopt::take(&disk, &source, true).unwrap();
        remove(&disk).unwrap();
        adopt::release(&disk, &source).unwrap();
        assert_eq!(fs::read(&source).unwrap(), contents);
        for _repeated in 0..2 {
            adopt::take(&disk, &source, true).unwrap();
            adopt::release(&disk, &source).unwrap();
        }
        assert!(!source.exists() && mode(disk.path()) == 0o600);
        assert_eq!(fs::read(disk.path()).unwrap(), contents);
    });
}
