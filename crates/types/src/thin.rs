//! Where thin checkpoints keep their copies of disks.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use crate::VmId;
use crate::encryption::{KeyId, checkpoint_name};

/// The extension of a directory of thin copies.
const EXTENSION: &str = "thin";

/// The directory of a VM's thin copies. `storage` is the default storage.
pub fn directory(storage: &Path, vm: VmId) -> PathBuf {
    storage.join(format!("state/{vm}.{EXTENSION}"))
}

/// The file name of a thin copy. `checkpoint` is a task's number if, and only if, the checkpoint has memory.
pub fn name(checkpoint: impl Display, slot: usize, key: Option<KeyId>) -> String {
    format!("disk-{checkpoint}-{}", checkpoint_name(slot, key).trim_start_matches("disk-"))
}

/// Where a stopped VM's thin checkpoint keeps its full copy of the NVRAM disk, below that disk's storage. The name has
/// the task's suffix, as those of the thin copies do, so that a recovery can tell that they belong together.
pub fn nvram_copy(vm_name: &str, task_suffix: &str, key: Option<KeyId>) -> String {
    let file = format!("snapshots/{vm_name}-{task_suffix}");
    match key {
        Some(key) => key.name(&file),
        None => format!("{file}.raw"),
    }
}

/// The task that has taken the checkpoint with memory to which a file belongs.
pub fn task_of(name: &str) -> Option<u64> {
    name.strip_prefix("disk-")?.split_once('-')?.0.parse().ok()
}

pub fn is_thin(copy: impl AsRef<Path>) -> bool {
    copy.as_ref().parent().and_then(Path::extension).is_some_and(|it| it == EXTENSION)
}
