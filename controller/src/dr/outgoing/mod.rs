//! The owner's side of a replication: it sends points, and gives the VMs away in a switchover.
//!
//! | module | job |
//! |---|---|
//! | [`enable`] | creates a replication, and announces it to the other site |
//! | [`extend`] | adds VMs to a consistency group |
//! | [`stream`] | one `Replicate` stream, with its bandwidth limits |
//! | [`points`], [`sender`] | when and how a point is taken, and the data mover of one VM |
//! | [`switchover`](mod@switchover) | a switchover as its client sees it |
//! | [`switch`], [`handover`] | the state of a switchover, and its work on each VM |
//! | [`figures`], [`status`] | measurements, and what an operator is told of them |

mod enable;
mod extend;
mod figures;
mod handover;
mod points;
mod sender;
mod status;
mod stream;
mod switch;
mod switchover;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::dr::{DrChange, Replication, ReplicationId, Role, Settings};
use bellwether_core::readiness::Status as Readiness;
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_types::ClusterId;
use figures::{Figures, Line};
use switch::Switch;
use tokio::sync::{Notify, watch};
use tonic::Status;

use super::{change, find, link};
use crate::base::agents::within;
use crate::base::commit::until;
use crate::base::controller::Controller;

pub use enable::{announce, await_removal, enable};
pub use status::{describe, watch_rpo};
pub use switch::Mirror;
pub use switchover::switchover;

/// For a call that the other site answers after one commit.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// What this leader knows of the replications that its site owns.
#[derive(Default)]
pub struct Outgoing {
    flows: Mutex<BTreeMap<ReplicationId, Arc<Flow>>>,
    lines: Mutex<BTreeMap<ClusterId, Arc<Mutex<Line>>>>,
}

/// One generation of a replication, across its streams.
#[derive(Default)]
struct Flow {
    generation: u64,
    figures: Mutex<Figures>,
    /// Asks for a point before it is due.
    wake: Notify,
    /// The last switchover that this leader has begun.
    switch: Mutex<Option<Arc<Switch>>>,
    extension: watch::Sender<extend::Answer>,
}

impl Outgoing {
    pub fn forget(&self) {
        lock(&self.flows).clear();
        lock(&self.lines).clear();
    }

    /// Has all data compared by hash for the next point.
    pub fn compare(&self, replication: &Replication) {
        let flow = self.flow(replication);
        flow.figures().comparisons_asked += 1;
        flow.wake.notify_one();
    }

    /// Whether the VMs would start at the other site, as that has last reported.
    pub fn readiness(&self, replication: &Replication) -> Option<Readiness> {
        self.flow(replication).figures().readiness.clone()
    }

    pub fn note_readiness(&self, replication: &Replication, readiness: Option<Readiness>) {
        self.flow(replication).figures().readiness = readiness;
    }

    fn flow(&self, replication: &Replication) -> Arc<Flow> {
        let mut flows = lock(&self.flows);
        let flow = flows.entry(replication.id.clone()).or_default();
        if flow.generation < replication.generation {
            *flow = Arc::new(Flow { generation: replication.generation, ..Flow::default() });
        }
        Arc::clone(flow)
    }

    fn line(&self, site: ClusterId) -> Arc<Mutex<Line>> {
        Arc::clone(lock(&self.lines).entry(site).or_default())
    }

    fn forget_removed(&self, state: &State) {
        lock(&self.flows).retain(|id, _| state.dr.replications.contains_key(id));
        lock(&self.lines).retain(|site, _| state.dr.sites.contains_key(site));
    }
}

impl Flow {
    fn figures(&self) -> MutexGuard<'_, Figures> {
        lock(&self.figures)
    }

    fn switch(&self, attempt: u64) -> Option<Arc<Switch>> {
        lock(&self.switch).clone().filter(|switch| switch.attempt == attempt)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The attempt of the switchover that a replication is copying for.
fn switching(state: &State, id: &str) -> Option<u64> {
    let replication = state.dr.replications.get(id)?;
    matches!(replication.role, Role::Switching { .. }).then_some(replication.attempt)
}

fn generation(replication: &Replication) -> v1::Generation {
    v1::Generation { id: replication.id.clone(), generation: replication.generation }
}

/// Sends points until something fails, or until a switchover has surrendered the VMs.
pub async fn send(controller: &Arc<Controller>, replication: &Replication) -> Result<(), Status> {
    let (id, flow) = (replication.id.as_str(), controller.part::<Outgoing>().flow(replication));
    loop {
        let current = find(controller, id)?;
        if !current.joining.is_empty()
            && !extend::offer_members(controller, &current, &flow).await?
        {
            continue;
        }
        let sent = tokio::select! {
            biased;
            why = abandoned(controller, id, &flow) => {
                abort(controller, id, &flow, &why?).await?;
                continue;
            }
            changed = until(controller, |state| is_reconfigured(state, &current).then_some(())) => {
                changed?;
                continue;
            }
            sent = stream::run(controller, &current, &flow) => sent,
        };
        let surrendered = match sent {
            Ok(surrender) => {
                failpoint::hold("dr.switchover.final_sent").await;
                change(controller, surrender).await.map(drop)
            }
            Err(status) => Err(status),
        };
        if let Err(status) = &surrendered {
            abort(controller, id, &flow, status.message()).await?;
        }
        return surrendered;
    }
}

/// Whether the stream has to be opened again. That would lose the memory that a switchover has sent, so it waits.
fn is_reconfigured(state: &State, opened: &Replication) -> bool {
    let differs = |now: &Replication| {
        now.settings != opened.settings
            || now.name != opened.name
            || !now.vms.keys().eq(opened.vms.keys())
    };
    switching(state, &opened.id).is_none()
        && state.dr.replications.get(&opened.id).is_some_and(differs)
}

/// Waits until the state has a switchover that nobody continues, and returns why.
async fn abandoned(controller: &Controller, id: &str, flow: &Flow) -> Result<String, Status> {
    let attempt = until(controller, |state| switching(state, id)).await?;
    Ok(match flow.switch(attempt) {
        Some(switch) => switch.failure().await,
        None => "the leader changed during the switchover".into(),
    })
}

/// Aborts the switchover under way, if there is one. The replication's next duties resume its VMs.
async fn abort(controller: &Controller, id: &str, flow: &Flow, why: &str) -> Result<(), Status> {
    let Some(attempt) = switching(&controller.state(), id) else { return Ok(()) };
    if let Some(switch) = flow.switch(attempt) {
        switch.fail(why);
    }
    let abort = DrChange::AbortSwitchover { id: id.into(), attempt, why: why.into() };
    change(controller, abort).await.map(drop)
}

/// Tells the other site of the surrender, and commits its answer.
pub async fn offer(controller: &Arc<Controller>, replication: &Replication) -> Result<(), Status> {
    failpoint::hold("dr.switchover.surrendered").await;
    let (peer, attempt) = (replication.peer, replication.attempt);
    let request = v1::TakeOwnershipRequest { of: Some(generation(replication)), attempt };
    let mut client = link::client(controller, peer).await?;
    let reply = client.take_ownership(within(CALL_TIMEOUT, request)).await;
    let reply = reply.map_err(|status| link::failed(controller, peer, &status))?;
    let view = link::peer_view(reply.into_inner());
    if view.generation == replication.generation
        && view.refused_attempt >= attempt
        && let Some(switch) = controller.part::<Outgoing>().flow(replication).switch(attempt)
    {
        let site = controller.state().site_name(peer);
        switch.fail(&format!("site {site} refused it: {}", view.refusal));
    }
    let id = replication.id.clone();
    change(controller, DrChange::Learn { id, view, is_fresh: false }).await.map(drop)
}

/// Has the other site delete the replica, and then removes the replication here.
pub async fn drop_replica(
    controller: &Arc<Controller>,
    replication: &Replication,
) -> Result<(), Status> {
    let mut client = link::client(controller, replication.peer).await?;
    let reply = client.drop_replica(within(CALL_TIMEOUT, generation(replication))).await;
    reply.map_err(|status| link::failed(controller, replication.peer, &status))?;
    remove(controller, replication).await
}

/// Removes this site's part of a replication, without telling the other site.
pub async fn remove(controller: &Controller, replication: &Replication) -> Result<(), Status> {
    let (id, generation) = (replication.id.clone(), replication.generation);
    change(controller, DrChange::Remove { id, generation }).await.map(drop)
}

/// Changes what is set in `patch`, and checks the result.
pub fn settings(
    old: Settings,
    patch: Option<&v1::ReplicationSettings>,
) -> Result<Settings, Status> {
    let patch = patch.copied().unwrap_or_default();
    let new = Settings {
        rpo_ms: patch.rpo_ms.unwrap_or(old.rpo_ms),
        bytes_per_s: patch.bytes_per_s.unwrap_or(old.bytes_per_s),
        journal_s: patch.journal_s.unwrap_or(old.journal_s),
        journal_bytes: patch.journal_bytes.unwrap_or(old.journal_bytes),
        freeze_interval_s: patch.freeze_interval_s.unwrap_or(old.freeze_interval_s),
    };
    new.problem().map_or(Ok(new), |problem| Err(Status::invalid_argument(problem)))
}

pub fn wire_settings(settings: &Settings) -> v1::ReplicationSettings {
    v1::ReplicationSettings {
        rpo_ms: Some(settings.rpo_ms),
        bytes_per_s: Some(settings.bytes_per_s),
        journal_s: Some(settings.journal_s),
        journal_bytes: Some(settings.journal_bytes),
        freeze_interval_s: Some(settings.freeze_interval_s),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_keeps_what_it_does_not_set_and_is_checked() {
        let old = Settings { bytes_per_s: 1 << 20, ..Settings::default() };
        let rpo = |rpo_ms| v1::ReplicationSettings { rpo_ms: Some(rpo_ms), ..<_>::default() };
        assert_eq!(settings(old, Some(&rpo(9_000))).unwrap(), Settings { rpo_ms: 9_000, ..old });
        assert_eq!(settings(Settings::default(), Some(&wire_settings(&old))).unwrap(), old);
        assert_eq!(settings(old, Some(&rpo(1))).unwrap_err().code(), tonic::Code::InvalidArgument);
    }
}
