//! The disks that a jailer has opened for its VMM, and their locks. The mutexes of these tables are never held during
//! I/O.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bellwether_broker::{Grants, refused};
use bellwether_types::VmId;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, OFlags, StatxFlags, fcntl_getfl, statx};

use crate::disk::{HeldLock, how_to_open};
use crate::ownership::{self, OWNER_CHANGED, OWNERS};
use crate::reservation::HeldLun;
use crate::{DiskLockError, ReservationKey, ofd};

/// The most open files that are tracked, and the most locks that are held.
const FILES_MAX: usize = 1024;
const LOCKS_MAX: usize = 256;

/// The major and minor number of a file's device, and its inode.
type FileId = (u32, u32, u64);

#[derive(Clone, Debug)]
struct Opened {
    path: PathBuf,
    owner: Option<u32>,
    /// False once the disk has been unplugged. `owner` is then out of date, because another uid may own the file when
    /// the disk is plugged in again.
    is_granted: bool,
}

#[derive(Debug, Default)]
pub(super) struct Disks {
    /// Keyed by the file and by whether it was opened read-only.
    opened: Mutex<BTreeMap<(FileId, bool), Opened>>,
    locks: Mutex<BTreeMap<u64, Arc<HeldLock>>>,
    next_lock: AtomicU64,
    has_locked_as_owner: AtomicBool,
}

impl Disks {
    /// Notes which disks are no longer granted.
    pub fn follow(&self, grants: &Grants) {
        for opened in self.opened.lock().values_mut() {
            opened.is_granted &= grants.disks.iter().any(|disk| disk.path == opened.path);
        }
    }

    /// Lets the writable disks be opened under a new owner. They cannot be locked until then. Does nothing once a disk
    /// has been locked under an owner, because a runner that was shut out would otherwise get its disks back.
    pub fn forget_owners(&self) {
        if !self.has_locked_as_owner() {
            self.opened.lock().retain(|(_, read_only), _| *read_only);
        }
    }

    pub fn has_locked_as_owner(&self) -> bool {
        self.has_locked_as_owner.load(Ordering::SeqCst)
    }

    /// Opens a granted disk. A file on one of `storages` is opened under the uid that owns the file, for fencing by
    /// ownership.
    pub fn open(
        &self,
        path: &Path,
        read_only: bool,
        flags: i32,
        storages: &[PathBuf],
    ) -> io::Result<File> {
        let handle = ownership::handle(path)?;
        let kind = handle.metadata()?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            let text = "it is neither a file nor a block device";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        let key = (id_of(&handle)?, read_only);
        let before = self.opened.lock().get(&key).filter(|it| it.is_granted).map(|it| it.owner);
        let owner = match before {
            Some(None) => None,
            Some(Some(ours)) => match ownership::owner_of(&handle)? {
                now if now == ours => Some(ours),
                now if OWNERS.contains(&now) => return Err(shut_out()),
                // A takeover would have assigned a uid in `OWNERS`, so there was none. This is a new file, which has
                // reused the inode number of the file that was opened before.
                _ => Some(ownership::ensure_owner(&handle)?),
            },
            None if kind.is_file() && ownership::is_on(storages, path)? => {
                Some(ownership::ensure_owner(&handle)?)
            }
            None => None,
        };
        let file = ownership::open_as(owner, &handle, how_to_open(read_only).flags(flags))?;
        let mut opened = self.opened.lock();
        if opened.len() >= FILES_MAX {
            opened.retain(|_, it| it.is_granted);
        }
        if opened.len() >= FILES_MAX {
            return Err(refused(format_args!("more than {FILES_MAX} disk files")));
        }
        opened.insert(key, Opened { path: path.to_owned(), owner, is_granted: true });
        Ok(file)
    }

    pub fn identity_of(&self, disk: &File) -> Option<u32> {
        let key = (id_of(disk).ok()?, false);
        self.opened.lock().get(&key)?.owner
    }

    /// The granted disk that a descriptor from the VMM refers to, and whether the descriptor is read-only.
    fn find(&self, disk: &File) -> io::Result<(Opened, bool)> {
        let read_only = !fcntl_getfl(disk)?.intersects(OFlags::WRONLY | OFlags::RDWR);
        let key = (id_of(disk)?, read_only);
        let opened = self.opened.lock().get(&key).filter(|it| it.is_granted).cloned();
        Ok((
            opened.ok_or_else(|| refused("this for a file that is not a granted disk"))?,
            read_only,
        ))
    }

    /// Locks a disk. Returns a number that identifies the lock, and whether the disk is a LUN that is now reserved.
    /// A disk that is locked under an owner also gets the [`ownership::vm_lock`] of `shown_vm`.
    pub fn lock(
        &self,
        disk: &File,
        key: Option<ReservationKey>,
        shown_vm: Option<VmId>,
    ) -> io::Result<Result<(u64, bool), DiskLockError>> {
        let (Opened { path, owner, .. }, read_only) = self.find(disk)?;
        if self.locks.lock().len() >= LOCKS_MAX {
            return Err(refused(format_args!("more than {LOCKS_MAX} disk locks")));
        }
        Ok(HeldLock::acquire(disk, owner, &path, read_only, key).map(|held| {
            if let Some(owner) = owner {
                self.has_locked_as_owner.store(true, Ordering::SeqCst);
                if let Some(vm) = shown_vm {
                    let _or_failover_is_slower = ofd::try_lock(disk, ownership::vm_lock(vm, owner));
                }
            }
            let locked = (self.next_lock.fetch_add(1, Ordering::Relaxed), held.lun().is_some());
            self.locks.lock().insert(locked.0, Arc::new(held));
            locked
        }))
    }

    pub fn unlock(&self, number: u64) {
        let held = self.locks.lock().remove(&number);
        // Dropping the disk lock waits for the storage, so drop it only after the mutex of `locks` is released.
        drop(held);
    }

    pub fn held(&self, number: u64) -> io::Result<Arc<HeldLock>> {
        self.locks.lock().get(&number).cloned().ok_or_else(|| refused("a lock that is not held"))
    }

    pub fn lun(&self, number: u64) -> io::Result<HeldLun> {
        self.held(number)?.lun().cloned().ok_or_else(|| refused("this for a disk that is no LUN"))
    }
}

pub(super) fn shut_out() -> io::Error {
    io::Error::new(
        io::ErrorKind::PermissionDenied,
        format!("this runner was shut out: {OWNER_CHANGED}"),
    )
}

fn id_of(file: &File) -> io::Result<FileId> {
    let found = statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO)?;
    Ok((found.stx_dev_major, found.stx_dev_minor, found.stx_ino))
}
