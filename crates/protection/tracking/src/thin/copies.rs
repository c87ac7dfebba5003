//! The thin copies that depend on one disk. Whoever writes the disk goes through them.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::slice::from_ref;
use std::time::{Duration, Instant};

use bellwether_broker::fs::{self, SpaceReserve, is_zero};
use parking_lot::Mutex;

use super::copy::{Buffer, invalidate, punch};
use super::{Advance, Invalid, LockedDisk, ThinCopy, confirm, list};

/// How long a write waits for a copy that has storage errors. A guest's own timeout is usually 30 s.
const FAILING_MAX: Duration = Duration::from_secs(20);
/// How many runs a revert preserves for other checkpoints at once.
const REVERT_RUNS: usize = 128;
/// How much is made full between two progress reports.
const FILL_BYTES: u64 = 64 << 20;

pub struct ThinCopies(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    disk: PathBuf,
    directory: Option<PathBuf>,
    /// Whether `copies` has all that is in `directory`. They are read at the first use, outside a migration's downtime.
    is_loaded: bool,
    copies: Vec<ThinCopy>,
    /// The copy that a revert reads. A storage error fails the revert instead of invalidating it.
    source: Option<PathBuf>,
    /// Set while a write waits. Only then can a storage error invalidate a copy.
    is_write_waiting: bool,
    failing_since: Option<Instant>,
    is_written: bool,
    guest: Guest,
    buffer: Buffer,
}

/// Reveals other writers between the guest's writes, in pauses that are too short to be recorded in the maps.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Guest {
    #[default]
    Unknown,
    Writing,
    /// It has not written since the disk had this modification time.
    Quiet((i64, u32)),
}

impl ThinCopies {
    pub fn new(disk: PathBuf) -> Self {
        Self(Mutex::new(Inner { disk, is_loaded: true, ..Inner::default() }))
    }

    /// The copies of a disk that no VM is using. `directory` is that of its VM.
    pub fn at_rest(directory: Option<&Path>, disk: &Path) -> Self {
        Self(Mutex::new(Inner {
            disk: disk.into(),
            directory: directory.map(Into::into),
            ..Inner::default()
        }))
    }

    /// Names the VM's directory of copies. Call it once the disk is locked.
    pub fn set_directory(&self, directory: PathBuf) {
        let mut inner = self.0.lock();
        if inner.directory.is_none() {
            (inner.directory, inner.is_loaded) = (Some(directory), false);
        }
    }

    /// Takes the copies over from the previous writer, and releases deleted ones. Returns whether there are any.
    pub fn load(&self, disk: &dyn LockedDisk) -> io::Result<bool> {
        let mut inner = self.0.lock();
        // This also checks for an outside write, which must not invalidate a copy that is added later.
        inner.each(disk, |copy, _| copy.check_named()).map(|()| !inner.copies.is_empty())
    }

    /// Begins a checkpoint, without I/O. [`Self::load`] must precede the copy's creation. The disk must be drained and flushed.
    pub fn add(&self, copy: ThinCopy) {
        self.0.lock().copies.push(copy);
    }

    /// Whether `range` may be changed right now. If not, call [`Self::preserve`].
    pub fn allows(&self, range: &Range<u64>) -> bool {
        let mut inner = self.0.lock();
        if matches!(inner.guest, Guest::Quiet(_)) {
            return false;
        }
        (inner.is_written, inner.guest) = (true, Guest::Writing);
        inner.is_loaded && inner.copies.iter().all(|it| it.allows(range))
    }

    /// Whether to call [`Self::note_quiet`] when the guest pauses its writes. It never waits.
    pub fn awaits_quiet(&self) -> bool {
        self.0.try_lock().is_none_or(|it| it.awaits_quiet())
    }

    /// From now until the next write through these copies, any change of the disk invalidates them.
    pub fn note_quiet(&self, disk: &dyn LockedDisk, is_drained: impl FnOnce() -> bool) {
        if let Some(mut inner) = self.0.try_lock()
            && inner.awaits_quiet()
            && is_drained()
        {
            // If this host's clock is behind the previous writer's, CephFS may yet restore the later time.
            let now = disk
                .modified()
                .ok()
                .filter(|now| inner.copies.iter().all(|it| it.settled_at() <= *now));
            inner.guest = now.map_or(Guest::Unknown, Guest::Quiet);
        }
    }

    /// Preserves a bounded part of these ranges, and returns whether they may now be changed. A copy that cannot take them
    /// becomes invalid. After an error, the change must wait and try again.
    pub fn preserve(&self, disk: &dyn LockedDisk, ranges: &[Range<u64>]) -> io::Result<bool> {
        let mut inner = self.0.lock();
        inner.is_write_waiting = true;
        let is_done = inner.preserve(disk, ranges);
        inner.is_write_waiting = false;
        is_done
    }

    /// Like [`Self::preserve`], however long it takes. Without ranges, it only announces a change of the disk's length.
    pub fn preserve_all(
        &self,
        disk: &dyn LockedDisk,
        ranges: &[Range<u64>],
        advance: Advance,
    ) -> io::Result<()> {
        while !self.preserve(disk, ranges)? {
            advance(0)?;
        }
        Ok(())
    }

    /// Releases deleted copies, and watches an idle disk for other writers. Call it every [`crate::SAVE_PERIOD`].
    /// `is_drained` tells, without waiting, whether no request is in flight.
    pub fn tend(&self, disk: &dyn LockedDisk, is_drained: impl FnOnce() -> bool) -> io::Result<()> {
        let mut inner = self.0.lock();
        confirm(disk)?;
        inner.copies.retain(|it| !it.is_full());
        let is_idle = !std::mem::take(&mut inner.is_written) && is_drained();
        inner.each(disk, |copy, _| {
            copy.check_named().and_then(|()| if is_idle { copy.settle(disk) } else { Ok(()) })
        })
    }

    /// Records the version of the drained disk, and closes the copies for its next writer.
    pub fn settle(&self, disk: &dyn LockedDisk) -> io::Result<()> {
        let mut inner = self.0.lock();
        if inner.copies.is_empty() {
            return Ok(());
        }
        let settled =
            inner.each(disk, |copy, _| copy.check_named().and_then(|()| copy.settle(disk)));
        (inner.copies, inner.is_loaded) = (Vec::new(), false);
        settled
    }

    /// Makes all copies full, before the disk's file is replaced. After a failure they are still valid.
    pub fn make_full(&self, disk: &dyn LockedDisk, advance: Advance) -> io::Result<()> {
        if !self.load(disk)? {
            return Ok(());
        }
        let file = disk.file().metadata()?;
        // CephFS reports every file as fully allocated.
        if !fs::may_be_cephfs(disk.file()) {
            let mut needed = 0;
            for copy in &self.0.lock().copies {
                needed += (file.blocks() * 512).min(copy.bytes() - copy.preserved_bytes());
                SpaceReserve::check(fs::parent(&copy.path), needed)?;
            }
        }
        for start in (0..file.len()).step_by(FILL_BYTES as usize) {
            let part = start..file.len().min(start + FILL_BYTES);
            while !self.0.lock().preserve(disk, from_ref(&part))? {
                advance(0)?;
            }
            advance(part.end - start)?;
        }
        Ok(())
    }

    /// Invalidates the copies that are not full.
    pub fn give_up(&self, disk: &dyn LockedDisk, why: Invalid) -> io::Result<()> {
        let inner = self.0.lock();
        for path in inner.directory.as_deref().map(list).transpose()?.unwrap_or_default() {
            if ThinCopy::open(&path, &inner.disk, disk.file()).is_ok_and(|it| !it.is_full()) {
                invalidate(&path, why)?;
            }
        }
        Ok(())
    }

    /// Checks that the storage has space for the blocks that a revert preserves for the other copies.
    pub fn check_room(&self, disk: &dyn LockedDisk, to: &ThinCopy) -> io::Result<()> {
        if !self.load(disk)? || to.is_full() {
            return Ok(());
        }
        let (runs, used) = (to.preserved(), disk.file().metadata()?.blocks() * 512);
        let lacking = |copy: &ThinCopy| {
            runs.iter().flat_map(|it| copy.lacking(it)).count() as u64 * crate::BLOCK_BYTES
        };
        match self.0.lock().copies.iter().map(|it| lacking(it).min(used)).sum() {
            0 => Ok(()),
            needed => SpaceReserve::check(fs::parent(&to.path), needed),
        }
    }

    /// Reverts the disk to a verified copy. The other copies stay valid, and an interrupted call can be repeated.
    pub fn revert(&self, disk: &dyn LockedDisk, to: &ThinCopy, advance: Advance) -> io::Result<()> {
        self.0.lock().source = Some(to.path.clone());
        let reverted = self.write_back(disk, to, advance);
        self.0.lock().source = None;
        reverted.and_then(|()| self.settle(disk))
    }

    fn write_back(&self, disk: &dyn LockedDisk, to: &ThinCopy, advance: Advance) -> io::Result<()> {
        let (file, is_full) = (disk.file(), to.is_full());
        self.preserve_all(disk, from_ref(&(to.bytes()..u64::MAX)), advance)?;
        fs::set_len(file, to.bytes())?;
        let (mut old, mut new) = (Buffer::default(), Buffer::default());
        for runs in to.preserved().chunks(REVERT_RUNS) {
            // Most blocks of a full copy may be unchanged.
            if !is_full {
                self.preserve_all(disk, runs, advance)?;
            }
            for run in runs {
                let (then, now) = (old.read(&to.data, run)?, new.read(file, run)?);
                if then != now && !(is_zero(then) && is_zero(now)) {
                    self.preserve_all(disk, from_ref(run), advance)?;
                    if !is_zero(then) {
                        file.write_all_at(then, run.start)?;
                    } else if punch(file, run).is_err() {
                        new.of(run).fill(0);
                        file.write_all_at(new.of(run), run.start)?;
                    }
                }
                advance(run.end - run.start)?;
            }
        }
        disk.sync()?;
        self.0.lock().each(disk, |copy, _| {
            if copy.path == to.path && !is_full { copy.clear() } else { Ok(()) }
        })
    }
}

impl Inner {
    fn awaits_quiet(&self) -> bool {
        self.guest == Guest::Writing && !self.copies.is_empty()
    }

    fn preserve(&mut self, disk: &dyn LockedDisk, ranges: &[Range<u64>]) -> io::Result<bool> {
        let mut is_done = true;
        self.is_written = true;
        self.each(disk, |copy, buffer| {
            copy.preserve(disk, ranges, buffer).map(|it| is_done &= it)
        })?;
        (self.failing_since, self.guest) = (None, Guest::Unknown);
        Ok(is_done)
    }

    fn load(&mut self, disk: &dyn LockedDisk) -> io::Result<()> {
        if self.is_loaded {
            return Ok(());
        }
        (self.copies, self.guest) = (Vec::new(), Guest::Unknown);
        if let Some(directory) = self.directory.clone() {
            for path in list(&directory)? {
                match ThinCopy::take_over(&path, &self.disk, disk) {
                    Ok(copy) => self.copies.extend(copy),
                    Err(error) => self.fail(disk, &path, error)?,
                }
            }
        }
        self.is_loaded = true;
        Ok(())
    }

    fn each(
        &mut self,
        disk: &dyn LockedDisk,
        mut work: impl FnMut(&mut ThinCopy, &mut Buffer) -> io::Result<()>,
    ) -> io::Result<()> {
        self.load(disk)?;
        let is_modified = matches!(self.guest, Guest::Quiet(then) if disk.modified()? != then);
        for index in (0..self.copies.len()).rev() {
            let copy = &mut self.copies[index];
            let result = if is_modified && !copy.is_full() {
                Err(Invalid::Modified.into())
            } else {
                work(copy, &mut self.buffer)
            };
            if let Err(error) = result {
                // On NFS, writes fail once another node has deleted the checkpoint.
                let (error, path) = (copy.check_named().err().unwrap_or(error), copy.path.clone());
                self.fail(disk, &path, error)?;
                self.copies.remove(index);
            }
        }
        if is_modified || self.copies.is_empty() {
            self.guest = Guest::Unknown;
        }
        Ok(())
    }

    /// Invalidates a copy, or returns the error if it is too early for that.
    fn fail(&mut self, disk: &dyn LockedDisk, path: &Path, error: io::Error) -> io::Result<()> {
        confirm(disk)?;
        let why = match (Invalid::of(&error), error.kind()) {
            _ if self.source.as_deref() == Some(path) => return Err(error),
            (Some(why), _) => why,
            _ if !self.is_write_waiting => return Err(error),
            (None, ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Invalid::StorageFull,
            _ if self.failing_since.get_or_insert_with(Instant::now).elapsed() < FAILING_MAX => {
                return Err(error);
            }
            // While the disk's own storage is down, the write could not succeed either.
            _ => self.buffer.read(disk.file(), &(0..4096)).map(|_| Invalid::Unwritable)?,
        };
        invalidate(path, why)
    }
}
