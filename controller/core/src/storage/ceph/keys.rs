//! Decides which of Ceph's keys each host gets, and which are revoked.
//!
//! Each host has its own key for its agent and its mount. That never changes, because the kernel's client cannot take
//! a new one. Ceph's tools read `client.admin` at each start, so that key is shared, and changes with each revocation.
//! Both are stored only in Ceph, so an old replicated state cannot bring back a wrong one.

use std::collections::BTreeSet;

use bellwether_types::capability::{CEPH_HOST_KEY, MANAGED_CEPH};
use bellwether_types::ceph::{SECRET_BYTES, SHARED_MOUNT_USER, host_user, node_of};
use bellwether_types::{MemberRole, NodeId};

use super::ManagedCeph;
use super::snapshot::{Reports, Snapshot};
use crate::command::Rejection;
use crate::state::State;
use crate::version;

#[derive(Default, PartialEq, Eq, Debug)]
pub struct KeyChanges {
    /// The nodes that need a key.
    pub add: Vec<NodeId>,
    /// The users to remove, after the administrator's key has been changed.
    pub revoke: Vec<String>,
}

/// Whether a node's agent knows only the keys with which Ceph was created.
pub fn needs_shared_keys(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|it| {
        it.capabilities.contains(MANAGED_CEPH) && !it.capabilities.contains(CEPH_HOST_KEY)
    })
}

/// Refuses a joining agent that cannot use a key of its own. It would need the shared keys, which may be revoked
/// already, and no key is revoked while it is a node. `supported` is the highest cluster version of its release.
pub fn check_joining_agent(state: &State, name: &str, supported: u32) -> Result<(), Rejection> {
    let has_host_keys = state.ceph.is_some() && state.version >= version::CEPH_HOST_KEYS;
    if !has_host_keys || supported >= version::CEPH_HOST_KEYS {
        return Ok(());
    }
    Err(Rejection::conflict(format!(
        "{name} is too old for this cluster's managed Ceph, in which each host has its own key; upgrade it to \
         release 0.4 or later, and join with the same token"
    )))
}

/// Keys are added through the agent of any monitor, so all of those must be able to.
fn can_add_keys(state: &State, ceph: &ManagedCeph) -> bool {
    state.version >= version::CEPH_HOST_KEYS
        && !ceph.hosts.iter().any(|it| it.is_monitor && needs_shared_keys(state, it.node))
}

/// The part that a node gets of the keys with which Ceph was created. The monitors' key is the first.
pub fn initial_keys_for<'a>(state: &State, ceph: &'a ManagedCeph, node: NodeId) -> &'a [u8] {
    let is_monitor = ceph.hosts.iter().any(|it| it.node == node && it.is_monitor);
    if !can_add_keys(state, ceph) || needs_shared_keys(state, node) || (is_monitor && ceph.is_new) {
        return &ceph.keys.0;
    }
    if !is_monitor {
        return &[];
    }
    ceph.keys.0.get(..SECRET_BYTES).unwrap_or_default()
}

/// `users` are the names of all keys that Ceph has.
pub fn key_changes(
    state: &State,
    reports: &Reports,
    seen: &Snapshot,
    users: &BTreeSet<String>,
) -> KeyChanges {
    let mut changes = KeyChanges::default();
    if !state.ceph.as_ref().is_some_and(|it| can_add_keys(state, it)) {
        return changes;
    }
    for node in state.nodes.keys() {
        if !users.contains(&host_user(*node)) {
            changes.add.push(*node);
        }
    }
    // An agent that is connected as the administrator would lose Ceph, and the leader needs those of the monitors.
    let has_own_key = |node: &NodeId| reports.get(node).is_some_and(|it| it.has_own_key);
    if state.nodes.keys().any(|it| needs_shared_keys(state, *it))
        || !seen.quorum.iter().all(has_own_key)
    {
        return changes;
    }
    // A node that does not report may still run VMs on an old mount.
    let is_shared_unused =
        state.nodes.keys().all(|node| reports.get(node).is_some_and(|it| it.has_left_shared_key));
    for user in users {
        if is_of_removed_host(state, seen, user) || (user == SHARED_MOUNT_USER && is_shared_unused)
        {
            changes.revoke.push(user.clone());
        }
    }
    changes
}

/// A node that the state merely lacks, as after a recovery, keeps its keys.
fn is_of_removed_host(state: &State, seen: &Snapshot, user: &str) -> bool {
    let Some(("client" | "mgr" | "mds", host)) = user.split_once('.') else { return false };
    let Some(node) = node_of(host) else { return false };
    state.removed.contains(&(MemberRole::Agent, node.0))
        && !seen.monitors.contains(&node)
        && seen.osds.iter().all(|it| it.node != Some(node))
}
