use bellwether_volume::{FRAME_BYTES_MAX, Frame, download, upload};
use tempfile::tempdir;

use super::*;

pub fn data(offset: u64, bytes: u64) -> Frame {
    Frame { offset, data: vec![7; bytes as usize], ..Frame::default() }
}

pub fn last() -> Frame {
    Frame { last: true, ..Frame::default() }
}

pub fn frames_of(path: &Path) -> Result<Vec<Frame>> {
    let mut frames = Vec::new();
    let collect = |frame| {
        frames.push(frame);
        Ok(())
    };
    download(path, collect, &proceed)?;
    Ok(frames)
}

#[test]
fn a_download_can_be_uploaded_and_leaves_out_zeros() {
    let dir = tempdir().unwrap();
    let source = sparse(dir.path().join("source"), 32, [3, 4, 5, 20]);
    let file = File::options().write(true).open(&source).unwrap();
    file.write_all_at(&vec![0; MIB as usize], 4 * MIB).unwrap();
    file.write_all_at(b"end", 32 * MIB).unwrap();
    let frames = frames_of(&source).unwrap();
    assert_eq!(frames.iter().map(|it| it.data.len() as u64).sum::<u64>(), 3 * MIB + 3);
    let disk = target(dir.path(), "images/disk");
    upload(&disk, 32 * MIB + 3, frames, &proceed).unwrap();
    assert_same(&source, disk.path());
    assert_eq!(allocated_mib(disk.path()), 3);
}

#[test]
fn a_faulty_upload_leaves_nothing() {
    let dir = tempdir().unwrap();
    let disk = target(dir.path(), "disk");
    for (frames, words) in [
        (vec![], "interrupted after 0 of"),
        (vec![data(0, 512)], "interrupted after 512 of"),
        (vec![data(512, 512), data(1023, 1), last()], "out of order"),
        (vec![data(0, FRAME_BYTES_MAX + 1), last()], "the limit is"),
        (vec![data(4 * MIB - 1, 2), last()], "exceeds"),
        (vec![data(u64::MAX, 2), last()], "exceeds"),
        (vec![Frame { last: true, ..data(0, 1) }], "data in its last frame"),
        (vec![Frame { total_bytes: MIB, ..last() }], "changes its size"),
    ] {
        assert_fails(upload(&disk, 4 * MIB, frames, &proceed), words);
        assert!(names(dir.path()).is_empty(), "{words}");
    }
}

#[test]
fn a_download_and_a_writing_vm_exclude_each_other() {
    let dir = tempdir().unwrap();
    let disk = sparse(dir.path().join("disk"), 2, [0]);
    let running = vm_lock(&disk, false);
    assert_fails(frames_of(&disk), "in use by a VM");
    drop(running);
    let mut could_start = Vec::new();
    let try_start = |_| {
        let file = DiskLock::open(&disk, false, 0).unwrap();
        could_start.push(DiskLock::acquire(&file, &disk, false, None).is_ok());
        Ok(())
    };
    download(&disk, try_start, &proceed).unwrap();
    assert_eq!(could_start, [false, true]);
}
