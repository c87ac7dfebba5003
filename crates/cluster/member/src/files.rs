//! Atomic writes: a file or directory is either complete or absent, even after a crash.

use std::ffi::{OsStr, OsString};
use std::fs::DirBuilder;
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{self, Open, parent, replace_durably};

use crate::MemberError;

/// Writes a file through a temporary sibling, and returns when file and name are on the disk.
///
/// `mode` applies from the file's creation, so a secret is never readable by others. A file that root replaces keeps
/// its owner, so that a service can still read it.
pub fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> Result<(), MemberError> {
    let temporary = sibling(path, "tmp");
    // Remove any leftover of a crashed process with the same PID. Nobody else uses this name.
    let _ = std::fs::remove_file(&temporary);
    let written = replace_durably(path, &temporary, Open::write().create_new(mode), |file| {
        file.write_all(bytes)?;
        keep_owner(path, &temporary)
    });
    written.map(drop).map_err(|source| MemberError::io("write", path, source))
}

/// Creates a directory that only its owner can enter, with all its parents.
pub fn create_private_dir(path: &Path) -> Result<(), MemberError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|source| MemberError::io("create the directory", path, source))
}

fn keep_owner(old: &Path, new: &Path) -> std::io::Result<()> {
    let own = new.symlink_metadata()?.uid();
    match old.symlink_metadata() {
        Ok(old) if own == 0 && old.uid() != 0 => {
            std::os::unix::fs::lchown(new, Some(old.uid()), Some(old.gid()))
        }
        _ => Ok(()),
    }
}

fn sync_dir(path: &Path) -> Result<(), MemberError> {
    fs::sync_dir(path).map_err(|source| MemberError::io("sync the directory", path, source))
}

fn sibling(path: &Path, kind: &str) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or(OsStr::new("bellwether")));
    name.push(format!(".{kind}-{}", std::process::id()));
    parent(path).join(name)
}

/// A directory that is being built. [`StagedDir::publish`] gives it its final name; otherwise it is removed on drop.
pub(crate) struct StagedDir {
    staged: PathBuf,
    target: PathBuf,
    published: bool,
}

impl StagedDir {
    /// Creates the staging directory next to `target`, on the same file system, so that publishing is one rename.
    pub(crate) fn new(target: &Path) -> Result<Self, MemberError> {
        create_private_dir(parent(target))?;
        let staged = sibling(target, "new");
        let _ = std::fs::remove_dir_all(&staged);
        DirBuilder::new()
            .mode(0o700)
            .create(&staged)
            .map_err(|source| MemberError::io("create the directory", &staged, source))?;
        Ok(Self { staged, target: target.to_path_buf(), published: false })
    }

    /// The path of the staging directory, in which the caller writes its files.
    pub(crate) fn path(&self) -> &Path {
        &self.staged
    }

    /// Renames the staging directory to its final name, durably.
    ///
    /// The target must be absent or empty. rename(2) enforces that, because it replaces only an empty directory.
    pub(crate) fn publish(mut self) -> Result<(), MemberError> {
        sync_dir(&self.staged)?;
        std::fs::rename(&self.staged, &self.target).map_err(|source| match source.kind() {
            std::io::ErrorKind::ResourceBusy => MemberError::Refused(format!(
                "{} is a mount point, which cannot be replaced atomically; give a directory below it",
                self.target.display()
            )),
            std::io::ErrorKind::DirectoryNotEmpty | std::io::ErrorKind::AlreadyExists => {
                MemberError::DataDirNotEmpty { data_dir: self.target.clone() }
            }
            _ => MemberError::io("rename the new directory to", &self.target, source),
        })?;
        self.published = true;
        sync_dir(parent(&self.target))
    }
}

impl Drop for StagedDir {
    fn drop(&mut self) {
        if !self.published {
            let _ = std::fs::remove_dir_all(&self.staged);
        }
    }
}

/// Refuses a data directory that already holds something, before anything else is done.
pub fn check_data_dir_free(data_dir: &Path) -> Result<(), MemberError> {
    if data_dir.join(crate::MEMBER_FILE).exists() {
        return Err(MemberError::AlreadyAMember { data_dir: data_dir.to_path_buf() });
    }
    match std::fs::read_dir(data_dir) {
        Ok(mut entries) => match entries.next() {
            Some(_) => Err(MemberError::DataDirNotEmpty { data_dir: data_dir.to_path_buf() }),
            None => Ok(()),
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(MemberError::io("use the data directory", data_dir, source)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_file_is_replaced_atomically_with_the_requested_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        write_atomic(&path, b"old and long", 0o600).unwrap();
        write_atomic(&path, b"new", 0o600).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_staged_directory_is_removed_on_drop_and_never_replaces_a_non_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("d");
        drop(StagedDir::new(&target).unwrap());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

        std::fs::create_dir(&target).unwrap();
        StagedDir::new(&target).unwrap().publish().unwrap();

        std::fs::write(target.join("x"), "x").unwrap();
        let staged = StagedDir::new(&target).unwrap();
        assert!(matches!(staged.publish(), Err(MemberError::DataDirNotEmpty { .. })));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
