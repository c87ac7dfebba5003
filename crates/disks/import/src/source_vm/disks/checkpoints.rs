//! Notices a Hyper-V checkpoint that is newer than the description, which then names an outdated disk.

use std::path::Path;

use bellwether_broker::fs;
use bellwether_input::has_extension;

use super::watch::Watched;
use crate::Error;

/// The length of `_GUID`, which Hyper-V appends to a disk's name for each checkpoint.
const SUFFIX_LEN: usize = 37;

/// Fails if a checkpoint's file of this disk lies beside it, is not in its chain, and was written after it.
pub(super) fn check_newest(files: &[Watched]) -> Result<(), Error> {
    let Some(top) = files.first() else { return Ok(()) };
    let path = top.image.path();
    let Some(disk) = disk_name(&path) else { return Ok(()) };
    let directory = fs::parent(&path);
    let failed = |source| Error::Open { path: directory.to_owned(), source };
    let written = fs::stat(&path).map_err(failed)?;
    for entry in fs::read_dir(directory).map_err(failed)? {
        let other = directory.join(&entry.name);
        if !has_extension(&other, "avhdx")
            || disk_name(&other).as_ref() != Some(&disk)
            || files.iter().any(|file| file.image.path() == other)
        {
            continue;
        }
        let Ok(stat) = fs::stat(&other) else { continue };
        if (stat.modified_s, stat.modified_ns) >= (written.modified_s, written.modified_ns) {
            return Err(top.image.invalid(format!(
                "is older than the checkpoint `{}`, whose changes would be lost; export the description again, or if \
                 that file is not the VM's present disk, move it away",
                other.display()
            )));
        }
    }
    Ok(())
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
