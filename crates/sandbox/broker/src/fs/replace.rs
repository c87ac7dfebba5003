//! Replaces a file atomically: the new contents are written under a staged name, and then renamed.
//!
//! The caller chooses the staged name, on the same file system, because grants and concurrent writers depend on it. A
//! failed replacement removes the staged file.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use super::{Open, open, remove_file, rename, sync_dir};

/// Replaces a file so that a reader sees either the old or the new contents. Nothing is flushed, unless `fill` does it.
pub fn replace<T>(
    path: &Path,
    staged: &Path,
    how: Open,
    fill: impl FnOnce(File) -> io::Result<T>,
) -> io::Result<T> {
    let filled = open(staged, how).and_then(fill);
    let renamed = filled.and_then(|value| rename(staged, path).map(|()| value));
    renamed.inspect_err(|_| drop(remove_file(staged)))
}

/// Like [`replace`], with `bytes` as the new contents. Use it for a file that need not survive a power failure.
pub fn replace_with(path: &Path, staged: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    replace(path, staged, Open::write().create(mode).truncate(), |mut file| file.write_all(bytes))
}

/// Flushes the file, renames it, and flushes its directory, so that a power failure leaves the old file or the new one.
/// Returns the new file.
pub fn replace_durably(
    path: &Path,
    staged: &Path,
    how: Open,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<File> {
    let file = replace(path, staged, how, |mut file| {
        fill(&mut file)?;
        file.sync_all()?;
        Ok(file)
    })?;
    sync_parent(path)?;
    Ok(file)
}

/// Makes the creation, renaming or removal of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_dir(parent(path))
}

/// The directory that holds `path`; a bare name lies in the current one.
pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_file_is_replaced_atomically_with_the_requested_mode() {
        let dir = tempfile::tempdir().unwrap();
        let (path, staged) = (dir.path().join("a"), dir.path().join("a.new"));
        std::fs::write(&staged, "left by a crash").unwrap();
        replace_with(&path, &staged, 0o666, b"old, long").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"old, long");

        let how = Open::write().create_new(0o600);
        replace_durably(&path, &staged, how, |file| file.write_all(b"new")).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!staged.exists());
    }

    #[test]
    fn a_failed_write_leaves_only_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, staged) = (dir.path().join("a"), dir.path().join("a.new"));
        std::fs::write(&path, "old").unwrap();
        let replaced = replace_durably(&path, &staged, Open::write().create_new(0o600), |file| {
            file.write_all(b"part")?;
            Err(io::ErrorKind::StorageFull.into())
        });
        assert_eq!(replaced.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
        assert!(!staged.exists());
    }

    #[test]
    fn the_parent_of_a_bare_file_name_is_the_current_directory() {
        assert_eq!(parent(Path::new("a")), Path::new("."));
        assert_eq!(parent(Path::new("/d/a")), Path::new("/d"));
    }
}
