//! Automatic failover. The owner site grants leases to its VMs only while it holds a *site lease*. It gets that lease
//! from the witness site, or from the replica site as a promise not to fail over. The replica site fails over once the
//! witness has voted for it. The rules are in [`bellwether_core::dr::witness`].
//!
//! Every `term` argument must be a leadership term that a quorum has confirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::dr::witness::{
    Grants, LEASE_MS, SiteLease, Standby, WitnessDecision, is_between,
};
use bellwether_core::dr::{DrChange, PeerView, Replication, ReplicationId, Role, Vote};
use bellwether_core::{Node, State};
use bellwether_types::{ClusterId, Epoch, VmId};
use parking_lot::{Mutex, MutexGuard};

use super::{Site, change, find};
use crate::log::Cause::{Aborted, NotStarted};
use crate::log::{Log, first, until_true};

/// The most lease requests or queries ([`Claim`]) in one call to a witness site. It is also the most replications that
/// a witness records for one site.
pub const CLAIMS_MAX: usize = 4_096;

/// A site's request to a witness. Generation 0 only queries the witness's vote.
#[derive(Clone, Debug)]
pub struct Claim {
    pub id: ReplicationId,
    pub generation: u64,
    pub peer: ClusterId,
    pub is_takeover: bool,
}

impl Claim {
    pub fn of(own: &Replication, generation: u64) -> Self {
        Self { id: own.id.clone(), generation, peer: own.peer, is_takeover: false }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Answer {
    /// The generation that the witness has voted for.
    pub generation: u64,
    pub lease_ms: u64,
}

/// The timers of automatic failover. They are valid for one leadership term only.
#[derive(Default)]
pub struct Timers(Mutex<OfTerm>);

#[derive(Default)]
struct OfTerm {
    term: u64,
    since: u64,
    leases: BTreeMap<ReplicationId, SiteLease>,
    /// For each replica at this site, its generation and the timers that decide when it may fail over.
    standbys: BTreeMap<ReplicationId, (u64, Standby)>,
    grants: BTreeMap<ReplicationId, Grants>,
}

impl Timers {
    fn of<L: Log>(&self, log: &L, term: u64) -> Result<MutexGuard<'_, OfTerm>, L::Error> {
        let mut timers = self.0.lock();
        if term > timers.term {
            *timers = OfTerm { term, since: log.now_ms(), ..OfTerm::default() };
        }
        if term < timers.term {
            return Err(NotStarted.of::<L>("the leader has just changed"));
        }
        Ok(timers)
    }
}

/// The replications that have this witness and pass `test`.
fn witnessed(
    state: &State,
    witness: ClusterId,
    test: fn(&Replication) -> bool,
) -> Vec<Replication> {
    let all = state.dr.replications.values();
    all.filter(|it| it.automatic.is_some_and(|mode| mode.witness == witness) && test(it))
        .cloned()
        .collect()
}

fn by_witness(state: &State, witness: ClusterId) -> String {
    format!("the witness {}", state.site_name(witness))
}

// --- the owner ---

/// Extends the site lease, which allows the owner site to run the VMs, for one generation of a replication. The lease
/// is counted from `asked_at`, the time at which it was requested.
pub(super) fn extend_lease<S: Site>(
    site: &S,
    term: u64,
    id: &str,
    generation: u64,
    asked_at: u64,
    lease_ms: u64,
) {
    if let Ok(mut timers) = site.timers().of(site, term) {
        timers.leases.entry(id.to_owned()).or_default().extend(generation, asked_at, lease_ms);
    }
}

pub fn has_lease<S: Site>(site: &S, term: u64, own: &Replication) -> bool {
    site.timers().of(site, term).is_ok_and(|timers| {
        timers.leases.get(&own.id).is_some_and(|it| it.lasts(own.generation, site.now_ms()))
    })
}

/// Removes from `grants` (the VM leases to renew) each VM for which this site no longer holds a site lease. The VMMs
/// then pause those VMs.
pub fn withhold_grants<S: Site>(site: &S, term: u64, grants: &mut Vec<(VmId, Epoch)>) {
    let state = site.state();
    grants.retain(|(vm, _)| {
        state.replication_of(*vm).is_none_or(|own| {
            own.automatic.is_none()
                || own.role == (Role::Removing { keeps_vms: true })
                || has_lease(site, term, own)
        })
    });
}

/// Renews the leases from one witness. It is called every second.
pub async fn renew_leases<S: Site>(site: &S, term: u64, witness: ClusterId) {
    // Also renew the leases of surrendered replications, because the other site may still refuse the surrender.
    let may_run = |it: &Replication| it.owns() || matches!(it.role, Role::Surrendered { .. });
    let owned = witnessed(&site.state(), witness, may_run);
    if owned.is_empty() {
        return;
    }
    let claims = owned.iter().map(|it| Claim::of(it, it.generation)).collect();
    let asked_at = site.now_ms();
    let Ok(answers) = site.ask_witness(witness, claims).await else { return };
    for (own, answer) in owned.into_iter().zip(answers) {
        // A higher generation in the answer means only that the witness has voted for the other site. This site remains
        // the owner until the other site has really taken the VMs.
        if answer.generation != own.generation || answer.lease_ms == 0 {
            continue;
        }
        extend_lease(site, term, &own.id, own.generation, asked_at, answer.lease_ms);
        if own.is_unconfirmed {
            let confirm = DrChange::Confirm { id: own.id, by: by_witness(&site.state(), witness) };
            let _repeated_next_time = change(site, confirm).await;
        }
    }
}

// --- the replica ---

/// Calls a closure with the replica's failover timers (`Standby`) for the replication's current generation. They are
/// created when this leader first sees that generation.
fn with_standby<S: Site, T>(
    site: &S,
    term: u64,
    own: &Replication,
    action: impl FnOnce(&mut Standby, u64) -> T,
) -> Result<T, S::Error> {
    let (mut timers, now) = (site.timers().of(site, term)?, site.now_ms());
    let new = (own.generation, Standby::new(now));
    let known = timers.standbys.entry(own.id.clone()).or_insert(new);
    if known.0 < own.generation {
        *known = new;
    }
    if known.0 > own.generation {
        return Err(Aborted.of::<S>("the replication has just changed its owner; retry"));
    }
    Ok(action(&mut known.1, now))
}

/// Promises the owner site not to fail over automatically, and returns the promise's duration. The promise serves as
/// that site's lease. It is also made in manual mode, so that the owner site already has a lease when it switches to
/// automatic mode.
pub fn promise<S: Site>(site: &S, term: u64, own: &Replication) -> Result<u64, S::Error> {
    match own.role {
        Role::Replica | Role::Leaving { .. } | Role::Removing { keeps_vms: false } => {
            with_standby(site, term, own, Standby::promise)
        }
        _ => Ok(0),
    }
}

/// An owner site that has forgotten the replication runs the VMs without a site lease, so a vote would prove nothing.
fn is_standing_by(own: &Replication) -> bool {
    own.role == Role::Replica && own.automatic.is_some() && !own.is_paused && !own.is_forgotten
}

/// Returns the witness sites that [`poll_witness`] should ask, and the replications that [`take_over`] should fail
/// over. This function is called every second.
pub fn review_replicas<S: Site>(site: &S, term: u64) -> (BTreeSet<ClusterId>, Vec<Replication>) {
    let (now, state) = (site.now_ms(), site.state());
    if let Ok(mut timers) = site.timers().of(site, term) {
        timers.leases.retain(|id, _| state.dr.replications.contains_key(id));
        timers.standbys.retain(|id, _| state.dr.replications.contains_key(id));
    }
    let (mut witnesses, mut voted) = (BTreeSet::new(), Vec::new());
    for own in state.dr.replications.values().filter(|own| own.role == Role::Replica) {
        // Give this site a site lease for the next generation in advance, so that VMs that move here can start without
        // first asking for one. That is safe: the other site starts its failover timer for that generation only when it
        // learns of the generation, which is later than now.
        extend_lease(site, term, &own.id, own.next_generation(), now, LEASE_MS);
        witnesses.extend(own.automatic.map(|mode| mode.witness));
        if matches!(with_standby(site, term, own, |it, _| it.fenced_at(0)), Ok(Some(_))) {
            voted.push(own.clone());
        }
    }
    (witnesses, voted)
}

/// For each replication whose owner is silent, asks the witness to vote for this site as the owner of the next
/// generation. For the other replications, it only asks how the witness has voted, because an earlier leader of this
/// site may have won a vote.
pub async fn poll_witness<S: Site>(site: &S, term: u64, witness: ClusterId) {
    let replicas = witnessed(&site.state(), witness, is_standing_by);
    let mut claims = Vec::new();
    for own in &replicas {
        let is_silent = with_standby(site, term, own, |it, now| it.is_owner_silent(now));
        // Ask for the witness's vote only if this site is able to fail over. Otherwise the vote's only effect would be
        // that the witness stops granting leases to the owner site.
        let is_takeover = is_silent.unwrap_or(false) && can_fail_over(site, own).await;
        let generation = if is_takeover { own.next_generation() } else { 0 };
        claims.push(Claim { is_takeover, ..Claim::of(own, generation) });
    }
    if claims.is_empty() {
        return;
    }
    let Ok(answers) = site.ask_witness(witness, claims).await else { return };
    for (own, answer) in replicas.iter().zip(answers) {
        // One site uses even generations and the other odd ones, so a vote for `next_generation` can only be for this
        // site. A vote for a still higher generation is for the other site, and the `Sync` exchange will report that.
        if answer.generation == own.next_generation() {
            let _outdated = with_standby(site, term, own, Standby::note_vote);
        }
    }
}

async fn can_fail_over<S: Site>(site: &S, own: &Replication) -> bool {
    let has_node = site.state().nodes.values().any(Node::is_online);
    let is_suspended = site.state().site_failover_suspended(own, site.now_ms());
    has_node && !is_suspended && site.has_point(own).await
}

/// Fails over once the owner's VMs are certainly stopped.
pub async fn take_over<S: Site>(site: &S, term: u64, own: &Replication) {
    tracing::warn!(replication = own.name, "the witness has voted for a failover to this site");
    let Err(error) = wait_and_fail_over(site, term, own).await else { return };
    site.problems().note(&own.id, &format!("automatic failover has failed: {}", S::text(&error)));
    // An earlier `Failover` proposal may have an unknown outcome. Commit a change that has no effect, as a barrier:
    // that proposal is committed either before the barrier or never. So it cannot take effect after this site has again
    // promised the owner not to fail over.
    let barrier =
        DrChange::Learn { id: own.id.clone(), view: PeerView::default(), is_fresh: false };
    if site.propose(Change::Dr(barrier)).await.is_ok() {
        let _outdated = with_standby(site, term, own, |standby, _| standby.give_up());
    }
}

async fn wait_and_fail_over<S: Site>(
    site: &S,
    term: u64,
    own: &Replication,
) -> Result<(), S::Error> {
    let cancelled = || {
        Aborted
            .of::<S>("the replication was paused, made manual or forgotten by its owner meanwhile")
    };
    let mode = own.automatic.ok_or_else(cancelled)?;
    let wait_ms = with_standby(site, term, own, |standby, now| {
        standby.fenced_at(mode.fence_ms).map(|at| at.saturating_sub(now))
    })?;
    let wait = Duration::from_millis(wait_ms.ok_or_else(cancelled)?);
    site.sleep(wait).await;
    let _mode_stays = site.keep_mode().await;
    let current = find(site, &own.id)?;
    if current.generation != own.generation {
        return Ok(());
    }
    if !is_standing_by(&current) || current.automatic != own.automatic {
        return Err(cancelled());
    }
    // Once the failover is committed, the replication's own loop starts the VMs.
    let committed = until_true(site, |state| {
        let now = state.dr.replications.get(&own.id);
        now.is_none_or(|now| now.generation != own.generation)
    });
    let by = by_witness(&site.state(), mode.witness);
    first(committed, Box::pin(site.fail_over(&current, &by))).await.into_inner()
}

// --- the witness ---

/// Answers one request at the witness site. An owner site gets a lease. A replica site gets the witness's vote if the
/// owner has been silent.
pub async fn answer_claim<L: Log>(
    log: &L,
    timers: &Timers,
    term: u64,
    caller: ClusterId,
    claim: Claim,
) -> Result<Answer, L::Error> {
    let wanted = Vote { generation: claim.generation, owner: caller, peer: claim.peer };
    let mut verdict = judge(log, timers, term, &claim, &wanted)?;
    if verdict == WitnessDecision::Commit {
        let vote = DrChange::Vote { id: claim.id.clone(), vote: wanted.clone() };
        // If the vote cannot be committed, refuse only this replication's request instead of returning the error. The
        // same call may carry requests for other replications, which must still get their leases.
        if change(log, vote).await.is_ok() {
            verdict = judge(log, timers, term, &claim, &wanted)?;
        }
    }
    let state = log.state();
    let vote = state.dr.votes.get(&claim.id).filter(|vote| is_between(vote, caller, claim.peer));
    Ok(Answer {
        generation: vote.map_or(0, |vote| vote.generation),
        lease_ms: if verdict == WitnessDecision::Grant { LEASE_MS } else { 0 },
    })
}

fn judge<L: Log>(
    log: &L,
    timers: &Timers,
    term: u64,
    claim: &Claim,
    wanted: &Vote,
) -> Result<WitnessDecision, L::Error> {
    let mut timers = timers.of(log, term)?;
    let (state, site) = (log.state(), wanted.owner);
    let vote = state.dr.votes.get(&claim.id);
    if vote.is_none() {
        let votes = state.dr.votes.values().filter(|vote| vote.owner == site || vote.peer == site);
        if claim.generation == 0
            || claim.is_takeover
            || !state.dr.sites.contains_key(&claim.peer)
            || votes.count() >= CLAIMS_MAX
        {
            return Ok(WitnessDecision::Refuse);
        }
    }
    let new = Grants::new(timers.since);
    let grants = timers.grants.entry(claim.id.clone()).or_insert(new);
    Ok(grants.judge(vote, wanted, claim.is_takeover, log.now_ms()))
}
