//! Changes to existing disk files, under the lock that VMMs take.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bellwether_broker::fs::{self, parent};
use bellwether_claim::identity::Naming;
use bellwether_claim::ownership::OWNERS;
use bellwether_claim::{DiskLock, DiskLockError};
use bellwether_luks::key_file;
use bellwether_tracking::thin::{self, ThinCopies};
use bellwether_tracking::{grow_at_rest, restoring};
use bellwether_types::size::describe;

use crate::error::{Context, Result, VolumeError, if_found};
use crate::part::{part_path, remove_sidecar};
use crate::space::writing_to;
use crate::target::{Target, sync_parent};

/// A VMM that is exiting, or a cancelled call, releases its lock within this time.
const LOCK_WAIT: Duration = Duration::from_secs(1);

pub(crate) fn lock(file: &File, path: &Path, read_only: bool) -> Result<DiskLock> {
    lock_until(file, path, read_only, Instant::now() + LOCK_WAIT)
}

/// Locks an open file, and checks that `path` still names it. If another process holds the lock, this waits until the
/// deadline `until`.
pub fn lock_until(file: &File, path: &Path, read_only: bool, until: Instant) -> Result<DiskLock> {
    let in_use = || VolumeError::InUse { path: path.into() };
    let lock = DiskLock::acquire_within(file, path, read_only, None, until);
    let lock = lock.map_err(|error| match error {
        DiskLockError::Held { .. } => in_use(),
        error => VolumeError::Lock(error),
    })?;
    match Naming::of(path, file).context("look up", path)? {
        Naming::SameFile => Ok(lock),
        Naming::Nothing => Err(io::ErrorKind::NotFound).context("lock", path),
        Naming::OtherFile => Err(in_use()),
    }
}

/// Opens a regular file and takes its write lock.
pub(crate) fn open_locked(path: &Path) -> Result<(File, DiskLock)> {
    fs::refresh_name(path);
    if !fs::stat(path).context("open", path)?.is_file() {
        return Err(VolumeError::Refused(format!(
            "`{}` is not a regular file; block devices and directories cannot be resized, replaced or \
             removed",
            path.display()
        )));
    }
    let file = DiskLock::open(path, false, 0).context("open", path)?;
    let lock = lock(&file, path, false)?;
    Ok((file, lock))
}

fn is_restoring(path: &Path) -> Result<bool> {
    restoring::is_restoring(path).context("look up", &restoring::map_path(path))
}

/// Refuses a disk that an instant restore has not filled yet: its missing blocks would read as zeros.
pub fn require_complete(path: &Path) -> Result<()> {
    if is_restoring(path)? {
        Err(VolumeError::Refused(format!(
            "`{}` is still being restored from a backup; let its VM run until `bell backup status` no \
             longer shows the restore",
            path.display()
        )))
    } else {
        Ok(())
    }
}

/// Removes the map of an instant restore, once the disk that it describes is gone.
pub(crate) fn remove_map(path: &Path) -> Result<()> {
    if is_restoring(path)? {
        restoring::remove(path).context("remove", &restoring::map_path(path))
    } else {
        Ok(())
    }
}

/// Grows a disk file to `bytes` by appending a hole. A file that already has this size is not an error, so that a call
/// can be repeated.
///
/// `default_storage` is the directory of the storage that holds the disk's changed-block tracking files. If it is
/// `None`, those files are not updated, and the next backup compares the whole disk. `thin_copy` is any
/// thin copy of the disk.
pub fn grow(
    target: &Target,
    bytes: u64,
    default_storage: Option<&Path>,
    thin_copy: Option<&Path>,
) -> Result<()> {
    let path = target.path();
    let (file, _lock) = open_locked(path)?;
    require_complete(path)?;
    let present = file.metadata().context("read the size of", path)?.len();
    let present = fs::true_len(&file, present).context("read the size of", path)?;
    let present = present.saturating_sub(target.start());
    require_not_smaller(path, present, bytes)?;
    if bytes == present {
        // Do not touch the file: a new modification time would keep a saved VM from resuming.
        return Ok(());
    }
    let lengthen = || {
        let copies = ThinCopies::at_rest(thin_copy.and_then(Path::parent), path);
        copies.preserve(&file, &[])?;
        fs::set_len(&file, bytes + target.start())?;
        file.sync_all()?;
        copies.settle(&file)
    };
    let lengthen = || lengthen().context("grow", path);
    writing_to(target.storage(), || match default_storage {
        Some(storage) => grow_at_rest(storage, path, &file, lengthen),
        None => lengthen(),
    })
}

pub(crate) fn require_not_smaller(path: &Path, present: u64, bytes: u64) -> Result<()> {
    if bytes >= present {
        return Ok(());
    }
    Err(VolumeError::Invalid(format!(
        "a size of {} would cut off the end of `{}`; give at least {} ({present} bytes)",
        describe(bytes),
        path.display(),
        describe(present)
    )))
}

/// Removes a file and its helper files: `.part`, `.part.pos`, `.key` and `.restoring`. A missing file is no error.
pub fn remove(target: &Target) -> Result<()> {
    let path = target.path();
    if bellwether_types::thin::is_thin(path) {
        return thin::remove(path).context("remove", path);
    }
    let unlink = |path: &Path| if_found(fs::remove_file(path).context("remove", path));
    let _locked = if_found(open_locked(path))?;
    let _left_by_a_crash = fs::remove_file(SecondName::path_for(path));
    // Remove the `.part` first, so that a copy that is still running cannot recreate the file or its `.part.pos`.
    let removed_part = unlink(&part_path(path))?.or(remove_sidecar(path)?);
    if unlink(path)?.or(removed_part).is_some() {
        sync_parent(path)?;
    }
    key_file::remove(path).context("remove the key of", path)?;
    // Remove the `.restoring` map last, because without it a partly restored disk would appear complete.
    remove_map(path)
}

/// Renames `from` over the disk file `to`, keeping the disk's mode, and its owner unless that is a runner's. If `to` is
/// a symbolic link, the link's target is replaced. A target on another file system is overwritten in place instead. A
/// missing disk is created.
pub fn replace(from: &Path, to: &Path) -> Result<()> {
    if parent(from) != parent(to) || from == to {
        return Err(VolumeError::Invalid(format!(
            "`{}` cannot replace `{}`: they must be different files in one directory",
            from.display(),
            to.display()
        )));
    }
    let (mut new, _new_lock) = open_locked(from)?;
    [from, to].into_iter().try_for_each(require_complete)?;
    if if_found(open_locked(to))?.is_none() {
        fs::rename(from, to).context("replace", to)?;
        return sync_parent(to);
    }
    let to = std::fs::canonicalize(to).context("look up", to)?;
    // Declared first, so that the name is removed only after its file is closed.
    let second_name = SecondName::link(&to);
    let (mut disk, _old_lock) = second_name.open_locked(&to)?;
    let old = disk.metadata().context("read the owner of", &to)?;
    // An NFS client could repeat this request much later, and so give the disk back to a runner that was shut out.
    if !OWNERS.contains(&old.uid()) {
        set_owner(&new, &old).context("set the owner of", from)?;
    }
    new.set_permissions(old.permissions()).context("set the mode of", from)?;
    new.sync_all().context("flush", from)?;
    match fs::rename(from, &to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            let bytes = new.metadata().context("read the size of", from)?.len();
            fs::check_len(&disk, bytes).context("overwrite", &to)?;
            let copied = io::copy(&mut new, &mut disk).and_then(|bytes| fs::set_len(&disk, bytes));
            copied.and_then(|()| disk.sync_all()).context("overwrite", &to)?;
            fs::remove_file(from).context("remove", from)?;
        }
        renamed => renamed.context("replace", &to)?,
    }
    sync_parent(&to)
}

/// A temporary hard link, through which a disk stays locked while another file is renamed over it.
///
/// An NFS client first moves the target of a rename aside if it is open under that name. A crash would then leave no
/// disk at the path.
struct SecondName(Option<PathBuf>);

impl SecondName {
    fn path_for(disk: &Path) -> PathBuf {
        disk.with_added_extension("replaced-link")
    }

    /// Does without the link where none can be made.
    fn link(disk: &Path) -> Self {
        let path = Self::path_for(disk);
        let _left_by_a_crash = fs::remove_file(&path);
        Self(fs::hard_link(disk, &path).is_ok().then_some(path))
    }

    fn open_locked(&self, disk: &Path) -> Result<(File, DiskLock)> {
        let file =
            DiskLock::open(self.0.as_deref().unwrap_or(disk), false, 0).context("open", disk)?;
        let lock = lock(&file, disk, false)?;
        Ok((file, lock))
    }
}

impl Drop for SecondName {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            let _else_the_next_revert_removes_it = fs::remove_file(path);
        }
    }
}

/// Gives a file the owner of `like`. It does nothing if the owner is already right, because an NFS server that squashes
/// root refuses the change.
pub(crate) fn set_owner(file: &File, like: &Metadata) -> io::Result<()> {
    let present = file.metadata()?;
    if (present.uid(), present.gid()) == (like.uid(), like.gid()) {
        Ok(())
    } else {
        fchown(file, Some(like.uid()), Some(like.gid()))
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn a_disk_that_is_being_replaced_is_locked_but_not_open_under_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().canonicalize().unwrap().join("disk");
        std::fs::write(&disk, "old").unwrap();
        let second_name = SecondName::link(&disk);
        let (file, held) = second_name.open_locked(&disk).unwrap();
        let opened = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
        assert_ne!(opened, disk);
        let other = DiskLock::open(&disk, false, 0).unwrap();
        let refused = lock_until(&other, &disk, false, Instant::now());
        assert!(matches!(refused, Err(VolumeError::InUse { .. })));
        drop((file, held, second_name));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
