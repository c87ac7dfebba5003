//! What the leader has to do next for a replication. It follows from the replicated state alone, so that a new leader
//! continues where the last one stopped.

use bellwether_types::VmId;

use super::Replication;
use crate::State;
use crate::command::Change;

#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "a duty is short-lived")]
pub enum Duty {
    /// Nothing, until the state changes.
    Wait,
    /// Commit this: stop, discard, resume or delete a VM, or end a role whose work is done.
    Commit(Change),
    /// Call `CreateReplica`, and commit `Announced`.
    Announce,
    /// Send points.
    Send,
    /// Continue the switchover if this leader began it, and otherwise commit `AbortSwitchover`.
    Switch,
    /// Call `TakeOwnership`, and commit `Learn`.
    Offer,
    /// Call `DropReplica`, and commit `Remove`.
    Drop,
    /// Restore the backups into the replica's files, and commit `Seeded`.
    Seed,
    /// Run a `PromoteJob`, and commit `Promoted`.
    Promote,
    /// Commit `Install`.
    Install(VmId),
    /// Run a `DemoteJob`, and commit `Left`.
    Demote,
    /// Run a `RemoveReplicaJob`, and commit `Removed`.
    RemoveFiles,
}

pub fn duty(state: &State, replication: &Replication) -> Duty {
    todo!()
}
