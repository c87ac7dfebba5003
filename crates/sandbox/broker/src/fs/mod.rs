//! File access that works inside and outside a jail.
//!
//! Without a jailer these functions do what their namesakes in `std::fs` do. In a jail, the jailer runs the operation,
//! if the grants allow it. A jailed process never gets a directory's descriptor, which would lead out of the jail.

mod data_map;
mod length;
pub mod mount;
mod open;
mod operation;
mod replace;
mod reserve;
mod service;
#[cfg(test)]
mod tests;
mod values;

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use rustix::fs::FallocateFlags;

pub use self::data_map::{CEPH_OBJECT_BYTES, DataMap, is_zero, register_ceph_mount};
use self::operation::{OnFile, OnPath, Outcome, Request};
pub use self::replace::{parent, replace, replace_durably, replace_with, sync_parent};
pub use self::reserve::SpaceReserve;
pub use self::service::FileService;
pub use self::values::{Entry, Kind, Open, Space, Stat};
use crate::client::jailer_serves;
use crate::{Service, call, is_jailed};

const CEPH_SUPER_MAGIC: u64 = 0x00c3_6400;
const FUSE_SUPER_MAGIC: u64 = 0x6573_5546;
/// The file system types of the kernel's Ceph client and of ceph-fuse.
pub const CEPH_MAGICS: [u64; 2] = [CEPH_SUPER_MAGIC, FUSE_SUPER_MAGIC];

/// The entries that a file system, a NAS or a desktop puts into the root of a share. They do not make it non-empty.
pub const SYSTEM_ENTRIES: [&str; 14] = [
    "lost+found",
    "#recycle",
    "#snapshot",
    "@eaDir",
    "@Recycle",
    "@Recently-Snapshot",
    ".@__thumb",
    ".recycle",
    ".snapshot",
    ".snapshots",
    ".zfs",
    ".DS_Store",
    "$RECYCLE.BIN",
    "System Volume Information",
];

/// Whether a file may be on CephFS. The result is also true for every FUSE file system. The check works without
/// `/proc`.
///
/// CephFS needs special care: its client may cache a file's new length and times, and only [`sync_all`] makes them
/// durable. If the client's host fails, Ceph takes the end of the last write as the length.
pub fn may_be_cephfs(file: impl AsFd) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|found| CEPH_MAGICS.contains(&(found.f_type as u64)))
}

/// Opens a file without an NFS delegation, and without the page cache of ceph-fuse.
pub fn open(path: impl AsRef<Path>, how: Open) -> io::Result<File> {
    descriptor_from(path, OnPath::Open(how)).map(File::from)
}

/// Creates an empty file without a name, whose space is freed when it is closed. A jailed data mover may do this in any
/// directory in which it may write a file.
pub fn temporary(directory: impl AsRef<Path>) -> io::Result<File> {
    descriptor_from(directory, OnPath::Temporary).map(File::from)
}

pub fn connect(path: impl AsRef<Path>) -> io::Result<UnixStream> {
    descriptor_from(path, OnPath::Connect).map(UnixStream::from)
}

pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(path, Open::read())?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(open(path, Open::read())?)
}

pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    on_path(path, OnPath::RemoveFile).map(drop)
}

pub fn remove_dir(path: impl AsRef<Path>) -> io::Result<()> {
    on_path(path, OnPath::RemoveDir).map(drop)
}

pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    on_path(path, OnPath::RemoveDirAll).map(drop)
}

pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    on_path(from, OnPath::Rename(to.as_ref().into())).map(drop)
}

pub fn hard_link(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    on_path(from, OnPath::HardLink(to.as_ref().into())).map(drop)
}

/// Creates a directory. A jailed process may also create the parent directories of a writable grant.
pub fn create_dir(path: impl AsRef<Path>, mode: u32) -> io::Result<()> {
    on_path(path, OnPath::CreateDir(mode)).map(drop)
}

pub fn create_dir_all(path: impl AsRef<Path>, mode: u32) -> io::Result<()> {
    let path = path.as_ref();
    let create = || match create_dir(path, mode) {
        Err(_) if stat(path).is_ok_and(|it| it.is_dir()) => Ok(()),
        created => created,
    };
    match (create(), path.parent()) {
        (Err(error), Some(parent)) if error.kind() == ErrorKind::NotFound => {
            create_dir_all(parent, mode).and_then(|()| create())
        }
        (created, _) => created,
    }
}

/// Lists a directory. If a jailed process is granted only some paths below the directory, it sees only the granted
/// entries.
pub fn read_dir(path: impl AsRef<Path>) -> io::Result<Vec<Entry>> {
    match on_path(path, OnPath::ReadDir)?.0 {
        Outcome::Entries(entries) => Ok(entries),
        _ => Err(unexpected()),
    }
}

/// Makes the entries of a directory durable.
pub fn sync_dir(path: impl AsRef<Path>) -> io::Result<()> {
    on_path(path, OnPath::SyncDir).map(drop)
}

/// Returns a file's attributes. Follows symbolic links, and may be answered from an NFS client's cache.
pub fn stat(path: impl AsRef<Path>) -> io::Result<Stat> {
    stat_with(path, OnPath::Stat)
}

/// Like [`stat`], but bypasses the NFS client's cache, for both the file and its directory.
pub fn fresh_stat(path: impl AsRef<Path>) -> io::Result<Stat> {
    stat_with(path, OnPath::FreshStat)
}

/// Makes an NFS client notice that another host has created, replaced or removed this name.
pub fn refresh_name(path: impl AsRef<Path>) {
    let _the_next_lookup_fails_too = on_path(path, OnPath::RefreshName);
}

pub fn exists(path: impl AsRef<Path>) -> io::Result<bool> {
    match stat(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

/// The size and type of the file system that holds a path.
pub fn space(path: impl AsRef<Path>) -> io::Result<Space> {
    match on_path(path, OnPath::Space)?.0 {
        Outcome::Space(space) => Ok(space),
        _ => Err(unexpected()),
    }
}

pub fn fallocate(file: impl AsFd, mode: FallocateFlags, offset: u64, bytes: u64) -> io::Result<()> {
    on_files(OnFile::Fallocate { mode: mode.bits(), offset, bytes }, &[file.as_fd()]).map(drop)
}

/// Sets a file's length, which is durable after the next `fdatasync` at the latest, also on CephFS.
pub fn set_len(file: impl AsFd, bytes: u64) -> io::Result<()> {
    check_len(file.as_fd(), bytes)?;
    set_interim_len(file, bytes)
}

/// Refuses a length that the file could lose with its host, because an older jailer cannot record it. [`set_len`] checks
/// this too.
pub fn check_len(file: impl AsFd, bytes: u64) -> io::Result<()> {
    let file = file.as_fd();
    let is_unrecorded = !jailer_serves(6) && length::is_short(bytes) && may_be_cephfs(file);
    if is_unrecorded && !length::is_short(length::bytes_of(file)?) {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            "this file on Ceph cannot shrink to less than 2 GiB until this node's agent is upgraded and restarted",
        ));
    }
    Ok(())
}

/// Undoes the extension with zeros that a file on Ceph can suffer when its host is lost, and prepares for the next loss.
/// Returns whether the length changed. The caller must hold the file's write lock.
pub fn restore_len(file: impl AsFd) -> io::Result<bool> {
    let file = file.as_fd();
    if !may_be_cephfs(file) || !jailer_serves(6) || !length::is_short(length::bytes_of(file)?) {
        return Ok(false);
    }
    if is_jailed() {
        Ok(in_jailer(OnFile::RestoreLen, &[file])? == 1)
    } else {
        length::restore(file)
    }
}

/// The length that [`restore_len`] would give a file that now has `bytes`. This is for readers: it needs no lock or write
/// access, and changes nothing.
pub fn true_len(file: impl AsFd, bytes: u64) -> io::Result<u64> {
    let file = file.as_fd();
    if !length::may_be_extended(bytes) || !may_be_cephfs(file) || !jailer_serves(6) {
        return Ok(bytes);
    }
    if is_jailed() { in_jailer(OnFile::TrueLen, &[file]) } else { length::true_bytes_of(file) }
}

/// Like [`set_len`], for a file that will grow again or be deleted, so that it does no harm if Ceph extends it.
pub fn set_interim_len(file: impl AsFd, bytes: u64) -> io::Result<()> {
    let file = file.as_fd();
    // Only the jailer can give a file stripes or record its length, and the kernel's Ceph client would not refuse this
    // process.
    let needs_attribute = || length::is_short(bytes) || data_map::becomes_large(file, bytes);
    if is_jailed() && needs_attribute() && may_be_cephfs(file) {
        in_jailer(OnFile::SetLen(bytes), &[file])?;
    } else {
        on_files(OnFile::SetLen(bytes), &[file])?;
    }
    await_mds(file)
}

/// Makes a writable file's data, length and modification time durable, also on CephFS.
pub fn sync_all(file: &File) -> io::Result<()> {
    file.sync_all()?;
    await_mds(file.as_fd())
}

/// Completes an `fsync` of the kernel's Ceph client, which sends a new length or modification time to the metadata
/// server without waiting for the reply (`ceph_fsync` in `fs/ceph/caps.c`).
fn await_mds(file: BorrowedFd) -> io::Result<()> {
    let is_ceph = rustix::fs::fstatfs(file).is_ok_and(|it| it.f_type as u64 == CEPH_SUPER_MAGIC);
    if !is_ceph || !jailer_serves(2) {
        return Ok(());
    }
    match on_files(OnFile::AwaitMds, &[file]) {
        // Only root and the file's owner may change its mode. A node's agent is root.
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => Ok(()),
        outcome => outcome.map(drop),
    }
}

/// The offset of the next data, or ENXIO if only a hole follows.
pub fn seek_data(file: impl AsFd, offset: u64) -> io::Result<u64> {
    on_files(OnFile::SeekData(offset), &[file.as_fd()])
}

/// The offset of the next hole, or of the end of the file.
pub fn seek_hole(file: impl AsFd, offset: u64) -> io::Result<u64> {
    on_files(OnFile::SeekHole(offset), &[file.as_fd()])
}

/// One `copy_file_range`; returns how many bytes it copied.
pub fn copy_range(
    from: impl AsFd,
    from_offset: u64,
    to: impl AsFd,
    to_offset: u64,
    bytes: u64,
) -> io::Result<u64> {
    on_files(OnFile::Copy { from_offset, to_offset, bytes }, &[to.as_fd(), from.as_fd()])
}

/// Makes `to` share all blocks of `from` (FICLONE).
pub fn clone_file(from: impl AsFd, to: impl AsFd) -> io::Result<()> {
    on_files(OnFile::Clone, &[to.as_fd(), from.as_fd()]).map(drop)
}

fn on_path(path: impl AsRef<Path>, operation: OnPath) -> io::Result<(Outcome, Vec<OwnedFd>)> {
    if is_jailed() {
        call(Service::Files, &Request::OnPath(path.as_ref().into(), operation), &[])
    } else {
        operation.run(path.as_ref())
    }
}

/// Runs an operation on open files. NFS and FUSE send these operations with the credentials of the calling process, not
/// those of the process that opened the file. If the server refuses a jailed process for that reason, the jailer
/// repeats the operation.
fn on_files(operation: OnFile, files: &[BorrowedFd]) -> io::Result<u64> {
    match operation.run(files) {
        Err(error) if is_jailed() && error.kind() == ErrorKind::PermissionDenied => {
            in_jailer(operation, files)
        }
        outcome => outcome,
    }
}

fn in_jailer(operation: OnFile, files: &[BorrowedFd]) -> io::Result<u64> {
    match call(Service::Files, &Request::OnFile(operation), files)?.0 {
        Outcome::Number(number) => Ok(number),
        _ => Err(unexpected()),
    }
}

fn stat_with(path: impl AsRef<Path>, operation: OnPath) -> io::Result<Stat> {
    match on_path(path, operation)?.0 {
        Outcome::Stat(stat) => Ok(stat),
        _ => Err(unexpected()),
    }
}

fn descriptor_from(path: impl AsRef<Path>, operation: OnPath) -> io::Result<OwnedFd> {
    let (_, mut fds) = on_path(path, operation)?;
    // The kernel drops a passed descriptor if the receiver is at its descriptor limit.
    fds.pop().ok_or_else(|| rustix::io::Errno::MFILE.into())
}

fn unexpected() -> io::Error {
    io::Error::other("unexpected reply from the jailer")
}
