//! The migrations that the cluster has yet to make: returns after a drain, and members of a hard affinity group that
//! follow another one.
//!
//! ```text
//!   the cluster moves a VM          the node is resumed            the VM runs there
//!   off a cordoned node --> origin ---------------------> due ------------------------> forgotten
//!                             |                            |  \
//!                             |   an operator moves or     |   \--> given up, with the reason
//!                             +-> stops the VM: forgotten <+
//! ```
//!
//! A VM that is drained twice has two origins. It returns to the first one that is resumed, and from there to an
//! earlier one when that is resumed too.

pub(crate) mod apply;

use std::collections::BTreeMap;

use bellwether_types::{NodeId, VmId, VmPatch};

use super::affinity::Groups;
use super::policy::PolicyPatch;
use crate::saga::direct::Via;
use crate::state::State;
use crate::tasks::task::TaskRequest;
use crate::vm::hardware::HardwareChange;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Placement {
    /// The nodes that each VM was drained from, the earliest first.
    pub origins: BTreeMap<VmId, Vec<Origin>>,
    /// The returns that were given up. Each is kept until the node is drained again or the VM is deleted.
    pub not_returned: Vec<NotReturned>,
    /// When a drained node was last resumed, or a VM last returned to its node. 0 if no VM has a node to return to.
    pub progress_at: u64,
    pub followers: BTreeMap<VmId, Follower>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Origin {
    pub node: NodeId,
    /// The number of failed migrations back to this node.
    pub failures: u32,
    /// Whether the node was resumed by its host's boot, and not by an operator. Such a return waits while failover is
    /// suspended.
    pub is_automatic: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NotReturned {
    pub node: NodeId,
    pub vm: VmId,
    pub why: String,
}

/// A VM that must migrate to the node to which another member of its hard affinity group has moved. Capacity for the VM
/// is reserved on that node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Follower {
    pub leader: VmId,
    pub node: NodeId,
    /// When a migration of the group to `node` last made progress: that of the VM `leader`, which moved first, or that
    /// of another follower.
    pub since: u64,
    /// How many of this VM's migrations to `node` have failed.
    pub failures: u32,
}

#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "commands are few and short-lived")]
pub enum PlacementChange {
    SetPolicy(PolicyPatch),
    /// Ends a node's drain or maintenance. `return_vms` overrides `Policy::return_after_drain`.
    Resume {
        node: NodeId,
        return_vms: bool,
    },
    /// Abandons the VM's return to the node, or its attempt to follow its affinity group there.
    GiveUp {
        vm: VmId,
        node: NodeId,
        why: String,
    },
    /// Like `Change::Reconfigure`, or like `Change::ReconfigureNow` if `plug` is set, but also sets the VM's affinity
    /// groups.
    Reconfigure {
        vm: VmId,
        affinity: Groups,
        name: Option<String>,
        patch: VmPatch,
        hardware: Vec<HardwareChange>,
        plug: Option<TaskRequest>,
    },
    /// Like `Change::BeginTask` for a migration, but `via` overrides `Policy::migrate_via`.
    Migrate {
        request: TaskRequest,
        via: Via,
    },
}

impl PlacementChange {
    pub(crate) fn vm(&self) -> Option<VmId> {
        match self {
            Self::Reconfigure { vm, .. } => Some(*vm),
            Self::Migrate { request, .. } => Some(request.vm),
            Self::SetPolicy(_) | Self::Resume { .. } | Self::GiveUp { .. } => None,
        }
    }
}

impl State {
    /// The drained VMs that are still to come back to a node, now or when it is resumed.
    pub fn returning_to(&self, node: NodeId) -> Vec<VmId> {
        let origins = self.placement.origins.iter();
        let from_there = origins.filter(|(_, origins)| origins.iter().any(|it| it.node == node));
        from_there.map(|(vm, _)| *vm).collect()
    }

    /// The VMs that the cluster has given up migrating back to this node after the node's last drain, each with the
    /// reason.
    pub fn not_returned(&self, node: NodeId) -> Vec<(VmId, String)> {
        let of_node = self.placement.not_returned.iter().filter(|it| it.node == node);
        of_node.map(|it| (it.vm, it.why.clone())).collect()
    }

    pub(crate) fn is_return_automatic(&self, vm: VmId, node: NodeId) -> bool {
        let mut origins = self.placement.origins.get(&vm).into_iter().flatten();
        origins.any(|origin| origin.node == node && origin.is_automatic)
    }

    /// The resumed node that a VM is to return to now.
    pub fn return_due(&self, vm: VmId) -> Option<NodeId> {
        let is_resumed = |node: &NodeId| self.nodes.get(node).is_some_and(|node| !node.cordoned);
        self.placement.origins.get(&vm)?.iter().map(|origin| origin.node).find(is_resumed)
    }
}
