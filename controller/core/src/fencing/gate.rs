//! Storage fencing: decides which nodes the leader blocks from shared storage, and when it unblocks them.
//!
//! ```text
//!   a node is proven off
//!     --> its storage fence agent: `off`, then `status`
//!           off -----------> the storage has dropped the node's locks, and rejects its writes
//!           anything else -> shown as the reason; retried after a delay
//!   the node is reachable again, and runs no stray VMM --> `on`
//! ```
//!
//! An NFS server keeps a dead client's locks until the NFS lease expires, 90 s by default. Storage fencing only
//! shortens that wait. **It is not a fence proof, and safety does not depend on it**: as always, a VM starts elsewhere
//! only once the locks of its claim are taken there. So none of this is in the replicated state, a new leader asks the
//! fence agent for the status, and a fence agent that answers wrongly only costs time.
//!
//! **A node is never blocked merely because it is unreachable.** A VMM pauses its guest before the NFS lease can
//! expire. If the locks were dropped sooner, the guest could execute in two places, although only one could write. So a
//! host that may be alive is powered off first, even for VMs under the storage arbiter ([`crate::fencing::power`]).

use bellwether_types::NodeId;

use crate::observe::Observed;
use crate::state::{Liveness, Node, State};

/// Whether to block or unblock a node's access to the storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    Shut,
    Open,
}

/// The nodes whose access to the storage must be blocked or unblocked now. Empty on a controller that has never led.
pub fn due(state: &State, observed: &Observed, now: u64) -> Vec<(NodeId, Turn)> {
    let due = observed.gates.iter().filter(|(_, gate)| gate.is_due(now));
    due.filter_map(|(id, _)| Some((*id, wanted(state, observed, *id)?))).collect()
}

/// Whether a node's access to the storage must be blocked or unblocked; `None` if neither. Call this again just before
/// acting, because the node may have returned.
pub fn wanted(state: &State, observed: &Observed, node: NodeId) -> Option<Turn> {
    let gate = observed.gates.get(&node)?;
    let node = state.nodes.get(&node)?;
    let is_proven_off = matches!(node.liveness, Liveness::Fenced { .. });
    if gate.is_off() {
        if may_open(observed, node) {
            return Some(Turn::Open);
        }
    } else if is_proven_off && observed.leader_timing.is_some() {
        return Some(Turn::Shut);
    }
    None
}

/// Whether a node's storage access can be unblocked. The node must be online and run no stray VMM, because another node
/// may have taken over that VMM's VM.
fn may_open(observed: &Observed, node: &Node) -> bool {
    let report = observed.nodes.get(&node.id);
    let has_reported = node.is_online() && report.map(|report| report.boot_id) == node.boot_id;
    has_reported && !observed.surplus().any(|(on, ..)| on == node.id)
}
