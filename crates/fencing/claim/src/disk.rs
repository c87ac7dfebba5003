//! Locks on disk images. These locks, not the claim, prevent two VMMs from writing to one disk.

mod held;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use bellwether_broker::fs::{self, Open};
use bellwether_broker::{is_runner, jailer_serves};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(crate) use self::held::HeldLock;
use crate::ofd::{self, Mode};
use crate::ownership::OWNER_CHANGED;
use crate::reservation::{self, HeldLun, LunError, ReservationKey};
use crate::retry;
use crate::service::{Request, ask, ask_for_file, wire};

/// QEMU holds a shared lock on the first of these bytes of an image that it may write, and on the second of one that
/// nobody else may write (`RAW_LOCK_PERM_BASE` and `RAW_LOCK_SHARED_BASE` in its block/file-posix.c).
const QEMU_WRITES: u32 = 101;
const QEMU_FORBIDS_WRITES: u32 = 201;

/// The IDs of the disk locks that the jailer holds for this process and that have reserved a LUN.
static JAILERS_LUNS: Mutex<Vec<u64>> = Mutex::new(Vec::new());

/// A disk could not be locked.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum DiskLockError {
    #[error("disk {}: in use by another VMM (its lock is held)", path.display())]
    Held { path: PathBuf },
    #[error(
        "disk {0}: the LUN has a persistent reservation that does not belong to this VM; once the host \
         that holds it has rebooted or is permanently off, clear it: `sg_persist --out --register-ignore \
         --param-sark=1 {0}`, then `sg_persist --out --clear --param-rk=1 {0}`",
        path.display()
    )]
    Reserved { path: PathBuf },
    #[error("disk {}: a later runner of this VM has reserved the LUN", path.display())]
    Superseded { path: PathBuf },
    #[error("disk {}: this runner was shut out of the storage: {}", path.display(), OWNER_CHANGED)]
    ShutOut { path: PathBuf },
    #[error("disk {}: {operation} failed: {source}", path.display())]
    Io {
        #[serde(deserialize_with = "wire::operation")]
        operation: wire::Operation,
        path: PathBuf,
        #[serde(with = "wire::io_error")]
        source: io::Error,
    },
}

/// The lock on a disk image, over all its bytes: exclusive for a writable disk, shared with other
/// readers for a read-only one. Held until it is dropped or the process ends. A jailed runner
/// may lock a single byte instead ([`crate::ownership`]).
///
/// The lock belongs to the open file that was passed in, and so to every duplicate of it. On NFS the I/O must go
/// through that same open file: only its writes fail when the server revokes the lock. On a block device the lock
/// excludes only processes on the same host. A runner with a claim therefore also takes a SCSI persistent reservation,
/// which all hosts see.
///
/// Drain the disk's I/O before dropping the lock.
#[derive(Debug)]
pub struct DiskLock(Holder<HeldLock>);

#[derive(Clone, Debug)]
enum Holder<T> {
    Here(T),
    /// The jailer holds the lock, under this ID.
    Jailer(u64),
}

impl DiskLock {
    /// Opens a disk that is going to be locked, with additional open(2) flags. On NFS this declines a delegation,
    /// which would make other hosts' `open` block after this host has died.
    pub fn open(path: &Path, read_only: bool, flags: i32) -> io::Result<File> {
        if is_runner() {
            ask_for_file(&Request::OpenDisk { path: path.into(), read_only, flags })
        } else {
            fs::open(path, how_to_open(read_only).flags(flags))
        }
    }

    /// Lets a standby open its disks again after its primary was shut out, which has given them a new owner. It has
    /// no effect once this process has held the claim or a disk under an owner.
    pub fn forget_owners() -> io::Result<()> {
        if is_runner() { ask(&Request::ForgetOwners, None) } else { Ok(()) }
    }

    /// Whether this process has locked a disk that is fenced by ownership. False if its jailer cannot tell.
    pub fn has_locked_as_owner() -> bool {
        is_runner() && jailer_serves(6) && ask(&Request::HasLockedAsOwner, None).unwrap_or(false)
    }

    /// Whether a disk's I/O error means that the storage will never accept this runner again. That is so if the file
    /// has a new owner, or if Ceph has blocklisted this host.
    pub fn is_shut_out(disk: &File, error: &io::Error) -> bool {
        match error.raw_os_error() {
            Some(libc::ESHUTDOWN) => {
                !disk.metadata().is_ok_and(|it| it.file_type().is_block_device())
            }
            // NFS normally refuses a previous owner with EACCES. After a restart of the NFS server, the client cannot
            // reopen the file and reports EIO instead.
            Some(libc::EACCES | libc::EIO) => {
                is_runner() && ask(&Request::IsShutOut, Some(disk)).unwrap_or(false)
            }
            // An evicted Ceph client that has reconnected keeps refusing the old descriptor.
            Some(libc::EBADF) => crate::may_be_cephfs(disk),
            _ => false,
        }
    }

    /// Checks that a block device can be reserved: it is one whole LUN, with persistent reservations.
    pub fn check_lun(device: &File) -> Result<(), LunError> {
        reservation::check_lun(device)
    }

    /// Tries once to lock the disk, without waiting. `path` is used only in messages. If `key` is given and the disk is
    /// a writable LUN, this also reserves the LUN, preempting earlier runners. Only the holder of the VM's claim has a
    /// key. In a jail, the jailer ignores `key` and derives the key from the claim that it holds.
    pub fn acquire(
        file: &File,
        path: &Path,
        read_only: bool,
        key: Option<ReservationKey>,
    ) -> Result<Self, DiskLockError> {
        if !is_runner() {
            let held = HeldLock::acquire(file, None, path, read_only, key)?;
            return Ok(Self(Holder::Here(held)));
        }
        let locked = ask::<Result<(u64, bool), DiskLockError>>(&Request::LockDisk, Some(file));
        let (number, is_reserved) = locked.map_err(io_error("locking", path))??;
        if is_reserved {
            JAILERS_LUNS.lock().push(number);
        }
        Ok(Self(Holder::Jailer(number)))
    }

    /// Keeps QEMU and VMMs from opening another product's image for writing, until the file is closed. Returns false if
    /// QEMU has it open for writing, or if any program holds an exclusive lock. Other callers and a QEMU that only reads,
    /// such as that of a linked clone, do not conflict. A jailed VMM may not call this.
    pub fn exclude_writers(file: &File) -> io::Result<bool> {
        Ok(ofd::try_lock(file, Mode::SharedByte(QEMU_FORBIDS_WRITES))? && !Self::has_writer(file)?)
    }

    /// The check of [`Self::exclude_writers`], without its lock.
    pub fn has_writer(file: &File) -> io::Result<bool> {
        Ok(ofd::is_locked(file, Mode::Byte(QEMU_WRITES))? || ofd::is_locked(file, Mode::Read)?)
    }

    /// The LUNs that the disk locks of this process have reserved.
    pub fn reserved_luns() -> Vec<ReservedLun> {
        let jailers = JAILERS_LUNS.lock().clone().into_iter().map(Holder::Jailer);
        HeldLun::all().into_iter().map(Holder::Here).chain(jailers).map(ReservedLun).collect()
    }

    /// Raises the lock to a higher epoch without releasing it.
    pub fn raise(&mut self, key: ReservationKey, path: &Path) -> Result<(), DiskLockError> {
        match &self.0 {
            Holder::Here(held) => held.raise(key),
            Holder::Jailer(number) => {
                ask::<Result<(), DiskLockError>>(&Request::RaiseLock(*number), None)
                    .map_err(io_error("reservation", path))?
            }
        }
    }

    /// Like [`Self::acquire`], but retries until the deadline while the disk is in use.
    pub fn acquire_within(
        file: &File,
        path: &Path,
        read_only: bool,
        key: Option<ReservationKey>,
        deadline: Instant,
    ) -> Result<Self, DiskLockError> {
        retry::until(deadline, DiskLockError::is_held, || Self::acquire(file, path, read_only, key))
    }
}

impl DiskLockError {
    /// Whether another process holds the disk, so that a retry may succeed.
    pub fn is_held(&self) -> bool {
        matches!(self, Self::Held { .. } | Self::Reserved { .. })
    }
}

impl Drop for DiskLock {
    fn drop(&mut self) {
        if let Holder::Jailer(number) = self.0 {
            JAILERS_LUNS.lock().retain(|other| *other != number);
            let _ends_with_the_jailer: io::Result<()> = ask(&Request::Unlock(number), None);
        }
    }
}

/// A handle to a LUN that a [`DiskLock`] has reserved. It does nothing once that lock is dropped.
#[derive(Clone, Debug)]
pub struct ReservedLun(Holder<HeldLun>);

impl ReservedLun {
    /// Whether a new path to the LUN has come up, which may not be registered yet. Only reads sysfs.
    pub fn has_new_path(&self) -> bool {
        match &self.0 {
            Holder::Here(lun) => lun.has_new_path(),
            Holder::Jailer(number) => ask(&Request::HasNewPath(*number), None).unwrap_or(false),
        }
    }

    /// Registers every path that is up; returns false if another runner has reserved the LUN.
    ///
    /// A registered path can write even if another runner holds the reservation. So the disk must have no I/O in
    /// flight, and the caller must submit none until a call has returned true.
    pub fn register_paths(&self) -> io::Result<bool> {
        match &self.0 {
            Holder::Here(lun) => lun.register_paths(),
            Holder::Jailer(number) if !JAILERS_LUNS.lock().contains(number) => Ok(true),
            Holder::Jailer(number) => ask(&Request::RegisterPaths(*number), None),
        }
    }
}

pub(crate) fn how_to_open(read_only: bool) -> Open {
    if read_only { Open::read() } else { Open::read_write() }
}

fn io_error(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> DiskLockError {
    move |source| DiskLockError::Io { operation, path: path.to_owned(), source }
}
