//! Options and results of file operations, in a form that can be sent.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;

use rustix::fs::{FileType, Statx, makedev};
use serde::{Deserialize, Serialize};

/// How to open a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
pub struct Open {
    read: bool,
    write: bool,
    pub(super) append: bool,
    truncate: bool,
    create: bool,
    create_new: bool,
    mode: u32,
    pub(super) flags: i32,
}

impl Open {
    pub fn read() -> Self {
        Self { read: true, ..Self::default() }
    }

    pub fn write() -> Self {
        Self { write: true, ..Self::default() }
    }

    pub fn read_write() -> Self {
        Self { read: true, ..Self::write() }
    }

    pub fn create(self, mode: u32) -> Self {
        Self { create: true, mode, ..self }
    }

    pub fn create_new(self, mode: u32) -> Self {
        Self { create_new: true, mode, ..self }
    }

    /// Turns [`Self::create_new`] into [`Self::create`].
    pub(super) fn or_existing(self) -> Self {
        Self { create: self.create || self.create_new, create_new: false, ..self }
    }

    /// Adds `O_DIRECT`, and drops `O_APPEND`, because NFS refuses the two together.
    pub(super) fn direct(self) -> Self {
        Self { write: self.write || self.append, append: false, ..self }.flags(libc::O_DIRECT)
    }

    pub fn truncate(self) -> Self {
        Self { truncate: true, ..self }
    }

    pub fn append(self) -> Self {
        Self { append: true, ..self }
    }

    /// Adds flags of open(2). A jailer accepts O_DIRECT, O_DSYNC, O_SYNC, O_NONBLOCK, O_NOFOLLOW and O_CLOEXEC.
    pub fn flags(self, flags: i32) -> Self {
        Self { flags: self.flags | flags, ..self }
    }

    pub(super) fn changes_the_file(self) -> bool {
        self.write || self.append || self.truncate || self.create || self.create_new
    }

    pub(super) fn options(self) -> OpenOptions {
        let mut options = OpenOptions::new();
        options.read(self.read).write(self.write).append(self.append).truncate(self.truncate);
        options.create(self.create).create_new(self.create_new);
        options.mode(self.mode & 0o666).custom_flags(self.flags);
        options
    }
}

/// An entry of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub name: OsString,
    pub is_dir: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    File,
    Directory,
    BlockDevice,
    Other,
}

/// The attributes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stat {
    pub kind: Kind,
    /// The device that holds the file.
    pub device: u64,
    pub inode: u64,
    /// The device number, if the file is a device node.
    pub rdev: u64,
    pub bytes: u64,
    pub allocated_bytes: u64,
    pub modified_s: i64,
    pub modified_ns: u32,
}

impl Stat {
    pub fn is_file(&self) -> bool {
        self.kind == Kind::File
    }

    pub fn is_dir(&self) -> bool {
        self.kind == Kind::Directory
    }
}

impl From<Statx> for Stat {
    fn from(found: Statx) -> Self {
        Self {
            kind: match FileType::from_raw_mode(found.stx_mode.into()) {
                FileType::RegularFile => Kind::File,
                FileType::Directory => Kind::Directory,
                FileType::BlockDevice => Kind::BlockDevice,
                _ => Kind::Other,
            },
            device: makedev(found.stx_dev_major, found.stx_dev_minor),
            inode: found.stx_ino,
            rdev: makedev(found.stx_rdev_major, found.stx_rdev_minor),
            bytes: found.stx_size,
            allocated_bytes: found.stx_blocks.saturating_mul(512),
            modified_s: found.stx_mtime.tv_sec,
            modified_ns: found.stx_mtime.tv_nsec,
        }
    }
}

/// The size and type of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    pub total_bytes: u64,
    pub available_bytes: u64,
    /// `f_type` of statfs(2).
    pub magic: u64,
}
