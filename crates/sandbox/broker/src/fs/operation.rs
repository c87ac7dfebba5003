//! The file operations themselves, as an unjailed process or a jailer runs them.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FallocateFlags, Mode, OFlags, SeekFrom, StatxFlags, fchmod, fcntl_getfl, fstat,
    statx,
};
use serde::{Deserialize, Serialize};

use super::values::{Entry, Open, Space, Stat};

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    OnPath(PathBuf, OnPath),
    OnFile(OnFile),
    /// Lists where a file on managed Ceph has data. Since protocol version 3.
    StoredExtents,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum OnPath {
    Open(Open),
    Connect,
    RemoveFile,
    RemoveDir,
    RemoveDirAll,
    Rename(PathBuf),
    HardLink(PathBuf),
    CreateDir(u32),
    ReadDir,
    SyncDir,
    Stat,
    FreshStat,
    RefreshName,
    Space,
    /// Creates an unnamed file. No older jailer receives this request: only a data mover sends it, and a mover's jailer
    /// is always of the same release.
    Temporary,
}

/// An operation on an open file. For a copy, the destination's descriptor comes before the source's.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum OnFile {
    Fallocate {
        mode: u32,
        offset: u64,
        bytes: u64,
    },
    SeekData(u64),
    SeekHole(u64),
    Copy {
        from_offset: u64,
        to_offset: u64,
        bytes: u64,
    },
    Clone,
    SetLen(u64),
    /// Waits until Ceph's metadata server has stored what it was sent. Since protocol version 2.
    AwaitMds,
    /// See [`super::restore_len`]. Answers 1 if the length changed, and otherwise 0. Since protocol version 6.
    RestoreLen,
    /// See [`super::true_len`]. Since protocol version 6.
    TrueLen,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Outcome {
    Done,
    Number(u64),
    Entries(Vec<Entry>),
    Stat(Stat),
    Space(Space),
    Extents(Option<Vec<std::ops::Range<u64>>>),
}

impl OnPath {
    pub(super) fn run(&self, path: &Path) -> io::Result<(Outcome, Vec<OwnedFd>)> {
        let opened = |fd| Ok((Outcome::Done, vec![fd]));
        let found = |outcome| Ok((outcome, Vec::new()));
        match self {
            Self::Open(how) => return opened(super::open::open(path, *how)?.into()),
            Self::Temporary => return opened(temporary(path)?.into()),
            Self::Connect => return opened(UnixStream::connect(path)?.into()),
            Self::ReadDir => {
                return found(Outcome::Entries(entries(path)?.collect::<Result<_, _>>()?));
            }
            Self::Space => return found(Outcome::Space(space(path)?)),
            Self::Stat => return found(stat(path, AtFlags::empty())?),
            Self::FreshStat => {
                refresh_name(path);
                return found(stat(path, AtFlags::STATX_FORCE_SYNC)?);
            }
            Self::RefreshName => refresh_name(path),
            Self::RemoveFile => fs::remove_file(path)?,
            Self::RemoveDir => fs::remove_dir(path)?,
            Self::RemoveDirAll => fs::remove_dir_all(path)?,
            Self::Rename(to) => fs::rename(path, to)?,
            Self::HardLink(to) => fs::hard_link(path, to)?,
            Self::CreateDir(mode) => DirBuilder::new().mode(mode & 0o777).create(path)?,
            Self::SyncDir => {
                File::options()
                    .read(true)
                    .custom_flags(libc::O_DIRECTORY)
                    .open(path)?
                    .sync_all()?;
            }
        }
        found(Outcome::Done)
    }
}

impl OnFile {
    pub(super) fn run(self, files: &[BorrowedFd]) -> io::Result<u64> {
        Ok(match (self, files) {
            (Self::Fallocate { mode, offset, bytes }, [file]) => {
                rustix::fs::fallocate(file, FallocateFlags::from_bits_retain(mode), offset, bytes)?;
                0
            }
            (Self::SeekData(offset), [file]) => rustix::fs::seek(file, SeekFrom::Data(offset))?,
            (Self::SeekHole(offset), [file]) => rustix::fs::seek(file, SeekFrom::Hole(offset))?,
            (Self::Copy { mut from_offset, mut to_offset, bytes }, [to, from]) => {
                let (from_offset, to_offset) = (Some(&mut from_offset), Some(&mut to_offset));
                rustix::fs::copy_file_range(from, from_offset, to, to_offset, bytes as usize)?
                    as u64
            }
            (Self::SetLen(bytes), [file]) => {
                let is_ceph = super::may_be_cephfs(file);
                if is_ceph {
                    super::data_map::stripe_if_large(*file, bytes);
                    super::length::record(*file, bytes)?;
                }
                rustix::fs::ftruncate(file, bytes)?;
                if is_ceph {
                    rustix::fs::fsync(file)?;
                }
                0
            }
            (Self::AwaitMds, [file]) => await_mds(*file).map(|()| 0)?,
            (Self::RestoreLen, [file]) => u64::from(super::length::restore(*file)?),
            (Self::TrueLen, [file]) => super::length::true_bytes_of(*file)?,
            (Self::Clone, [to, from]) => {
                rustix::fs::ioctl_ficlone(to, from)?;
                0
            }
            _ => return Err(io::ErrorKind::InvalidInput.into()),
        })
    }
}

/// Changes the file's mode and changes it back, because the kernel's Ceph client waits for that in `fsync`. The MDS
/// journals a client's changes in order, so the earlier ones are then stored too.
pub(super) fn await_mds(file: BorrowedFd) -> io::Result<()> {
    // The kernel would allow `fchmod` on a file that a jailed process may only read.
    if fcntl_getfl(file)? & OFlags::RWMODE == OFlags::RDONLY {
        return Ok(());
    }
    let mode = Mode::from_raw_mode(fstat(file)?.st_mode & 0o777);
    fchmod(file, mode ^ Mode::XUSR)?;
    fchmod(file, mode)?;
    Ok(rustix::fs::fsync(file)?)
}

pub(super) fn entries(path: &Path) -> io::Result<impl Iterator<Item = io::Result<Entry>>> {
    let entry = |entry: io::Result<fs::DirEntry>| -> io::Result<Entry> {
        let entry = entry?;
        Ok(Entry { name: entry.file_name(), is_dir: entry.file_type().is_ok_and(|it| it.is_dir()) })
    };
    Ok(fs::read_dir(path)?.map(entry))
}

/// Creates an unnamed file. Its mode lets a program with another uid reopen it through its descriptor. That mode is
/// safe, because the file has no name by which others could open it.
fn temporary(directory: &Path) -> io::Result<File> {
    let file = tempfile::tempfile_in(directory)?;
    file.set_permissions(Permissions::from_mode(0o666)).map(|()| file)
}

fn stat(path: &Path, flags: AtFlags) -> io::Result<Outcome> {
    Ok(Outcome::Stat(Stat::from(statx(CWD, path, flags, StatxFlags::BASIC_STATS)?)))
}

fn space(path: &Path) -> io::Result<Space> {
    let found = rustix::fs::statfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize as u64);
    let (total_bytes, available_bytes) = (bytes(found.f_blocks), bytes(found.f_bavail));
    Ok(Space { total_bytes, available_bytes, magic: found.f_type as u64 })
}

/// Refreshes the attributes of the path's directory, because an NFS client trusts a cached name until it sees that the
/// directory has changed. For a symbolic link, its target's directory is refreshed too.
fn refresh_name(path: &Path) {
    let target = fs::canonicalize(path).ok().filter(|target| target != path);
    for directory in [Some(path), target.as_deref()].into_iter().flatten().filter_map(Path::parent)
    {
        let _refreshed = statx(CWD, directory, AtFlags::STATX_FORCE_SYNC, StatxFlags::CTIME);
    }
}
