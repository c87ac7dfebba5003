//! VM checkpoints: their records in the replicated state, and when one is complete.
//!
//! ```text
//!   take: being taken --- all files are complete ---> taken <-----------------------------+
//!              \-- any failure: removed                 |                                 |
//!                                                       | restore: the VM is saved        | the disks are
//!                                                       v                                 | reverted
//!                                                   reverting ----------------------------+
//! ```
//!
//! A restore turns the checkpoint into a saved VM: from the commit on, its place is
//! [`Place::Sealed`](crate::Place::Sealed). It resumes like any saved VM, with one extra step: the node that loads its
//! memory first reverts its disks. The node loads the checkpoint's state file under a second name, and only that name
//! is removed afterwards. The memory cannot be discarded until the disks are reverted, because the VM could not boot
//! from them.
//!
//! A restore that ends before any disk was written is undone: the VM is stopped and gets its previous
//! specification back ([`Vm::untouched`]).

pub(crate) mod apply;
pub mod thin;

use std::collections::BTreeSet;

use bellwether_types::vm::Spec;
use bellwether_types::{Processor, StateFileRef, TaskId};

use crate::Actor;
use crate::state::Vm;
use crate::storage::catalog::Finished;

/// The most checkpoints per VM. Each can need as much space as the VM's disks.
pub const CHECKPOINTS_MAX: usize = 16;
const NAME_CHARS_MAX: usize = 64;

/// A checkpoint, or one that is being taken.
#[derive(Clone, PartialEq, Debug)]
pub struct Checkpoint {
    pub name: String,
    /// The task that takes the checkpoint. The checkpoint's files are named with its number.
    pub task: TaskId,
    pub by: Actor,
    /// The checkpoint's contents; `None` until all of its files are complete.
    pub taken: Option<Taken>,
    /// Whether the VM's disks are being reverted to this checkpoint, and so may be partly reverted.
    pub is_coming_back: bool,
    pub is_thin: bool,
}

/// The contents of a complete checkpoint.
#[derive(Clone, PartialEq, Debug)]
pub struct Taken {
    pub at: u64,
    /// The state file with the memory and the devices. Its path is the one that a restore of the checkpoint will load.
    pub file: StateFileRef,
    /// The total size of its files, without thin copies.
    pub bytes: u64,
    /// The VM's specification at that time.
    pub spec: Spec,
    /// The CPU features that the guest had seen when the checkpoint was taken.
    pub shown: Option<Processor>,
    /// The capabilities that a node needs to resume the VM from this checkpoint.
    pub needs: BTreeSet<String>,
    /// The size of each of `spec.disks`, or 0 for one that is not a managed volume. Empty before cluster version 3.
    pub disk_bytes: Vec<u64>,
}

impl Taken {
    /// The sizes that a revert gives the managed disks.
    pub(crate) fn reverted_sizes(&self) -> Finished {
        let sizes = self.spec.disks.iter().zip(&self.disk_bytes);
        let reverted = sizes.filter(|(disk, bytes)| !disk.read_only && **bytes > 0);
        reverted.map(|(disk, bytes)| (disk.path.display().to_string(), *bytes)).collect()
    }
}

/// Why this is not a valid checkpoint name, if it is not.
pub(crate) fn refuse_name(name: &str) -> Option<String> {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
    let is_good = !name.is_empty() && name.len() <= NAME_CHARS_MAX && name.chars().all(is_plain);
    if is_good {
        return None;
    }
    Some(format!(
        "`{name}` is not a valid checkpoint name: use up to {NAME_CHARS_MAX} letters, digits, hyphens, \
         underscores and dots"
    ))
}

impl Vm {
    /// The names of its checkpoints, with and without memory.
    pub fn checkpoint_names(&self) -> impl Iterator<Item = &str> {
        let with_memory = self.checkpoints.iter().map(|it| it.name.as_str());
        with_memory.chain(self.profile.checkpoints.iter().map(|it| it.name.as_str()))
    }

    /// The checkpoint to which its disks must be reverted before it can run.
    pub fn coming_back(&self) -> Option<&Checkpoint> {
        self.checkpoints.iter().find(|checkpoint| checkpoint.is_coming_back)
    }
}
