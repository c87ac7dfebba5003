//! Identifies disk files: whether two paths name one file, whether a path still names an open file, and
//! whether a file was written since a VM was saved.
//!
//! An NFS client caches names and attributes for up to a minute, so every answer here is forced to come
//! from the server (`AT_STATX_FORCE_SYNC`).

use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

pub use bellwether_broker::fs::refresh_name;
use bellwether_broker::fs::{self, Kind, Open, Stat};
use rustix::fs::{AtFlags, FileType, Statx, StatxFlags, statx};
use rustix::io::Errno;

/// The suffix of a file next to a state file. It lists the disk versions ([`DiskVersion`]) with which the saved guest
/// may resume although a disk has changed since the save.
pub const ACCEPTED_SUFFIX: &str = ".accepted";

/// Identifies a file or a block device on this host. Device numbers differ between hosts, so IDs from different hosts
/// cannot be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalId {
    pub device: u64,
    /// The file's inode number. It is 0 for a block device, because one device can have several device nodes, each with
    /// its own inode.
    pub inode: u64,
}

impl LocalId {
    /// Identifies the file or block device at `path`, following symbolic links.
    pub fn at(path: &Path) -> io::Result<Self> {
        let found = fs::stat(path)?;
        Ok(match found.kind {
            Kind::BlockDevice => Self { device: found.rdev, inode: 0 },
            _ => Self { device: found.device, inode: found.inode },
        })
    }
}

/// One version of one disk file. Every NFS client sees the same values, and any write changes them.
///
/// The change time is left out: `chown`, `chmod` and a new hard link alter it but not the content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskVersion {
    pub inode: u64,
    pub bytes: u64,
    pub modified_s: i64,
    pub modified_ns: u32,
}

impl DiskVersion {
    /// Reads an open file's inode, size and modification time; `None` for a block device, which records no modification
    /// time.
    pub fn of(file: &File) -> io::Result<Option<Self>> {
        let found = stat_open(file, StatxFlags::SIZE | StatxFlags::MTIME)?;
        Ok(is_regular(&found).then_some(Self {
            inode: found.stx_ino,
            bytes: found.stx_size,
            modified_s: found.stx_mtime.tv_sec,
            modified_ns: found.stx_mtime.tv_nsec,
        }))
    }

    /// The inode, size and modification time of the file that is now at `path`; `None` if that is not a regular file.
    pub fn at(path: &Path) -> io::Result<Option<Self>> {
        let found = fs::fresh_stat(path)?;
        let Stat { inode, bytes, modified_s, modified_ns, .. } = found;
        Ok(found.is_file().then_some(Self { inode, bytes, modified_s, modified_ns }))
    }

    /// Records durably that the memory in `state_file` may resume on this version of a disk.
    pub fn accept_for(&self, state_file: &Path) -> io::Result<()> {
        let mut list = fs::open(accepted_path(state_file), Open::write().append().create(0o666))?;
        // Start with a line break, in case a crash cut the previous line short.
        list.write_all(format!("\n{self}\n").as_bytes())?;
        list.sync_all()?;
        fs::sync_parent(state_file)
    }

    /// Whether any host has recorded, with [`Self::accept_for`], that the memory in `state_file` may resume on this
    /// version of the disk.
    pub fn is_accepted_for(&self, state_file: &Path) -> io::Result<bool> {
        let path = accepted_path(state_file);
        refresh_name(&path);
        let ours = self.to_string();
        match fs::read_to_string(path) {
            Ok(list) => Ok(list.lines().any(|line| line == ours)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl fmt::Display for DiskVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { inode, bytes, modified_s, modified_ns } = self;
        write!(f, "inode={inode} bytes={bytes} modified={modified_s}.{modified_ns:09}")
    }
}

/// The path of the list of disk versions (inode, size and modification time) that were accepted for resuming
/// `state_file`; see [`DiskVersion::accept_for`].
pub fn accepted_path(state_file: &Path) -> PathBuf {
    let mut name = state_file.as_os_str().to_owned();
    name.push(ACCEPTED_SUFFIX);
    name.into()
}

/// Whether a path still names the file that was opened through it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Naming {
    SameFile,
    Nothing,
    OtherFile,
}

impl Naming {
    /// Compares the file at `path` with the open `file`. A block device always counts as the same, because its data
    /// does not depend on its name.
    pub fn of(path: &Path, file: &File) -> io::Result<Self> {
        let open = match stat_open(file, StatxFlags::empty()) {
            Ok(open) if !is_regular(&open) => return Ok(Self::SameFile),
            Ok(open) => Some(Stat::from(open)),
            // The NFS server has deleted the file.
            Err(Errno::STALE) => None,
            Err(error) => return Err(error.into()),
        };
        let id = |it: &Stat| (it.device, it.inode);
        let is_absent = |kind| matches!(kind, ErrorKind::NotFound | ErrorKind::NotADirectory);
        match fs::fresh_stat(path) {
            Ok(named) if open.as_ref().map(id) == Some(id(&named)) => Ok(Self::SameFile),
            Ok(_) => Ok(Self::OtherFile),
            Err(error) if is_absent(error.kind()) => Ok(Self::Nothing),
            Err(error) => Err(error),
        }
    }
}

fn stat_open(file: &File, fields: StatxFlags) -> Result<Statx, Errno> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    statx(file.as_fd(), "", flags, StatxFlags::TYPE | StatxFlags::INO | fields)
}

fn is_regular(found: &Statx) -> bool {
    FileType::from_raw_mode(found.stx_mode.into()) == FileType::RegularFile
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn links_have_the_identity_of_their_file_and_copies_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let [disk, soft, hard, copy] =
            ["disk", "soft", "hard", "copy"].map(|it| dir.path().join(it));
        fs::write(&disk, "x").unwrap();
        symlink(&disk, &soft).unwrap();
        fs::hard_link(&disk, &hard).unwrap();
        fs::copy(&disk, &copy).unwrap();
        let same =
            [soft, hard, copy].map(|it| LocalId::at(&it).unwrap() == LocalId::at(&disk).unwrap());
        assert_eq!(same, [true, true, false]);
    }

    #[test]
    fn a_deleted_or_replaced_file_is_noticed_also_behind_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let [disk, link] = ["disk", "link"].map(|it| dir.path().join(it));
        fs::write(&disk, "x").unwrap();
        symlink(&disk, &link).unwrap();
        let open = File::open(&link).unwrap();
        let naming = || [&disk, &link].map(|path| Naming::of(path, &open).unwrap());
        assert_eq!(naming(), [Naming::SameFile; 2]);
        fs::remove_file(&disk).unwrap();
        assert_eq!(naming(), [Naming::Nothing; 2]);
        fs::write(&disk, "x").unwrap();
        assert_eq!(naming(), [Naming::OtherFile; 2]);
    }

    #[test]
    fn a_write_changes_the_version_and_a_new_mode_does_not() {
        let mut disk = tempfile::tempfile().unwrap();
        disk.set_len(512).unwrap();
        disk.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let before = DiskVersion::of(&disk).unwrap().unwrap();
        disk.set_permissions(fs::Permissions::from_mode(0o640)).unwrap();
        assert_eq!(DiskVersion::of(&disk).unwrap(), Some(before));
        disk.write_all(b"x").unwrap();
        assert_ne!(DiskVersion::of(&disk).unwrap(), Some(before));
    }

    #[test]
    fn accepting_a_disk_version_covers_only_that_version_and_survives_a_torn_line() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("vm.1.1.state");
        let version = DiskVersion { inode: 7, bytes: 512, modified_s: 9, modified_ns: 5 };
        assert!(!version.is_accepted_for(&state).unwrap());
        fs::write(accepted_path(&state), "inode=3 byt").unwrap();
        version.accept_for(&state).unwrap();
        assert!(version.is_accepted_for(&state).unwrap());
        assert!(!DiskVersion { modified_ns: 6, ..version }.is_accepted_for(&state).unwrap());
        assert!(!version.is_accepted_for(&dir.path().join("vm.2.1.state")).unwrap());
    }
}
