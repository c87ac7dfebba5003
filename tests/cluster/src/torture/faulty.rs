//! A FUSE directory that fails or stalls on demand.
//!
//! Writes are passed through to another directory. To a process it looks like a failing disk: the kernel returns
//! the error to the caller, or leaves the caller blocked.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    SecurityContext, SetAttr, WriteFlags,
};
use parking_lot::{Condvar, Mutex};
use rustix::fs::{OFlags, StatVfs};

/// How the directory responds to requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum IoMode {
    #[default]
    Well,
    /// EIO to every write and flush.
    WritesFail,
    /// EIO to every read.
    ReadsFail,
    /// Requests block until the mode changes.
    Stalls,
}

/// A mounted directory whose I/O can be made to fail. It stays mounted until this is dropped.
#[derive(Debug)]
pub struct FaultyDir {
    manner: Arc<Switch>,
    _session: BackgroundSession,
}

#[derive(Debug, Default)]
struct Switch {
    manner: Mutex<IoMode>,
    changed: Condvar,
}

impl FaultyDir {
    /// Whether this process may mount a FUSE file system and the kernel supports FUSE. `/dev/fuse` can exist without
    /// that support.
    pub fn can_mount() -> bool {
        let device = OpenOptions::new().read(true).write(true).open("/dev/fuse");
        rustix::process::geteuid().is_root() && device.is_ok()
    }

    /// Mounts the FUSE file system beside the empty directory `dir`, and replaces `dir` with a symlink to the mount
    /// point. The symlink is needed because a test cannot remove a mount point.
    pub fn put_before(dir: &Path) -> Result<Self> {
        let (behind, front) = (dir.with_extension("behind"), dir.with_extension("front"));
        std::fs::rename(dir, &behind).context("rename the backing directory")?;
        std::fs::create_dir(&front).context("make the mount point")?;
        let manner = Arc::<Switch>::default();
        let files = Files { dir: behind, manner: Arc::clone(&manner), known: Mutex::default() };
        // Jailed VMMs do not run as the user who mounts the file system, so allow other users.
        let mut config = Config::default();
        config.acl = fuser::SessionACL::All;
        let session = fuser::spawn_mount(files, &front, &config);
        let session = session.with_context(|| format!("mount {}", front.display()))?;
        std::os::unix::fs::symlink(&front, dir).context("link to the mount point")?;
        Ok(Self { manner, _session: session })
    }

    pub fn set(&self, manner: IoMode) {
        *self.manner.manner.lock() = manner;
        self.manner.changed.notify_all();
    }
}

impl Drop for FaultyDir {
    fn drop(&mut self) {
        self.set(IoMode::Well);
    }
}

impl Switch {
    /// Waits while the directory stalls, then fails if the current mode refuses this request.
    fn admit(&self, refused: IoMode) -> io::Result<()> {
        let mut mode = self.manner.lock();
        while *mode == IoMode::Stalls {
            self.changed.wait(&mut mode);
        }
        if *mode == refused {
            Err(io::Error::from_raw_os_error(rustix::io::Errno::IO.raw_os_error()))
        } else {
            Ok(())
        }
    }
}

/// The files of one directory, by their inodes.
struct Files {
    dir: PathBuf,
    manner: Arc<Switch>,
    known: Mutex<BTreeMap<INodeNo, Known>>,
}

/// A file that the kernel has looked up. The file is kept open, because it may be unlinked while a process still uses
/// it.
struct Known {
    file: Arc<File>,
    lookups: u64,
}

/// How long the kernel may cache names and attributes: not at all, because a file's name may change.
const TTL: Duration = Duration::ZERO;

impl Files {
    fn open_dir(&self) -> io::Result<Arc<File>> {
        File::open(&self.dir).map(Arc::new)
    }

    fn file(&self, ino: INodeNo) -> io::Result<Arc<File>> {
        match ino {
            INodeNo::ROOT => self.open_dir(),
            _ => self
                .known
                .lock()
                .get(&ino)
                .map(|known| Arc::clone(&known.file))
                .ok_or_else(|| io::ErrorKind::NotFound.into()),
        }
    }

    /// Counts another lookup of a file, and returns its attributes for the kernel.
    fn look_up(&self, file: File) -> io::Result<FileAttr> {
        let attributes = attributes(&file.metadata()?);
        let mut known = self.known.lock();
        let fresh = || Known { file: Arc::new(file), lookups: 0 };
        known.entry(attributes.ino).or_insert_with(fresh).lookups += 1;
        Ok(attributes)
    }

    fn find(&self, name: &OsStr) -> io::Result<FileAttr> {
        self.look_up(open_as_it_may(&self.dir.join(name))?)
    }

    fn change(&self, ino: INodeNo, mode: Option<u32>, size: Option<u64>) -> io::Result<FileAttr> {
        let file = self.file(ino)?;
        if let Some(mode) = mode {
            file.set_permissions(std::fs::Permissions::from_mode(mode))?;
        }
        if let Some(size) = size {
            self.manner.admit(IoMode::WritesFail)?;
            file.set_len(size)?;
        }
        Ok(attributes(&file.metadata()?))
    }

    fn entries(&self) -> io::Result<Vec<(INodeNo, FileType, std::ffi::OsString)>> {
        let entry = |entry: io::Result<std::fs::DirEntry>| {
            let entry = entry?;
            let found = attributes(&entry.metadata()?);
            Ok((found.ino, found.kind, entry.file_name()))
        };
        std::fs::read_dir(&self.dir)?.map(entry).collect()
    }
}

/// Opens a file for reading, and also for writing if its owner has that permission.
fn open_as_it_may(path: &Path) -> io::Result<File> {
    let nofollow = OFlags::NOFOLLOW.bits().cast_signed();
    let open =
        |writes| OpenOptions::new().read(true).write(writes).custom_flags(nofollow).open(path);
    open(true).or_else(|_| open(false))
}

fn attributes(found: &Metadata) -> FileAttr {
    let time = |time: io::Result<SystemTime>| time.unwrap_or(SystemTime::UNIX_EPOCH);
    FileAttr {
        ino: INodeNo(found.ino()),
        size: found.len(),
        blocks: found.blocks(),
        atime: time(found.accessed()),
        mtime: time(found.modified()),
        ctime: time(found.modified()),
        crtime: SystemTime::UNIX_EPOCH,
        kind: FileType::from_std(found.file_type()).unwrap_or(FileType::RegularFile),
        perm: (found.mode() & 0o7777) as u16,
        nlink: found.nlink() as u32,
        uid: found.uid(),
        gid: found.gid(),
        rdev: 0,
        blksize: found.blksize() as u32,
        flags: 0,
    }
}

/// Replies to a FUSE request with its result or its error.
macro_rules! answer {
    ($reply:ident, $outcome:expr, $done:expr) => {
        match $outcome {
            Ok(done) => $done(done),
            Err(error) => $reply.error(Errno::from(error)),
        }
    };
}

impl Filesystem for Files {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        answer!(reply, self.find(name), |found| reply.entry(&TTL, &found, Generation(0)));
    }

    fn forget(&self, _: &Request, ino: INodeNo, lookups: u64) {
        let mut known = self.known.lock();
        if let Some(file) = known.get_mut(&ino) {
            file.lookups = file.lookups.saturating_sub(lookups);
            if file.lookups == 0 {
                known.remove(&ino);
            }
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let found = self.file(ino).and_then(|file| Ok(attributes(&file.metadata()?)));
        answer!(reply, found, |found| reply.attr(&TTL, &found));
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let mode = changes.mode.map(|it| it.bits().into());
        answer!(reply, self.change(ino, mode, changes.size), |found| reply.attr(&TTL, &found));
    }

    fn create(
        &self,
        _: &Request,
        _: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(mode.bits().into());
        let made = options.open(self.dir.join(name)).and_then(|file| self.look_up(file));
        answer!(reply, made, |found| {
            reply.created(&TTL, &found, Generation(0), FileHandle(0), FopenFlags::FOPEN_DIRECT_IO)
        });
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let read = || {
            self.manner.admit(IoMode::ReadsFail)?;
            let mut bytes = vec![0; size as usize];
            let length = read_all(&*self.file(ino)?, &mut bytes, offset)?;
            bytes.truncate(length);
            Ok::<_, io::Error>(bytes)
        };
        answer!(reply, read(), |bytes: Vec<u8>| reply.data(&bytes));
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let write = || {
            self.manner.admit(IoMode::WritesFail)?;
            self.file(ino)?.write_all_at(data, offset)
        };
        answer!(reply, write(), |()| reply.written(data.len() as u32));
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let flushed = self.manner.admit(IoMode::WritesFail);
        let flushed = flushed.and_then(|()| self.file(ino)?.sync_data());
        answer!(reply, flushed, |()| reply.ok());
    }

    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let flushed = self.manner.admit(IoMode::WritesFail);
        answer!(reply, flushed.and_then(|()| self.open_dir()?.sync_all()), |()| reply.ok());
    }

    fn readdir(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        answer!(reply, self.entries(), |entries: Vec<_>| {
            let left = entries.into_iter().zip(1..).skip(offset as usize);
            for ((ino, kind, name), next) in left {
                if reply.add(ino, next, kind, name) {
                    break;
                }
            }
            reply.ok()
        });
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        answer!(reply, rustix::fs::statvfs(&self.dir).map_err(io::Error::from), |fs: StatVfs| {
            let (block, part) = (fs.f_bsize as u32, fs.f_frsize as u32);
            reply.statfs(
                fs.f_blocks,
                fs.f_bfree,
                fs.f_bavail,
                fs.f_files,
                fs.f_ffree,
                block,
                255,
                part,
            )
        });
    }

    fn unlink(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer!(reply, std::fs::remove_file(self.dir.join(name)), |()| reply.ok());
    }

    fn rename(
        &self,
        _: &Request,
        _: INodeNo,
        name: &OsStr,
        _: INodeNo,
        new: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let renamed = std::fs::rename(self.dir.join(name), self.dir.join(new));
        answer!(reply, renamed, |()| reply.ok());
    }
}

/// Fills the buffer, or reads up to the end of the file.
fn read_all(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut length = 0;
    while length < bytes.len() {
        match file.read_at(&mut bytes[length..], offset + length as u64)? {
            0 => break,
            more => length += more,
        }
    }
    Ok(length)
}
