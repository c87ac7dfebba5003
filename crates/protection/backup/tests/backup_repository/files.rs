//! Writing and reading files.

use std::fs;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellwether_backup::{BackupFile, CHUNK_BYTES, ErrorKind, Manifest, Repository, Tuning};
use parking_lot::Mutex;

use crate::memory::Target;
use crate::support::*;

/// Makes an incremental backup of `parent`, resized to `bytes` and with `chunks` replaced. Returns its manifest, and
/// the numbers of the chunks that changed.
fn increment(
    repository: &Repository,
    parent: Option<&Manifest>,
    bytes: u64,
    chunks: &[(u64, Vec<u8>)],
) -> (Manifest, Vec<u64>) {
    let mut writer = repository.writer(None).unwrap();
    let parent = parent.map(|parent| writer.load_parent(&parent.files[0]).unwrap());
    assert!(parent.iter().all(|parent| parent.is_whole()));
    let file = writer.start_file(DISK, bytes, parent).unwrap();
    for (chunk, data) in chunks {
        if data.is_empty() {
            writer.put_zeros(file, *chunk..chunk + 1).unwrap()
        } else {
            writer.put(file, *chunk, data.clone()).unwrap()
        }
    }
    writer.finish().unwrap();
    let changed = writer.changed(file);
    (writer.commit(manifest("web")).unwrap(), changed)
}

#[test]
fn files_of_any_size_are_restored_exactly() {
    let (_directory, repository) = in_directory();
    let mut padded = noise(9, 1000);
    padded.resize(CHUNK_BYTES + 5, 0);
    let sizes = [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 9 * CHUNK_BYTES + 77];
    let others = [disk([0, 0]), disk([1, 0, 1, 1, 2, 0]), padded, b"text ".repeat(200_000)];
    for data in sizes.map(|bytes| noise(1, bytes)).into_iter().chain(others) {
        let backup = back_up(&repository, "web", &data).unwrap();
        assert_restores(&repository, &backup, &data);
        let reader = repository.reader(&backup.files[0]).unwrap();
        for (offset, length) in [(0, 1), (999, 2), (CHUNK_BYTES - 3, 7), (5, 3 * CHUNK_BYTES)] {
            let expected = &data[offset.min(data.len())..(offset + length).min(data.len())];
            assert!(reader.read_at(offset as u64, length).unwrap() == expected);
        }
        assert!(reader.read_at(u64::MAX, usize::MAX).unwrap().is_empty());
    }
    assert_intact(&repository);
}

#[test]
fn a_manifest_round_trips_and_is_listed_only_after_the_commit() {
    let (_directory, repository) = in_directory();
    let mut given = Manifest { at_ms: 7, specification: vec![1, 2], ..manifest("web") };
    given.files[0] = BackupFile { token: "t".into(), tracked_runs: 3, ..given.files[0].clone() };
    let writer = upload(&repository, &disk([1])).unwrap();
    assert!(repository.list().unwrap().backups.is_empty());
    let backup = writer.commit(given).unwrap();
    assert_eq!(
        (backup.id.len(), backup.files[0].bytes, backup.files[0].tracked_runs),
        (16, CHUNK, 3)
    );
    assert_eq!(repository.manifest(&backup.id).unwrap(), backup);

    let older = back_up(&repository, "db", &[]).unwrap();
    assert_eq!(repository.list().unwrap().backups, [older, backup.clone()]);
    repository.delete(&backup.id).unwrap();
    for id in [&backup.id, "../config", ""] {
        assert_eq!(repository.delete(id).unwrap_err().kind(), ErrorKind::NotFound);
    }
}

#[test]
fn data_is_stored_once_compressed_and_encrypted() {
    let (directory, repository) = in_directory();
    let first = back_up(&repository, "web", &disk([1, 2, 1, 0, 0, 2])).unwrap();
    assert_eq!(first.stored_bytes / CHUNK, 2);
    assert_eq!(
        first.stored_bytes,
        files(&directory, "packs").iter().map(|it| size(it)).sum::<u64>()
    );
    assert_eq!(back_up(&repository, "db", &disk([2, 3, 1])).unwrap().stored_bytes / CHUNK, 1);
    assert_eq!(back_up(&repository, "db", &disk([2, 3, 1])).unwrap().stored_bytes, 0);
    let text = back_up(&repository, "confidential", &b"confidential ".repeat(100_000)).unwrap();
    assert!(text.stored_bytes < 5000, "{}", text.stored_bytes);

    let sample = noise(1, CHUNK_BYTES)[..12].to_vec();
    for file in ["packs", "index", "backups"].iter().flat_map(|it| files(&directory, it)) {
        let data = fs::read(file).unwrap();
        assert!(!data.windows(12).any(|it| it == b"confidential" || it == sample));
    }
}

#[test]
fn an_incremental_backup_stores_and_reports_only_the_changes() {
    let (_directory, repository) = in_directory();
    let first = back_up(&repository, "web", &disk(1..=6)).unwrap();
    let chunks = [(4, disk([9])), (1, disk([2])), (2, vec![]), (0, disk([0]))];
    let (second, changed) = increment(&repository, Some(&first), 6 * CHUNK, &chunks);
    assert_eq!((changed, second.stored_bytes / CHUNK), (vec![0, 2, 4], 1));
    assert_restores(&repository, &second, &disk([0, 2, 0, 4, 9, 6]));
    assert_restores(&repository, &first, &disk(1..=6));
}

#[test]
fn truncated_data_reads_as_zeros_when_the_file_grows_again() {
    let (_directory, repository) = in_directory();
    let mut data = disk(1..=4);
    let mut backup = back_up(&repository, "web", &data).unwrap();
    for bytes in [CHUNK + 100, 3 * CHUNK + 1, CHUNK, 300 * CHUNK, 10, 0, 10] {
        data.resize(bytes as usize, 0);
        (backup, _) = increment(&repository, Some(&backup), bytes, &[]);
        assert_restores(&repository, &backup, &data);
    }
}

#[test]
fn a_huge_sparse_file_is_read_with_few_requests_and_without_the_index() {
    let target = Target::default();
    let (repository, client) = target.client(PATIENT);
    let (bytes, places) = (64 << 40, [255, 256, 65_535, 65_536, 200_000_000]);
    let chunks = places.map(|chunk| (chunk, disk([chunk])));
    let (first, _) = increment(&repository, None, bytes, &chunks);
    let (backup, _) = increment(&repository, Some(&first), bytes, &[(256, vec![])]);
    assert!(backup.stored_bytes < 2000, "{}", backup.stored_bytes);

    let requests = Arc::new(Mutex::new(Vec::new()));
    let log = requests.clone();
    client.intercept(move |operation, name| {
        log.lock().push(format!("{operation} {}", &name[..5]));
        Ok(())
    });
    let reader = repository.reader(&backup.files[0]).unwrap();
    assert!(reader.read_at(65_536 * CHUNK, CHUNK_BYTES).unwrap() == disk([65_536]));
    assert_eq!(*requests.lock(), ["get packs"; 5], "four nodes and the chunk");

    let zero_until = |chunk: u64| reader.zero_until(chunk * CHUNK + 1).unwrap();
    assert_eq!(zero_until(0), 255 * CHUNK);
    assert_eq!(zero_until(255), 255 * CHUNK + 1);
    assert_eq!(zero_until(256), 65_535 * CHUNK);
    assert_eq!(zero_until(65_537), 200_000_000 * CHUNK);
    assert_eq!(zero_until(200_000_001), bytes);
    assert_intact(&repository);
}

#[test]
fn neighbouring_chunks_are_read_with_one_request() {
    let (repository, client) = Target::default().client(Tuning::default());
    let backup = back_up(&repository, "web", &disk(1..=16)).unwrap();
    let requests = Arc::new(Mutex::new(0));
    let count = requests.clone();
    client.intercept(move |_, _| {
        *count.lock() += 1;
        Ok(())
    });
    assert_restores(&repository, &backup, &disk(1..=16));
    assert_eq!(*requests.lock(), 2, "the map and the chunks");
}

#[test]
fn the_bandwidth_limit_slows_a_backup() {
    let (repository, _) = Target::default().client(PATIENT);
    let started = Instant::now();
    let mut writer = repository.writer(NonZeroU64::new(8 * CHUNK)).unwrap();
    let file = writer.start_file(DISK, 4 * CHUNK, None).unwrap();
    (0..4).for_each(|chunk| writer.put(file, chunk, disk([chunk + 1])).unwrap());
    writer.finish().unwrap();
    assert!(started.elapsed() >= Duration::from_millis(500), "{:?}", started.elapsed());
}

#[test]
fn a_writer_refuses_invalid_chunks_duplicate_files_and_incomplete_commits() {
    let (repository, _) = Target::default().client(PATIENT);
    let writer = repository.writer(None).unwrap();
    let file = writer.start_file(DISK, CHUNK + 1, None).unwrap();
    assert!(writer.start_file(DISK, 1, None).is_err());
    for (chunk, length) in [(0, 1), (1, 2), (2, 0), (u64::MAX, 1)] {
        assert!(writer.put(file, chunk, vec![1; length]).is_err());
    }
    assert!(writer.commit(manifest("unfinished")).is_err());
    assert!(upload(&repository, &[1]).unwrap().commit(Manifest::default()).is_err());
    assert!(repository.list().unwrap().backups.is_empty());
}
