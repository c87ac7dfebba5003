//! Applies a committed point, and keeps the journal within its limits and the free space.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use bellwether_broker::fs;
use bellwether_volume::{Context, VolumeError, if_found, require_space, sync_parent};

use crate::disk::{Disk, unlink};
use crate::error::{Error, Result, pass};
use crate::frame;
use crate::journal::{JOURNAL, Outputs, Undo, point_path, sweep};
use crate::receive::Receiver;
use crate::record::{Point, Version, files_of, is_original, path_of};
use crate::store::READERS;
use crate::wire::PAGE_BYTES;

/// The free space that committing a point needs besides its pages: for the replica's record file, and for the file
/// system's metadata.
const SPARE_BYTES: u64 = 256 << 10;

impl Receiver {
    /// Applies the committed point to the files, and trims the journal.
    pub fn apply(&mut self) -> Result<()> {
        if self.store.record.pending.is_some() {
            let changed = self.changed_files()?;
            self.with_space(|receiver| receiver.save_undo(&changed))?;
            pass("dr.receive.undo_saved")?;
            for (path, (disk, bytes)) in &changed {
                self.with_space(|receiver| {
                    disk.resize(*bytes)?;
                    receiver.staging.apply(path, disk, *bytes)?;
                    disk.sync()
                })?;
                if let Some(state) = self.store.record.files.get_mut(path) {
                    state.version = Version::at(path)?;
                }
            }
            pass("dr.receive.applied")?;
            self.store.record.pending = None;
            self.trim();
            self.store.save()?;
        }
        self.staging.clear()?;
        self.remove_trimmed()?;
        self.store.forget_files(|record, path| {
            record.files.get(path).is_some_and(|it| it.is_original || record.protects(it))
        })
    }

    /// The files that differ between the recovery point that is being applied and the previous one.
    fn changed_files(&mut self) -> Result<Outputs> {
        let vms = self.store.record.newest.as_ref().map(|it| it.vms.clone()).unwrap_or_default();
        let mut changed = Outputs::new();
        for (_, file) in files_of(&vms).filter(|(_, file)| !is_original(file)) {
            let (path, disk) = (path_of(file), self.store.disk(file.file.as_ref())?);
            // Take the file's old size from the record, because an interrupted attempt may already have resized the
            // file.
            let recorded = self.store.record.files.get(path).and_then(|it| it.version);
            let is_resized = !disk.is_device && recorded.is_none_or(|it| it.bytes != file.bytes);
            if is_resized || self.staging.runs(path, 0..file.bytes).next().is_some() {
                changed.insert(path.into(), (disk, file.bytes));
            }
        }
        Ok(changed)
    }

    fn save_undo(&mut self, changed: &Outputs) -> Result<()> {
        let Some(previous) = self.store.record.previous() else { return Ok(()) };
        let (directory, number) = (&self.store.directory, previous.number);
        if self.journal.contains_key(&number) {
            // The previous job already wrote the undo file. Do not write it again, because that job may have changed
            // the replica's files since.
            return Ok(sync_parent(&point_path(directory, number))?);
        }
        let mut undo = Undo::create(directory, previous, self.pinned_bytes_max())?;
        for (path, (disk, bytes)) in changed {
            let cut_off =
                Some(*bytes..disk.bytes()?).filter(|it| !disk.is_device && !it.is_empty());
            let staged = self.staging.runs(path, 0..*bytes).map(|(range, _)| range);
            undo.save(path, disk, staged.chain(cut_off))?;
        }
        match undo.commit()? {
            Some(bytes) => self.note_point(number, bytes),
            None => self.drop_before(number + 1)?,
        }
        Ok(())
    }

    /// Finds the journal's files, and removes the leftovers of a crash.
    pub(crate) fn load_journal(&mut self) -> Result<()> {
        let directory = self.store.directory.clone();
        directory.target(&format!("{JOURNAL}/0"))?.create_directories()?;
        let newest = self.store.record.newest.as_ref().map_or(0, |it| it.number);
        fs::refresh_name(point_path(&directory, newest));
        for number in (self.store.record.oldest..newest).rev() {
            let path = point_path(&directory, number);
            match if_found(fs::stat(&path).context("look up", &path))? {
                Some(found) => self.note_point(number, found.bytes),
                None if self.store.record.is_pending(number + 1) => {}
                None => {
                    self.drop_before(number + 1)?;
                    break;
                }
            }
        }
        sweep(&directory, self.store.record.oldest..newest, None)
    }

    fn note_point(&mut self, number: u64, bytes: u64) {
        let bytes = bytes.next_multiple_of(PAGE_BYTES);
        self.journal.insert(number, bytes);
        self.journal_bytes += bytes;
    }

    /// The journal's raised size limit while a recovery point is being copied. Below this limit, trimming waits for the
    /// copy to finish.
    fn pinned_bytes_max(&self) -> u64 {
        self.journal_bytes_max.saturating_mul(2)
    }

    /// Drops the points that are too old or exceed the journal's size limit, by advancing `oldest` in the record. The
    /// caller saves the record, and then removes the journal files.
    pub(crate) fn trim(&mut self) {
        let (directory, record) = (&self.store.directory, &self.store.record);
        let now_ms = record.newest.as_ref().map_or(0, |it| it.until_ms);
        let is_expired = |number| match frame::first::<Point>(&point_path(directory, number)) {
            Ok(Some(point)) => {
                now_ms.saturating_sub(point.until_ms.max(record.resumed_ms)) >= self.journal_ms
            }
            Ok(None) | Err(Error::Damaged(_)) => true,
            Err(_) => false,
        };
        let (mut oldest, mut left_bytes) = (record.oldest, self.journal_bytes);
        for (&number, bytes) in &self.journal {
            if left_bytes <= self.journal_bytes_max && !is_expired(number) {
                break;
            }
            (oldest, left_bytes) = (oldest.max(number + 1), left_bytes - bytes);
        }
        let is_pinned = || {
            let readers = directory.target(READERS).and_then(|it| Disk::lock(&it, Instant::now()));
            matches!(readers, Err(Error::Volume(VolumeError::InUse { .. })))
        };
        if oldest > record.oldest && (self.journal_bytes > self.pinned_bytes_max() || !is_pinned())
        {
            self.store.record.oldest = oldest;
        }
    }

    fn drop_before(&mut self, oldest: u64) -> Result<()> {
        self.store.record.oldest = oldest;
        self.store.save()?;
        self.remove_trimmed()
    }

    fn remove_trimmed(&mut self) -> Result<()> {
        let kept = self.journal.split_off(&self.store.record.oldest);
        for (number, bytes) in std::mem::replace(&mut self.journal, kept) {
            self.journal_bytes -= bytes;
            unlink(&point_path(&self.store.directory, number))?;
        }
        Ok(())
    }

    /// Retries `work` while the journal's storage is full, dropping the oldest quarter of the points each time.
    pub(crate) fn with_space(&mut self, work: impl Fn(&mut Self) -> Result<()>) -> Result<()> {
        loop {
            let result = work(self);
            let Err(Error::Volume(VolumeError::Full { storage, .. })) = &result else {
                return result;
            };
            let record = &self.store.record;
            let older =
                record.newest.as_ref().map_or(0, |it| it.number.saturating_sub(record.oldest));
            if older == 0 || device(storage)? != device(&self.store.directory.path)? {
                return result;
            }
            self.drop_before(record.oldest + older.div_ceil(4))?;
        }
    }

    /// Checks that the storage has enough free space to apply the staged pages. The undo data is not counted, because
    /// it can be discarded.
    pub(crate) fn require_space_to_apply(&self) -> Result<()> {
        let directory = &self.store.directory.path;
        let mut storages = BTreeMap::<u64, (PathBuf, Vec<(&String, &Arc<Disk>)>)>::new();
        storages.insert(device(directory)?, (directory.clone(), Vec::new()));
        for (path, disk) in self.store.disks.iter().filter(|(_, disk)| !disk.is_device) {
            if self.staging.runs(path, 0..u64::MAX).next().is_some() {
                let parent = disk.path.parent().unwrap_or(&disk.path);
                let storage = storages.entry(device(&disk.path)?);
                storage.or_insert_with(|| (parent.into(), Vec::new())).1.push((path, disk));
            }
        }
        for (storage, disks) in storages.values() {
            let staged_bytes: u64 =
                disks.iter().map(|(path, _)| self.staging.data_bytes(path)).sum();
            // Pages need new space only where they fill holes. Finding the holes is slow, so do it only if the storage
            // is nearly full.
            if require_space(storage, SPARE_BYTES + staged_bytes).is_err() {
                let holes = disks.iter().map(|(path, disk)| self.staged_over_holes(path, disk));
                require_space(storage, SPARE_BYTES + holes.sum::<Result<u64>>()?)?;
            }
        }
        Ok(())
    }

    fn staged_over_holes(&self, path: &str, disk: &Disk) -> Result<u64> {
        let mut bytes = 0;
        for (range, _) in self.staging.runs(path, 0..u64::MAX).filter(|(_, at)| at.is_some()) {
            let data = disk.data(range.clone()).map(|data| data.map(|it| it.end - it.start));
            bytes += range.end - range.start - data.sum::<Result<u64>>()?;
        }
        Ok(bytes)
    }
}

fn device(path: &Path) -> Result<u64> {
    Ok(fs::stat(path).context("look up", path)?.device)
}
