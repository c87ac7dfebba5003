//! The owner's side of a replication: it sends points, and gives the VMs away in a switchover.
//!
//! | module | job |
//! |---|---|
//! | [`enable`] | creates a replication, and announces it to the other site |
//! | [`extend`] | adds VMs to a consistency group |
//! | [`stream`] | one `Replicate` stream, with its bandwidth limits |
//! | [`points`], [`sender`] | when and how a point is taken, and the data mover of one VM |
//! | [`switchover`](mod@switchover) | a switchover as its client sees it |
//! | [`switch`], [`handover`] | the memory of a switchover's VMs, and how it is sent |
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
use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::dr::LastSwitch;
use bellwether_core::State;
use bellwether_core::dr::{DrChange, PeerView, Replication, ReplicationId, Settings};
use bellwether_core::readiness::Status as Readiness;
use bellwether_proto::v1;
use bellwether_types::ClusterId;
use figures::{Figures, Line};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::{change, link};
use crate::base::agents::within;
use crate::base::controller::Controller;
use crate::base::error::Error;

pub use enable::{announce, await_removal, enable};
pub use extend::offer_members;
pub use status::{describe, watch_rpo};
pub use stream::run as stream;
pub use switch::{Mirror, Pieces};
pub use switchover::{await_switchover, switchover};

/// The timeout of a call that the other site answers after one commit.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// This leader's in-memory state of the replications that its site owns.
#[derive(Default)]
pub struct Outgoing {
    flows: Mutex<BTreeMap<ReplicationId, Arc<Flow>>>,
    lines: Mutex<BTreeMap<ClusterId, Arc<Mutex<Line>>>>,
}

/// The in-memory state of one generation of a replication. It outlives the individual streams.
#[derive(Default)]
struct Flow {
    generation: u64,
    figures: Mutex<Figures>,
    /// Notified to request a recovery point before the next one is due.
    wake: Notify,
    switch: Arc<LastSwitch<Pieces>>,
    extension: watch::Sender<extend::Answer>,
}

impl Outgoing {
    pub fn forget(&self) {
        self.flows.lock().clear();
        self.lines.lock().clear();
    }

    /// Requests a comparison of all data by hash for the next point.
    pub fn compare(&self, replication: &Replication) {
        let flow = self.flow(replication);
        flow.figures().comparisons_asked += 1;
        flow.wake.notify_one();
    }

    /// Whether the VMs would start at the other site, according to that site's last report.
    pub fn readiness(&self, replication: &Replication) -> Option<Readiness> {
        self.flow(replication).figures().readiness.clone()
    }

    pub fn note_readiness(&self, replication: &Replication, readiness: Option<Readiness>) {
        self.flow(replication).figures().readiness = readiness;
    }

    pub fn note_peer_generation(&self, replication: &Replication, generation: Option<u64>) {
        self.flow(replication).figures().peer_generation = generation;
    }

    /// [`State::why_owner_outdated`], according to the other site's last report.
    pub fn why_owner_outdated(&self, state: &State, replication: &Replication) -> Option<String> {
        let flow = self.flow(replication);
        let theirs = flow.figures().peer_generation?;
        if flow.generation != replication.generation {
            return None;
        }
        state.why_owner_outdated(replication, theirs)
    }

    /// The generation that the other site has last reported.
    pub fn peer_generation(&self, replication: &Replication) -> Option<u64> {
        self.flow(replication).figures().peer_generation
    }

    pub(super) fn last_switch(&self, replication: &Replication) -> Arc<LastSwitch<Pieces>> {
        Arc::clone(&self.flow(replication).switch)
    }

    fn flow(&self, replication: &Replication) -> Arc<Flow> {
        let mut flows = self.flows.lock();
        let flow = flows.entry(replication.id.clone()).or_default();
        if flow.generation < replication.generation {
            *flow = Arc::new(Flow { generation: replication.generation, ..Flow::default() });
        }
        Arc::clone(flow)
    }

    fn line(&self, site: ClusterId) -> Arc<Mutex<Line>> {
        Arc::clone(self.lines.lock().entry(site).or_default())
    }

    fn forget_removed(&self, state: &State) {
        self.flows.lock().retain(|id, _| state.dr.replications.contains_key(id));
        self.lines.lock().retain(|site, _| state.dr.sites.contains_key(site));
    }
}

impl Flow {
    fn figures(&self) -> MutexGuard<'_, Figures> {
        self.figures.lock()
    }
}

fn generation(replication: &Replication) -> v1::Generation {
    v1::Generation { id: replication.id.clone(), generation: replication.generation }
}

/// Refuses a request that needs both sites, if the owner site has lost the replica's generation in a recovery.
pub fn check_owner_current(
    controller: &Controller,
    replication: &Replication,
) -> Result<(), Error> {
    let why = controller.part::<Outgoing>().why_owner_outdated(&controller.state(), replication);
    match why {
        Some(why) => Err(Error::refused(why)),
        None => Ok(()),
    }
}

/// Tells the other site that this site has surrendered the VMs, and returns the other site's answer.
pub async fn offer(
    controller: &Arc<Controller>,
    replication: &Replication,
) -> Result<PeerView, Error> {
    let (peer, attempt) = (replication.peer, replication.attempt);
    let request = v1::TakeOwnershipRequest { of: Some(generation(replication)), attempt };
    let mut client = link::client(controller, peer).await?;
    let reply = client.take_ownership(within(CALL_TIMEOUT, request)).await;
    let reply = reply.map_err(|status| link::failed(controller, peer, &status.into()))?;
    Ok(link::peer_view(reply.into_inner()))
}

/// Asks the other site to delete the replica.
pub async fn drop_replica(
    controller: &Arc<Controller>,
    replication: &Replication,
) -> Result<(), Error> {
    let mut client = link::client(controller, replication.peer).await?;
    let reply = client.drop_replica(within(CALL_TIMEOUT, generation(replication))).await;
    reply.map(drop).map_err(|status| link::failed(controller, replication.peer, &status.into()))
}

/// Removes this site's part of a replication, without telling the other site.
pub async fn remove(controller: &Controller, replication: &Replication) -> Result<(), Error> {
    let (id, generation) = (replication.id.clone(), replication.generation);
    change(controller, DrChange::Remove { id, generation }).await.map(drop)
}

/// Applies the fields that are set in `patch` to the settings, and validates the result.
pub fn settings(old: Settings, patch: Option<&v1::ReplicationSettings>) -> Result<Settings, Error> {
    let patch = patch.copied().unwrap_or_default();
    let new = Settings {
        rpo_ms: patch.rpo_ms.unwrap_or(old.rpo_ms),
        bytes_per_s: patch.bytes_per_s.unwrap_or(old.bytes_per_s),
        journal_s: patch.journal_s.unwrap_or(old.journal_s),
        journal_bytes: patch.journal_bytes.unwrap_or(old.journal_bytes),
        freeze_interval_s: patch.freeze_interval_s.unwrap_or(old.freeze_interval_s),
        are_backups_optional: patch.require_backups.map_or(old.are_backups_optional, |it| !it),
    };
    match new.problem() {
        Some(problem) => Err(Error::invalid(problem)),
        None => Ok(new),
    }
}

/// The settings that an owner has sent, as far as this cluster's version can record them.
pub fn settings_of_peer(
    state: &State,
    sent: Option<&v1::ReplicationSettings>,
) -> Result<Settings, Error> {
    let mut settings = settings(Settings::default(), sent)?;
    settings.are_backups_optional &= state.version >= bellwether_core::version::SITE_SAFEGUARDS;
    Ok(settings)
}

pub fn wire_settings(settings: &Settings) -> v1::ReplicationSettings {
    v1::ReplicationSettings {
        rpo_ms: Some(settings.rpo_ms),
        bytes_per_s: Some(settings.bytes_per_s),
        journal_s: Some(settings.journal_s),
        journal_bytes: Some(settings.journal_bytes),
        freeze_interval_s: Some(settings.freeze_interval_s),
        require_backups: Some(!settings.are_backups_optional),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    #[test]
    fn a_settings_patch_keeps_unset_fields_and_is_validated() {
        let old = Settings { bytes_per_s: 1 << 20, ..Settings::default() };
        let rpo = |rpo_ms| v1::ReplicationSettings { rpo_ms: Some(rpo_ms), ..<_>::default() };
        assert_eq!(settings(old, Some(&rpo(9_000))).unwrap(), Settings { rpo_ms: 9_000, ..old });
        assert_eq!(settings(Settings::default(), Some(&wire_settings(&old))).unwrap(), old);
        assert_eq!(settings(old, Some(&rpo(1))).unwrap_err().kind(), ErrorKind::Invalid);
    }
}
