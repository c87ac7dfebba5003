//! Hashes a disk of a warm copy, for a client that compares it with the source.

use std::ops::Range;
use std::time::{Duration, Instant};

use bellwether_broker::fs::DataMap;
use bellwether_import::changes::{BlockHasher, HASHED_BLOCK_BYTES};
use bellwether_proto::v1::{self, mover_output};
use bellwether_volume::{Source, lock_until, next_extent};

use crate::failure::Result;
use crate::link::Link;
use crate::restore::target;

/// How much of the disk one message covers. The client hashes that part while the mover hashes the next.
const MESSAGE_BYTES: u64 = 64 << 20;
/// A cancelled mover releases its lock within this time.
const LOCK_WAIT: Duration = Duration::from_secs(2);

pub fn run(job: &v1::HashJob, link: &Link) -> Result<v1::BackupProgress> {
    let target = target(job.disk.as_ref())?;
    let path = target.path();
    let locked = Source::open_verbatim(path)?;
    let _lock = lock_until(&locked.file, path, true, Instant::now() + LOCK_WAIT)?;
    // The lock's last holder may have resized the file.
    let disk = Source::open_verbatim(path)?;
    link.meter.begin("hashing the copy".into(), disk.bytes);
    let map = DataMap::of(&disk.file, || link.check().is_ok());
    let next_data = |from: u64| next_extent(&map, &disk.file, path, from..disk.bytes);
    let mut data = next_data(0)?;
    let mut hasher = BlockHasher::default();
    for part in pieces(0..disk.bytes, MESSAGE_BYTES) {
        let mut hashes = Vec::new();
        for block in pieces(part.clone(), HASHED_BLOCK_BYTES.into()) {
            if data.as_ref().is_some_and(|data| data.end <= block.start) {
                data = next_data(block.start)?;
            }
            let bytes = block.end - block.start;
            if data.as_ref().is_some_and(|data| data.start < block.end) {
                hashes.extend(hasher.of_data(bytes, |into| disk.read_into(block.start, into))?);
            } else {
                hashes.extend(hasher.of_hole(bytes));
            }
        }
        let message =
            v1::BlockHashes { offset: part.start, block_bytes: HASHED_BLOCK_BYTES, hashes };
        link.send(mover_output::Kind::Hashes(message))?;
        link.meter.advance(part.end - part.start);
    }
    Ok(v1::BackupProgress::default())
}

fn pieces(range: Range<u64>, bytes: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(bytes as usize).map(move |start| start..end.min(start + bytes))
}
