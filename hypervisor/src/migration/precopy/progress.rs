//! The published progress of a pre-copy: statistics, and the pieces of the file that are complete.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bellwether_memory::Piece;
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

/// The phase of a pre-copy.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum Phase {
    #[default]
    Copying,
    /// The pre-copy is ready for the save, whose downtime has been estimated. `converged` is set if the estimate is
    /// within the budget.
    Ready { converged: bool },
    /// A save has taken the file over.
    Saving,
    /// Ended without a file: it could not converge, was aborted, or failed; the text says why.
    Ended(String),
}

impl Phase {
    /// Whether this is a final phase.
    pub fn is_last(&self) -> bool {
        matches!(self, Self::Saving | Self::Ended(_))
    }
}

/// The statistics of a pre-copy.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Progress {
    pub phase: Phase,
    /// The unsealed file.
    pub path: PathBuf,
    pub epoch: u64,
    pub generation: u64,
    /// The current or last round.
    pub round: u32,
    /// The bytes written in all rounds so far.
    pub bytes_written: u64,
    /// The dirty memory at the end of the last round.
    pub residue_bytes: u64,
    pub dirty_bytes_per_s: u64,
    pub bandwidth_bytes_per_s: u64,
    /// The estimated downtime if the guest were saved now.
    pub outage_us: u64,
    /// The percentage of time for which the vCPUs are throttled.
    pub slowed_percent: u32,
    pub memory_bytes: u64,
    pub elapsed_us: u64,
    /// How long the rounds have waited for the destination.
    pub held_back_us: u64,
    /// How many pieces of the file are complete.
    pub pieces: usize,
}

/// The progress of a pre-copy, written by its threads and watched by others.
#[derive(Debug, Default)]
pub struct Watched {
    sender: watch::Sender<Progress>,
    pieces: Mutex<Pieces>,
    acknowledged: Condvar,
}

#[derive(Debug, Default)]
struct Pieces {
    /// All written pieces, in order of completion. They are kept for readers that join late.
    all: Vec<Piece>,
    /// Number of pieces that the destination has read. `None` until a destination first acknowledges.
    read: Option<usize>,
    /// The bytes of guest memory in the pieces that the destination has read, and in those that it has not.
    read_bytes: u64,
    unread_bytes: u64,
    acknowledged_at: Option<std::time::Instant>,
}

impl Pieces {
    fn backlog(&self) -> u64 {
        if self.read.is_some() { self.unread_bytes } else { 0 }
    }
}

impl Watched {
    pub fn update(&self, change: impl FnOnce(&mut Progress)) {
        self.sender.send_modify(change);
    }

    pub fn add_piece(&self, piece: Piece) {
        let bytes = piece.bytes();
        let pieces = {
            let mut pieces = self.pieces.lock();
            pieces.all.push(piece);
            pieces.unread_bytes += bytes;
            pieces.all.len()
        };
        self.update(|progress| {
            progress.pieces = progress.pieces.max(pieces);
            progress.bytes_written += bytes;
        });
    }

    pub fn now(&self) -> Progress {
        self.sender.borrow().clone()
    }

    pub fn watch(self: &Arc<Self>) -> watch::Receiver<Progress> {
        self.sender.subscribe()
    }

    /// Returns up to `most` pieces, starting at index `from`.
    pub fn pieces_from(&self, from: usize, most: usize) -> Vec<Piece> {
        let pieces = self.pieces.lock();
        pieces.all.iter().skip(from).take(most).cloned().collect()
    }

    /// Records that the destination has read the first `count` pieces. A lower count than before is ignored,
    /// because a new leader counts from 0 again.
    pub fn acknowledge(&self, count: usize) {
        let mut pieces = self.pieces.lock();
        let before = pieces.read.unwrap_or(0);
        let count = count.clamp(before, pieces.all.len());
        let bytes: u64 = pieces.all[before..count].iter().map(Piece::bytes).sum();
        pieces.unread_bytes -= bytes;
        pieces.read_bytes += bytes;
        pieces.read = Some(count);
        pieces.acknowledged_at = Some(std::time::Instant::now());
        self.acknowledged.notify_all();
    }

    /// The time since the destination's last acknowledgement. An acknowledgement counts even if it reported no new
    /// pieces.
    pub fn silence(&self) -> Option<Duration> {
        self.pieces.lock().acknowledged_at.map(|at| at.elapsed())
    }

    /// The bytes that the destination has read.
    pub fn bytes_read(&self) -> u64 {
        self.pieces.lock().read_bytes
    }

    /// The bytes that the destination has yet to read.
    pub fn backlog(&self) -> u64 {
        self.pieces.lock().backlog()
    }

    /// Waits up to `longest` until the destination has fewer than `backlog` bytes left to read. Returns false on
    /// timeout.
    pub fn wait_backlog_below(&self, backlog: u64, longest: Duration) -> bool {
        let is_behind = |pieces: &mut Pieces| pieces.backlog() >= backlog;
        let mut pieces = self.pieces.lock();
        self.acknowledged.wait_while_for(&mut pieces, is_behind, longest);
        pieces.backlog() < backlog
    }
}

#[cfg(test)]
mod tests {
    use bellwether_statefile::{PAGE_SIZE, SegmentRef};

    use super::*;

    #[test]
    fn acknowledgements_never_decrease_or_exceed_the_written_pieces() {
        let watched = Watched::default();
        let add = |pages| {
            watched.add_piece(Piece::Segment(SegmentRef {
                offset: 0,
                round: 1,
                pages,
                checksum: 0,
            }));
        };
        [1, 2, 4].into_iter().for_each(add);
        assert_eq!(watched.backlog(), 0, "a save has no destination");
        for (count, pages) in [(0, 7), (2, 4), (1, 4), (usize::MAX, 0)] {
            watched.acknowledge(count);
            assert_eq!(watched.backlog(), pages * PAGE_SIZE, "after {count}");
            assert_eq!(watched.bytes_read(), (7 - pages) * PAGE_SIZE);
        }
        add(8);
        assert_eq!(watched.backlog(), 8 * PAGE_SIZE);
    }
}
