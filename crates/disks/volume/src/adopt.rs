//! Takes over a raw file of another product without copying it.
//!
//! The new file is a reflink, or else a hard link. The source's own name is removed only by [`release`], and only while
//! the new name exists. So the data always has a name, wherever the caller stops.

use std::fs::{File, Metadata, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;

use bellwether_broker::fs::{self, parent};
use bellwether_claim::DiskLock;

use crate::disk::{open_locked, require_complete, set_owner};
use crate::error::{Context, Result, VolumeError, if_found};
use crate::part::{FILE_MODE, Part, complete_bytes};
use crate::space::writing_to;
use crate::target::{Target, sync_parent};

/// Checks that `source` can become `target`, and returns whether the storage has reflinks.
pub fn check(target: &Target, source: &Path) -> Result<bool> {
    open_source(target, source)?;
    has_reflinks(target)
}

/// Creates `target` as a reflink of `source`, or with `may_link` as a hard link. A target that exists is kept.
pub fn take(target: &Target, source: &Path, may_link: bool) -> Result<()> {
    if complete_bytes(target)?.is_some() {
        return Ok(());
    }
    let (file, _lock) = open_source(target, source)?;
    if has_reflinks(target)? {
        return writing_to(target.storage(), || {
            let part = Part::create(target)?;
            fs::clone_file(&file, part.file()).context("reflink", source)?;
            part.commit(|| Ok(()))
        });
    }
    if !may_link {
        return Err(refused(
            source,
            "is on a storage without reflinks; confirm that the source loses it",
        ));
    }
    file.sync_all().context("flush", source)?;
    target.create_directories()?;
    fs::hard_link(source, target.path()).context("link", source)?;
    sync_parent(target.path())
}

/// Removes the name `source` if `target` is the same file.
pub fn release(target: &Target, source: &Path) -> Result<()> {
    let path = target.path();
    let (Some(old), Some(new)) = (look_up(source)?, look_up(path)?) else { return Ok(()) };
    if (old.dev(), old.ino()) != (new.dev(), new.ino()) {
        return Ok(());
    }
    require_below_storage(target, source)?;
    // A VM that already runs keeps its file as it is, because a new owner would shut its runner out.
    if let Ok((file, _lock)) = open_locked(path) {
        let directory = std::fs::metadata(parent(path)).context("look up", parent(path))?;
        let _refused_if_root_is_squashed = set_owner(&file, &directory)
            .and_then(|()| file.set_permissions(Permissions::from_mode(FILE_MODE)));
    }
    fs::remove_file(source).context("remove", source)?;
    sync_parent(source)
}

fn look_up(path: &Path) -> Result<Option<Metadata>> {
    fs::refresh_name(path);
    if_found(std::fs::symlink_metadata(path).context("look up", path))
}

/// Opens the source under the lock that conflicts with those of our VMMs and of QEMU.
fn open_source(target: &Target, source: &Path) -> Result<(File, DiskLock)> {
    require_below_storage(target, source)?;
    require_complete(source)?;
    let (file, lock) = open_locked(source)?;
    let found = file.metadata().context("look up", source)?;
    let storage = std::fs::metadata(target.storage()).context("look up", target.storage())?;
    if found.dev() != storage.dev() {
        return Err(refused(source, "is on another file system than its storage; copy it instead"));
    }
    if found.nlink() > 1 {
        return Err(refused(
            source,
            "has another hard link, and may be another VM's; copy it instead",
        ));
    }
    Ok((file, lock))
}

/// Refuses a path that is outside the storage, or that leads through a symbolic link below it.
fn require_below_storage(target: &Target, source: &Path) -> Result<()> {
    let storage = target.storage();
    let root = std::fs::canonicalize(storage).context("look up", storage)?;
    let real = std::fs::canonicalize(source).context("look up", source)?;
    if source.strip_prefix(storage).is_ok_and(|rest| root.join(rest) == real) {
        Ok(())
    } else {
        Err(refused(
            source,
            "is not a plain path below its storage; give it without symbolic links",
        ))
    }
}

/// Tries a reflink between two temporary files.
fn has_reflinks(target: &Target) -> Result<bool> {
    let storage = target.storage();
    writing_to(storage, || {
        let from = fs::temporary(storage).context("create a file in", storage)?;
        let to = fs::temporary(storage).context("create a file in", storage)?;
        // An empty file is cloned without asking an NFS server.
        from.write_all_at(&[1; 4096], 0).context("write a file in", storage)?;
        match fs::clone_file(&from, &to) {
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
                Err(error).context("write a file in", storage)
            }
            cloned => Ok(cloned.is_ok()),
        }
    })
}

fn refused(source: &Path, problem: &str) -> VolumeError {
    VolumeError::Refused(format!("`{}` {problem}", source.display()))
}
