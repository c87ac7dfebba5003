//! Flipped bits, and lost and swapped objects.

use std::fs;
use std::path::{Path, PathBuf};

use bellwether_backup::{Error, ErrorKind, Manifest, Progress, Repository, Tuning};
use tempfile::TempDir;

use crate::memory::Target;
use crate::support::*;

/// Creates the backups `web`, `clone` and `db`. The returned pack holds the file map of `web` and its chunk 1. `clone`
/// shares that chunk, and `db` does not.
fn three_backups() -> (TempDir, Repository, Manifest, PathBuf) {
    let (directory, repository) = in_directory();
    let web = back_up(&repository, "web", &disk([1, 0])).unwrap();
    let pack = files(&directory, "packs").remove(0);
    back_up(&repository, "clone", &disk([2, 1])).unwrap();
    back_up(&repository, "db", &disk([2, 3])).unwrap();
    (directory, repository, web, pack)
}

#[test]
fn verify_reports_backups_with_a_lost_chunk_and_the_next_backup_is_intact() {
    let faults: [fn(&Path); 3] = [
        |pack| flip_bit(pack, 1000),
        |pack| fs::remove_file(pack).unwrap(),
        |pack| fs::write(pack, &fs::read(pack).unwrap()[..1000]).unwrap(),
    ];
    for fault in faults {
        let (_directory, repository, web, pack) = three_backups();
        fault(&pack);
        assert_eq!(restore(&repository, &web).unwrap_err().kind(), ErrorKind::Damaged);
        assert_eq!(verify(&repository).0, ["clone", "web"]);

        let start = || {
            let writer = repository.writer(None).unwrap();
            let parent = writer.load_parent(&web.files[0]).unwrap();
            let missing = parent.missing().to_vec();
            (writer.start_file(DISK, 2 * CHUNK, Some(parent)).unwrap(), writer, missing)
        };
        let (_, mut heedless, _) = start();
        assert_eq!(heedless.finish().unwrap_err().kind(), ErrorKind::Damaged);
        assert!(heedless.commit(manifest("heedless")).is_err());

        let (file, mut writer, missing) = start();
        for chunk in missing.into_iter().flatten() {
            writer.put(file, chunk, disk([1 - chunk])).unwrap();
        }
        writer.finish().unwrap();
        assert!(writer.changed(file).is_empty());
        assert_restores(&repository, &writer.commit(manifest("next")).unwrap(), &disk([1, 0]));
        // The new copy of the chunk also repairs the other backups that need it.
        assert!(!verify(&repository).0.contains(&"clone".to_owned()));

        repository.delete(&web.id).unwrap();
        prune(&repository);
        assert!(!pack.exists());
        assert_intact(&repository);
    }
}

#[test]
fn a_damaged_map_affects_only_its_backup_and_blocks_garbage_collection() {
    let (_directory, repository, web, pack) = three_backups();
    flip_bit(&pack, CHUNK + 30);
    assert_eq!(verify(&repository).0, ["web"]);
    let collected = prune(&repository);
    assert!(collected.notes[0].contains(&web.id) && pack.exists(), "{collected:?}");
    repository.delete(&web.id).unwrap();
    prune(&repository);
    assert!(!pack.exists());
    assert_intact(&repository);
}

#[test]
fn a_damaged_pack_is_kept_while_it_has_the_only_copy_of_a_chunk() {
    let (_directory, repository, web, pack) = three_backups();
    flip_bit(&pack, 1000);
    verify(&repository);
    assert!(prune(&repository).notes[0].contains("kept 1 damaged"));
    flip_bit(&pack, 1000);
    assert_restores(&repository, &web, &disk([1, 0]));
}

#[test]
fn a_duplicate_is_not_deleted_in_favour_of_a_damaged_copy() {
    for victim in 0..2 {
        let (directory, repository) = in_directory();
        // Neither writer sees the other's pack, so both store the chunk.
        let writers = [(); 2].map(|()| repository.writer(None).unwrap());
        for mut writer in writers {
            let file = writer.start_file(DISK, CHUNK, None).unwrap();
            writer.put(file, 0, disk([1])).unwrap();
            writer.finish().unwrap();
            writer.commit(manifest("web")).unwrap();
        }
        flip_bit(&files(&directory, "packs")[victim], 1000);
        prune(&repository);
        for backup in repository.list().unwrap().backups {
            assert_restores(&repository, &backup, &disk([1]));
        }
    }
}

#[test]
fn a_damaged_or_lost_index_is_rebuilt() {
    let faults: [fn(&Path); 2] = [|it| flip_bit(it, 30), |it| fs::remove_file(it).unwrap()];
    for fault in faults {
        let (directory, repository, _, _) = three_backups();
        files(&directory, "index").iter().for_each(|file| fault(file));
        assert!(verify(&repository).0.is_empty());
        assert_eq!(back_up(&repository, "clone", &disk([2, 1])).unwrap().stored_bytes, 0);
        assert_eq!(prune(&repository).freed_bytes, 0);
        assert_eq!(files(&directory, "index").len(), 1);
        assert_intact(&repository);
    }
}

#[test]
fn a_pack_with_a_damaged_table_is_replaced_even_without_the_index() {
    for (from_end, loses_index) in [(1, false), (30, false), (4, true), (30, true)] {
        let (directory, repository, web, pack) = three_backups();
        flip_bit(&pack, size(&pack) - from_end);
        if loses_index {
            fs::remove_dir_all(directory.path().join("index")).unwrap();
        }
        let (damaged, notes) = verify(&repository);
        assert!(damaged.is_empty() && notes[0].contains("found damage"), "{damaged:?} {notes:?}");
        prune(&repository);
        assert!(!pack.exists());
        assert_restores(&repository, &web, &disk([1, 0]));
        assert_intact(&repository);
    }
}

#[test]
fn an_unreadable_manifest_hides_no_other_and_keeps_its_data_until_it_is_deleted() {
    let (directory, repository, web, _) = three_backups();
    flip_bit(&directory.path().join("backups").join(&web.id), 20);
    fs::write(directory.path().join("backups/README"), "not ours").unwrap();
    let listing = repository.list().unwrap();
    assert_eq!((listing.backups.len(), &listing.unreadable[0].id), (2, &web.id));
    assert_eq!(repository.manifest(&web.id).unwrap_err().kind(), ErrorKind::Damaged);

    listing.backups.iter().for_each(|backup| repository.delete(&backup.id).unwrap());
    assert_eq!(prune(&repository).freed_bytes, 0);
    repository.delete(&web.id).unwrap();
    assert_eq!(prune(&repository).freed_bytes / CHUNK, 3);
}

#[test]
fn a_refused_manifest_is_no_damage_and_keeps_its_data() {
    let (repository, client) = Target::default().client(Tuning::default());
    let data = disk(1..=2);
    let web = back_up(&repository, "web", &data).unwrap();
    client.intercept(|operation, name| {
        if operation == "get" && name.starts_with("backups/") {
            return Err(Error::new(ErrorKind::Denied, "access denied"));
        }
        Ok(())
    });
    assert!(repository.list().unwrap().unreadable[0].is_refused);
    let collected = prune(&repository);
    assert_eq!(collected.freed_bytes, 0);
    assert!(collected.notes.iter().any(|it| it.contains("access denied")));
    client.intercept(|_, _| Ok(()));
    assert_restores(&repository, &web, &data);
}

#[test]
fn a_renamed_object_is_reported_as_damage() {
    let (directory, repository, web, pack) = three_backups();
    let backups = directory.path().join("backups");
    fs::copy(backups.join(&web.id), backups.join("0123456789abcdef")).unwrap();
    assert_eq!(repository.list().unwrap().unreadable.len(), 1);
    let other = files(&directory, "packs").into_iter().find(|other| *other != pack).unwrap();
    fs::copy(other, pack).unwrap();
    assert_eq!(restore(&repository, &web).unwrap_err().kind(), ErrorKind::Damaged);
}

#[test]
fn verify_reads_a_shared_chunk_once() {
    let (_directory, repository, _, _) = three_backups();
    let progress = Progress::default();
    repository.verify(&repository.list().unwrap().backups, &progress).unwrap();
    assert_eq!((progress.bytes() / CHUNK, progress.bytes()), (3, progress.total_bytes()));
}
