use std::cell::Cell;
use std::os::unix::fs::{PermissionsExt, symlink};

use bellwether_volume::{
    Attempt, VolumeError, begin_storage_copy, copy_storage, discard_storage_copy,
    finish_storage_copy, resume_storage_copy,
};
use tempfile::{TempDir, tempdir};

use super::resume::has_reflinks;
use super::*;

pub const MARK: &str = "cluster.id";

/// A storage, and a new file system to copy it to.
fn storages() -> (TempDir, PathBuf, PathBuf) {
    let dir = tempdir().unwrap();
    let root = dir.path().canonicalize().unwrap();
    for name in ["from/claims", "from/disks/old", "from/lost+found/x", "to/lost+found"] {
        fs::create_dir_all(root.join(name)).unwrap();
    }
    fs::write(root.join("from").join(MARK), "id\n").unwrap();
    sparse(root.join("from/disks/a.raw"), 16, [2, 9]);
    sparse(root.join("from/disks/old/b.raw"), 4, [3]);
    (dir, root.join("from"), root.join("to"))
}

#[test]
fn a_storage_copy_keeps_modes_and_holes_and_writes_the_marker_last() {
    let (_dir, from, to) = storages();
    let modes = [("claims", 0o710), ("disks/a.raw", 0o640), (MARK, 0o644)];
    for (name, mode) in modes {
        fs::set_permissions(from.join(name), fs::Permissions::from_mode(mode)).unwrap();
    }
    let unmarked = |_| {
        assert!(!to.join(MARK).exists());
        Ok(())
    };
    assert_eq!(copy_storage(&from, &to, MARK, &unmarked).unwrap(), 20 * MIB);
    assert_eq!(names(&to), ["claims", MARK, "disks", "lost+found"]);
    assert!(names(&to.join("lost+found")).is_empty());
    for name in [MARK, "disks/a.raw", "disks/old/b.raw"] {
        assert_same(&from.join(name), &to.join(name));
        let time = |root: &Path| fs::metadata(root.join(name)).unwrap().modified().unwrap();
        assert_eq!(time(&from), time(&to));
    }
    assert_eq!(modes.map(|(name, _)| (name, mode(&to.join(name)))), modes);
    assert_eq!(allocated_mib(&to.join("disks/a.raw")), 2);
}

#[test]
fn no_copied_link_depends_on_the_old_storage() {
    let (_dir, from, to) = storages();
    let outside = from.with_file_name("outside");
    let links = [
        ("relative", "disks/a.raw".into(), "disks/a.raw".into()),
        ("absolute", from.join("disks/a.raw"), to.join("disks/a.raw")),
        ("escaping", "../outside".into(), outside.clone()),
        ("foreign", outside.clone(), outside),
    ];
    for (name, old, _) in &links {
        symlink(old, from.join(name)).unwrap();
    }
    copy_storage(&from, &to, MARK, &proceed).unwrap();
    for (name, _, new) in links {
        assert_eq!(fs::read_link(to.join(name)).unwrap(), new);
    }
}

#[test]
fn loops_and_special_files_are_refused_by_name() {
    let (_dir, from, to) = storages();
    let odd = from.join("disks/odd");
    for link in ["odd", ".."] {
        symlink(link, &odd).unwrap();
        assert_fails(copy_storage(&from, &to, MARK, &proceed), "disks/odd`: it is a symbolic link");
        fs::remove_file(&odd).unwrap();
    }
    run(Command::new("mkfifo").arg(&odd));
    assert_fails(copy_storage(&from, &to, MARK, &proceed), "disks/odd`: it is a device, FIFO");
    assert_eq!(names(&to), ["lost+found"]);
}

#[test]
fn the_folders_of_a_nas_are_neither_copied_nor_in_the_way() {
    let (_dir, from, to) = storages();
    for directory in [from.join("@eaDir"), to.join("#recycle")] {
        fs::create_dir(directory).unwrap();
    }
    copy_storage(&from, &to, MARK, &proceed).unwrap();
    assert!(to.join("disks").exists() && !to.join("@eaDir").exists());
}

#[test]
fn the_target_must_be_empty_and_outside_the_source_storage() {
    let (_dir, from, to) = storages();
    fs::write(to.join("notes"), "mine").unwrap();
    assert_fails(copy_storage(&from, &to, MARK, &proceed), "it contains `notes`");
    assert_eq!(names(&to), ["lost+found", "notes"]);
    assert_fails(copy_storage(&from, &from.join("claims"), MARK, &proceed), "part of the storage");
}

#[test]
fn cancelling_at_any_step_empties_the_target_again() {
    let (_dir, from, to) = storages();
    symlink("disks", from.join("link")).unwrap();
    let succeeds_with = |steps: u32| {
        let left = Cell::new(steps);
        let cancel =
            |_| left.get().checked_sub(1).map(|rest| left.set(rest)).ok_or(VolumeError::Cancelled);
        let result = copy_storage(&from, &to, MARK, &cancel);
        assert!(result.is_ok() || names(&to) == ["lost+found"], "step {steps}: {:?}", names(&to));
        result.is_ok()
    };
    assert!((0..100).find(|steps| succeeds_with(*steps)).unwrap() > 10);
}

fn attempt(number: u32) -> Attempt {
    Attempt { key: "move".into(), number }
}

#[test]
fn a_copy_that_is_interrupted_at_every_step_completes() {
    let (_dir, from, to) = storages();
    symlink("disks", from.join("link")).unwrap();
    begin_storage_copy(&from, &to, &attempt(0), &proceed).unwrap();
    let succeeds_with = |steps: u32| {
        let left = Cell::new(steps);
        let cancel =
            |_| left.get().checked_sub(1).map(|rest| left.set(rest)).ok_or(VolumeError::Cancelled);
        let result = resume_storage_copy(&from, &to, MARK, &attempt(steps), &cancel);
        assert!(matches!(result, Ok(_) | Err(VolumeError::Cancelled)), "{result:?}");
        assert_eq!(to.join(MARK).exists(), result.is_ok());
        result.is_ok()
    };
    let last = (0..100).find(|steps| succeeds_with(*steps)).unwrap();
    finish_storage_copy(&to, &attempt(last), &proceed).unwrap();
    assert_eq!(names(&to), ["claims", MARK, "disks", "link", "lost+found"]);
    for name in [MARK, "disks/a.raw", "disks/old/b.raw"] {
        assert_same(&from.join(name), &to.join(name));
    }
}

#[test]
fn a_resumed_copy_keeps_only_the_files_whose_source_is_unchanged() {
    let (_dir, from, to) = storages();
    fs::write(from.join("disks/deleted"), "x").unwrap();
    begin_storage_copy(&from, &to, &attempt(0), &proceed).unwrap();
    resume_storage_copy(&from, &to, MARK, &attempt(1), &proceed).unwrap();
    // Keep the copy open, so that no other file can reuse its inode number.
    let kept = File::open(to.join("disks/a.raw")).unwrap();
    let changed = File::options().write(true).open(from.join("disks/old/b.raw")).unwrap();
    changed.write_all_at(b"new", 0).unwrap();
    // The clock may not have ticked since the file was created.
    changed.set_modified(std::time::UNIX_EPOCH).unwrap();
    fs::remove_file(from.join("disks/deleted")).unwrap();
    resume_storage_copy(&from, &to, MARK, &attempt(2), &proceed).unwrap();
    assert_eq!(kept.metadata().unwrap().ino(), fs::metadata(to.join("disks/a.raw")).unwrap().ino());
    assert_same(&from.join("disks/old/b.raw"), &to.join("disks/old/b.raw"));
    assert_eq!(names(&to.join("disks")), ["a.raw", "old"]);
}

/// Interrupts a copy after the first of the two extents of `disks/a.raw`, which is then the only disk. Overwrites the
/// start of the partial file, so that a test can tell whether it is continued.
fn interrupt_within_a_file(from: &Path, to: &Path) {
    fs::remove_file(from.join("disks/old/b.raw")).unwrap();
    begin_storage_copy(from, to, &attempt(0), &proceed).unwrap();
    let cancel = |it: Progress| (it.bytes < 3 * MIB).then_some(()).ok_or(VolumeError::Cancelled);
    assert_fails(resume_storage_copy(from, to, MARK, &attempt(1), &cancel), "cancelled");
    let part = File::options().write(true).open(to.join("storage-move.file.part")).unwrap();
    part.write_all_at(b"kept", 0).unwrap();
}

#[test]
fn a_resumed_copy_continues_within_a_file() {
    let (_dir, from, to) = storages();
    if has_reflinks(&from.join("disks/a.raw")) {
        return;
    }
    interrupt_within_a_file(&from, &to);
    // These are listed before the interrupted file.
    let others = ["new", "new.part", "new.part.pos"];
    for name in others {
        fs::write(from.join(name), name).unwrap();
    }
    resume_storage_copy(&from, &to, MARK, &attempt(2), &proceed).unwrap();
    let mut expected = fs::read(from.join("disks/a.raw")).unwrap();
    expected[..4].copy_from_slice(b"kept");
    assert!(fs::read(to.join("disks/a.raw")).unwrap() == expected);
    for name in others {
        assert_same(&from.join(name), &to.join(name));
    }
}

#[test]
fn a_partial_file_is_dropped_if_its_source_changes_or_the_copy_is_discarded() {
    for case in ["changed", "deleted", "discarded"] {
        let (_dir, from, to) = storages();
        let disk = from.join("disks/a.raw");
        if has_reflinks(&disk) {
            return;
        }
        interrupt_within_a_file(&from, &to);
        if case == "discarded" {
            discard_storage_copy(&to, MARK, &attempt(1), &proceed).unwrap();
            assert_eq!(names(&to), ["lost+found"]);
            continue;
        }
        if case == "changed" {
            let changed = File::options().write(true).open(&disk).unwrap();
            changed.write_all_at(b"new", 2 * MIB).unwrap();
            // The clock may not have ticked since the file was created.
            changed.set_modified(std::time::UNIX_EPOCH).unwrap();
        } else {
            fs::remove_file(&disk).unwrap();
        }
        resume_storage_copy(&from, &to, MARK, &attempt(2), &proceed).unwrap();
        finish_storage_copy(&to, &attempt(2), &proceed).unwrap();
        assert_eq!(names(&to), ["claims", MARK, "disks", "lost+found"]);
        if case == "changed" {
            assert_same(&disk, &to.join("disks/a.raw"));
        }
    }
}

#[test]
fn only_the_latest_attempt_changes_the_copy_and_it_removes_only_its_own_files() {
    let (_dir, from, to) = storages();
    let resume = |it: &Attempt| resume_storage_copy(&from, &to, MARK, it, &proceed);
    // A directory that was not reserved may be the mount point of a storage that is not mounted.
    assert_fails(resume(&attempt(1)), "no longer holds the copy");
    begin_storage_copy(&from, &to, &attempt(0), &proceed).unwrap();
    resume(&attempt(2)).unwrap();
    for other in [attempt(1), Attempt { key: "other".into(), number: 3 }] {
        assert_fails(resume(&other), "no longer holds the copy");
        discard_storage_copy(&to, MARK, &other, &proceed).unwrap();
        assert_same(&from.join("disks/a.raw"), &to.join("disks/a.raw"));
    }
    fs::write(to.join("notes"), "mine").unwrap();
    discard_storage_copy(&to, MARK, &attempt(2), &proceed).unwrap();
    assert_eq!(names(&to), ["lost+found", "notes"]);
}
