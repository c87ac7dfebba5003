//! A disk that is being restored from a backup while its guest runs.
//!
//! A request that touches a missing block waits in its queue, outside the gate, so the VM can still be stopped or
//! migrated. A file, the restore map, records which blocks are present. A block counts as present only once both the
//! block and the map are durable. Otherwise a later runner could fetch the block again and overwrite the guest's
//! writes.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use bellwether_statefile::AlignedBuf;
use bellwether_tracking::restoring::{self, BLOCK_BYTES, Map};
use parking_lot::Mutex;

use super::Disk;
use crate::base::gate::{Gate, Hold};

/// The number of blocks that are fetched and flushed together.
const BATCH_BLOCKS: usize = 32;
/// The smaller batch size that applies while the guest keeps waiting for blocks. A large batch would delay the guest.
const URGENT_BATCH_BLOCKS: usize = 4;
const URGENCY_DURATION: Duration = Duration::from_millis(100);
/// The hold on the vCPU gate that a restore ignores: blocks are still restored while a disk error pauses the guest. The
/// error clears only when the waiting requests complete, and one of them may need a missing block.
const IGNORED_HOLD: Option<Hold> = Some(Hold::DiskError);

#[derive(Default)]
pub struct Filling {
    state: Mutex<Option<State>>,
    /// This lock serialises `store`, so that two callers cannot write the same block. It also holds the open restore
    /// map (the file that records which blocks are present), once this runner has taken that file over from the
    /// previous runner.
    storing: Mutex<Option<File>>,
}

struct State {
    map: Map,
    /// The disk offset at which the search for the next missing blocks to fetch begins.
    cursor: u64,
    /// The byte range of the last request that had to wait for blocks that were not restored yet, and the time of that
    /// request.
    awaited: Option<(Range<u64>, Instant)>,
}

impl Filling {
    pub fn open(path: &Path) -> io::Result<Self> {
        let state = Map::read(path)?.map(|map| State { map, cursor: 0, awaited: None });
        Ok(Self { state: Mutex::new(state), ..Self::default() })
    }

    /// Reads the restore map again. Call this once the disk is locked, because until that moment the previous runner
    /// may have restored more blocks. `confirm` must fail if a newer runner has replaced this one.
    pub fn reload(&self, path: &Path, confirm: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if self.is_active() {
            let mut own = self.storing.lock();
            // On NFS, replacing an open file is not atomic.
            *own = None;
            *own = restoring::take_over(path, confirm)?;
            let state = Self::open(path)?.state.lock().take();
            *self.state.lock() = state;
        }
        Ok(())
    }

    pub fn is_active(&self) -> bool {
        self.state.lock().is_some()
    }

    /// Whether all of this range has been restored. If not, the range is scheduled to be fetched next.
    pub fn has_or_awaits(&self, range: &Range<u64>) -> bool {
        let mut state = self.state.lock();
        let Some(state) = state.as_mut().filter(|it| it.map.missing.any(range)) else {
            return true;
        };
        state.cursor = range.start;
        state.awaited = Some((range.clone(), Instant::now()));
        false
    }

    pub fn is_awaited(&self) -> bool {
        let waits = |it: &State| it.awaited.as_ref().is_some_and(|at| it.map.missing.any(&at.0));
        self.state.lock().as_ref().is_some_and(waits)
    }

    /// The bytes still missing, and the bytes that were missing at the start.
    pub fn progress(&self) -> (u64, u64) {
        self.state.lock().as_ref().map_or((0, 0), |it| (it.map.missing.bytes(), it.map.total_bytes))
    }

    /// The blocks to fetch next. The search starts at the block that the guest last waited for, and wraps around to the
    /// start of the disk.
    pub fn next_batch(&self) -> Vec<Range<u64>> {
        let mut state = self.state.lock();
        let Some(State { map, cursor, awaited }) = state.as_mut() else { return Vec::new() };
        let urgent = awaited.as_ref().filter(|(_, at)| at.elapsed() < URGENCY_DURATION);
        let count = urgent.map_or(BATCH_BLOCKS, |(range, _)| {
            let awaited = (range.end - range.start).div_ceil(BLOCK_BYTES) as usize;
            (awaited + 1).clamp(URGENT_BATCH_BLOCKS, BATCH_BLOCKS)
        });
        if map.missing.blocks_from(*cursor).next().is_none() {
            *cursor = 0;
        }
        let blocks = map.missing.blocks_from(*cursor).take(count);
        blocks.map(|block| block.start..block.end.min(map.disk_bytes)).collect()
    }

    /// Writes fetched blocks, given as (offset, data). Empty data means a block of zeros. Removes the restore map once
    /// no block is missing. Returns false if the vCPU gate is closed, and the call must then be repeated.
    pub fn store(&self, disk: &Disk, gate: &Gate, blocks: &[(u64, Vec<u8>)]) -> io::Result<bool> {
        let mut own = self.storing.lock();
        let Some(_pass) = gate.try_enter(IGNORED_HOLD) else { return Ok(false) };
        let is_missing = |at: u64| {
            self.state.lock().as_ref().is_some_and(|it| it.map.missing.any(&(at..at + 1)))
        };
        let blocks: Vec<_> = blocks.iter().filter(|(offset, _)| is_missing(*offset)).collect();
        let mut buffer = AlignedBuf::new(BLOCK_BYTES as usize);
        for (offset, data) in blocks.iter().filter(|(_, data)| !data.is_empty()) {
            if !gate.may_submit(IGNORED_HOLD) {
                return Ok(false);
            }
            let aligned = &mut buffer.as_mut_slice()[..data.len()];
            aligned.copy_from_slice(data);
            disk.content().write_all_at(aligned, *offset)?;
        }
        disk.sync()?;
        if !gate.may_submit(IGNORED_HOLD) {
            return Ok(false);
        }
        let offsets = Vec::from_iter(blocks.iter().map(|(offset, _)| *offset));
        self.record(disk.path(), &mut own, &offsets)?;
        Ok(true)
    }

    fn record(&self, path: &Path, own: &mut Option<File>, offsets: &[u64]) -> io::Result<()> {
        if !offsets.is_empty() {
            restoring::record_filled(path, own.as_ref(), offsets)?;
        }
        let is_complete = self.state.lock().as_mut().is_some_and(|state| {
            offsets.iter().for_each(|offset| state.map.missing.clear(&(*offset..offset + 1)));
            state.map.missing.is_empty()
        });
        if is_complete {
            // Close the restore map before removing it. If the file were still open, NFS would rename it instead of
            // deleting it.
            *own = None;
            restoring::remove(path)?;
            *self.state.lock() = None;
            tracing::info!(disk = %path.display(), "disk restore complete");
        }
        Ok(())
    }
}
