//! The decisions and commits of disaster recovery, in their order (ADR 0043). Calls to other sites, data movers and
//! files are behind [`Site`].
//!
//! | module | job |
//! |---|---|
//! | `duties` | carries out the work that a replication's state requires next |
//! | `sync` | commits what has changed in the other site's reports on the shared replications |
//! | `sending` | the owner site: sends points, and surrenders the VMs in a switchover |
//! | `switch`, `switchover` | the state of a switchover, and its beginning and result |
//! | `replica` | the replica site: receives points, answers a surrender, and fails over |
//! | `automatic` | site leases, and the parts of owner, replica and witness in automatic failover |

mod automatic;
mod duties;
mod replica;
mod sending;
mod switch;
mod switchover;
mod sync;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use automatic::{
    Answer, CLAIMS_MAX, Claim, Timers, answer_claim, has_lease, poll_witness, promise,
    renew_leases, review_replicas, take_over, withhold_grants,
};
use bellwether_core::Outcome;
use bellwether_core::command::Change;
use bellwether_core::dr::{DrChange, Encoded, PeerView, Prepared, ReplicaVm, Replication};
use bellwether_types::{ClusterId, VmId};
pub use duties::{Problems, follow};
pub use replica::{
    Choice, Failover, FailoverSource, add_members, admit_point, check_stream, commit_point,
    is_outdated, other_vms, plan_failover, take_ownership,
};
pub use sending::{Points, await_copying, hand_over, seal, send_points};
pub use switch::{LastSwitch, Member, READY_MS_MAX, Shared, Stage, Switch, switching};
pub use switchover::{
    await_last_attempt, blocker, is_settled, join_pre_copy, overtaken, refusal, stranded,
    switch_over,
};
pub use sync::{Report, Reports, answer_sync, doubt, doubt_if_cut_off, exchange, shared};

use crate::log::{Log, commit};

/// The leader of one site.
pub trait Site: Log {
    /// The per-VM state that a switchover keeps while it sends the VM's memory.
    type Memory: Default;
    /// A guard that keeps the failover mode from changing while it is held.
    type ModeGuard;

    fn problems(&self) -> &Problems;
    fn timers(&self) -> &Timers;
    fn last_switch(&self, own: &Replication) -> Arc<LastSwitch<Self::Memory>>;

    // Calls to the other site, and to the witness.

    async fn create_replica(&self, own: &Replication) -> Result<(), Self::Error>;
    /// Asks the replica site to accept the VMs that are joining the group. Returns the reason if it refuses.
    async fn extend_replica(&self, own: &Replication) -> Result<Option<String>, Self::Error>;
    async fn drop_replica(&self, own: &Replication) -> Result<(), Self::Error>;
    /// Opens a replication stream. The implementation runs [`send_points`]. Meanwhile it waits for a switchover with
    /// [`await_copying`], and then runs [`hand_over`] for each VM.
    async fn stream(&self, own: &Replication) -> Result<DrChange, Self::Error>;
    /// Tells the other site that this site has surrendered the VMs, and returns the other site's answer.
    async fn offer(&self, own: &Replication) -> Result<PeerView, Self::Error>;
    /// Sends requests for leases or votes to the witness site, and returns one answer for each request.
    async fn ask_witness(
        &self,
        witness: ClusterId,
        claims: Vec<Claim>,
    ) -> Result<Vec<Answer>, Self::Error>;

    // Operations on the replica's files.

    async fn seed(&self, own: &Replication) -> Result<(), Self::Error>;
    async fn has_point(&self, own: &Replication) -> bool;
    /// Reverts the replica's files to the recovery point `number`, or to the newest point if `number` is 0. Returns
    /// that point, and the changed-block tracking token of each of its files.
    async fn promote(
        &self,
        own: &Replication,
        number: u64,
    ) -> Result<(Encoded, BTreeMap<String, String>), Self::Error>;
    /// Commits `Install`, which creates the VM at this site. That commit changes the leader's next action for the
    /// replication (its duty), and the caller cancels this call when the duty changes. Any work that follows the commit
    /// must survive that cancellation.
    async fn install(&self, own: &Replication, vm: VmId) -> Result<(), Self::Error>;
    /// Turns the disks of the stopped VMs into a replica, and returns the replica's files.
    async fn demote(&self, own: &Replication) -> Result<BTreeMap<VmId, ReplicaVm>, Self::Error>;
    async fn remove_files(&self, own: &Replication) -> Result<(), Self::Error>;
    /// Returns the reason why this site could not run the VMs from the last point of a switchover, or `None` if it
    /// could.
    fn objection(&self, own: &Replication, prepared: &Prepared) -> Option<String>;
    /// Deletes the state files that came with the last point of a switchover.
    async fn discard_memory(&self, prepared: &Prepared) -> Result<(), Self::Error>;

    async fn keep_mode(&self) -> Self::ModeGuard;
    /// Fails over to the newest point, by committing the change that [`plan_failover`] returns.
    async fn fail_over(&self, own: &Replication, by: &str) -> Result<(), Self::Error>;
}

async fn change<L: Log>(log: &L, change: DrChange) -> Result<Outcome, L::Error> {
    commit(log, Change::Dr(change)).await
}

pub fn find<L: Log>(log: &L, id: &str) -> Result<Replication, L::Error> {
    log.state().find_replication(id).cloned().map_err(L::rejected)
}

/// Marks a group's new VMs as fully joined, now that a committed point includes them. `opened` is the replication as it
/// was when the stream was opened.
async fn note_joined<L: Log>(log: &L, opened: &Replication) -> Result<(), L::Error> {
    let has_joined =
        |now: &Replication| opened.joining.iter().all(|vm| now.joined().any(|it| it == *vm));
    if opened.joining.is_empty() || has_joined(&find(log, &opened.id)?) {
        return Ok(());
    }
    let (id, generation, vms) = (opened.id.clone(), opened.generation, opened.joining.clone());
    change(log, DrChange::Joined { id, generation, vms }).await.map(drop)
}
