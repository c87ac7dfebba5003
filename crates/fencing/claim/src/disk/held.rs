//! A disk lock in the process that holds it: an unjailed VMM, a jailer, a data mover or the agent.

use std::fs::File;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use super::{DiskLockError, io_error};
use crate::ofd::{self, Mode};
use crate::ownership;
use crate::reservation::{HeldLun, ReservationKey, Taken};

#[derive(Debug)]
pub(crate) struct HeldLock {
    file: File,
    path: PathBuf,
    reserved: Option<HeldLun>,
}

impl HeldLock {
    /// Locks an open disk. With fencing by [`ownership`], `owner` is the uid under which the file was opened.
    pub fn acquire(
        file: &File,
        owner: Option<u32>,
        path: &Path,
        read_only: bool,
        key: Option<ReservationKey>,
    ) -> Result<Self, DiskLockError> {
        let io_error = |operation| io_error(operation, path);
        let mode = if read_only { Mode::Read } else { owner.map_or(Mode::Write, Mode::Byte) };
        if !ofd::try_lock(file, mode).map_err(io_error("locking"))? {
            return Err(DiskLockError::Held { path: path.to_owned() });
        }
        // A duplicate descriptor shares the open file description, and therefore the lock.
        let file = file.try_clone().map_err(io_error("dup"))?;
        let mut lock = Self { file, path: path.to_owned(), reserved: None };
        if ownership::is_shut_out(&lock.file, owner).map_err(io_error("stat"))? {
            return Err(DiskLockError::ShutOut { path: path.to_owned() });
        }
        let is_device = lock.file.metadata().map_err(io_error("stat"))?;
        let is_device = is_device.file_type().is_block_device();
        if let Some(key) = key
            && is_device
            && !read_only
        {
            lock.reserve(key)?;
        }
        Ok(lock)
    }

    fn reserve(&mut self, key: ReservationKey) -> Result<(), DiskLockError> {
        let path = self.path.clone();
        let taken = HeldLun::take(&self.file, key).map_err(io_error("reservation", &path))?;
        self.reserved = Some(taken.map_err(|refusal| match refusal {
            Taken::Superseded => DiskLockError::Superseded { path },
            _ => DiskLockError::Reserved { path },
        })?);
        Ok(())
    }

    pub fn lun(&self) -> Option<&HeldLun> {
        self.reserved.as_ref()
    }

    pub fn raise(&self, key: ReservationKey) -> Result<(), DiskLockError> {
        let Some(lun) = &self.reserved else { return Ok(()) };
        if lun.raise(key).map_err(io_error("reservation", &self.path))? {
            Ok(())
        } else {
            Err(DiskLockError::Superseded { path: self.path.clone() })
        }
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        if let Some(lun) = self.reserved.take() {
            // Release the LUN before unlocking the file. The LUN tells only hosts apart, so a later release could
            // remove the reservation of the next runner on the same host. If the release fails, the next runner
            // preempts the reservation.
            let _given_back = lun.release_if_taken();
        }
        // If this fails, the lock ends with the last descriptor of the file: late, but safe.
        let _unlocked = ofd::unlock(&self.file);
    }
}
