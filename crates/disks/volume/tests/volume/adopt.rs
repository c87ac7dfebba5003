//! The files that an adoption refuses. Tests of a successful one need a known file system, and are in `mounts`.

use bellwether_volume::adopt;
use tempfile::tempdir;

use super::*;

#[test]
fn a_file_that_is_in_use_shared_or_elsewhere_is_refused() {
    let (dir, outside) = (tempdir().unwrap(), tempdir().unwrap());
    let (storage, disk) = (dir.path(), target(dir.path(), "disks/web.raw"));
    let source = sparse(storage.join("web.raw"), 1, [0]);
    let lock = vm_lock(&source, true);
    assert_fails(adopt::take(&disk, &source, true), "in use");
    drop(lock);
    fs::hard_link(&source, storage.join("twin.raw")).unwrap();
    assert_fails(adopt::take(&disk, &source, true), "another hard link");
    let foreign = sparse(outside.path().join("web.raw"), 1, [0]);
    assert_fails(adopt::take(&disk, &foreign, true), "not a plain path below");
    std::os::unix::fs::symlink(outside.path(), storage.join("link")).unwrap();
    assert_fails(adopt::take(&disk, &storage.join("link/web.raw"), true), "not a plain path below");
    assert!(!disk.path().exists());
}

#[test]
fn a_release_removes_no_other_file() {
    let dir = tempdir().unwrap();
    let (source, disk) = (sparse(dir.path().join("web.raw"), 1, [0]), target(dir.path(), "copy"));
    fs::copy(&source, disk.path()).unwrap();
    adopt::release(&disk, &source).unwrap();
    assert_same(&source, disk.path());
}
