use std::os::unix::fs::{PermissionsExt, chown, symlink};

use bellwether_claim::ownership::OWNERS;
use bellwether_volume::{create, grow, remove, replace};
use tempfile::tempdir;

use super::*;

#[test]
fn a_disk_grows_but_never_shrinks() {
    let dir = tempdir().unwrap();
    let disk = target(dir.path(), "disk");
    sparse(disk.path().into(), 2, [1]);
    grow(&disk, 8 * MIB, None, None).unwrap();
    grow(&disk, 8 * MIB, None, None).unwrap();
    assert_fails(grow(&disk, 4 * MIB, None, None), "give at least 8 MiB");
    assert_same(disk.path(), &sparse(dir.path().join("expected"), 8, [1]));
}

#[test]
fn a_disk_that_a_vm_uses_is_not_changed() {
    let dir = tempdir().unwrap();
    let (disk, other) = (target(dir.path(), "disk"), sparse(dir.path().join("other"), 1, []));
    fs::write(disk.path(), "data").unwrap();
    let _reading = vm_lock(disk.path(), true);
    assert_fails(grow(&disk, MIB, None, None), "in use by a VM");
    assert_fails(remove(&disk), "in use by a VM");
    assert_fails(replace(&other, disk.path()), "in use by a VM");
    assert_fails(create(&disk, None, MIB, &proceed), "in use by a VM");
    assert_eq!(fs::read(disk.path()).unwrap(), b"data");
    assert_eq!(names(dir.path()), ["disk", "other"]);
}

#[test]
fn removal_also_deletes_the_part_file_and_is_idempotent() {
    let dir = tempdir().unwrap();
    for name in ["disk.raw", "disk.raw.part", "disk.part"] {
        fs::write(dir.path().join(name), "x").unwrap();
    }
    for name in ["disk.raw", "disk.raw", "missing/disk.raw"] {
        remove(&target(dir.path(), name)).unwrap();
    }
    assert_eq!(names(dir.path()), ["disk.part"]);
}

#[test]
fn a_replaced_disk_does_not_get_the_owner_of_a_runner() {
    let dir = tempdir().unwrap();
    let [disk, new] = ["disk", "new"].map(|name| dir.path().join(name));
    fs::write(&disk, "old").unwrap();
    fs::write(&new, "new").unwrap();
    let (own, runner) = (fs::metadata(&new).unwrap().uid(), OWNERS.start + 7);
    // Only root can change a file's owner, so ignore a failure.
    let _ = chown(&disk, Some(runner), Some(runner));
    replace(&new, &disk).unwrap();
    assert_eq!(fs::metadata(&disk).unwrap().uid(), own);
}

#[test]
fn a_replaced_disk_keeps_its_owner_its_mode_and_its_link() {
    let dir = tempdir().unwrap();
    let [disk, link, new] = ["disk", "link", "new"].map(|name| dir.path().join(name));
    fs::write(&disk, "old").unwrap();
    fs::write(&new, "new").unwrap();
    fs::set_permissions(&disk, fs::Permissions::from_mode(0o640)).unwrap();
    // Only root can change a file's owner, so ignore a failure.
    let _ = chown(&disk, Some(1234), Some(5678));
    symlink("disk", &link).unwrap();
    let owner = || fs::metadata(&disk).map(|it| (it.uid(), it.gid())).unwrap();
    let before = owner();
    assert_fails(replace(&dir.path().join("elsewhere/new"), &disk), "in one directory");
    replace(&new, &link).unwrap();
    assert_eq!((fs::read(&disk).unwrap(), mode(&disk), owner()), (b"new".into(), 0o640, before));
    assert!(link.is_symlink() && !new.exists());
}
