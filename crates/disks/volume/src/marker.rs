//! The file that identifies a named storage, so that an unmounted directory is never mistaken for it.
//!
//! It has one line: the cluster's ID, a space, and the marker, which is random text.

use std::path::Path;

use bellwether_types::ClusterId;
use uuid::Uuid;

use crate::error::{Result, VolumeError, if_found};
use crate::part::Part;
use crate::source::Source;
use crate::space::writing_to;
use crate::target::Target;

pub const MARKER_FILE: &str = ".bellwether-storage";
const FILE_BYTES_MAX: u64 = 256;

/// Marks a directory as a storage of the cluster, and returns its marker. An existing marker is kept.
pub fn ensure(storage: &Path, cluster: ClusterId) -> Result<String> {
    if let Some(marker) = read(storage, cluster)? {
        return Ok(marker);
    }
    writing_to(storage, || {
        let part = Part::create(&Target::new(Some(storage), &storage.join(MARKER_FILE))?)?;
        // Another call may have finished before this one got the lock.
        if let Some(marker) = read(storage, cluster)? {
            return Ok(marker);
        }
        let marker = Uuid::new_v4().simple().to_string();
        part.writer().write(0, format!("{cluster} {marker}\n").as_bytes())?;
        part.commit(|| Ok(()))?;
        Ok(marker)
    })
}

/// Checks that the directory is the storage with this marker.
pub fn require(storage: &Path, cluster: ClusterId, marker: &str) -> Result<()> {
    compare(storage, read(storage, cluster)?, marker)
}

/// Like `require`, for a caller that does not know the cluster's ID. The marker is random text, so it is enough to
/// identify the storage.
pub fn require_any_cluster(storage: &Path, marker: &str) -> Result<()> {
    compare(storage, read_file(storage)?.map(|(_, found)| found), marker)
}

fn compare(storage: &Path, found: Option<String>, marker: &str) -> Result<()> {
    let problem = match found {
        Some(found) if found == marker => return Ok(()),
        Some(_) => "belongs to another storage",
        None => "does not exist",
    };
    Err(VolumeError::Refused(format!(
        "storage `{}` is not mounted on this node: its file `{MARKER_FILE}` {problem}. Mount the same \
         shared storage at this path on every node",
        storage.display()
    )))
}

/// The error for a directory in which `file` names another cluster.
pub fn other_cluster(storage: &Path, owner: ClusterId, file: &str) -> VolumeError {
    VolumeError::Refused(format!(
        "`{}` is a storage of another cluster, {owner}; use another directory or, if that cluster no \
         longer exists, delete the file `{file}` in it",
        storage.display()
    ))
}

fn read(storage: &Path, cluster: ClusterId) -> Result<Option<String>> {
    match read_file(storage)? {
        Some((owner, _)) if owner != cluster => Err(other_cluster(storage, owner, MARKER_FILE)),
        found => Ok(found.map(|(_, marker)| marker)),
    }
}

fn read_file(storage: &Path) -> Result<Option<(ClusterId, String)>> {
    let path = storage.join(MARKER_FILE);
    let Some(source) = if_found(Source::open(&path))? else { return Ok(None) };
    match parse(&source.read(0..source.bytes.min(FILE_BYTES_MAX))?) {
        Some(found) => Ok(Some(found)),
        None => Err(VolumeError::Refused(format!(
            "`{}` is damaged; restore it from a backup, or delete it and add the storage again",
            path.display()
        ))),
    }
}

fn parse(bytes: &[u8]) -> Option<(ClusterId, String)> {
    let (cluster, marker) = str::from_utf8(bytes).ok()?.trim_end().split_once(' ')?;
    let is_marker = marker.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if !is_marker {
        return None;
    }
    Some((cluster.parse().ok()?, marker.to_owned()))
}
