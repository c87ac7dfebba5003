//! The replica site's side of a replication: it receives points and new VMs, answers a surrender, and fails over.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_core::State;
use bellwether_core::dr::{DrChange, Encoded, Prepared, ReplicaVm, Replication, Role};
use bellwether_core::version::BY_ID;
use bellwether_core::vm::profile::Quarantine;
use bellwether_types::VmId;

use super::{Site, change, find, note_joined};
use crate::log::Cause::{Aborted, Invalid, Refused};
use crate::log::Log;

/// Checks that this site accepts a stream from the owner of generation `theirs`.
pub fn check_stream<L: Log>(own: &Replication, theirs: u64) -> Result<(), L::Error> {
    let ours = own.generation;
    let not_yet = |why: &str| Err(Aborted.of::<L>(format!("the recovery site {why}")));
    match own.role {
        _ if theirs < ours => Err(Refused.of::<L>(format!(
            "generation {theirs} has ended, and the other site has generation {ours}"
        ))),
        _ if theirs > ours => not_yet("has not learned of the new owner yet"),
        Role::Leaving { .. } => not_yet("is still stopping its VMs and making them a replica"),
        Role::Replica if !own.seed_repository.is_empty() => {
            not_yet("is still restoring the backups from which the first copy starts")
        }
        Role::Replica => Ok(()),
        _ => Err(Refused.of::<L>("the other site does not hold a replica")),
    }
}

fn is_replica(own: &Replication, generation: u64) -> bool {
    own.role == Role::Replica && own.generation == generation
}

/// Whether a stream has to end, because the replica's role or VMs have changed. `opened` is the replication as it was
/// when the stream was opened.
pub fn is_outdated(state: &State, opened: &Replication) -> bool {
    let is_same = |now: &Replication| {
        is_replica(now, opened.generation) && now.vms.keys().eq(opened.vms.keys())
    };
    !state.dr.replications.get(&opened.id).is_some_and(is_same)
}

pub fn other_vms<L: Log>() -> L::Error {
    Invalid.of::<L>("these are not the VMs of the replication; disable it, and enable it again")
}

/// Checks that the replica may store a point of the VMs in `sent`, and returns the replication's current record. Call
/// this before writing the point. `attempt` is the switchover attempt if the point is a final point, and otherwise 0.
pub async fn admit_point<S: Site>(
    site: &S,
    opened: &Replication,
    sent: &BTreeSet<VmId>,
    attempt: u64,
) -> Result<Replication, S::Error> {
    // If the point lacks a VM that is still joining the group, the owner site has withdrawn that VM. Remove it from the
    // replica too.
    let vms = &opened.joining - sent;
    if !vms.is_empty() {
        let (id, generation) = (opened.id.clone(), opened.generation);
        let why = "the owner does not replicate it".into();
        change(site, DrChange::Withdraw { id, generation, vms, why }).await?;
        return Err(Aborted.of::<S>("the replica's VMs have changed"));
    }
    if !sent.iter().eq(opened.vms.keys()) {
        return Err(other_vms::<S>());
    }
    let own = find(site, &opened.id)?;
    // This point overwrites the final point of an earlier switchover attempt. Refuse that attempt, so that its saved
    // memory is never resumed on the newer disks.
    let overwritten = own.prepared.as_ref().map(|it| it.attempt);
    if let Some(last) = overwritten.filter(|last| *last != attempt && !has_refused(&own, *last)) {
        answer(site, &own, last, Some("the owner has continued to replicate".into())).await?;
    }
    Ok(own)
}

/// Records that the replica has received a point. Call this after the point is durable, and before acknowledging it to
/// the owner site. `encode` is called only for the last point of a switchover, for which `attempt` is not 0.
pub async fn commit_point<L: Log>(
    log: &L,
    opened: &Replication,
    attempt: u64,
    encode: impl FnOnce() -> Result<Encoded, L::Error>,
) -> Result<(), L::Error> {
    note_joined(log, opened).await?;
    if attempt != 0 {
        let (id, generation) = (opened.id.clone(), opened.generation);
        let prepared = Prepared { attempt, point: encode()? };
        change(log, DrChange::Prepare { id, generation, prepared }).await?;
        log.failpoint("dr.arrival.prepared").await;
    }
    Ok(())
}

/// Calls `new_members`, and adds the resulting VMs to the replica. The owner site treats a refusal as proof that this
/// site will never start these VMs. So if this site may already have failed over with them, the error is [`Aborted`]
/// instead of a refusal.
pub async fn add_members<L: Log>(
    log: &L,
    own: &Replication,
    generation: u64,
    new_members: impl FnOnce() -> Result<BTreeMap<VmId, ReplicaVm>, L::Error>,
) -> Result<(), L::Error> {
    let moved = || Aborted.of::<L>("it does not hold the replica of this generation");
    if !is_replica(own, generation) {
        return Err(moved());
    }
    let vms = new_members()?;
    if vms.is_empty() {
        return Ok(());
    }
    let added = change(log, DrChange::AddVms { id: own.id.clone(), generation, vms }).await;
    if is_replica(&find(log, &own.id)?, generation) { added.map(drop) } else { Err(moved()) }
}

/// Accepts or refuses the other site's surrender of the VMs. The decision is final. Returns the updated replication,
/// from which the caller builds the reply to that site.
pub async fn take_ownership<S: Site>(
    site: &S,
    own: &Replication,
    generation: u64,
    attempt: u64,
) -> Result<Replication, S::Error> {
    if generation > own.generation {
        return Err(Aborted.of::<S>("the other site has not learned of this generation yet"));
    }
    if generation == own.generation {
        let objection = prepared(own, attempt).and_then(|it| site.objection(own, it));
        answer(site, own, attempt, objection).await?;
        site.failpoint("dr.arrival.accepted").await;
    }
    find(site, &own.id)
}

fn prepared(own: &Replication, attempt: u64) -> Option<&Prepared> {
    own.prepared.as_ref().filter(|it| it.attempt == attempt)
}

fn has_refused(own: &Replication, attempt: u64) -> bool {
    own.refused.as_ref().is_some_and(|(last, _)| *last >= attempt)
}

/// Commits `Accept`, the change that records whether this site accepts or refuses a surrender. After a refusal, the
/// state files that came with the switchover attempt are deleted.
async fn answer<S: Site>(
    site: &S,
    own: &Replication,
    attempt: u64,
    objection: Option<String>,
) -> Result<(), S::Error> {
    let (id, generation) = (own.id.clone(), own.generation);
    change(site, DrChange::Accept { id, generation, attempt, objection }).await?;
    let now = find(site, &own.id)?;
    let is_refused = now.generation == generation && has_refused(&now, attempt);
    match prepared(own, attempt) {
        Some(prepared) if is_refused => site.discard_memory(prepared).await,
        _ => Ok(()),
    }
}

/// The options of a failover.
#[derive(Clone, Copy)]
pub struct Choice<'a> {
    /// Whether the request names a point instead of taking the newest.
    pub has_point: bool,
    pub start: bool,
    pub by: &'a str,
}

/// Where the disks of a failover come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailoverSource {
    Point,
    /// This site's own disks: it surrendered the VMs in a switchover, and now takes them back.
    OwnDisks,
    /// No disks are needed, because this site already owns the VMs.
    None,
}

pub struct Failover {
    pub source: FailoverSource,
    pub change: Option<DrChange>,
    /// The generation in which this site takes the VMs over. The caller must wait for them to arrive. `None` if
    /// there is nothing to wait for.
    pub awaited: Option<u64>,
}

/// Decides how to fail over a replication, whose role must not be `Leaving`. `read_point` is awaited only if the
/// failover needs a recovery point. That future yields the point's number, and the quarantines of VMs that began after
/// the point.
pub async fn plan_failover<S: Site>(
    site: &S,
    own: &Replication,
    choice: Choice<'_>,
    read_point: impl Future<Output = Result<(u64, BTreeMap<VmId, Quarantine>), S::Error>>,
) -> Result<Failover, S::Error> {
    let Replication { id, name, generation, .. } = own;
    let arrives = matches!(own.role, Role::Arriving { .. });
    // If an earlier failover is stuck because its recovery point could not be restored, this one may choose another
    // point.
    let is_stuck =
        matches!(own.role, Role::Arriving { point: None, .. }) && site.problems().of(id).is_some();
    let (source, (number, quarantines)) = match &own.role {
        role if *role == Role::Replica || is_stuck => (FailoverSource::Point, read_point.await?),
        Role::Surrendered { .. } if !choice.has_point => (FailoverSource::OwnDisks, <_>::default()),
        _ if own.owns() => {
            let awaited = if arrives { Some(*generation) } else { None };
            return Ok(Failover { source: FailoverSource::None, change: None, awaited });
        }
        _ => {
            return Err(Refused.of::<S>(format!(
                "this site holds no recovery points of {name}; see `bell replication status {name}`"
            )));
        }
    };
    let names_vms = choice.has_point && site.state().version >= BY_ID;
    let change = DrChange::Failover {
        id: id.clone(),
        generation: *generation,
        // If no point was chosen, use the newest, including any that is committed in the meantime.
        number: if choice.has_point { number } else { 0 },
        start: choice.start,
        by: choice.by.into(),
        quarantines,
        vms: if names_vms { own.vms.keys().copied().collect() } else { Default::default() },
    };
    let awaited = if is_stuck { *generation } else { own.next_generation() };
    Ok(Failover { source, change: Some(change), awaited: Some(awaited) })
}
