use bellwether_tracking::restoring::Map;
use bellwether_volume::{
    Restored, copy_storage, create, download, grow, remove, replace, resume_offset,
};
use tempfile::tempdir;

use super::*;

/// A disk of 4 MiB that lacks its second and fourth MiB.
fn restoring(storage: &Path) -> Target {
    let disk = Restored::create(target(storage, "disk"), 4 * MIB).unwrap();
    disk.write(0, &vec![1; MIB as usize]).unwrap();
    assert_eq!(names(storage), ["disk.part"]);
    disk.commit(&[MIB..2 * MIB, 3 * MIB..4 * MIB]).unwrap();
    assert_eq!(names(storage), ["disk", "disk.restoring"]);
    target(storage, "disk")
}

#[test]
fn a_disk_that_is_still_being_restored_cannot_be_read_or_changed() {
    let dir = tempdir().unwrap();
    let (disk, other) = (restoring(dir.path()), target(dir.path(), "other"));
    let words = "still being restored";
    assert_fails(create(&other, Some(disk.path()), 0, &proceed), words);
    assert_fails(download(disk.path(), |_| Ok(()), &proceed), words);
    assert_fails(grow(&disk, 8 * MIB, None, None), words);
    assert_fails(replace(&sparse(other.path().into(), 4, [0]), disk.path()), words);
    assert_same(disk.path(), other.path());
}

#[test]
fn the_restore_map_is_copied_and_removed_with_its_disk() {
    let [dir, copy] = [(); 2].map(|()| tempdir().unwrap());
    let disk = restoring(dir.path());
    fs::write(dir.path().join("mark"), "x").unwrap();
    copy_storage(dir.path(), copy.path(), "mark", &proceed).unwrap();
    let copied = target(copy.path(), "disk");
    assert_eq!(Map::read(copied.path()).unwrap().unwrap().missing.bytes(), 2 * MIB);

    create(&copied, None, MIB, &proceed).unwrap();
    assert_eq!(names(copy.path()), ["disk", "mark"]);
    remove(&disk).unwrap();
    assert_eq!(names(dir.path()), ["mark"]);
}

#[test]
fn a_resumable_restore_records_its_offset_only_when_it_flushes() {
    let dir = tempdir().unwrap();
    let disk = target(dir.path(), "disk");
    let file = Restored::resume(&disk, 1024 * MIB, || Ok(())).unwrap().unwrap();
    file.advance(300 * MIB);
    assert_eq!(resume_offset(&disk).unwrap(), 0);
    // This is enough to cause a flush. It lies beyond a gap, so it does not count as stored.
    file.write(400 * MIB, &vec![0; 64 << 20]).unwrap();
    assert_eq!(resume_offset(&disk).unwrap(), 300 * MIB);
    file.advance(310 * MIB);
    file.interrupt();
    let file = Restored::resume(&disk, 1024 * MIB, || Ok(())).unwrap().unwrap();
    assert_eq!(file.offset(), 310 * MIB);
}
