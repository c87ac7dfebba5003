//! Records the changes of one disk while a VMM writes it.
//!
//! ```text
//! Unread -- first use, files trusted --> On -- a file cannot be written, or `forget` --> Off
//!    \----- first use, doubt ----------> Off -- a point is cut --> On
//! ```
//!
//! If a tracking file cannot be written, tracking ends. The guest's writes then wait only until the outdated tracking
//! files are removed.
//!
//! For each consumer, such as a backup or a replication, the tracker keeps two points: the one that the consumer last
//! asked for changes since, and the new one. If the consumer fails to store the new point, it can ask about the older
//! one again. So it never has to tell the tracker whether it succeeded.

use std::fs::File;
use std::io;
use std::mem::replace;
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use uuid::Uuid;

use crate::files::Files;
use crate::record::{Bits, Marks, Since, Version, load};
use crate::{BLOCK_BYTES, Bitmap, Doubt};

/// How often [`Tracker::save`] is to be called.
pub const SAVE_PERIOD: Duration = Duration::from_secs(5);
/// The time within which a VMM is expected to save the tracking files again: twice [`SAVE_PERIOD`], plus some clock
/// skew between the host and the storage.
pub(crate) const WRITTEN_WITHIN_S: i64 = 15;
pub(crate) const REGION_BYTES: u64 = 4 << 20;
/// The `.marks` file lists the regions of the disk that may have unsaved changes. Writing it may take about 1/N of the
/// elapsed time, where N is this value. Above that share, each write of the file marks a larger range of the disk, so
/// that fewer writes are needed.
const MARK_TIME_SHARE: u32 = 50;
/// Slow writes of the `.marks` file normally make later writes mark larger ranges. After each [`Tracker::save`], this
/// many writes are exempt, however slow the storage is. So if a guest makes a few scattered writes before a crash, only
/// a few regions count as changed, not the whole disk.
const MARKS_BEFORE_WIDENING: u32 = 4;
/// The most points that are tracked: two for each of four consumers, such as backups and replications. The oldest is
/// evicted first.
const POINTS_MAX: usize = 8;

/// The runner that holds the VM's claim.
#[derive(Clone, Debug)]
pub struct Owner {
    pub claim: PathBuf,
    pub epoch: u64,
    /// The epoch of the claim's previous holder.
    pub previous_epoch: Option<u64>,
}

/// A point that [`Tracker::cut`] has just created.
#[derive(Debug)]
pub struct Cut {
    pub token: String,
    /// The blocks that have changed since the earlier point that the caller named in `since`.
    pub changed: Result<Bitmap, Doubt>,
}

/// The tracking of one disk.
pub struct Tracker {
    path: PathBuf,
    slot: usize,
    inner: Mutex<Inner>,
    /// Held while the tracking files are saved. [`Tracker::save`] releases `inner` while it writes the `.bits` file, so
    /// that the disk's I/O thread can continue.
    saving: Mutex<()>,
}

struct Inner {
    owner: Option<(Owner, Files)>,
    state: State,
    /// Whether outdated tracking files still have to be removed. A later runner could wrongly trust them.
    has_stale_files: bool,
}

enum State {
    Unread,
    Off(Doubt),
    On(Box<Tracking>),
}

struct Tracking {
    /// The contents of the `.marks` file, which lists the regions of the disk that may have changed.
    marks: Marks,
    bits: Bits,
    has_unsaved_bits: bool,
    /// The disk regions that were written since the tracker last began to save its files.
    touched: Bitmap,
    /// The granularity of the next mark: a range that is about to change is rounded out to multiples of this size. The
    /// size is halved if the `.marks` file is next updated after `cheap_at`, because its updates are then infrequent
    /// enough to be cheap.
    mark_bytes: u64,
    cheap_at: Instant,
    marks_since_save: u32,
}

impl Tracker {
    pub fn new(path: PathBuf, slot: usize) -> Self {
        let inner = Inner { owner: None, state: State::Unread, has_stale_files: false };
        Self { path, slot, inner: Mutex::new(inner), saving: Mutex::default() }
    }

    /// Sets the runner that holds the VM's claim. Call this once the claim is held, and again when its epoch rises.
    /// Until the first call, the disk is not tracked.
    pub fn set_owner(&self, owner: Owner) {
        let files = Files::new(&owner.claim, self.slot);
        self.inner.lock().owner = Some((owner, files));
    }

    /// Records that `range` is about to change; call it before every change of the disk. Returns false if the tracking
    /// files can be neither updated nor removed. A later runner would trust those outdated files, so the caller must
    /// delay the change and call this again.
    #[must_use]
    pub fn note(&self, disk: &File, disk_bytes: u64, range: &Range<u64>) -> bool {
        let mut inner = self.loaded(disk);
        if let Inner { owner: Some((owner, files)), state: State::On(tracking), .. } = &mut *inner {
            for point in &mut tracking.bits.points {
                tracking.has_unsaved_bits |= point.changed.set(range);
            }
            tracking.touched.set(range);
            match tracking.mark(files, owner.epoch, disk_bytes, range) {
                Ok(()) => return true,
                Err(error) => self.fail(&mut inner, &error),
            }
        }
        inner.remove_stale_files();
        !inner.has_stale_files || inner.owner.is_none()
    }

    /// Loads the tracking files, so that a following [`Self::cut`] does no I/O.
    pub fn prepare(&self, disk: &File) {
        drop(self.loaded(disk));
    }

    /// Creates a point, and returns a token that identifies it. No write may be in flight. The caller must flush the
    /// disk before it stores that token anywhere. Otherwise a power loss could undo a write that the point includes,
    /// and the tracking would miss that change.
    pub fn cut(&self, disk: &File, disk_bytes: u64, consumer: &str, since: Option<&str>) -> Cut {
        let mut inner = self.loaded(disk);
        let token = Uuid::new_v4().simple().to_string();
        let mut doubt = Doubt::UnknownPoint;
        if let State::Off(why) = inner.state {
            doubt = why;
            let Some((owner, _)) = &inner.owner else { return Cut { token, changed: Err(why) } };
            inner.state = State::On(Tracking::begin(self.path.clone(), owner.epoch));
        }
        let State::On(tracking) = &mut inner.state else {
            return Cut { token, changed: Err(doubt) };
        };
        let points = &mut tracking.bits.points;
        let is_asked = |point: &Since| point.consumer == consumer && Some(&*point.token) == since;
        let changed = points.iter().find(|it| is_asked(it)).ok_or(doubt);
        let changed = changed.and_then(|point| point.changes(disk_bytes));
        points.retain(|point| point.consumer != consumer || is_asked(point));
        // Move this consumer's point to the end, so that it is evicted last.
        points.sort_by_key(is_asked);
        let (consumer, empty) = (consumer.to_owned(), Bitmap::new(BLOCK_BYTES));
        points.push(Since { consumer, token: token.clone(), disk_bytes, changed: empty });
        points.drain(..points.len().saturating_sub(POINTS_MAX));
        tracking.has_unsaved_bits = true;
        Cut { token, changed }
    }

    /// Saves the changed-block bitmaps to the `.bits` file. The `.marks` file lists the regions that may have changes
    /// which `.bits` lacks, so this then unmarks the regions that were not written since the last save. `is_owner`
    /// tells whether the claim is still held.
    pub fn save(&self, disk: &File, is_owner: impl Fn() -> bool) {
        self.save_keeping(disk, true, is_owner);
    }

    /// Saves the changed-block bitmaps, and clears the `.marks` file, which lists the disk regions that may have
    /// changes which the saved bitmaps lack. No write may be in flight.
    pub fn settle(&self, disk: &File) {
        self.save_keeping(disk, false, || true);
    }

    /// Ends the tracking, before the disk is changed in a way that [`Self::note`] does not see.
    pub fn forget(&self, why: Doubt) {
        let _saving = self.saving.lock();
        self.inner.lock().end(why);
    }

    fn save_keeping(&self, disk: &File, keeps_touched: bool, is_owner: impl Fn() -> bool) {
        let _saving = self.saving.lock();
        if is_owner()
            && let Err(error) = self.try_save(disk, keeps_touched, is_owner)
        {
            self.fail(&mut self.inner.lock(), &error);
        }
    }

    fn try_save(
        &self,
        disk: &File,
        keeps_touched: bool,
        is_owner: impl Fn() -> bool,
    ) -> io::Result<()> {
        let mut inner = self.loaded(disk);
        inner.remove_stale_files();
        let Inner { owner: Some((owner, files)), state: State::On(tracking), .. } = &mut *inner
        else {
            return Ok(());
        };
        let (files, epoch, lineage) = (files.clone(), owner.epoch, tracking.bits.lineage);
        let mut regions = replace(&mut tracking.touched, Bitmap::new(REGION_BYTES));
        tracking.marks_since_save = 0;
        let unsaved = tracking.take_unsaved_bits(epoch);
        drop(inner);

        unsaved.iter().try_for_each(|bits| files.write_bits(bits))?;
        let version = Version::of(disk)?;

        let mut inner = self.inner.lock();
        let State::On(tracking) = &mut inner.state else { return Ok(()) };
        // Check that the claim is still held only after reading `version`, the disk's inode, size and modification
        // time. In this order, `version` cannot reflect a later runner's writes.
        if tracking.bits.lineage != lineage || !is_owner() {
            return Ok(());
        }
        if !keeps_touched {
            regions = Bitmap::new(REGION_BYTES);
        }
        regions.add(&tracking.touched);
        let marks = &mut tracking.marks;
        let was_idle = marks.regions.is_empty() && (marks.epoch, marks.version) == (epoch, version);
        if was_idle && unsaved.is_none() {
            return Ok(());
        }
        (marks.serial, marks.version, marks.regions) = (tracking.bits.serial, version, regions);
        tracking.write_marks(&files, epoch)
    }

    fn fail(&self, inner: &mut Inner, error: &io::Error) {
        let disk = self.path.display();
        tracing::warn!(%disk, %error, "cannot track changes; the next point reads the whole disk");
        inner.end(Doubt::NotSaved);
    }

    fn loaded(&self, disk: &File) -> MutexGuard<'_, Inner> {
        let mut inner = self.inner.lock();
        if let State::Unread = inner.state {
            let loaded = inner.owner.as_ref().ok_or(Doubt::NotTracked);
            let loaded = loaded
                .and_then(|(owner, files)| load(files, &self.path, disk, owner.previous_epoch));
            inner.state = loaded
                .map_or_else(State::Off, |(marks, bits)| State::On(Tracking::new(marks, bits)));
        }
        inner
    }
}

impl Inner {
    fn end(&mut self, why: Doubt) {
        (self.state, self.has_stale_files) = (State::Off(why), true);
        self.remove_stale_files();
    }

    /// Removes outdated tracking files, but only while tracking is off. If tracking is on again, it overwrites them
    /// anyway.
    fn remove_stale_files(&mut self) {
        if let (true, State::Off(_), Some((_, files))) =
            (self.has_stale_files, &self.state, &self.owner)
        {
            self.has_stale_files = files.remove().is_err();
        }
    }
}

impl Tracking {
    fn new(marks: Marks, bits: Bits) -> Box<Self> {
        Box::new(Self {
            has_unsaved_bits: !marks.regions.is_empty(),
            marks,
            bits,
            touched: Bitmap::new(REGION_BYTES),
            mark_bytes: REGION_BYTES,
            cheap_at: Instant::now(),
            marks_since_save: 0,
        })
    }

    fn begin(disk: PathBuf, epoch: u64) -> Box<Self> {
        let (lineage, serial) = (Uuid::new_v4().as_u64_pair().1, (epoch, 0));
        let regions = Bitmap::new(REGION_BYTES);
        let marks =
            Marks { lineage, serial, epoch, disk, version: None, written_until_s: 0, regions };
        Self::new(marks, Bits { lineage, serial, points: Vec::new() })
    }

    fn take_unsaved_bits(&mut self, epoch: u64) -> Option<Bits> {
        if !replace(&mut self.has_unsaved_bits, false) {
            return None;
        }
        self.bits.serial = (epoch, self.bits.serial.1 + 1);
        Some(self.bits.clone())
    }

    /// Ensures that the `.marks` file lists the regions of `range` as possibly changed. The guest waits while that file
    /// is updated. So if updates are frequent, each one marks a larger range, which makes them rarer.
    fn mark(
        &mut self,
        files: &Files,
        epoch: u64,
        disk_bytes: u64,
        range: &Range<u64>,
    ) -> io::Result<()> {
        if self.marks.regions.all(range) {
            return Ok(());
        }
        let begun = Instant::now();
        self.marks_since_save += 1;
        if begun >= self.cheap_at {
            self.mark_bytes /= 2;
        } else if self.marks_since_save > MARKS_BEFORE_WIDENING {
            self.mark_bytes = (self.mark_bytes * 2).min(disk_bytes.next_power_of_two());
        }
        self.mark_bytes = self.mark_bytes.max(REGION_BYTES);
        let end = range.end.next_multiple_of(self.mark_bytes).min(disk_bytes).max(range.end);
        self.marks.regions.set(&(range.start - range.start % self.mark_bytes..end));
        self.write_marks(files, epoch)?;
        self.cheap_at = begun + begun.elapsed() * MARK_TIME_SHARE;
        Ok(())
    }

    fn write_marks(&mut self, files: &Files, epoch: u64) -> io::Result<()> {
        let now_s = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |now| now.as_secs() as i64);
        (self.marks.epoch, self.marks.written_until_s) = (epoch, now_s + WRITTEN_WITHIN_S);
        files.write_marks(&self.marks)
    }
}
