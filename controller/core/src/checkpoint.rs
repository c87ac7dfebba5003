//! Checkpoints of VMs: what the cluster knows of them, and which of them count.
//!
//! ```text
//!   take: being taken --- all files are complete ---> taken <-----------------------------+
//!              \-- anything goes wrong: gone            |                                 |
//!                                                       | restore: the VM is saved        | the disks are as
//!                                                       v                                 | they were then
//!                                                 coming back ----------------------------+
//! ```
//!
//! A restore makes a saved VM of the checkpoint: its place is [`Place::Sealed`](crate::Place::Sealed) from the
//! commit on. The way back is that of any saved VM, with one step more: whoever loads its memory first brings
//! its disks back. The file that it loads is a second name of the checkpoint's, which it consumes. Until the
//! disks are back no memory can be given up, because there is nothing that could boot.
//!
//! A restore that ends before any disk was written never was: the VM is stopped, and made of what it
//! was made of before ([`Vm::untouched`]).

use std::collections::BTreeSet;

use bellwether_types::{Processor, StateFileRef, TaskId, VmSpec};

use crate::state::Vm;

/// How many a VM may have: each takes its disks' room again.
pub const CHECKPOINTS_MAX: usize = 16;
const NAME_CHARS_MAX: usize = 64;

/// A checkpoint, or one that is being taken.
#[derive(Clone, PartialEq, Debug)]
pub struct Checkpoint {
    pub name: String,
    /// The task that takes it. Its files have this number.
    pub task: TaskId,
    pub by: String,
    /// None until all its files are complete.
    pub taken: Option<Taken>,
    /// The VM's disks are to become what they were then, and may be half of it.
    pub is_coming_back: bool,
}

/// What there is of a VM at one instant.
#[derive(Clone, PartialEq, Debug)]
pub struct Taken {
    pub at: u64,
    /// Memory and devices, under the name by which a restore knows them.
    pub file: StateFileRef,
    /// What all files take.
    pub bytes: u64,
    /// What the VM was made of.
    pub spec: VmSpec,
    /// What its guest has seen of the processor.
    pub shown: Option<Processor>,
    /// The capabilities that a node needs to resume it.
    pub needs: BTreeSet<String>,
}

/// Why this is no name for a checkpoint.
pub(crate) fn refuse_name(name: &str) -> Option<String> {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
    let is_good = !name.is_empty() && name.len() <= NAME_CHARS_MAX && name.chars().all(is_plain);
    (!is_good).then(|| {
        format!(
            "`{name}` is no name for a checkpoint: give up to {NAME_CHARS_MAX} letters, digits, hyphens, \
             underscores and dots"
        )
    })
}

impl Vm {
    /// The checkpoint to which its disks must be brought back before it can run.
    pub fn coming_back(&self) -> Option<&Checkpoint> {
        self.checkpoints.iter().find(|checkpoint| checkpoint.is_coming_back)
    }
}
