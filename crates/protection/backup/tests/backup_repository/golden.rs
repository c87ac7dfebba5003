//! A repository of format 1, which every later release must read. It is never regenerated.

use std::path::Path;
use std::process::Command;

use bellwether_backup::{CHUNK_BYTES, Repository};
use tempfile::TempDir;

use crate::support::*;

/// A test file with compressible and incompressible chunks, zeros, and a short last chunk. It has more than 256 chunks,
/// so the tree that lists them has two levels.
fn contents(version: u64) -> Vec<u8> {
    let mut data = vec![0; 257 * CHUNK_BYTES + 1000];
    data[..CHUNK_BYTES].copy_from_slice(&b"bellwether rings".repeat(CHUNK_BYTES / 16));
    data[257 * CHUNK_BYTES..].copy_from_slice(&noise(version, 1000));
    data
}

#[test]
fn the_golden_repository_is_read_and_extended() {
    let copy = TempDir::new().unwrap();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/format-1/.");
    assert!(Command::new("cp").arg("-r").arg(golden).arg(copy.path()).status().unwrap().success());
    let repository = Repository::open(&at(copy.path()), KEY, None).unwrap();

    let backups = repository.list().unwrap().backups;
    assert_eq!(backups.len(), 2);
    for (backup, version) in backups.iter().zip(1..) {
        assert_restores(&repository, backup, &contents(version));
        let texts = [&backup.vm, &backup.vm_id, &backup.consistency, &backup.consistency_note];
        assert_eq!(texts, ["web", "id-web", "crash", "no agent"]);
        assert_eq!([&backup.group, &backup.policy], ["shop", "nightly"]);
        let numbers = [backup.at_ms, backup.read_bytes, backup.pause_us, backup.duration_ms];
        assert_eq!((numbers, &backup.specification[..]), ([version, 10, 12, 13], &b"spec"[..]));
        let file = &backup.files[0];
        let texts = [&file.method, &file.method_note, &file.token, &file.version];
        assert_eq!(texts, ["compared", "asked", "token", "inode=1"]);
        assert_eq!(file.tracked_runs, 8);
    }
    assert_intact(&repository);
    assert_eq!(back_up(&repository, "web", &contents(2)).unwrap().stored_bytes, 0);
}
