//! A new file while it is written under its temporary name, `PATH.part` (the *part*).
//!
//! If the write is resumable, a sidecar file, `PATH.part.pos`, records the offset up to which the part is flushed and
//! correct. These rules keep that offset valid, no matter when a writer crashes:
//!
//! - Only the holder of the part's lock writes the sidecar, and it flushes the part before it raises the offset.
//! - To resume, a writer first replaces the sidecar durably, and then truncates the part at the recorded offset. Data
//!   beyond the offset may be damaged. Without the truncation, it would survive wherever the writer skips zeros.
//! - A writer creates the sidecar once, and from then on writes to the open file. So it cannot recreate a sidecar that
//!   was removed. Nor can it change a successor's sidecar after an NFS server has given the lock to that successor.
//!
//! If the source can change between two writers, the sidecar's second line names the version of the source that the
//! part was copied from.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bellwether_broker::fs::{self, Open};
use bellwether_claim::DiskLock;
use bellwether_claim::identity::Naming;
use bellwether_luks::Codec;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::size::SECTOR_BYTES;
use rustix::fs::OFlags;

use crate::disk::{lock, open_locked, remove_map};
use crate::error::{Context, Result, VolumeError, if_found};
use crate::target::{Target, sync_parent};
use crate::writer::Writer;

pub(crate) const FILE_MODE: u32 = 0o600;
/// The offset of a resumable write is saved each time that this many bytes were written. So a crash loses roughly this
/// much work at most.
const SAVE_INTERVAL_BYTES: u64 = 256 << 20;
/// How long to wait for the previous writer's lock. If a former leader started that write, the lock is held until the
/// agent notices that the leader is gone.
const RESUME_WAIT_MAX: Duration = Duration::from_secs(120);
const VERSION_BYTES_MAX: usize = 2048;
const SIDECAR_BYTES_MAX: u64 = 64 + VERSION_BYTES_MAX as u64;

/// The name under which a new file is written.
pub fn part_path(path: &Path) -> PathBuf {
    path.with_added_extension("part")
}

/// How many bytes of a resumable file are stored: all of them if the complete file exists.
pub fn resume_offset(target: &Target) -> Result<u64> {
    // Read `PATH.part.pos` before checking for the complete file, because a writer may finish in between, which removes
    // `PATH.part.pos`.
    let stored = stored_bytes(target.path());
    Ok(complete_bytes(target)?.unwrap_or(stored))
}

/// The size of a file that was written resumably and has been renamed into place. `None` if the file is missing or
/// incomplete.
pub(crate) fn complete_bytes(target: &Target) -> Result<Option<u64>> {
    let path = target.path();
    let Some(found) = if_found(fs::fresh_stat(path).context("look up", path))? else {
        return Ok(None);
    };
    if !found.is_file() {
        return Err(VolumeError::Refused(format!("`{}` is not a regular file", path.display())));
    }
    // If `PATH.part.pos` still exists, the file is incomplete. This happens when a writer that has lost its NFS lock
    // renames the `.part` file while its successor is still writing it.
    if if_found(fs::fresh_stat(sidecar_path(path)).context("look up", path))?.is_some() {
        return Ok(None);
    }
    // Sync the directory, because the file's writer may have crashed right after the rename.
    sync_parent(path)?;
    Ok(Some(found.bytes.saturating_sub(target.start())))
}

/// The offset that `PATH.part.pos` records, or 0 if that file is missing or cannot be trusted.
fn stored_bytes(destination: &Path) -> u64 {
    read_sidecar(destination).0
}

/// The offset and the source's version in `PATH.part.pos`.
pub(crate) fn read_sidecar(destination: &Path) -> (u64, String) {
    let read = || {
        let path = sidecar_path(destination);
        fs::refresh_name(&path);
        let file = open(&path, Open::read()).ok()?;
        let text = io::read_to_string(file.take(SIDECAR_BYTES_MAX)).ok()?;
        let offset: u64 = text.split_once(' ')?.0.parse().ok()?;
        let part = fs::fresh_stat(part_path(destination)).ok()?;
        let version = text.split_once('\n')?.1;
        let is_valid = text == sidecar_text(offset, version) && offset <= part.bytes;
        // An encrypted file can be cut only between sectors.
        let torn = if is_encrypted(destination) { offset % SECTOR_BYTES } else { 0 };
        if is_valid { Some((offset - torn, version.to_owned())) } else { None }
    };
    read().unwrap_or_default()
}

/// The file that records how much of a resumable file is stored.
pub fn sidecar_path(destination: &Path) -> PathBuf {
    part_path(destination).with_added_extension("pos")
}

/// The contents of `PATH.part.pos`. The length does not depend on the offset, so that the file can be overwritten in
/// place. The offset is repeated to detect a torn write.
fn sidecar_text(offset: u64, version: &str) -> String {
    format!("{offset:020} {offset:020}\n{version}")
}

/// Removes `PATH.part.pos`. Returns `None` if it did not exist. In a jail, this does nothing.
pub(crate) fn remove_sidecar(destination: &Path) -> Result<Option<()>> {
    // In a jail, only the writer of a resumable file may access `PATH.part.pos`. That writer calls `remove_own_sidecar`
    // directly, so any jailed process that gets here lacks access.
    if bellwether_broker::is_jailed() { Ok(None) } else { remove_own_sidecar(destination) }
}

/// Like [`remove_sidecar`], but also works in a jail. Only the writer of a resumable file may call it.
fn remove_own_sidecar(destination: &Path) -> Result<Option<()>> {
    let path = sidecar_path(destination);
    fs::refresh_name(&path);
    if_found(fs::remove_file(&path).context("remove", &path))
}

pub(crate) fn open(path: &Path, how: Open) -> io::Result<File> {
    fs::open(path, how.flags(OFlags::NOFOLLOW.bits().cast_signed()))
}

fn open_part(path: &Path) -> Result<File> {
    open(path, Open::read_write().create(FILE_MODE)).context("create", path)
}

fn names(path: &Path, file: &File) -> bool {
    matches!(Naming::of(path, file), Ok(Naming::SameFile))
}

/// Repeats `try_lock` while it finds its file in use, for as long as a previous writer may take to stop.
pub(crate) fn wait_for_writer<T>(try_lock: impl Fn() -> Result<T>) -> Result<T> {
    let until = Instant::now() + RESUME_WAIT_MAX;
    loop {
        match try_lock() {
            Err(VolumeError::InUse { .. }) if Instant::now() < until => {}
            outcome => return outcome,
        }
    }
}

/// The result of [`Part::resume`].
pub(crate) enum Resumed {
    /// An incomplete file, which ends at the offset where the writer continues.
    Part(Part),
    /// The file exists, and has this size.
    Complete(u64),
}

/// The file `PATH.part`. It becomes `PATH` with [`Part::commit`]. Dropping it before the commit removes the file,
/// unless the write is resumable and was interrupted.
///
/// Its lock keeps a second writer out, and distinguishes a live `.part` from one that a crash has left.
pub(crate) struct Part {
    file: File,
    path: PathBuf,
    destination: PathBuf,
    codec: Codec,
    /// The open `PATH.part.pos`, which records the offset to resume from. `None` if the write is not resumable.
    sidecar: Option<File>,
    /// Identifies the version of the source that is being copied, because the source may change before the write is
    /// resumed. Empty if the writer gives none.
    version: String,
    /// The offset up to which the `.part` file has been written.
    reached: AtomicU64,
    /// The offset that `PATH.part.pos` records.
    saved: AtomicU64,
    is_kept: bool,
    _lock: DiskLock,
}

impl Part {
    pub(crate) fn create(target: &Target) -> Result<Self> {
        // Fail if a VM is using the destination. The commit checks this again, but failing now avoids a long, useless
        // copy.
        if_found(open_locked(target.path()))?;
        target.create_directories()?;
        let path = part_path(target.path());
        let file = open_part(&path)?;
        let lock = lock(&file, &path, false)?;
        let mut part = Self::new(target, file, lock)?;
        if remove_sidecar(&part.destination)?.is_some() {
            sync_parent(&part.path)?;
        }
        part.cut()?;
        Ok(part)
    }

    /// Resumes an interrupted write, after waiting for any writer that still holds the lock. `choose` is called with
    /// the number of bytes that are already stored, and returns the offset to resume from, which must not be higher.
    /// `report` is called with that number too. If either callback fails, the stored data is kept.
    pub(crate) fn resume(
        target: &Target,
        choose: impl FnOnce(u64) -> Result<u64>,
        report: &dyn Fn(u64) -> Result<()>,
    ) -> Result<Resumed> {
        let (destination, path) = (target.path(), part_path(target.path()));
        let found = wait_for_writer(|| {
            if let Some(bytes) = complete_bytes(target)? {
                return Ok(Resumed::Complete(bytes));
            }
            report(stored_bytes(destination))?;
            target.create_directories()?;
            let file = open_part(&path)?;
            match lock(&file, &path, false) {
                Ok(lock) => Ok(Resumed::Part(Self::new(target, file, lock)?)),
                // The previous writer has committed or removed the `.part` file since we opened it, so try again.
                Err(_) if !names(&path, &file) => Err(VolumeError::InUse { path: path.clone() }),
                Err(error) => Err(error),
            }
        })?;
        let Resumed::Part(mut part) = found else { return Ok(found) };
        // Check again whether the file is complete. Another writer may have renamed its `.part` file into place just
        // before this one opened that path, which then created a new, empty file.
        if let Some(bytes) = complete_bytes(target)? {
            return Ok(Resumed::Complete(bytes));
        }
        let (stored, version) = read_sidecar(destination);
        part.version = version;
        part.is_kept = stored > 0;
        report(stored)?;
        let offset = choose(stored)?;
        assert!(offset <= stored, "a part cannot continue behind what is stored");
        part.is_kept = false;
        part.restart_at(offset)?;
        Ok(Resumed::Part(part))
    }

    fn new(target: &Target, file: File, lock: DiskLock) -> Result<Self> {
        Ok(Self {
            file,
            codec: target.codec()?,
            path: part_path(target.path()),
            destination: target.path().to_owned(),
            sidecar: None,
            version: String::new(),
            reached: AtomicU64::new(0),
            saved: AtomicU64::new(0),
            is_kept: false,
            _lock: lock,
        })
    }

    pub(crate) fn version(&self) -> &str {
        &self.version
    }

    /// Empties a resumable `.part` file, and records `version` as the version of the source that will be copied into
    /// it. A version that is too long is not recorded.
    pub(crate) fn restart(&mut self, version: &str) -> Result<()> {
        self.require_names()?;
        self.version = if version.len() <= VERSION_BYTES_MAX { version } else { "" }.to_owned();
        self.sidecar = None;
        self.restart_at(0)
    }

    fn restart_at(&mut self, offset: u64) -> Result<()> {
        remove_own_sidecar(&self.destination)?;
        let path = sidecar_path(&self.destination);
        self.sidecar = Some(open(&path, Open::write().create(FILE_MODE)).context("create", &path)?);
        self.reached.store(offset, Relaxed);
        // `save` records the offset. It also checks that the `.part` file still exists, which detects a removal of that
        // file before the new `PATH.part.pos` was created.
        self.save()?;
        sync_parent(&path)?;
        self.cut()
    }

    fn bytes(&self) -> Result<u64> {
        Ok(self.file.metadata().context("read the size of", &self.path)?.len())
    }

    /// Replaces the file with an empty one. If a waiting writer locks that one first, this writer fails.
    fn renew(&mut self) -> Result<()> {
        self.require_names()?;
        fs::remove_file(&self.path).context("remove", &self.path)?;
        let file = open_part(&self.path)?;
        self._lock = lock(&file, &self.path, false)?;
        self.file = file;
        sync_parent(&self.path)
    }

    fn cut(&mut self) -> Result<()> {
        // On Ceph, a truncated file keeps a layout that may suit only its old length (ADR 0058).
        if self.offset() == 0 && self.bytes()? > 0 {
            self.renew()?;
        }
        bellwether_broker::fs::set_interim_len(&self.file, self.codec.file_bytes(self.offset()))
            .context("set the size of", &self.path)?;
        // A jailed process does not own the file, and so may not set its mode.
        if !bellwether_broker::is_jailed() {
            let mode = Permissions::from_mode(FILE_MODE);
            self.file.set_permissions(mode).context("set the mode of", &self.path)?;
        }
        Ok(())
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) fn writer(&self) -> Writer<'_> {
        Writer::new(&self.file, &self.path, &self.codec)
    }

    /// The offset at which the writer continues.
    pub(crate) fn offset(&self) -> u64 {
        self.reached.load(Relaxed)
    }

    /// Notes that all bytes before `offset` are written.
    pub(crate) fn advance(&self, offset: u64) -> Result<()> {
        self.reached.store(offset, Relaxed);
        if offset - self.saved.load(Relaxed) >= SAVE_INTERVAL_BYTES { self.save() } else { Ok(()) }
    }

    fn save(&self) -> Result<()> {
        let Some(sidecar) = &self.sidecar else { return Ok(()) };
        // Zeros are not written. So if the data ends in zeros and the writer did not set the final size, the file is
        // too short.
        if self.bytes()? < self.codec.file_bytes(self.offset()) {
            self.writer().set_len(self.offset())?;
        }
        // Use `sync_all`, because on CephFS `sync_data` does not flush the file's length.
        self.file.sync_all().context("flush", &self.path)?;
        self.require_names()?;
        let written =
            sidecar.write_all_at(sidecar_text(self.offset(), &self.version).as_bytes(), 0);
        let path = sidecar_path(&self.destination);
        written.and_then(|()| sidecar.sync_all()).context("write", &path)?;
        self.saved.store(self.offset(), Relaxed);
        Ok(())
    }

    /// Keeps the `.part` file of a resumable write for the next writer, unless the file is empty or cannot be flushed.
    pub(crate) fn interrupt(&mut self) {
        self.is_kept = self.sidecar.is_some() && self.offset() > 0 && self.save().is_ok();
    }

    /// Returns `result` unchanged. If it reports a cancellation, first keeps the `.part` file so that the write can be
    /// resumed.
    pub(crate) fn interrupt_if_cancelled(&mut self, result: Result<()>) -> Result<()> {
        if matches!(result, Err(VolumeError::Cancelled)) {
            self.interrupt();
        }
        result
    }

    /// Flushes the file and renames it into place, unless a VM uses a file of that name. `proceed` is called between
    /// the flush and the rename, and can still cancel the commit by returning an error.
    pub(crate) fn commit(self, proceed: impl FnOnce() -> Result<()>) -> Result<()> {
        let destination = self.destination.clone();
        self.rename(proceed)?;
        remove_map(&destination)
    }

    /// Like `commit`, but keeps the `.restoring` file, which lists the blocks that an instant restore has yet to fill.
    pub(crate) fn rename(mut self, proceed: impl FnOnce() -> Result<()>) -> Result<()> {
        self.codec.write_header(&self.file).context("write", &self.path)?;
        self.file.sync_all().context("flush", &self.path)?;
        let _replaced = if_found(open_locked(&self.destination))?;
        self.interrupt_if_cancelled(proceed())?;
        self.require_names()?;
        // Remove `PATH.part.pos` before the rename, so that a crash cannot leave it next to a complete file.
        if self.sidecar.take().is_some() {
            remove_own_sidecar(&self.destination)?;
        }
        fs::rename(&self.path, &self.destination).context("rename", &self.path)?;
        sync_parent(&self.destination)
    }

    fn require_names(&self) -> Result<()> {
        let has_sidecar = |sidecar| names(&sidecar_path(&self.destination), sidecar);
        if names(&self.path, &self.file) && self.sidecar.as_ref().is_none_or(has_sidecar) {
            return Ok(());
        }
        let path = self.destination.display();
        Err(VolumeError::Refused(format!("`{path}` was deleted while it was written")))
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        // Before removing the `.part` file and its sidecar, check that their paths still name our files. Once the part
        // has been renamed into place or removed, or its lock is lost, the paths may name another writer's files.
        let path = sidecar_path(&self.destination);
        let sidecar = self.sidecar.take().and_then(|file| Naming::of(&path, &file).ok());
        let has_its_name = names(&self.path, &self.file);
        if sidecar == Some(Naming::OtherFile) || (has_its_name && self.is_kept) {
            return;
        }
        // Ignore errors in this clean-up, so that the error that interrupted the write is the one reported. Remove the
        // `.part` file last, because its lock keeps other writers out.
        if sidecar == Some(Naming::SameFile) {
            let _ = remove_own_sidecar(&self.destination);
        } else if has_its_name {
            let _ = remove_sidecar(&self.destination);
        }
        if has_its_name {
            let _ = fs::remove_file(&self.path);
        }
    }
}
