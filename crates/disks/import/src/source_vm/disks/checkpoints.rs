//! Notices a Hyper-V checkpoint or a qcow2 overlay that is newer than the description, which then names an outdated disk.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{self, Open};
use bellwether_input::has_extension;
use rustix::fs::OFlags;

use super::watch::Watched;
use crate::Error;

/// The length of `_GUID`, which Hyper-V appends to a disk's name for each checkpoint.
const SUFFIX_LEN: usize = 37;
const BACKING_NAME_BYTES_MAX: u32 = 1023;

/// Fails if a checkpoint's file of this disk lies beside it, is not in its chain, and was written after it.
pub(super) fn check_newest(files: &[Watched]) -> Result<(), Error> {
    let Some(disk) = files.first().and_then(|top| disk_name(&top.image.path())) else {
        return Ok(());
    };
    refuse_newer(files, "checkpoint", |other| {
        has_extension(other, "avhdx") && disk_name(other).as_ref() == Some(&disk)
    })
}

/// The same for an external snapshot of QEMU. Only files whose names begin with `prefix` are opened.
pub(super) fn check_no_overlay(files: &[Watched], prefix: &OsStr) -> Result<(), Error> {
    let Some(path) = files.first().map(|top| top.image.path()) else { return Ok(()) };
    refuse_newer(files, "snapshot", |other| {
        other.file_name().is_some_and(|name| name.as_bytes().starts_with(prefix.as_bytes()))
            && backing_name(other).is_some_and(|name| name.file_name() == path.file_name())
    })
}

fn refuse_newer(
    files: &[Watched],
    noun: &str,
    is_child: impl Fn(&Path) -> bool,
) -> Result<(), Error> {
    let Some(top) = files.first() else { return Ok(()) };
    let path = top.image.path();
    let directory = fs::parent(&path);
    let failed = |source| Error::Open { path: directory.to_owned(), source };
    let written = fs::stat(&path).map_err(failed)?;
    for entry in fs::read_dir(directory).map_err(failed)? {
        let other = directory.join(&entry.name);
        if files.iter().any(|file| file.image.path() == other) || !is_child(&other) {
            continue;
        }
        let Ok(stat) = fs::stat(&other) else { continue };
        let is_newer =
            (stat.modified_s, stat.modified_ns) >= (written.modified_s, written.modified_ns);
        if stat.is_file() && is_newer {
            return Err(top.image.invalid(format!(
                "is older than the {noun} `{}`, whose changes would be lost; export the description again, or if \
                 that file is not the VM's present disk, move it away",
                other.display()
            )));
        }
    }
    Ok(())
}

/// The backing file that a qcow2 image names; `None` for any other file.
fn backing_name(path: &Path) -> Option<PathBuf> {
    if !fs::stat(path).ok()?.is_file() {
        return None;
    }
    let flags = OFlags::NONBLOCK | OFlags::NOFOLLOW;
    let file = fs::open(path, Open::read().flags(flags.bits().cast_signed())).ok()?;
    let mut header = [0; 20];
    file.read_exact_at(&mut header, 0).ok()?;
    let offset = u64::from_be_bytes(*header[8..].first_chunk()?);
    let length = u32::from_be_bytes(*header[16..].first_chunk()?);
    if !header.starts_with(b"QFI\xfb") || offset == 0 || length > BACKING_NAME_BYTES_MAX {
        return None;
    }
    let mut name = vec![0; length as usize];
    file.read_exact_at(&mut name, offset).ok()?;
    Some(OsString::from_vec(name).into())
}

/// The name that a VHDX and its checkpoints share, in lower case.
fn disk_name(path: &Path) -> Option<String> {
    let stem = path.file_stem()?.to_str()?.to_lowercase();
    if has_extension(path, "vhdx") {
        return Some(stem);
    }
    let (name, suffix) = stem.split_at_checked(stem.len().checked_sub(SUFFIX_LEN)?)?;
    if has_extension(path, "avhdx") && suffix.starts_with('_') {
        Some(name.to_owned())
    } else {
        None
    }
}
