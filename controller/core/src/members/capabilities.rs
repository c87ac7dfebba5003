//! The capabilities of the software on a node, and which of them a VM needs.
//!
//! An agent reports its capabilities and those of its installed VMM as names. The controller needs to know none of them
//! in advance. A name that begins with [`STATE_PREFIX`] stands for something that the VMM writes into state files, so
//! the memory of a VM that has run on this VMM can be resumed only on a node that reports the same capability. Booting
//! a VM needs no such capability, unless the VM's disks are still being restored from a backup. The requirements of a
//! VM's hardware are in [`crate::vm::hardware::needs`].

use std::collections::BTreeSet;

use bellwether_types::capability::{BACKUPS, CAPTURE, PAUSED_START, STATE_PREFIX};
use bellwether_types::{BootId, NodeId};

use crate::command::{Change, Outcome};
use crate::state::{Node, Place, State, Vm};
use crate::tasks::task::Attempt;

impl Vm {
    /// A capability that the node lacks, but needs in order to resume this VM's memory or to finish its instant
    /// restore. For a running VM, `migrating: false` checks the node as the target of a failover, which boots the VM
    /// and resumes no memory.
    pub(crate) fn lacking_on(&self, node: &Node, migrating: bool) -> Option<&str> {
        if self.resumes(migrating) {
            if let Some(name) = self.needs.iter().find(|name| !node.capabilities.contains(*name)) {
                return Some(name);
            }
            // A paused VM needs the capability `PAUSED_START`. Check it separately, because it is added to `needs` only
            // once the migration has begun.
            let is_paused = self.paused && self.place.runner().is_some();
            if is_paused && !node.capabilities.contains(PAUSED_START) {
                return Some(PAUSED_START);
            }
        }
        // During an instant restore, the node must support such restores. An older VMM would read the disk blocks that
        // are not restored yet as zeros.
        if self.profile.restoring.is_some()
            && let Some(name) = node.lacking_for_restore()
        {
            return Some(name);
        }
        let is_thin = self.has_thin_checkpoint()
            || self.profile.restoring.as_ref().is_some_and(|it| it.is_from_image());
        if is_thin { node.lacking_for_thin() } else { None }
    }

    /// Whether the VM's guest will resume on its next node, instead of booting there.
    pub(crate) fn resumes(&self, migrating: bool) -> bool {
        match self.place {
            Place::Runner(_) => migrating,
            Place::Sealed { .. } => true,
            Place::Stopped | Place::Revoked(_) => false,
        }
    }

    /// Whether an attempt must leave the guest paused. `resumes` says whether it has loaded sealed state.
    pub fn starts_paused(&self, attempt: Attempt, resumes: bool) -> bool {
        (resumes && self.stays_paused()) || (self.paused && self.is_standby(attempt))
    }

    /// Whether the VM was paused when its migration began. The VMM that loads its memory must then not run the guest.
    pub fn stays_paused(&self) -> bool {
        self.paused && self.needs.contains(PAUSED_START)
    }
}

impl Node {
    /// A capability that the node lacks, and needs to run a VM whose disks are being restored.
    pub fn lacking_for_restore(&self) -> Option<&'static str> {
        [CAPTURE, BACKUPS].into_iter().find(|name| !self.capabilities.contains(*name))
    }

    /// Whether `boot_id` is the node's current boot, or the node has not registered yet.
    fn may_be_in(&self, boot_id: BootId) -> bool {
        self.boot_id.is_none_or(|known| known == boot_id)
    }
}

impl State {
    /// The command that records what a node has reported, if that is new and the cluster version allows it.
    pub fn capability_update(
        &self,
        node: NodeId,
        boot_id: BootId,
        capabilities: BTreeSet<String>,
    ) -> Option<Change> {
        let known = self.nodes.get(&node).filter(|node| node.may_be_in(boot_id))?;
        let is_new = known.capabilities != capabilities;
        let change = Change::NoteCapabilities { node, boot_id, capabilities };
        if !is_new || change.min_version() > self.version {
            return None;
        }
        Some(change)
    }

    pub(crate) fn note_capabilities(
        &mut self,
        node: NodeId,
        boot_id: BootId,
        capabilities: BTreeSet<String>,
    ) -> Outcome {
        match self.nodes.get_mut(&node) {
            Some(node) if node.may_be_in(boot_id) && node.capabilities != capabilities => {
                node.capabilities = capabilities;
                Outcome::Done
            }
            _ => Outcome::Unchanged,
        }
    }

    /// Whether a VM cannot migrate because it is paused. The first cluster version cannot migrate paused VMs.
    pub fn is_pinned_by_pause(&self, vm: &Vm) -> bool {
        vm.paused && self.version < crate::version::MAINTENANCE
    }

    pub(crate) fn needs_after_running_on(&self, node: NodeId) -> BTreeSet<String> {
        let all = self.nodes.get(&node).into_iter().flat_map(|node| &node.capabilities);
        all.filter(|name| name.starts_with(STATE_PREFIX)).cloned().collect()
    }
}
