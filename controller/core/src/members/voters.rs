//! The leader's view of the voting controllers: which hosts can be powered off without losing quorum.
//!
//! A host that has lost only its agent may still run a controller. If it were powered off while other controllers are
//! down, nothing could be committed: its VMs would be dead and could not be restarted anywhere.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::NodeId;

use crate::observe::Observed;
use crate::state::{Member, State};

/// Whether each voting controller was reachable recently, by controller ID. Kept only in the leader's memory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Voters(pub BTreeMap<u64, bool>);

impl Voters {
    /// The quorum that would remain without these controllers.
    pub fn without(&self, gone: &BTreeSet<u64>) -> Quorum {
        let left =
            self.0.iter().filter(|(id, is_reachable)| **is_reachable && !gone.contains(id)).count();
        Quorum { left, voters: self.0.len() }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quorum {
    /// How many voters are reachable, not counting those passed to [`Voters::without`].
    pub left: usize,
    pub voters: usize,
}

impl Quorum {
    pub const fn is_kept(self) -> bool {
        self.left * 2 > self.voters
    }

    /// Whether it would be kept without one more voter.
    pub const fn survives_a_loss(self) -> bool {
        Self { left: self.left.saturating_sub(1), voters: self.voters }.is_kept()
    }
}

/// The controller on a node's host, matched by name or else by address.
pub fn controller_on(state: &State, node: NodeId) -> Option<&Member> {
    let node = state.nodes.get(&node)?;
    let mut members = state.controllers.values();
    let twin = members.clone().find(|member| member.name == node.name);
    twin.or_else(|| members.find(|member| member.address == node.address))
}

/// The ID of the controller on a node's host, if it is a voter.
pub(crate) fn voter_on(state: &State, observed: &Observed, node: NodeId) -> Option<u64> {
    let member = controller_on(state, node)?;
    if !observed.voters.0.contains_key(&member.id) {
        return None;
    }
    Some(member.id)
}

/// Whether this host's controller is needed for quorum, given the other hosts that are being powered off.
pub(crate) fn need(state: &State, observed: &Observed, node: NodeId) -> bool {
    let Some(own) = voter_on(state, observed, node) else { return false };
    let going = observed.fence_devices.iter().filter(|(_, switch)| switch.is_switching);
    let going = going.filter_map(|(id, _)| voter_on(state, observed, *id));
    !observed.voters.without(&going.chain([own]).collect()).is_kept()
}
