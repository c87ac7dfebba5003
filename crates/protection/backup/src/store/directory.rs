//! Stores a repository's objects as files in a directory.
//!
//! `object_store`'s own back end creates missing parent directories. If the repository's file system were not mounted,
//! it would fill the bare mount point. This store creates a folder only next to the repository's config, and never
//! creates the root.

use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind as Io, Read, Seek, SeekFrom, Write};
use std::num::NonZero;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bellwether_broker::fs::{self, Open};
use bytes::Bytes;
use rustix::fs::{Advice, fadvise};

use super::{FULL_REMEDY, Object, READ_BYTES_MAX, Store};
use crate::keys::random;
use crate::names::{CONFIGS, TEMPORARY};
use crate::{Error, ErrorKind, Result};

const EIO: i32 = 5;

pub struct Directory {
    root: PathBuf,
}

impl Directory {
    pub fn new(root: &Path) -> Result<Self> {
        let problem = match fs::stat(root) {
            Ok(found) if found.is_dir() => return Ok(Self { root: root.to_owned() }),
            Ok(_) => Error::invalid(format!("{} is not a directory", root.display())),
            Err(error) if error.kind() == Io::NotFound => Error::new(
                ErrorKind::Unreachable,
                format!("the directory {} does not exist. Mount it, or create it", root.display()),
            ),
            Err(error) => failure("open", root, &error),
        };
        Err(problem)
    }

    fn is_mounted(&self) -> bool {
        CONFIGS.iter().any(|name| fs::stat(self.root.join(name)).is_ok())
    }

    /// Fails if the repository is not mounted, so that an unmounted repository is not mistaken for a missing object.
    fn require_mounted(&self) -> Result<()> {
        if self.is_mounted() {
            return Ok(());
        }
        let message = format!("the repository in {self} has disappeared. Check that it is mounted");
        Err(Error::new(ErrorKind::Unreachable, message))
    }

    fn folder_of<'a>(&'a self, path: &'a Path) -> &'a Path {
        path.parent().unwrap_or(&self.root)
    }

    fn ensure_folder(&self, folder: &Path) -> io::Result<()> {
        if folder == self.root || fs::stat(folder).is_ok_and(|it| it.is_dir()) {
            return Ok(());
        }
        match fs::create_dir(folder, 0o770) {
            Err(error) if error.kind() != Io::AlreadyExists => Err(error),
            _ => fs::sync_dir(&self.root),
        }
    }

    fn write(&self, temporary: &Path, path: &Path, data: &[u8]) -> io::Result<()> {
        self.ensure_folder(self.folder_of(temporary))?;
        self.ensure_folder(self.folder_of(path))?;
        let how = Open::write().create_new(0o660);
        let file = fs::replace_durably(path, temporary, how, |file| file.write_all(data))?;
        uncache(&file, 0..data.len() as u64);
        Ok(())
    }

    fn read(&self, path: &Path, range: Option<Range<u64>>) -> io::Result<Bytes> {
        let mut file = fs::open(path, Open::read()).or_else(|_| {
            // Refresh the name first, because an NFS client caches negative lookups.
            fs::refresh_name(path);
            fs::open(path, Open::read())
        })?;
        let range = match range {
            Some(range) => range,
            None => 0..file.metadata()?.len(),
        };
        let length = (range.end - range.start).min(READ_BYTES_MAX);
        let mut data = Vec::with_capacity(length as usize);
        file.seek(SeekFrom::Start(range.start))?;
        (&file).take(length).read_to_end(&mut data)?;
        uncache(&file, range.start..range.start + length);
        Ok(data.into())
    }
}

/// Drops a range from the page cache. Backup data is used only once, so it should not displace other cached data.
fn uncache(file: &File, range: Range<u64>) {
    let length = NonZero::new(range.end - range.start);
    let _only_advice = fadvise(file, range.start, length, Advice::DontNeed);
}

impl Store for Directory {
    fn put(&self, name: &str, data: Bytes) -> Result<()> {
        if name != CONFIGS[0] {
            self.require_mounted()?;
        }
        let unique = format!("{:016x}.{}", u64::from_le_bytes(random()?), name.replace('/', "."));
        let (temporary, path) = (self.root.join(TEMPORARY).join(unique), self.root.join(name));
        self.write(&temporary, &path, &data).map_err(|error| failure("write", &path, &error))
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let path = self.root.join(name);
        match self.read(&path, range) {
            Ok(data) => Ok(Some(data)),
            Err(error) if error.kind() == Io::NotFound && CONFIGS.contains(&name) => Ok(None),
            Err(error) if error.kind() == Io::NotFound => self.require_mounted().map(|()| None),
            Err(error) if error.raw_os_error() == Some(EIO) && self.is_mounted() => {
                Err(Error::damaged(format!("read {}: {error}. Check the disk", path.display())))
            }
            Err(error) => Err(failure("read", &path, &error)),
        }
    }

    fn list(&self, folder: &str) -> Result<Vec<Object>> {
        let path = self.root.join(folder);
        fs::refresh_name(&path);
        match files_in(&path) {
            Ok(objects) => Ok(objects),
            Err(error) if error.kind() == Io::NotFound => self.require_mounted().map(|()| vec![]),
            Err(error) => Err(failure("list", &path, &error)),
        }
    }

    fn delete(&self, name: &str) -> Result<()> {
        let path = self.root.join(name);
        match fs::remove_file(&path).and_then(|()| fs::sync_dir(self.folder_of(&path))) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == Io::NotFound => self.require_mounted(),
            Err(error) => Err(failure("delete", &path, &error)),
        }
    }

    fn is_empty(&self) -> Result<bool> {
        let failed = |error| failure("list", &self.root, &error);
        for entry in fs::read_dir(&self.root).map_err(failed)? {
            let is_ours = |file: &Object| file.name.ends_with(".config");
            let is_ignored = match entry.name.to_str() {
                Some(name) if fs::SYSTEM_ENTRIES.contains(&name) => true,
                // An interrupted creation of a repository leaves this directory behind.
                Some(TEMPORARY) => {
                    files_in(&self.root.join(TEMPORARY)).is_ok_and(|it| it.iter().all(is_ours))
                }
                _ => false,
            };
            if !is_ignored {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl fmt::Display for Directory {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.root.display().fmt(formatter)
    }
}

fn files_in(folder: &Path) -> io::Result<Vec<Object>> {
    let mut objects = Vec::new();
    for entry in fs::read_dir(folder)? {
        let found = fs::stat(folder.join(&entry.name));
        match (entry.name.into_string(), found) {
            (Ok(name), Ok(file)) if !file.is_dir() => {
                let since_epoch = Duration::new(file.modified_s.max(0) as u64, file.modified_ns);
                let modified = SystemTime::UNIX_EPOCH + since_epoch;
                objects.push(Object { name, bytes: file.bytes, modified });
            }
            (_, Err(error))
                if !matches!(error.kind(), Io::NotFound | Io::StaleNetworkFileHandle) =>
            {
                return Err(error);
            }
            _ => {}
        }
    }
    Ok(objects)
}

fn failure(operation: &str, path: &Path, error: &io::Error) -> Error {
    let (kind, remedy) = match error.kind() {
        Io::StorageFull | Io::QuotaExceeded | Io::FileTooLarge => (ErrorKind::Full, FULL_REMEDY),
        Io::PermissionDenied | Io::ReadOnlyFilesystem => {
            (ErrorKind::Denied, "Check the directory's permissions and mount options")
        }
        _ => (ErrorKind::Unreachable, "Check that the directory is mounted and working"),
    };
    Error::new(kind, format!("{operation} {}: {error}. {remedy}", path.display()))
}
