//! Exchanges *views* with each paired site. A view is one site's committed state of a replication. The exchange also
//! picks up changes to the site's addresses and CA.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bellwether_controller_steps::dr::{self as steps, Report, Reports, shared};
use bellwether_core::State;
use bellwether_core::command::Change;
use bellwether_core::dr::{DrChange, PeerView, Replication, ReplicationId, SiteEdit, VMS_MAX};
use bellwether_pki::{CaPin, check_site_addresses};
use bellwether_proto::v1;
use bellwether_types::ClusterId;

use super::connection::{answer, client, note_cluster_version, note_contact};
use super::{GENERATION_MAX, every_second, excerpt, pairing};
use crate::base::commit::Leading;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::dr::incoming::Incoming;
use crate::dr::outgoing::Outgoing;
use crate::dr::{change, readiness};

/// The most changed-block tracking tokens (one per file) that are accepted for one replication. The largest consistency
/// group has fewer files than this.
const TOKENS_MAX: usize = 2_048;
const TOKEN_LEN_MAX: usize = 256;

pub fn view(replication: &Replication) -> v1::ReplicationView {
    let view = replication.view();
    v1::ReplicationView {
        id: replication.id.clone(),
        generation: view.generation,
        by_attempt: view.by_attempt,
        base_tokens: view.base_tokens,
        refused_attempt: view.refused_attempt,
        refusal: view.refusal,
        promise_ms: 0,
        paused: replication.is_paused,
        vm_ids: view.vms.iter().map(ToString::to_string).collect(),
        failover: None,
    }
}

/// Converts the state that another site reports for a replication, and limits its size. Dropping a file's changed-block
/// tracking token is safe: the file is then compared in full.
pub fn peer_view(view: v1::ReplicationView) -> PeerView {
    let tokens = view.base_tokens.into_iter();
    let tokens = tokens.filter(|(file, token)| file.len() + token.len() <= TOKEN_LEN_MAX);
    PeerView {
        generation: if view.generation <= GENERATION_MAX { view.generation } else { 0 },
        by_attempt: view.by_attempt,
        base_tokens: tokens.take(TOKENS_MAX).collect(),
        refused_attempt: view.refused_attempt,
        refusal: excerpt(&view.refusal),
        vms: view.vm_ids.iter().take(VMS_MAX).filter_map(|id| id.parse().ok()).collect(),
    }
}

fn reports(view: &v1::SiteView) -> Reports {
    let mut reports = Reports::new();
    for replication in &view.replications {
        let report = Report {
            view: peer_view(replication.clone()),
            is_paused: replication.paused,
            promise_ms: replication.promise_ms,
        };
        reports.insert(replication.id.clone(), report);
    }
    reports
}

fn site_view(state: &State, site: ClusterId) -> v1::SiteView {
    let replications = shared(state, site).map(view).collect();
    v1::SiteView {
        replications,
        addresses: pairing::own_addresses(state),
        ca_pin: state.authorities.pin.clone(),
        peer_ca_pin: state.dr.sites.get(&site).map(|it| it.ca_pin.clone()).unwrap_or_default(),
    }
}

pub(super) async fn sync_with_site(controller: Arc<Controller>, term: u64, site: ClusterId) {
    let log = Leading::of(&controller);
    let mut has_doubted = false;
    let mut tick = every_second();
    loop {
        tick.tick().await;
        let result = exchange(&controller, term, site).await;
        note_contact(&controller, site, result.as_ref().copied());
        steps::doubt_if_cut_off(&log, site, result.is_ok(), &mut has_doubted).await;
    }
}

/// Contacts a new site at once, to update its reachability.
pub async fn probe(controller: &Arc<Controller>, site: ClusterId) {
    if let Ok(confirmed) = controller.raft.confirm_leadership().await {
        let result = exchange(controller, confirmed.term, site).await;
        note_contact(controller, site, result.as_ref().copied());
    }
}

/// Whether the replica site runs release 0.2, which does not test whether replicated VMs would start.
pub async fn is_release_0_2(controller: &Arc<Controller>, site: ClusterId) -> Result<bool, Error> {
    let request = site_view(&controller.state(), site);
    let reply = answer(controller, site, client(controller, site).await?.sync(request)).await?;
    Ok(reply.replications.iter().any(|view| view.failover.is_none()))
}

/// Runs one `Sync` exchange with a site, and returns the round-trip time in microseconds.
async fn exchange(controller: &Arc<Controller>, term: u64, site: ClusterId) -> Result<u64, Error> {
    let mut client = client(controller, site).await?;
    let call = async {
        let request = site_view(&controller.state(), site);
        let asked = announced(&controller.state(), site);
        let asked_us = controller.clock.now_us();
        let generations = generations_of(&request);
        let reply = answer(controller, site, client.sync(request)).await?;
        let round_trip_us = controller.clock.now_us() - asked_us;
        note_generations(controller, site, &generations, &reply);
        note_readiness(controller, site, &asked, &reply);
        Ok((reports(&reply), (reply, round_trip_us)))
    };
    let (reply, round_trip_us) =
        steps::exchange(&Leading::of(controller), term, site, call).await?;
    let check = reply.replications.iter().find_map(|view| view.failover.as_ref());
    note_cluster_version(controller, site, check.map(|it| it.cluster_version));
    follow_addresses(controller, site, &reply).await;
    follow_rotation(controller, site, &reply).await;
    Ok(round_trip_us)
}

/// The replications that this site owns and has announced to `site`, which therefore has a replica of them.
fn announced(state: &State, site: ClusterId) -> BTreeSet<ReplicationId> {
    let mut ids = BTreeSet::new();
    for replication in shared(state, site) {
        if replication.owns() && replication.is_announced {
            ids.insert(replication.id.clone());
        }
    }
    ids
}

fn generations_of(view: &v1::SiteView) -> BTreeMap<ReplicationId, u64> {
    view.replications.iter().map(|it| (it.id.clone(), it.generation)).collect()
}

/// Records the generations that the other site reports in a `Sync` reply. `sent` are this site's own in the request. If
/// one has changed since, the reply may be from before that change, and is ignored.
fn note_generations(
    controller: &Controller,
    site: ClusterId,
    sent: &BTreeMap<ReplicationId, u64>,
    reply: &v1::SiteView,
) {
    let theirs = generations_of(reply);
    let state = controller.state();
    for own in shared(&state, site) {
        if sent.get(&own.id) == Some(&own.generation) {
            controller.part::<Outgoing>().note_peer_generation(own, theirs.get(&own.id).copied());
        }
    }
}

/// Records the failover readiness that the other site reports in a `Sync` reply. It covers only the replications in
/// `announced`, which that site had been told about before the request was sent.
fn note_readiness(
    controller: &Controller,
    site: ClusterId,
    announced: &BTreeSet<ReplicationId>,
    reply: &v1::SiteView,
) {
    let views = BTreeMap::from_iter(reply.replications.iter().map(|view| (&view.id, view)));
    let state = controller.state();
    for own in shared(&state, site) {
        if !announced.contains(&own.id) {
            continue;
        }
        let reported = match views.get(&own.id).copied() {
            Some(view) if view.generation != own.generation => None,
            view => Some(readiness::from_wire(&state, own, view)),
        };
        controller.part::<Outgoing>().note_readiness(own, reported);
    }
}

/// Answers `Sync`, after a quorum has confirmed the leadership of `term`.
pub async fn answer_sync(
    controller: &Arc<Controller>,
    term: u64,
    site: ClusterId,
    request: &v1::SiteView,
) -> Result<v1::SiteView, Error> {
    let leading = Leading::of(controller);
    steps::answer_sync(&leading, site, &reports(request)).await;
    follow_addresses(controller, site, request).await;
    follow_rotation(controller, site, request).await;
    let state = controller.state();
    let mut reply = site_view(&state, site);
    for (view, replication) in reply.replications.iter_mut().zip(shared(&state, site)) {
        view.promise_ms = steps::promise(&leading, term, replication)?;
        let check = readiness::to_wire(&controller.part::<Incoming>().readiness(replication));
        view.failover = Some(v1::FailoverCheck { cluster_version: state.version, ..check });
    }
    Ok(reply)
}

/// Pins a site's new CA, and records whether that site has pinned this cluster's CA.
async fn follow_rotation(controller: &Controller, site: ClusterId, view: &v1::SiteView) {
    let own = view.ca_pin.parse::<CaPin>().map(|pin| pin.to_string()).unwrap_or_default();
    let expected = view.peer_ca_pin.parse::<CaPin>().map(|pin| pin.to_string()).unwrap_or_default();
    let update = controller.state().site_pin_update(site, &own, &expected);
    if let Some(update) = update
        && let Err(error) = controller.propose(Change::Identity(update)).await
    {
        tracing::debug!(%error, "cannot record a site's CA");
    }
}

/// Stores the addresses that a site reports as its own, unless an operator has chosen other addresses for it.
async fn follow_addresses(controller: &Controller, site: ClusterId, view: &v1::SiteView) {
    let is_new = match controller.state().dr.sites.get(&site) {
        Some(known) => !known.has_fixed_addresses && known.addresses != view.addresses,
        None => false,
    };
    if is_new && check_site_addresses(&view.addresses).is_ok() {
        let edit = SiteEdit { addresses: Some((view.addresses.clone(), false)), ..<_>::default() };
        if let Err(error) = change(controller, DrChange::EditSite { site, edit }).await {
            tracing::debug!(problem = error.message(), "cannot record a site's addresses");
        }
    }
}
