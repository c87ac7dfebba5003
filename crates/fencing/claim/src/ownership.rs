//! Fencing by ownership: a successor shuts a failed runner out of an NFS server without waiting for the NFS lease to
//! expire.
//!
//! Linux's server checks permissions on every WRITE (`nfs4_check_file`), against the credentials with which the client
//! opened the file. So, for the claim and for each writable disk:
//!
//! - A runner opens the file as its current owner, a random uid from [`OWNERS`]. It locks only the byte at that
//!   offset, and then checks that the owner is unchanged.
//! - Every other process opens it as root and locks the whole file, which conflicts with every byte. A holder that
//!   cannot be shut out therefore still blocks a takeover.
//! - [`shut_out`] gives the file a new owner. The server refuses the old runner from then on, and the new owner's
//!   byte is free although the old lock remains.
//!
//! ```text
//! runner     opens as 17, locks byte 17, writes ... (silent) ...                       write: EACCES
//! successor                                          changes the owner to 42; opens as 42, locks byte 42, writes
//! ```
//!
//! Not every server behaves like this, and root squashing, Kerberos and ID mapping prevent it, so a storage must pass
//! the [`probe`] first.
//!
//! A change of owner must never give the file back to an earlier runner. Each new owner is a random uid, so a delayed
//! change cannot. But after a restart of the server, a client repeats a change that was not answered, possibly much
//! later. So runners use only *confirmed* owners, whose change was answered:
//!
//! ```text
//! chown 42:UNCONFIRMED ---- answered ----> chgrp 42 ----> runners may use 42
//! ```
//!
//! The confirmation names its owner, so repeating it confirms no other.
//!
//! A file on CephFS is locked whole, and freed by an eviction. If the claim is there, its owner cannot tell who holds
//! the disks. The runner then also locks a byte of each disk that depends on the VM and the owner, so that a successor
//! never takes a disk from another VM.

pub mod probe;

use std::fs::{self, File, Permissions};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use bellwether_broker::fs::Open;
use bellwether_broker::with_fsuid;
use bellwether_types::{Epoch, PausePromise, VmId};
use rustix::fs::{AtFlags, OFlags, Statx, StatxFlags, statfs, statx};
use uuid::Uuid;

use crate::claim::file::read_current;
use crate::claim::{ClaimError, io_error, open_for_reading};
use crate::eviction::is_on_cephfs;
use crate::mount::NFS_MAGIC;
use crate::ofd::{self, Mode};

/// The uids that own claims and disks. systemd leaves this range unassigned, and it lies above the uids of jailed
/// processes.
pub const OWNERS: Range<u32> = 0x7040_0000..0x7FFE_0000;

/// The group of a file whose owner has yet to be confirmed. It is never drawn as an owner.
const UNCONFIRMED: u32 = OWNERS.start;

pub(crate) const OWNER_CHANGED: &str =
    "the file's owner was changed, as another node does for a takeover";

/// Another node's view of a claim whose holder can be shut out by a change of owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ObservedClaim {
    pub epoch: Epoch,
    pub serial: u64,
    /// The pause promise in the claim. `None` if the holder has not written the claim yet and the previous holder made
    /// no promise.
    pub promise: Option<PausePromise>,
}

/// Reads a claim from the server. Returns `None` unless the claim exists and its holder uses fencing by ownership.
pub fn observe_claim(claim: &Path) -> Result<Option<ObservedClaim>, ClaimError> {
    let file = match open_for_reading(claim) {
        Err(ClaimError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            return Ok(None);
        }
        opened => opened?,
    };
    // Testing the lock also makes the NFS client discard its cached data if the file has changed.
    if !is_locked_by_owner(&file).map_err(io_error("lock test", claim))? {
        return Ok(None);
    }
    let (slot, _) = read_current(claim, &file)?;
    let (epoch, serial) = (slot.record.epoch, slot.serial);
    Ok(Some(ObservedClaim { epoch, serial, promise: slot.promise }))
}

/// Tests the storage with a durable write, like those of a claim's holder. A read would not detect a server whose disk
/// has stalled, because the server still answers reads from its cache.
pub fn write_like_a_holder(storage: &Path) -> io::Result<()> {
    let how = Open::write().create(0o600).flags(libc::O_NOFOLLOW);
    let file = bellwether_broker::fs::open(storage.join(".bellwether-watch"), how)?;
    file.write_all_at(Uuid::new_v4().as_bytes(), 0)?;
    file.sync_data()
}

fn is_locked_by_owner(file: &File) -> io::Result<bool> {
    is_locked_as(file, owner_of(file)?)
}

fn is_locked_as(file: &File, owner: u32) -> io::Result<bool> {
    // A runner that uses fencing by ownership locks only the byte whose offset is the owner's uid. Any other holder
    // locks the whole file, so a lock on byte 0 reveals such a holder.
    Ok(OWNERS.contains(&owner)
        && ofd::is_locked(file, Mode::Byte(owner))?
        && !ofd::is_locked(file, Mode::Byte(0))?)
}

/// Which of a VM's files are fenced by ownership. The others are locked whole.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    Nothing,
    /// The claim, and the writable disks on storages that have passed the probe.
    ClaimAndDisks,
    /// Only those disks, because the claim is on CephFS.
    Disks,
}

/// Decides which of a runner's files are fenced by ownership. `storages` have passed the probe.
pub fn scope(storages: &[PathBuf], claim: &Path, writable: &[PathBuf]) -> io::Result<Scope> {
    let claims = claim.parent().unwrap_or(claim);
    if !is_on(storages, claims)? {
        let has_disk = writable.iter().any(|disk| is_under(storages, disk));
        let is_evictable = has_disk && is_on_cephfs(&handle(claims)?)?;
        return Ok(if is_evictable { Scope::Disks } else { Scope::Nothing });
    }
    for disk in writable {
        // An unreachable disk is reported later, when it is opened.
        let Ok(magic) = statfs(disk).map(|storage| storage.f_type as u64) else { continue };
        // Only the server's lease would free this disk, so shutting the runner out would gain nothing.
        if magic == NFS_MAGIC && !is_on(storages, disk)? {
            return Ok(Scope::Nothing);
        }
    }
    Ok(Scope::ClaimAndDisks)
}

fn is_under(storages: &[PathBuf], path: &Path) -> bool {
    storages.iter().any(|root| path.starts_with(root))
}

/// The lock which shows that a runner of `vm` holds a disk as `owner`. Its byte is neither byte 0 nor an owner's.
pub(crate) fn vm_lock(vm: VmId, owner: u32) -> Mode {
    let (high, low) = vm.uuid().as_u64_pair();
    let offset = (high ^ low ^ u64::from(owner)) % u64::from(OWNERS.start - 1);
    Mode::Byte(1 + offset as u32)
}

/// The disks that a runner of `vm` holds under [`Scope::Disks`], and from which it has not been shut out.
pub fn disks_held_by(
    vm: VmId,
    storages: &[PathBuf],
    writable: &[PathBuf],
) -> io::Result<Vec<PathBuf>> {
    let mut held = Vec::new();
    for path in writable.iter().filter(|path| is_under(storages, path)) {
        // An unreachable disk is reported later, when it is opened.
        let Ok(found) = handle(path) else { continue };
        if !found.metadata()?.is_file() || !is_on(storages, path)? {
            continue;
        }
        let disk = open_as(None, &found, Open::read())?;
        if ofd::is_locked(&disk, vm_lock(vm, owner_of(&disk)?))? {
            held.push(path.clone());
        }
    }
    Ok(held)
}

/// Reads a claim that no process holds. Returns `None` while it is locked.
pub fn observe_free_claim(claim: &Path) -> Result<Option<ObservedClaim>, ClaimError> {
    let file = open_for_reading(claim)?;
    if ofd::is_locked(&file, Mode::Write).map_err(io_error("lock test", claim))? {
        return Ok(None);
    }
    let (slot, _) = read_current(claim, &file)?;
    Ok(Some(ObservedClaim { epoch: slot.record.epoch, serial: slot.serial, promise: slot.promise }))
}

/// Whether a path lies in one of these storages, and not on another file system that is mounted inside the storage.
/// Storages that do not contain the path are not accessed.
pub(crate) fn is_on(storages: &[PathBuf], path: &Path) -> io::Result<bool> {
    for root in storages.iter().filter(|root| path.starts_with(root)) {
        if fs::metadata(root)?.dev() == fs::metadata(path)?.dev() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Changes the owner of the writable disks on these storages, and then the owner of the claim. The claim comes last so
/// that an interruption is harmless: the next node then still finds the claim locked by the old runner, and repeats the
/// whole step. Files on other storages are not accessed, because a dead Ceph client blocks that.
pub fn shut_out(
    storages: &[PathBuf],
    claim: &Path,
    writable: &[PathBuf],
) -> Result<(), ClaimError> {
    let change = |path: &Path| -> io::Result<()> {
        let file = match handle(path) {
            // A missing disk is reported later, when it is opened.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        if is_on(storages, path)? && file.metadata()?.is_file() {
            change_owner(&file)?;
        }
        Ok(())
    };
    let paths = writable.iter().map(PathBuf::as_path).chain([claim]);
    paths.filter(|path| is_under(storages, path)).try_for_each(|path| {
        let about =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        change(path).map_err(about).map_err(io_error("shutting out its holder", claim))
    })
}

/// Opens an `O_PATH` descriptor, which does not open the file at the server.
pub(crate) fn handle(path: &Path) -> io::Result<File> {
    // `OpenOptions` cannot be used, because it drops `O_PATH` on musl.
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, rustix::fs::Mode::empty())?.into())
}

fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Opens the same file again, under the uid `owner` if that is given. That uid needs no access to the file's
/// directories, because the NFS client identifies the file by its file handle (`CLAIM_FH`).
pub(crate) fn open_as(owner: Option<u32>, file: &File, how: Open) -> io::Result<File> {
    let open = || bellwether_broker::fs::open(path_of(file), how);
    match owner {
        Some(owner) => with_fsuid(owner, open),
        None => open(),
    }
}

/// Fetches attributes from the server. The mask omits the timestamps, so this does not wait for dirty pages to be
/// flushed.
fn fresh_stat(file: &File) -> io::Result<Statx> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    let mask = StatxFlags::UID | StatxFlags::GID | StatxFlags::MODE | StatxFlags::SIZE;
    Ok(statx(file, "", flags, mask)?)
}

pub(crate) fn owner_of(file: &File) -> io::Result<u32> {
    Ok(fresh_stat(file)?.stx_uid)
}

/// Whether a file that was opened as `owner` now has a different owner.
pub(crate) fn is_shut_out(file: &File, owner: Option<u32>) -> io::Result<bool> {
    owner.map_or(Ok(false), |owner| Ok(owner_of(file)? != owner))
}

/// A file's owner, as the server has it now.
pub(crate) struct Owner {
    pub uid: u32,
    pub is_confirmed: bool,
}

impl Owner {
    pub fn of(file: &File) -> io::Result<Self> {
        Ok(Self::from_stat(&fresh_stat(file)?))
    }

    fn from_stat(found: &Statx) -> Self {
        // Releases 0.2 and 0.3 leave the group alone, and their runners may still use such an owner.
        let is_from_earlier_release = !OWNERS.contains(&found.stx_gid);
        let is_confirmed = found.stx_gid == found.stx_uid || is_from_earlier_release;
        Self { uid: found.stx_uid, is_confirmed }
    }
}

/// Returns the uid under which a runner may open the file. The file first gets a new owner, unless its owner is in
/// [`OWNERS`] and is confirmed or in use.
pub(crate) fn ensure_owner(file: &File) -> io::Result<u32> {
    let found = fresh_stat(file)?;
    let owner = Owner::from_stat(&found);
    if !OWNERS.contains(&owner.uid) {
        return change_owner(file);
    }
    // A late confirmation of an earlier owner can overwrite this one's. That must not shut out a migration's source.
    if !owner.is_confirmed && !is_locked_as(&open_as(None, file, Open::read())?, owner.uid)? {
        return change_owner(file);
    }
    restrict_mode(file, &found)?;
    Ok(owner.uid)
}

/// Gives the file a new owner, and confirms it.
pub(crate) fn change_owner(file: &File) -> io::Result<u32> {
    let found = fresh_stat(file)?;
    restrict_mode(file, &found)?;
    let owner = random_owner_other_than(found.stx_uid);
    chown(path_of(file), Some(owner), Some(UNCONFIRMED))?;
    chown(path_of(file), None, Some(owner))?;
    let now = fresh_stat(file)?;
    if now.stx_uid != owner {
        let now = now.stx_uid;
        return Err(io::Error::other(format!("the owner was set to {owner}, but is {now}")));
    }
    if !OWNERS.contains(&now.stx_gid) {
        let now = now.stx_gid;
        return Err(io::Error::other(format!("the group was set to {owner}, but is {now}")));
    }
    Ok(owner)
}

/// Makes the file writable by its owner only.
fn restrict_mode(file: &File, found: &Statx) -> io::Result<()> {
    let mode = u32::from(found.stx_mode) & 0o7777;
    match (mode | 0o600) & !0o022 {
        wanted if wanted == mode => Ok(()),
        wanted => fs::set_permissions(path_of(file), Permissions::from_mode(wanted)),
    }
}

fn random_owner_other_than(old: u32) -> u32 {
    loop {
        // The first field of a version 4 UUID is all random.
        let owner = OWNERS.start + Uuid::new_v4().as_fields().0 % (OWNERS.end - OWNERS.start);
        if owner != old && owner != UNCONFIRMED {
            return owner;
        }
    }
}
