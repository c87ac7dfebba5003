//! Creates, opens, locks and reads claim files.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use bellwether_broker::fs::{Open, sync_parent};
use uuid::Uuid;

use super::error::{ClaimError, io_error};
use crate::ofd::{self, Mode};
use crate::ownership::{self, OWNER_CHANGED, OWNERS, Owner};
use crate::record::{self, ClaimRecord, FILE_LENGTH, Slot};

/// The most attempts to lock a claim file. An attempt is repeated if another process removes the file or changes its
/// owner meanwhile.
const VANISHED_MAX: u32 = 16;

/// The user as which a claim file is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    /// Open the file as this process's own user, and lock the whole file.
    Plain,
    /// Open the file as the user who currently owns it.
    CurrentOwner,
    /// As this uid, which the runner used before. A runner that was shut out must not regain access by using the uid of
    /// the file's new owner.
    Owner(u32),
}

/// An open claim file.
pub(super) struct ClaimFile {
    pub file: File,
    /// With fencing by ownership, the uid under which the file was opened.
    pub owner: Option<u32>,
}

/// Opens and locks the file at `path`, creating it if necessary.
pub(super) fn lock_file(
    path: &Path,
    access: Access,
    ours: &ClaimRecord,
) -> Result<ClaimFile, ClaimError> {
    for _ in 0..VANISHED_MAX {
        match lock_existing(path, access)? {
            Some(locked) => return Ok(locked),
            None => create(path, ours)?,
        }
    }
    Err(vanishing(path))
}

/// Opens and locks the file at `path`. Returns `None` if it does not exist.
pub(super) fn lock_existing(path: &Path, access: Access) -> Result<Option<ClaimFile>, ClaimError> {
    for _ in 0..VANISHED_MAX {
        let ClaimFile { file, owner } = match open(path, access) {
            Ok(opened) => opened,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io_error("opening", path)(error)),
        };
        if matches!(access, Access::Owner(ours) if Some(ours) != owner) {
            return Err(shut_out(path));
        }
        let mode = owner.map_or(Mode::Write, Mode::Byte);
        if !ofd::try_lock(&file, mode).map_err(io_error("locking", path))? {
            let by = read_current(path, &file).ok().map(|(slot, _)| slot);
            let by = by.filter(|slot| slot.claimed).map(|slot| slot.record);
            return Err(ClaimError::Held { path: path.to_owned(), by });
        }
        if access != Access::Plain && owner.is_none() {
            // Assign the owner while holding the whole-file lock, so that two contenders cannot both assign one.
            let given = ownership::ensure_owner(&file).and_then(|_| ofd::unlock(&file));
            given.map_err(io_error("changing the owner", path))?;
            continue;
        }
        // Check that the file was not replaced or given a new owner meanwhile. The lock excludes the next contender
        // only if that contender opens the same file and locks the same byte.
        if let Some(opened_as) = owner {
            let present = Owner::of(&file).map_err(io_error("stat", path))?;
            if present.uid != opened_as {
                continue;
            }
            if access == Access::CurrentOwner && !present.is_confirmed {
                // The lock shows that no runner uses this owner.
                ownership::change_owner(&file).map_err(io_error("changing the owner", path))?;
                continue;
            }
        }
        if still_named(path, &file).map_err(io_error("stat", path))? {
            return Ok(Some(ClaimFile { file, owner }));
        }
    }
    Err(vanishing(path))
}

/// Opens a claim file as the user that `access` selects. If the file has no owner from [`OWNERS`] yet, it is opened
/// with this process's own uid.
fn open(path: &Path, access: Access) -> io::Result<ClaimFile> {
    if access != Access::Plain {
        let handle = ownership::handle(path)?;
        let owner = ownership::owner_of(&handle)?;
        if OWNERS.contains(&owner) {
            let file = ownership::open_as(Some(owner), &handle, Open::read_write())?;
            return Ok(ClaimFile { file, owner: Some(owner) });
        }
    }
    Ok(ClaimFile { file: bellwether_broker::fs::open(path, Open::read_write())?, owner: None })
}

pub(super) fn shut_out(path: &Path) -> ClaimError {
    ClaimError::ShutOut { path: path.to_owned(), why: OWNER_CHANGED.to_owned() }
}

fn vanishing(path: &Path) -> ClaimError {
    io_error("opening", path)(io::Error::other(
        "the file was removed or changed its owner repeatedly",
    ))
}

pub(super) fn still_named(path: &Path, file: &File) -> io::Result<bool> {
    let ours = file.metadata()?;
    match fs::metadata(path) {
        Ok(named) => Ok((named.dev(), named.ino()) == (ours.dev(), ours.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Creates a claim file, which is complete and durable before it is linked under its name. If another process creates
/// the file first, the other process's file is kept.
fn create(path: &Path, ours: &ClaimRecord) -> Result<(), ClaimError> {
    let scratch = path.with_extension(format!("new-{}", Uuid::new_v4()));
    let opened = bellwether_broker::fs::open(&scratch, Open::write().create(0o666));
    let written = opened.and_then(|mut file| {
        file.write_all(&record::unclaimed_file(ours))?;
        file.sync_all()
    });
    let linked = written.and_then(|()| fs::hard_link(&scratch, path));
    // A leftover scratch file is harmless.
    let _removed = fs::remove_file(&scratch);
    match linked {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(io_error("creation", path)(error)),
    }
    sync_directory(path)
}

pub(super) fn sync_directory(path: &Path) -> Result<(), ClaimError> {
    sync_parent(path).map_err(io_error("fsync of the directory", path))
}

pub(crate) fn read_current(path: &Path, file: &File) -> Result<(Slot, usize), ClaimError> {
    let mut bytes = vec![0; FILE_LENGTH];
    match file.read_exact_at(&mut bytes, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => bytes.clear(),
        outcome => outcome.map_err(io_error("reading", path))?,
    }
    record::current(&bytes).ok_or_else(|| ClaimError::Damaged { path: path.to_owned() })
}
