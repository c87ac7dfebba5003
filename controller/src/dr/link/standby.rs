//! The replica's part in automatic failover: it promises the owner a lease, and fails over once the witness has voted
//! for it. The rules are in [`bellwether_core::dr::witness`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::Node;
use bellwether_core::command::Change;
use bellwether_core::dr::witness::{LEASE_MS, Standby};
use bellwether_core::dr::{DrChange, PeerView, Replication, ReplicationId, Role};
use bellwether_proto::v1;
use bellwether_types::ClusterId;
use tokio::task::{AbortHandle, JoinSet};
use tonic::Status;

use super::lease::{self, ask, claim, witnessed};
use super::{every_second, timers};
use crate::base::commit::until;
use crate::base::controller::Controller;
use crate::dr::link::Links;
use crate::dr::{Problems, find, incoming};
use crate::tasks::Progress;

/// Uses the record of the replication's generation, which begins when this leader first sees that generation.
fn with<T>(
    controller: &Controller,
    term: u64,
    own: &Replication,
    action: impl FnOnce(&mut Standby, u64) -> T,
) -> Result<T, Status> {
    let (mut timers, now) = (timers(controller, term)?, controller.clock.now_ms());
    let new = (own.generation, Standby::new(now));
    let known = timers.standbys.entry(own.id.clone()).or_insert(new);
    if known.0 < own.generation {
        *known = new;
    }
    match known.0 == own.generation {
        true => Ok(action(&mut known.1, now)),
        false => Err(Status::aborted("the replication has just changed its owner; retry")),
    }
}

/// For how long this site will not fail over by itself. It also promises in manual mode, so that the owner has a lease
/// at the moment when it changes the mode.
pub(super) fn promise(
    controller: &Controller,
    term: u64,
    own: &Replication,
) -> Result<u64, Status> {
    match own.role {
        Role::Replica | Role::Leaving { .. } | Role::Removing { keeps_vms: false } => {
            with(controller, term, own, Standby::promise)
        }
        _ => Ok(0),
    }
}

fn is_standing_by(own: &Replication) -> bool {
    own.role == Role::Replica && own.automatic.is_some() && !own.is_paused
}

pub(super) async fn keep(controller: Arc<Controller>, term: u64) {
    let mut tasks = JoinSet::new();
    let mut polls = BTreeMap::<ClusterId, AbortHandle>::new();
    let mut failovers = BTreeMap::<ReplicationId, AbortHandle>::new();
    let mut tick = every_second();
    loop {
        tick.tick().await;
        while tasks.try_join_next().is_some() {}
        polls.retain(|_, task| !task.is_finished());
        failovers.retain(|_, task| !task.is_finished());
        let (now, state) = (controller.clock.now_ms(), controller.state());
        if let Ok(mut timers) = timers(&controller, term) {
            timers.leases.retain(|id, _| state.dr.replications.contains_key(id));
            timers.standbys.retain(|id, _| state.dr.replications.contains_key(id));
        }
        let mut witnesses = BTreeSet::new();
        for own in state.dr.replications.values().filter(|own| own.role == Role::Replica) {
            // The other site starts its timer for the next generation only when it learns of it, which is later than
            // now. So VMs that arrive here can start without a round trip for a lease.
            lease::extend(&controller, term, (&own.id, own.next_generation()), now, LEASE_MS);
            witnesses.extend(own.automatic.map(|mode| mode.witness));
            let fenced_at = with(&controller, term, own, |standby, _| standby.fenced_at(0));
            if matches!(fenced_at, Ok(Some(_))) {
                failovers.entry(own.id.clone()).or_insert_with(|| {
                    tasks.spawn(take_over(Arc::clone(&controller), term, own.clone()))
                });
            }
        }
        for witness in witnesses {
            let polling = || tasks.spawn(poll(Arc::clone(&controller), term, witness));
            polls.entry(witness).or_insert_with(polling);
        }
    }
}

/// Asks for the next generation where the owner is silent. For the others it only asks what the witness has committed,
/// because an earlier leader may have got a vote.
async fn poll(controller: Arc<Controller>, term: u64, witness: ClusterId) {
    let replicas = witnessed(&controller, witness, is_standing_by);
    let claim_for = |own: &Replication, takeover| {
        claim(own, if takeover { own.next_generation() } else { 0 }, takeover)
    };
    let mut claims = Vec::new();
    for own in &replicas {
        let is_silent = with(&controller, term, own, |standby, now| standby.is_owner_silent(now));
        // A vote that this site cannot use would only take the witness away from the owner.
        let takeover = is_silent.unwrap_or(false) && can_fail_over(&controller, own).await;
        claims.push(claim_for(own, takeover));
    }
    if claims.is_empty() {
        return;
    }
    let Ok(answers) = ask(&controller, witness, claims).await else { return };
    for (own, answer) in replicas.iter().zip(answers) {
        // Only this site can own that generation. A higher one is the other site's, and `Sync` will bring it.
        if answer.generation == own.next_generation() {
            let _outdated = with(&controller, term, own, Standby::note_vote);
        }
    }
}

/// A new leader has received no point yet, and has to look at the journal.
async fn can_fail_over(controller: &Arc<Controller>, own: &Replication) -> bool {
    let has_node = controller.state().nodes.values().any(Node::is_online);
    let now = controller.clock.now_ms();
    let is_suspended = controller.state().site_failover_suspended(own, now);
    has_node
        && !is_suspended
        && (incoming::status(controller, &own.id).has_point
            || incoming::point(controller, own, &v1::PointChoice::default()).await.is_ok())
}

async fn take_over(controller: Arc<Controller>, term: u64, own: Replication) {
    tracing::warn!(replication = own.name, "the witness has voted for a failover to this site");
    let Err(status) = wait_and_fail_over(&controller, term, &own).await else { return };
    let problem = format!("automatic failover has failed: {}", status.message());
    controller.part::<Problems>().note(&own.id, &problem);
    // This changes nothing. Once it is committed, no `Failover` with an unknown outcome can follow a new promise.
    let barrier =
        DrChange::Learn { id: own.id.clone(), view: PeerView::default(), is_fresh: false };
    if controller.propose(Change::Dr(barrier)).await.is_ok() {
        let _outdated = with(&controller, term, &own, |standby, _| standby.give_up());
    }
}

async fn wait_and_fail_over(
    controller: &Arc<Controller>,
    term: u64,
    own: &Replication,
) -> Result<(), Status> {
    let cancelled = || Status::aborted("the replication was paused or made manual meanwhile");
    let fence_ms = own.automatic.ok_or_else(cancelled)?.fence_ms;
    let wait_ms = with(controller, term, own, |standby, now| {
        standby.fenced_at(fence_ms).map(|at| at.saturating_sub(now))
    })?;
    tokio::time::sleep(Duration::from_millis(wait_ms.ok_or_else(cancelled)?)).await;
    let _mode_stays = controller.part::<Links>().mode.read().await;
    let current = find(controller, &own.id)?;
    if current.generation != own.generation {
        return Ok(());
    }
    if !is_standing_by(&current) || current.automatic != own.automatic {
        return Err(cancelled());
    }
    // From the commit on, the duties of the replication start the VMs.
    let committed = until(controller, |state| {
        let now = state.dr.replications.get(&own.id);
        now.is_none_or(|now| now.generation != own.generation).then_some(())
    });
    tokio::select! {
        result = committed => result,
        result = fail_over(controller, &current) => result,
    }
}

async fn fail_over(controller: &Arc<Controller>, own: &Replication) -> Result<(), Status> {
    let witness = own.automatic.map(|mode| controller.state().site_name(mode.witness));
    let by = format!("the witness {}", witness.unwrap_or_default());
    let point = Some(v1::PointChoice { name: own.id.clone(), ..<_>::default() });
    let request = v1::FailoverRequest { point, ..<_>::default() };
    incoming::failover(controller, own, &request, (&by, None), &Progress::default()).await.map(drop)
}
