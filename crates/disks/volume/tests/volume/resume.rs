//! Tests of resumed copies and uploads. Each test alters the range that was already copied, in the `.part` file or in
//! the source. The result then shows whether that range was copied again.

use std::cell::{Cell, RefCell};

use bellwether_volume::{
    CreateOptions, Frame, Report, VolumeError, create, create_with, part_path, remove,
    resume_offset, upload, upload_from,
};
use tempfile::{TempDir, tempdir};

use super::transfer::{data, last};
use super::*;

/// The size of an upload.
const BYTES: u64 = 4 * MIB;

fn storage() -> (TempDir, Target) {
    let dir = tempdir().unwrap();
    let disk = target(dir.path(), "disk");
    (dir, disk)
}

fn copy(disk: &Target, source: &Path, report: Report) -> Result<u64> {
    let options = CreateOptions { resumable: true, ..CreateOptions::default() };
    create_with(disk, Some(source), options, report)
}

fn send(disk: &Target, offset: u64, frames: impl IntoIterator<Item = Frame>) -> Result<()> {
    upload_from(disk, BYTES, Some(offset), frames, &proceed)
}

/// Leaves an upload of which 2 MiB are stored.
fn interrupt(disk: &Target) {
    assert_fails(send(disk, 0, [data(0, MIB), data(MIB, MIB)]), "interrupted");
    assert_eq!(resume_offset(disk).unwrap(), 2 * MIB);
}

fn cancel_at(bytes: u64) -> impl Fn(Progress) -> Result<()> {
    move |progress| if progress.bytes < bytes { Ok(()) } else { Err(VolumeError::Cancelled) }
}

fn mark(path: &Path, offset: u64) {
    File::options().write(true).open(path).unwrap().write_all_at(b"mark", offset).unwrap();
}

/// Asserts the disk's contents. Each of `mibs` is the value of all bytes of one MiB.
#[track_caller]
fn assert_holds(disk: &Target, mibs: [u8; 4]) {
    assert!(fs::read(disk.path()).unwrap() == mibs.map(|it| vec![it; MIB as usize]).concat());
    assert_eq!(names(disk.storage()), ["disk"]);
}

/// Whether the file system copies in one step, which leaves nothing to resume.
pub fn has_reflinks(source: &Path) -> bool {
    let clone = tempfile::tempfile_in(source.parent().unwrap()).unwrap();
    bellwether_broker::fs::clone_file(File::open(source).unwrap(), clone).is_ok()
}

#[test]
fn a_cancelled_copy_resumes_at_its_stored_offset() {
    let (dir, disk) = storage();
    let source = sparse(dir.path().join("source"), 16, [0, 4, 8, 12]);
    if has_reflinks(&source) {
        return;
    }
    assert_fails(copy(&disk, &source, &cancel_at(5 * MIB)), "cancelled");
    assert_eq!(resume_offset(&disk).unwrap(), 5 * MIB);
    assert_fails(copy(&disk, &source, &cancel_at(0)), "cancelled");
    assert_fails(copy(&disk, &source, &cancel_at(16 * MIB)), "cancelled");
    assert_eq!(resume_offset(&disk).unwrap(), 13 * MIB);

    let expected = sparse(dir.path().join("expected"), 16, [0, 4, 8, 12]);
    let part = part_path(disk.path());
    for (path, offset) in [(&source, 0), (&part, 4 * MIB), (&expected, 4 * MIB), (&part, 14 * MIB)]
    {
        mark(path, offset);
    }
    assert_eq!(copy(&disk, &source, &proceed).unwrap(), 16 * MIB);
    assert_same(&expected, disk.path());
    assert_eq!(names(dir.path()), ["disk", "expected", "source"]);
}

#[test]
fn a_copy_resumes_after_a_crash() {
    let ((dir, disk), (crashed, again)) = (storage(), storage());
    let source = sparse(dir.path().join("source"), 400, [0, 300, 310, 320]);
    if has_reflinks(&source) {
        return;
    }
    let crash = |progress: Progress| {
        if progress.bytes == 311 * MIB {
            let files = ["disk.part", "disk.part.pos"].map(|name| dir.path().join(name));
            run(Command::new("cp").args(files).arg(crashed.path()));
        }
        Ok(())
    };
    copy(&disk, &source, &crash).unwrap();
    assert_eq!(resume_offset(&again).unwrap(), 301 * MIB);
    mark(&part_path(again.path()), 305 * MIB);
    copy(&again, &source, &proceed).unwrap();
    assert_same(&source, again.path());
}

#[test]
fn an_upload_resumes_only_at_or_before_the_stored_offset() {
    let (_dir, disk) = storage();
    assert_fails(send(&disk, 1, [last()]), "only 0 bytes are stored");
    assert!(names(disk.storage()).is_empty());
    interrupt(&disk);
    assert_fails(send(&disk, 2 * MIB + 1, [last()]), "only 2097152 bytes are stored");
    assert_eq!(resume_offset(&disk).unwrap(), 2 * MIB);
    let frames = [data(3 * MIB, MIB), last()].into_iter().inspect(|_| {
        assert_eq!(resume_offset(&disk).unwrap(), MIB, "a crash must find the lower offset");
    });
    send(&disk, MIB, frames).unwrap();
    assert_holds(&disk, [7, 0, 0, 7]);
}

#[test]
fn an_upload_that_is_cancelled_at_its_last_frame_needs_no_more_data() {
    let (_dir, disk) = storage();
    let frames = [data(MIB, MIB), last()];
    assert_fails(upload_from(&disk, BYTES, Some(0), frames, &cancel_at(BYTES)), "cancelled");
    assert_eq!(resume_offset(&disk).unwrap(), BYTES);
    send(&disk, BYTES, [last()]).unwrap();
    assert_holds(&disk, [0, 7, 0, 0]);
}

#[test]
fn a_failed_upload_keeps_nothing() {
    let (dir, disk) = storage();
    interrupt(&disk);
    assert_fails(send(&disk, 2 * MIB, [data(MIB, MIB), last()]), "out of order");
    assert!(names(dir.path()).is_empty());
}

#[test]
fn a_stale_or_damaged_sidecar_is_ignored() {
    let damages: [fn(&Path, &Path); 4] = [
        |part, _| fs::remove_file(part).unwrap(),
        |part, _| fs::write(part, "short").unwrap(),
        |_, sidecar| fs::write(sidecar, "").unwrap(),
        |_, sidecar| fs::write(sidecar, format!("{MIB:020} {:020}\n", 2 * MIB)).unwrap(),
    ];
    for damage in damages {
        let (dir, disk) = storage();
        interrupt(&disk);
        damage(&part_path(disk.path()), &dir.path().join("disk.part.pos"));
        assert_eq!(resume_offset(&disk).unwrap(), 0);
        let frames = [data(3 * MIB, MIB), last()].into_iter();
        send(&disk, 0, frames.inspect(|_| assert_eq!(resume_offset(&disk).unwrap(), 0))).unwrap();
        assert_holds(&disk, [0, 0, 0, 7]);
    }
}

#[test]
fn a_writer_that_does_not_resume_removes_the_sidecar_first() {
    let (dir, disk) = storage();
    interrupt(&disk);
    let frames = [last()].into_iter().inspect(|_| assert_eq!(names(dir.path()), ["disk.part"]));
    upload(&disk, BYTES, frames, &proceed).unwrap();
    assert_holds(&disk, [0; 4]);
}

#[test]
fn resuming_treats_an_existing_target_as_complete() {
    let (dir, disk) = storage();
    create(&disk, None, BYTES, &proceed).unwrap();
    let _running = vm_lock(disk.path(), false);
    assert_eq!(copy(&disk, &dir.path().join("deleted source"), &proceed).unwrap(), BYTES);
    assert_eq!(resume_offset(&disk).unwrap(), BYTES);
    send(&disk, BYTES, [last()]).unwrap();
    let mut frames = [data(0, MIB), last()].into_iter();
    send(&disk, 0, &mut frames).unwrap();
    assert_eq!(frames.len(), 0);
    assert_fails(send(&disk, 0, [data(0, MIB)]), "interrupted");
    assert_fails(upload_from(&disk, MIB, Some(0), [last()], &proceed), "is complete with");
    assert_holds(&disk, [0; 4]);
}

/// Resumes an upload while another writer has the lock. After the first attempt to lock, `end` is called to finish the
/// other writer.
fn send_after(disk: &Target, end: impl Fn() -> Result<()>) -> Result<()> {
    let lock = RefCell::new(Some(vm_lock(&part_path(disk.path()), false)));
    let reports = Cell::new(0);
    let report = |_| {
        if reports.replace(reports.get() + 1) == 1 {
            end()?;
            lock.take();
        }
        Ok(())
    };
    upload_from(disk, BYTES, Some(2 * MIB), [data(3 * MIB, MIB), last()], &report)
}

#[test]
fn a_writer_waits_for_the_previous_one_unless_it_is_cancelled() {
    let (_dir, disk) = storage();
    interrupt(&disk);
    assert_fails(send_after(&disk, || Err(VolumeError::Cancelled)), "cancelled");
    send_after(&disk, || Ok(())).unwrap();
    assert_holds(&disk, [7, 7, 0, 7]);
}

#[test]
fn a_file_committed_by_the_previous_writer_is_not_touched() {
    let (dir, disk) = storage();
    interrupt(&disk);
    let commit = || {
        fs::remove_file(dir.path().join("disk.part.pos")).unwrap();
        fs::rename(part_path(disk.path()), disk.path()).unwrap();
        Ok(())
    };
    send_after(&disk, commit).unwrap();
    assert_holds(&disk, [7, 7, 0, 0]);
}

#[test]
fn a_writer_that_lost_its_lock_does_not_remove_its_successors_part_file() {
    let (dir, disk) = storage();
    let sidecar = dir.path().join("disk.part.pos");
    let take_over = |frame: &Frame| {
        if frame.last {
            fs::remove_file(&sidecar).unwrap();
            fs::write(&sidecar, "the successor's").unwrap();
        }
    };
    assert!(send(&disk, 0, [data(0, MIB), last()].into_iter().inspect(take_over)).is_err());
    assert_eq!(names(dir.path()), ["disk.part", "disk.part.pos"]);
    assert_eq!(fs::read(sidecar).unwrap(), b"the successor's");
}

#[test]
fn removal_during_an_upload_leaves_no_files_wherever_the_upload_is_cancelled() {
    let (dir, disk) = storage();
    interrupt(&disk);
    remove(&disk).unwrap();
    assert!(names(dir.path()).is_empty());
    // The upload reports progress four times: before it takes the lock (0), after that (1), after the frame (2), and
    // during the commit (3). Each pair gives the report at which the file is removed, and the one at which the upload
    // is cancelled.
    for (removed_at, cancelled_at) in [(0, 0), (0, 1), (1, 1), (1, 2), (2, 2), (2, 3), (3, 3)] {
        interrupt(&disk);
        let reports = Cell::new(0);
        let report = |_| {
            let now = reports.replace(reports.get() + 1);
            if now == removed_at {
                remove(&disk).unwrap();
            }
            if now == cancelled_at { Err(VolumeError::Cancelled) } else { Ok(()) }
        };
        let frames = [data(2 * MIB, MIB), last()];
        assert!(upload_from(&disk, BYTES, Some(2 * MIB), frames, &report).is_err());
        assert!(names(dir.path()).is_empty(), "{removed_at}, {cancelled_at}");
    }
}

/// On Ceph, the old file would keep its layout.
#[test]
fn a_write_that_starts_again_gets_a_new_file() {
    let (_dir, disk) = storage();
    interrupt(&disk);
    let old = File::open(part_path(disk.path())).unwrap();
    let mut draft = bellwether_volume::Draft::resume(&disk, || Ok(())).unwrap().unwrap();
    assert_eq!(old.metadata().unwrap().nlink(), 1, "a resumed write keeps its file");
    draft.restart("other").unwrap();
    assert_eq!(old.metadata().unwrap().nlink(), 0);
    assert_eq!(draft.file().metadata().unwrap().len(), 0);
    assert_fails(create(&disk, None, BYTES, &proceed), "in use");
}
