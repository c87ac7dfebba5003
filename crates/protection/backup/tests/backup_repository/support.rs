//! Test data, and helpers that make, restore, prune or verify backups in one call.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_backup::{
    BackupFile, CHUNK_BYTES, Collected, Error, Location, Manifest, Progress, Repository, Result,
    Tuning, Writer,
};
use parking_lot::Mutex;
use tempfile::TempDir;

pub const KEY: &[u8] = b"correct horse battery staple";
pub const DISK: &str = "disk-0";
pub const CHUNK: u64 = CHUNK_BYTES as u64;

/// Packs of four chunks, and a short timeout after which garbage collection cancels a silent writer.
pub const TUNING: Tuning = Tuning {
    pack_bytes: 1 << 20,
    heartbeat: Duration::from_millis(20),
    writer_timeout: Duration::from_millis(100),
};
/// For tests in which garbage collection must not cancel any writer.
pub const PATIENT: Tuning = Tuning { writer_timeout: Duration::from_secs(60), ..TUNING };

/// Incompressible bytes that do not end in a zero.
pub fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut data = vec![0; bytes];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut data);
    if let Some(last) = data.last_mut() {
        *last |= 1;
    }
    data
}

/// Disk contents with one pseudo-random chunk for each seed. The seed 0 gives a chunk of zeros.
pub fn disk(seeds: impl IntoIterator<Item = u64>) -> Vec<u8> {
    let chunk = |seed| if seed == 0 { vec![0; CHUNK_BYTES] } else { noise(seed, CHUNK_BYTES) };
    seeds.into_iter().map(chunk).collect::<Vec<_>>().concat()
}

pub fn manifest(vm: &str) -> Manifest {
    let files = vec![BackupFile { name: DISK.into(), ..Default::default() }];
    Manifest { vm: vm.into(), vm_id: format!("id-{vm}"), files, ..Default::default() }
}

/// A writer that has uploaded `data`, and not committed.
pub fn upload(repository: &Repository, data: &[u8]) -> Result<Writer> {
    let mut writer = repository.writer(None)?;
    let file = writer.start_file(DISK, data.len() as u64, None)?;
    for (chunk, n) in data.chunks(CHUNK_BYTES).zip(0..) {
        writer.put(file, n, chunk.to_vec())?;
    }
    writer.finish()?;
    Ok(writer)
}

pub fn back_up(repository: &Repository, vm: &str, data: &[u8]) -> Result<Manifest> {
    upload(repository, data)?.commit(manifest(vm))
}

pub fn restore(repository: &Repository, backup: &Manifest) -> Result<Vec<u8>> {
    let (reader, progress) = (repository.reader(backup.file(DISK)?)?, Progress::default());
    let out = Mutex::new(vec![0; reader.bytes() as usize]);
    let reached = Mutex::new(0);
    let keep = |offset: u64, data: &[u8]| {
        assert!(offset >= *reached.lock(), "a chunk was reported before it was read");
        out.lock()[offset as usize..][..data.len()].copy_from_slice(data);
        Ok::<_, Error>(())
    };
    reader.read_from(0, &progress, keep, |offset| *reached.lock() = offset)?;
    assert_eq!(reached.into_inner(), reader.bytes());
    assert_eq!((progress.bytes(), progress.total_bytes()), (reader.bytes(), reader.bytes()));
    Ok(out.into_inner())
}

#[track_caller]
pub fn assert_restores(repository: &Repository, backup: &Manifest, data: &[u8]) {
    assert!(restore(repository, backup).unwrap() == data, "{} restores other data", backup.vm);
}

pub fn prune(repository: &Repository) -> Collected {
    repository.collect_garbage(&Progress::default()).unwrap()
}

/// Verifies the repository. Returns the sorted names of the VMs with damaged backups, and the verification's notes for
/// the operator.
pub fn verify(repository: &Repository) -> (Vec<String>, Vec<String>) {
    let backups = repository.list().unwrap().backups;
    let verified = repository.verify(&backups, &Progress::default()).unwrap();
    let mut vms: Vec<String> = verified.damaged.into_iter().map(|damage| damage.vm).collect();
    vms.sort();
    (vms, verified.notes)
}

#[track_caller]
pub fn assert_intact(repository: &Repository) {
    assert_eq!(verify(repository), (vec![], vec![]));
}

/// A new repository in a temporary directory.
pub fn in_directory() -> (TempDir, Repository) {
    let directory = TempDir::new().unwrap();
    let (repository, created) = Repository::open_or_create(&at(directory.path()), KEY).unwrap();
    assert!(created);
    (directory, repository.with_tuning(PATIENT))
}

pub fn at(path: &Path) -> Location {
    Location::Directory(path.to_owned())
}

/// The files of a folder, the largest first.
pub fn files(directory: &TempDir, folder: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory.path().join(folder)).into_iter().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    files.sort_by_key(|file| std::cmp::Reverse(size(file)));
    files
}

pub fn size(file: &Path) -> u64 {
    fs::metadata(file).unwrap().len()
}

pub fn flip_bit(file: &Path, offset: u64) {
    let mut data = fs::read(file).unwrap();
    data[offset as usize] ^= 4;
    fs::write(file, data).unwrap();
}
