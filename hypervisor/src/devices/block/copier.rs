//! Copies a disk to another file while the guest keeps writing to the disk. [`super::mirror`] describes the stages.
//!
//! The first pass copies all data, and each later pass copies what the guest has written meanwhile. If a pass does not
//! halve the data left to copy, the bandwidth limit is lifted. If that does not help, the guest's writes are throttled.

use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Duration;

use bellwether_broker::fs::DataMap;
use bellwether_claim::identity::Naming;
use bellwether_claim::may_be_cephfs;
use bellwether_memory::{RateLimit, StopSignal};
use bellwether_statefile::{AlignedBuf, SpaceReserve};
use bellwether_tracking::BLOCK_BYTES;
use rustix::fs::FallocateFlags;

use super::mirror::{Mirror, Stage};
use super::submit::allocate;
use super::{Disk, data_from, is_zero};

const CHUNK_BYTES: u64 = 1 << 20;
/// When no more than this is left to copy, guest requests are made to wait until the rest has been copied.
const FINAL_BYTES: u64 = 4 << 20;
/// The target is synced each time this much has been copied, so that no single sync looks like a stall.
const SYNC_BYTES: u64 = 32 << 20;
const STEP_PAUSE: Duration = Duration::from_millis(5);
const HOLDS_MAX: u32 = 5;
const THROTTLED_PASSES_MAX: u32 = 100;
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
const PROMISE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

pub struct Copier<'a> {
    source: &'a Disk,
    target: &'a Disk,
    mirror: &'a Mirror,
    limit: Option<RateLimit>,
    /// A signal that is never set, and serves only for sleeping. No sleep needs interrupting: each lasts at most a
    /// second, and the copier then checks which stage the disk move is in.
    timer: StopSignal,
    room: SpaceReserve,
    buffer: AlignedBuf,
    unsynced_bytes: u64,
}

impl<'a> Copier<'a> {
    /// `source` must already be reporting its writes to `mirror`. A rate of 0 means no limit.
    pub fn new(source: &'a Disk, target: &'a Disk, mirror: &'a Mirror, bytes_per_s: u64) -> Self {
        Self {
            source,
            target,
            mirror,
            limit: match bytes_per_s {
                0 => None,
                _ => Some(RateLimit::new(bytes_per_s.max(CHUNK_BYTES))),
            },
            timer: StopSignal::default(),
            room: SpaceReserve::of(target.file()),
            buffer: AlignedBuf::new(CHUNK_BYTES as usize),
            unsynced_bytes: 0,
        }
    }

    /// Makes the source's thin checkpoints full, because its file will be deleted.
    pub fn release_checkpoints(&self, source: &super::Locked<'_>) -> io::Result<()> {
        self.source.thin().make_full(source, &|_| {
            self.mirror.advance(0);
            // The guest's writes wait during each step, so let them in.
            self.timer.wait(STEP_PAUSE);
            if self.mirror.stage() != Stage::Copying {
                return Err(io::Error::other("the disk move has ended"));
            }
            Ok(())
        })
    }

    /// Copies until the copy has been reported as complete (`Stage::Promised`) or has failed. `drain` must wait until
    /// no guest request is in flight.
    pub fn run(mut self, drain: impl Fn()) {
        if let Err(error) = self.first_pass().and_then(|()| self.converge(&drain)) {
            self.mirror.fail(error.to_string());
        }
    }

    fn first_pass(&mut self) -> io::Result<()> {
        let (file, bytes) = (self.source.file(), self.source.bytes());
        for length in [0, bytes] {
            self.target.set_length(length).map_err(io::Error::other)?;
        }
        // Check in advance that the target has space for the source's allocated blocks. Skip that on CephFS, which
        // reports every file as fully allocated.
        if !may_be_cephfs(file) {
            self.reserve((file.metadata()?.blocks() * STAT_BLOCK_BYTES).min(bytes))?;
        }
        let is_copying = || self.mirror.stage() == Stage::Copying;
        let (map, mut offset) = (DataMap::of(file, is_copying), 0);
        let header = self.source.codec().start();
        let next = |offset| Some(data_from(&map, file, header + offset)? - header);
        while let Some(data) = next(offset).filter(|data| *data < bytes) {
            let start = data - data % BLOCK_BYTES;
            offset = start + CHUNK_BYTES;
            self.copy(start..offset, true)?;
            self.mirror.set_unread(bytes.saturating_sub(offset));
        }
        self.mirror.set_unread(0);
        Ok(())
    }

    fn converge(&mut self, drain: &dyn Fn()) -> io::Result<()> {
        let (mut holds, mut throttled_passes) = (0, 0);
        while holds < HOLDS_MAX && throttled_passes < THROTTLED_PASSES_MAX {
            let before = self.mirror.dirty_bytes();
            self.pass()?;
            let left = self.mirror.dirty_bytes();
            if !self.mirror.is_awaited() {
                self.mirror.throttle(false);
                self.timer.wait(IDLE_INTERVAL);
            } else if left <= FINAL_BYTES {
                if self.finish(drain)? {
                    return Ok(());
                }
                holds += 1;
            } else if left > before / 2 && self.limit.take().is_none() {
                self.mirror.throttle(true);
                throttled_passes += 1;
            }
        }
        Err(io::Error::other(
            "the target is too slow to catch up with the guest; retry under less load",
        ))
    }

    /// Holds back the guest's disk requests, and copies the remaining dirty blocks. Returns true once the VMM has
    /// reported the copy as complete (`Stage::Promised`), and false if the guest's requests were allowed to continue
    /// before that.
    fn finish(&mut self, drain: &dyn Fn()) -> io::Result<bool> {
        self.limit = None;
        self.mirror.pass(&Stage::Copying, Stage::Holding);
        drain();
        self.pass()?;
        if Naming::of(self.target.path(), self.target.file())? != Naming::SameFile {
            return Err(io::Error::other("the target file was deleted or replaced"));
        }
        self.mirror.pass(&Stage::Holding, Stage::Synced);
        while self.mirror.stage() == Stage::Synced {
            self.timer.wait(PROMISE_POLL_INTERVAL);
        }
        Ok(self.mirror.stage() == Stage::Promised)
    }

    /// Copies the dirty blocks once, and syncs both files. Fails if the source has lost cached writes, because
    /// switching to the copy would hide that loss from the guest.
    fn pass(&mut self) -> io::Result<()> {
        let mut offset = 0;
        while let Some(run) = self.mirror.next_dirty(offset, CHUNK_BYTES) {
            offset = run.end;
            self.copy(run, false)?;
        }
        self.source.sync().map_err(|error| during("sync the source", &error.into()))?;
        self.sync()?;
        self.advance(0)
    }

    /// Copies a range. `is_fresh` means that this range of the target is still a hole.
    fn copy(&mut self, range: Range<u64>, is_fresh: bool) -> io::Result<()> {
        let bytes = range.end.min(self.source.bytes()).saturating_sub(range.start);
        if let Some(limit) = &self.limit {
            limit.take(bytes, &self.timer);
        }
        self.mirror.unmark(&range);
        let data = &mut self.buffer.as_mut_slice()[..bytes as usize];
        let read = self.source.content().read_exact_at(data, range.start);
        read.map_err(|error| during("read the source", &error))?;
        let data = &self.buffer.as_slice()[..bytes as usize];
        let zeros = Vec::from_iter(data.chunks(BLOCK_BYTES as usize).map(is_zero));
        let mut done = 0;
        for run in zeros.chunk_by(|one, next| one == next) {
            let end = data.len().min(done + run.len() * BLOCK_BYTES as usize);
            let at = range.start + done as u64..range.start + end as u64;
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let in_file = self.target.codec().to_file(&at);
            if !(run[0] && (is_fresh || allocate(self.target.file(), hole, &in_file).is_ok())) {
                self.reserve(at.end - at.start)?;
                let written = self.target.content().write_all_at(&data[done..end], at.start);
                written.map_err(|error| during("write the target", &error))?;
                self.unsynced_bytes += at.end - at.start;
            }
            done = end;
        }
        if self.unsynced_bytes >= SYNC_BYTES {
            self.sync()?;
        }
        self.advance(bytes)
    }

    /// Checks the target's free space, because filling its storage would pause the other VMs on it.
    fn reserve(&self, bytes: u64) -> io::Result<()> {
        self.room.take(self.target.file(), bytes).map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull => io::Error::other(
                "the target storage has too little free space; see `bell storage list`",
            ),
            _ => during("read the target's free space", &error),
        })
    }

    fn sync(&mut self) -> io::Result<()> {
        self.unsynced_bytes = 0;
        self.target.sync_version().map_err(|error| during("sync the target", &error.into()))
    }

    fn advance(&self, bytes: u64) -> io::Result<()> {
        self.mirror.advance(bytes);
        match self.mirror.stage() {
            Stage::Failed(why) => Err(io::Error::other(why)),
            _ => Ok(()),
        }
    }
}

fn during(what: &str, error: &io::Error) -> io::Error {
    io::Error::other(format!("{what}: {error}"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bellwether_types::vm::DiskSpec;
    use parking_lot::Mutex;

    use super::super::Caching;
    use super::*;

    const BYTES: u64 = (24 << 20) + 512;

    fn disk(path: &Path, bytes: u64) -> Disk {
        std::fs::File::create(path).unwrap().set_len(bytes).unwrap();
        Disk::open(0, &DiskSpec::raw(path), Caching::UntilFlush).unwrap()
    }

    #[test]
    fn copy_converges_under_continuous_writes_and_keeps_holes() {
        let directory = tempfile::tempdir().unwrap();
        let source = disk(&directory.path().join("source"), BYTES);
        let target = disk(&directory.path().join("target"), 512);
        source.file().write_all_at(&[7; 512], BYTES - 512).unwrap();
        let (mirror, in_flight) = (Mirror::new(BYTES), Mutex::new(()));
        let write = |number: u64| {
            let offset = number * 7 % 192 * BLOCK_BYTES;
            // Every fifth write leaves a block that is all zero.
            source.file().write_all_at(&[(number % 5) as u8; 4096], offset).unwrap();
            mirror.mark(&(offset..offset + 4096));
        };
        (0..192).for_each(write);
        std::thread::scope(|scope| {
            let drain = || drop(in_flight.lock());
            let copier = Copier::new(&source, &target, &mirror, 50 << 20);
            scope.spawn(move || copier.run(drain));
            for number in 192.. {
                mirror.ask();
                if mirror.promise() {
                    break;
                }
                assert!(!matches!(mirror.stage(), Stage::Failed(_)), "{:?}", mirror.stage());
                let request = in_flight.lock();
                if mirror.delays(true) {
                    drop(request);
                    std::thread::yield_now();
                } else {
                    write(number);
                }
            }
        });
        assert!(std::fs::read(source.path()).unwrap() == std::fs::read(target.path()).unwrap());
        assert!(target.file().metadata().unwrap().blocks() * STAT_BLOCK_BYTES < 16 << 20);
    }

    #[test]
    fn a_target_that_was_removed_fails_the_copy_and_releases_the_guest() {
        let directory = tempfile::tempdir().unwrap();
        let source = disk(&directory.path().join("source"), BYTES);
        let target = disk(&directory.path().join("target"), 512);
        std::fs::remove_file(target.path()).unwrap();
        let mirror = Mirror::new(BYTES);
        std::thread::scope(|scope| {
            let copier = scope.spawn(|| Copier::new(&source, &target, &mirror, 0).run(|| {}));
            while !copier.is_finished() {
                mirror.ask();
                assert!(!mirror.promise());
            }
        });
        assert!(matches!(mirror.stage(), Stage::Failed(why) if why.contains("deleted")));
        assert!(!mirror.delays(true));
    }
}
