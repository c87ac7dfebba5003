use std::cell::RefCell;

use bellwether_volume::{VolumeError, create, remove};
use tempfile::tempdir;

use super::*;

#[test]
fn an_empty_file_is_sparse_and_private() {
    let dir = tempdir().unwrap();
    let disk = target(dir.path(), "a/b/disk.raw");
    assert_eq!(create(&disk, None, 1 << 40, &proceed).unwrap(), 1 << 40);
    assert_eq!(fs::metadata(disk.path()).unwrap().len(), 1 << 40);
    assert_eq!(allocated_mib(disk.path()), 0);
    let modes = ["a", "a/b", "a/b/disk.raw"].map(|name| mode(&dir.path().join(name)));
    assert_eq!(modes, [0o700, 0o700, 0o600]);
    assert_eq!(names(&dir.path().join("a/b")), ["disk.raw"]);
}

#[test]
fn a_path_outside_its_storage_is_refused() {
    for path in ["/s", "/s/", "/s2/a", "/s/../a", "/s/a/../../b", "/s/a/..", "a", ""] {
        let result = Target::new(Some(Path::new("/s")), Path::new(path));
        assert!(matches!(result, Err(VolumeError::Invalid(_))), "{path}");
    }
}

#[test]
fn creating_a_disk_does_not_create_a_missing_storage_or_parent_directory() {
    let dir = tempdir().unwrap();
    let missing = dir.path().join("missing");
    for disk in [target(&missing, "a/b"), Target::new(None, &missing.join("b")).unwrap()] {
        assert!(create(&disk, None, MIB, &proceed).unwrap_err().is_not_found());
    }
    assert!(!missing.exists());
}

#[test]
fn a_copy_of_a_locked_disk_keeps_its_holes_and_can_be_larger() {
    let dir = tempdir().unwrap();
    let source = sparse(dir.path().join("source"), 64, [1, 2, 30, 63]);
    let _running = vm_lock(&source, false);
    let (disk, reports) = (target(dir.path(), "disk"), RefCell::new(Vec::new()));
    let report = |progress: Progress| {
        reports.borrow_mut().push(progress.bytes);
        Ok(())
    };
    assert_eq!(create(&disk, Some(&source), 0, &report).unwrap(), 64 * MIB);
    assert_same(&source, disk.path());
    assert_eq!(allocated_mib(disk.path()), 4);
    assert!(reports.borrow().is_sorted() && reports.borrow().last() == Some(&(64 * MIB)));

    assert_eq!(create(&disk, Some(&source), 80 * MIB, &proceed).unwrap(), 80 * MIB);
    assert_same(&sparse(dir.path().join("larger"), 80, [1, 2, 30, 63]), disk.path());
    assert_fails(create(&disk, Some(&source), MIB, &proceed), "give at least 64 MiB");
}

#[test]
fn a_cancelled_copy_keeps_the_old_file() {
    let dir = tempdir().unwrap();
    let source = sparse(dir.path().join("source"), 8, [0, 4]);
    let disk = target(dir.path(), "disk");
    fs::write(disk.path(), "old").unwrap();
    let cancel = |progress: Progress| match progress.bytes {
        0 => Ok(()),
        _ => Err(VolumeError::Cancelled),
    };
    assert_fails(create(&disk, Some(&source), 0, &cancel), "cancelled");
    assert_eq!(names(dir.path()), ["disk", "source"]);
    assert_eq!(fs::read(disk.path()).unwrap(), b"old");
}

#[test]
fn a_leftover_part_file_is_reused_and_a_locked_one_is_not_touched() {
    let dir = tempdir().unwrap();
    let (disk, part) = (target(dir.path(), "disk"), sparse(dir.path().join("disk.part"), 2, [0]));
    let writing = vm_lock(&part, false);
    assert_fails(create(&disk, None, MIB, &proceed), "in use");
    drop(writing);
    assert_fails(create(&disk, Some(&part), 0, &proceed), "temporary name");
    assert_eq!(allocated_mib(&part), 1);
    create(&disk, None, 4, &proceed).unwrap();
    assert_eq!((fs::read(disk.path()).unwrap(), mode(disk.path())), (vec![0; 4], 0o600));
    assert_eq!(names(dir.path()), ["disk"]);
}

#[test]
fn a_file_that_is_removed_during_its_copy_stays_removed() {
    let dir = tempdir().unwrap();
    let source = sparse(dir.path().join("source"), 2, [0]);
    let disk = target(dir.path(), "disk");
    assert_fails(create(&disk, Some(&source), 0, &|_| remove(&disk)), "deleted while");
    assert_eq!(names(dir.path()), ["source"]);
}

#[test]
fn a_source_that_is_not_a_disk_is_refused() {
    let dir = tempdir().unwrap();
    let (disk, fifo) = (target(dir.path(), "disk"), dir.path().join("fifo"));
    assert!(create(&disk, Some(&fifo), 0, &proceed).unwrap_err().is_not_found());
    run(Command::new("mkfifo").arg(&fifo));
    assert_fails(create(&disk, Some(&fifo), 0, &proceed), "not a file or block device");
    assert_eq!(names(dir.path()), ["fifo"]);
}
