//! The state that a disk's worker shares with the thread that copies the disk to another file (ADR 0048).
//!
//! ```text
//!   Copying --little is left--> Holding --copied, synced--> Synced --reported as complete--> Promised
//!      ^                           |                          |
//!      +------ after HOLD_MAX -----+--------------------------+             any of them --> Failed
//! ```
//!
//! Guest requests wait in the stages `Holding` and `Synced` for a limited time, and in `Promised` without a limit. The
//! worker never touches the target file. It only marks the blocks that it has written to the source. So a slow or
//! broken target can delay the guest's requests for a bounded time, but can never make one fail.

use std::ops::Range;
use std::time::{Duration, Instant};

use bellwether_tracking::{BLOCK_BYTES, Bitmap};
use parking_lot::{Mutex, MutexGuard};

/// The longest that guest requests are made to wait for the end of the copy. The limit no longer applies once the copy
/// has been reported as complete (`Stage::Promised`).
const HOLD_MAX: Duration = Duration::from_secs(2);
/// If the copy has made no progress for this long, guest writes are no longer throttled.
const THROTTLE_STALL_MAX: Duration = Duration::from_secs(1);
/// After this long without progress, the copy has failed.
const STALL_MAX: Duration = Duration::from_secs(120);
/// For how long after a poll of its progress the disk copy counts as being waited for. Guest requests are held back or
/// throttled only during that time.
const POLL_AGE_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    Copying,
    Holding,
    Synced,
    Promised,
    Failed(String),
}

pub struct Mirror(Mutex<State>);

struct State {
    stage: Stage,
    /// The blocks written since the copier last read them.
    dirty: Bitmap,
    dirty_bytes: u64,
    /// The number of bytes that the first pass of the copy has not reached yet.
    unread_bytes: u64,
    /// The throttle: guest writes wait while at least this many bytes are dirty. The ceiling falls by one byte for
    /// every two that are copied, so the copy converges.
    ceiling_bytes: Option<u64>,
    held_at: Instant,
    advanced_at: Instant,
    asked_at: Instant,
}

impl Mirror {
    pub fn new(disk_bytes: u64) -> Self {
        let now = Instant::now();
        Self(Mutex::new(State {
            stage: Stage::Copying,
            dirty: Bitmap::new(BLOCK_BYTES),
            dirty_bytes: 0,
            unread_bytes: disk_bytes,
            ceiling_bytes: None,
            held_at: now,
            advanced_at: now,
            asked_at: now,
        }))
    }

    /// Marks a range as dirty. Call this after a write has ended, even if it failed. If the range were marked earlier,
    /// the copier could clear the mark before the data has been written.
    pub(super) fn mark(&self, range: &Range<u64>) {
        let mut state = self.state();
        let new = blocks(range).filter(|block| state.dirty.set(block)).count();
        state.dirty_bytes += new as u64 * BLOCK_BYTES;
    }

    /// Whether a guest request has to wait for the copy. `is_change` is set if the request changes the disk.
    pub(super) fn delays(&self, is_change: bool) -> bool {
        let state = self.state();
        match state.stage {
            Stage::Copying => {
                is_change
                    && state.ceiling_bytes.is_some_and(|ceiling| state.dirty_bytes >= ceiling)
                    && state.advanced_at.elapsed() < THROTTLE_STALL_MAX
            }
            Stage::Holding | Stage::Synced | Stage::Promised => true,
            Stage::Failed(_) => false,
        }
    }

    pub fn stage(&self) -> Stage {
        self.state().stage.clone()
    }

    /// Records that the copy's progress was polled, and returns the bytes left to copy.
    pub fn ask(&self) -> u64 {
        let mut state = self.state();
        state.asked_at = Instant::now();
        if state.stage == Stage::Copying && state.advanced_at.elapsed() > STALL_MAX {
            let why = format!(
                "a storage has not answered for {} s; check its mount on this node",
                STALL_MAX.as_secs()
            );
            state.stage = Stage::Failed(why);
        }
        state.dirty_bytes + state.unread_bytes
    }

    /// If the copy is complete, enters `Stage::Promised`, in which guest requests wait without a time limit. Returns
    /// whether the copy is complete.
    pub fn promise(&self) -> bool {
        self.pass(&Stage::Synced, Stage::Promised)
    }

    /// Marks the copy as failed, and releases the held guest requests.
    pub fn fail(&self, why: String) {
        let mut state = self.state();
        if !matches!(state.stage, Stage::Failed(_)) {
            state.stage = Stage::Failed(why);
        }
    }

    /// Changes the stage to `to` if it is `from`. Returns whether the stage is now `to`.
    pub(super) fn pass(&self, from: &Stage, to: Stage) -> bool {
        let mut state = self.state();
        if state.stage == *from {
            if to == Stage::Holding {
                state.held_at = Instant::now();
                state.ceiling_bytes = None;
            }
            state.stage = to;
            return true;
        }
        state.stage == to
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.state().asked_at.elapsed() < POLL_AGE_MAX
    }

    pub(super) fn dirty_bytes(&self) -> u64 {
        self.state().dirty_bytes
    }

    pub(super) fn throttle(&self, is_on: bool) {
        let mut state = self.state();
        state.ceiling_bytes = is_on.then_some(state.ceiling_bytes.unwrap_or(state.dirty_bytes));
    }

    /// The first run of dirty blocks at or after `offset`. The run is limited to `bytes_max`.
    pub(super) fn next_dirty(&self, offset: u64, bytes_max: u64) -> Option<Range<u64>> {
        let state = self.state();
        let mut run = state.dirty.blocks_from(offset).next()?;
        while run.end - run.start < bytes_max && state.dirty.any(&(run.end..run.end + 1)) {
            run.end += BLOCK_BYTES;
        }
        Some(run)
    }

    /// Marks a range as clean. Call it before the range is read.
    pub(super) fn unmark(&self, range: &Range<u64>) {
        let mut state = self.state();
        let marked = blocks(range).filter(|block| state.dirty.any(block)).count();
        state.dirty_bytes -= marked as u64 * BLOCK_BYTES;
        state.dirty.clear(range);
    }

    pub(super) fn set_unread(&self, bytes: u64) {
        self.state().unread_bytes = bytes;
    }

    /// Records that `bytes` more have been copied.
    pub(super) fn advance(&self, bytes: u64) {
        let mut state = self.state();
        // Guest writes normally wait while at least `ceiling_bytes` are dirty. They do not wait while the copy stalls,
        // so dirty bytes can pile up above that ceiling. Raise the ceiling to match, or the guest would have to wait
        // until all those bytes are copied.
        let has_stalled = state.advanced_at.elapsed() >= THROTTLE_STALL_MAX;
        let floor = if has_stalled { state.dirty_bytes } else { 0 };
        state.ceiling_bytes = state.ceiling_bytes.map(|it| it.max(floor).saturating_sub(bytes / 2));
        state.advanced_at = Instant::now();
    }

    /// Locks the state. If guest requests have been held for longer than `HOLD_MAX`, this also resets the stage to
    /// `Copying`, which releases them. So the copy cannot be reported as complete (`Promised`) after that time limit.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.lock();
        if matches!(state.stage, Stage::Holding | Stage::Synced)
            && state.held_at.elapsed() > HOLD_MAX
        {
            state.stage = Stage::Copying;
        }
        state
    }
}

/// For each block that `range` touches, yields a one-byte range at the start of that block.
fn blocks(range: &Range<u64>) -> impl Iterator<Item = Range<u64>> + use<> {
    let end = if range.is_empty() { 0 } else { range.end.div_ceil(BLOCK_BYTES) };
    (range.start / BLOCK_BYTES..end).map(|block| block * BLOCK_BYTES..block * BLOCK_BYTES + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttle_admits_half_the_copy_rate_and_lifts_on_a_stall() {
        let mirror = Mirror::new(0);
        mirror.mark(&(512..4 * BLOCK_BYTES));
        mirror.throttle(true);
        assert!(mirror.delays(true) && !mirror.delays(false));
        let run = mirror.next_dirty(0, 2 * BLOCK_BYTES).unwrap();
        assert_eq!(run, 0..2 * BLOCK_BYTES);
        mirror.unmark(&run);
        mirror.advance(run.end);
        assert!(!mirror.delays(true));
        mirror.mark(&(0..1));
        assert!(mirror.delays(true));
        mirror.state().advanced_at -= THROTTLE_STALL_MAX;
        assert!(!mirror.delays(true));
    }

    #[test]
    fn the_mirror_stops_blocking_guest_io_after_a_timeout_unless_in_stage_promised() {
        for is_promised in [false, true] {
            let mirror = Mirror::new(0);
            assert!(mirror.pass(&Stage::Copying, Stage::Holding) && !mirror.promise());
            assert!(mirror.pass(&Stage::Holding, Stage::Synced) && mirror.delays(false));
            assert!(!is_promised || mirror.promise());
            mirror.state().held_at -= 2 * HOLD_MAX;
            assert_eq!((mirror.delays(true), mirror.promise()), (is_promised, is_promised));
        }
    }
}
