//! Thin checkpoints of a disk that no VM is using.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{self, Open};
use bellwether_claim::DiskLock;
use bellwether_tracking::forget_at_rest;
use bellwether_tracking::thin::{self, Advance, Invalid, ThinCopies, ThinCopy};

use crate::disk::{open_locked, require_complete};
use crate::error::{Context, Result, VolumeError};
use crate::space::writing_to;
use crate::{Progress, Report};

/// A locked disk, and the copies that depend on it.
pub struct ThinDisk {
    storage: PathBuf,
    path: PathBuf,
    file: File,
    copies: ThinCopies,
    _lock: DiskLock,
}

impl ThinDisk {
    /// `storage` is the default storage, and `directory` has the copies of the disk's VM.
    pub fn open(storage: &Path, directory: &Path, path: &Path) -> Result<Self> {
        let (file, _lock) = open_locked(path)?;
        require_complete(path)?;
        let copies = ThinCopies::at_rest(Some(directory), path);
        Ok(Self { storage: storage.into(), path: path.into(), file, copies, _lock })
    }

    /// Checks that a copy can replace a disk whose file is lost. With `creates`, it also creates an empty file to revert.
    pub fn recover(path: &Path, copy: &Path, creates: bool) -> Result<()> {
        // Only a full copy opens with another file than its disk's.
        let verified = fs::open(copy, Open::read())
            .and_then(|it| ThinCopy::open(copy, path, &it)?.verify(&|_| Ok(())));
        verified.context("verify the checkpoint of", path)?;
        if creates {
            fs::open(path, Open::read_write().create_new(0o600))
                .and_then(|_| fs::sync_parent(path))
                .context("create", path)?;
        }
        Ok(())
    }

    /// Takes a checkpoint, and returns the length of the disk's file. A repeated call keeps the first copy.
    pub fn take(&self, copy: &Path) -> Result<u64> {
        self.run("take a checkpoint of", 0, &|_| Ok(()), |_| {
            // Otherwise the next VMM would cut off Ceph's zeros, and that change would invalidate the copy.
            fs::restore_len(&self.file)?;
            self.copies.load(&self.file)?;
            if !thin::list(fs::parent(copy))?.iter().any(|it| it == copy) {
                thin::remove(copy)?;
                self.file.sync_all()?;
                self.copies.add(ThinCopy::create(copy, &self.path, &self.file)?);
            }
            self.copies.settle(&self.file)
        })?;
        Ok(self.copy(copy)?.bytes())
    }

    /// Checks that the disk can be reverted, without writing to it.
    pub fn verify(&self, copy: &Path, report: Report) -> Result<()> {
        let copy = self.copy(copy)?;
        self.run("verify the checkpoint of", copy.preserved_bytes(), report, |advance| {
            copy.verify(advance).and_then(|()| self.copies.check_room(&self.file, &copy))
        })
    }

    pub fn revert(&self, copy: &Path, report: Report) -> Result<()> {
        let copy = self.copy(copy)?;
        self.run("revert", copy.preserved_bytes(), report, |advance| {
            forget_at_rest(&self.storage, &self.path)?;
            self.copies.revert(&self.file, &copy, advance)
        })
    }

    /// Makes the disk's checkpoints independent of it. With `is_forced`, a storage error invalidates them instead of failing.
    pub fn make_full(&self, is_forced: bool, report: Report) -> Result<()> {
        let bytes = self.file.metadata().context("read the size of", &self.path)?.len();
        self.run("complete the thin checkpoints of", bytes, report, |advance| {
            match self.copies.make_full(&self.file, advance) {
                Err(error) if is_forced && error.kind() == io::ErrorKind::StorageFull => {
                    self.copies.give_up(&self.file, Invalid::StorageFull)
                }
                Err(error) if is_forced && error.raw_os_error().is_some() => {
                    self.copies.give_up(&self.file, Invalid::Unwritable)
                }
                made => made.and(self.copies.settle(&self.file)),
            }
        })
    }

    fn copy(&self, path: &Path) -> Result<ThinCopy> {
        self.run("open the checkpoint of", 0, &|_| Ok(()), |_| {
            ThinCopy::open(path, &self.path, &self.file)
        })
    }

    fn run<T>(
        &self,
        operation: &'static str,
        total_bytes: u64,
        report: Report,
        work: impl FnOnce(Advance) -> io::Result<T>,
    ) -> Result<T> {
        let done = Cell::new(0);
        let result = work(&|bytes| {
            done.update(|it| it + bytes);
            report(Progress { bytes: done.get(), total_bytes }).map_err(io::Error::other)
        });
        match result.as_ref().err().and_then(Invalid::of) {
            Some(why) => Err(VolumeError::Refused(why.refusal())),
            None => writing_to(&self.storage, || result.context(operation, &self.path)),
        }
    }
}
