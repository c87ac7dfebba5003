//! Generates the test guest's disk load: requests to write random data to the part of the disk after the journal. The
//! caller does the I/O.

use crate::journal_format::SECTOR_BYTES;

/// The size of one write of the steady load, and the alignment of every write.
pub const WRITE_BYTES: u64 = 4096;
/// The size of each write of the `change` command, which rewrites a percentage of the disk.
pub const EXTENT_BYTES: u64 = 256 * 1024;

const NS_PER_S: u64 = 1_000_000_000;
/// After a pause, the steady write load catches up on the writes that it missed. It counts at most this many
/// nanoseconds of the pause.
const BACKLOG_NS_MAX: u64 = 100_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    Write {
        sector: u64,
        bytes: u64,
    },
    /// The flush that ends a `change` command, which has rewritten `changed_bytes` bytes.
    Flush {
        changed_bytes: u64,
    },
}

/// A running `change` command. It splits the disk area after the journal into `extents` equal parts, and rewrites one
/// extent at a random offset in each.
#[derive(Clone, Copy)]
struct Change {
    extents: u64,
    written: u64,
}

pub struct Load {
    /// The disk area that is written: its start (`first`) and its length (`count`), in units of `WRITE_BYTES`.
    first: u64,
    count: u64,
    random: u64,
    /// The interval between writes of the steady load. With 0, there is no steady load.
    interval_ns: u64,
    due_ns: u64,
    change: Option<Change>,
}

impl Load {
    pub fn new(journal_sectors: u64, disk_sectors: u64, seed: u64) -> Self {
        const SECTORS_PER_WRITE: u64 = WRITE_BYTES / SECTOR_BYTES as u64;
        let first = journal_sectors.div_ceil(SECTORS_PER_WRITE);
        let count = (disk_sectors / SECTORS_PER_WRITE).saturating_sub(first);
        Self { first, count, random: seed, interval_ns: 0, due_ns: 0, change: None }
    }

    pub fn set_iops(&mut self, iops: u64, now_ns: u64) {
        self.interval_ns = NS_PER_S.checked_div(iops).filter(|_| self.count > 0).unwrap_or(0);
        self.due_ns = now_ns;
    }

    /// Begins to rewrite a percentage of the disk area after the journal. The amount is rounded up to a multiple of
    /// `EXTENT_BYTES`.
    pub fn change(&mut self, percent: u64, now_ns: u64) {
        let extents = (self.count * WRITE_BYTES / EXTENT_BYTES * percent.min(100)).div_ceil(100);
        // Mix in the time, or a guest that has rebooted would write the same data to the same offsets again.
        self.random ^= now_ns;
        self.change = Some(Change { extents, written: 0 });
    }

    /// The time at which `next_request` will next return a request: 0 if one is due at once, and `None` if no writes
    /// are scheduled.
    pub fn due_ns(&self) -> Option<u64> {
        match self.change {
            Some(_) => Some(0),
            None => (self.interval_ns > 0).then_some(self.due_ns),
        }
    }

    pub fn next_request(&mut self, now_ns: u64) -> Option<Request> {
        if self.due_ns()? > now_ns {
            return None;
        }
        let Some(Change { extents, written }) = self.change.take() else {
            self.due_ns = self.due_ns.max(now_ns.saturating_sub(BACKLOG_NS_MAX)) + self.interval_ns;
            return Some(self.write_within(0, self.count, WRITE_BYTES));
        };
        if written == extents {
            return Some(Request::Flush { changed_bytes: extents * EXTENT_BYTES });
        }
        self.change = Some(Change { extents, written: written + 1 });
        let part = self.count / extents;
        Some(self.write_within(written * part, part, EXTENT_BYTES))
    }

    fn write_within(&mut self, start: u64, count: u64, bytes: u64) -> Request {
        let at = self.first + start + self.next_word() % (count - bytes / WRITE_BYTES + 1);
        Request::Write { sector: at * WRITE_BYTES / SECTOR_BYTES as u64, bytes }
    }

    /// Returns the next pseudo-random word (SplitMix64).
    pub fn next_word(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}
