//! Exchanges views of the shared replications with each site, and commits what is new in them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bellwether_core::command::Change;
use bellwether_core::dr::{
    DrChange, PeerView, Replication, ReplicationId, Role, SiteEdit, VMS_MAX,
};
use bellwether_core::{Node, State};
use bellwether_pki::{CaPin, check_site_addresses};
use bellwether_proto::v1;
use bellwether_types::ClusterId;
use futures::future::join_all;
use tonic::Status;

use super::connection::{answer, client, note_contact};
use super::{GENERATION_MAX, every_second, excerpt, lease, pairing, standby};
use crate::base::controller::Controller;
use crate::dr::incoming::Incoming;
use crate::dr::outgoing::Outgoing;
use crate::dr::{change, readiness};

/// More than the files of the largest group.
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

/// Limits what another site has said. A token that is dropped only costs a comparison.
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

fn shared(state: &State, site: ClusterId) -> impl Iterator<Item = &Replication> {
    state.dr.replications.values().filter(move |replication| replication.peer == site)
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

pub(super) async fn keep(controller: Arc<Controller>, term: u64, site: ClusterId) {
    // Once for each outage, so that an operator's confirmation stands.
    let mut has_doubted = false;
    let mut tick = every_second();
    loop {
        tick.tick().await;
        let result = exchange(&controller, term, site).await;
        note_contact(&controller, site, result.as_ref().copied());
        if result.is_ok() || controller.state().nodes.values().any(Node::is_online) {
            has_doubted = false;
        } else if !has_doubted {
            let is_sure = shared(&controller.state(), site).any(super::doubt::is_sure);
            has_doubted = !is_sure || change(&controller, DrChange::Doubt).await.is_ok();
        }
    }
}

/// Brings the contact with a new site up to date at once.
pub async fn probe(controller: &Arc<Controller>, site: ClusterId) {
    if let Ok(confirmed) = controller.raft.confirm_leadership().await {
        let result = exchange(controller, confirmed.term, site).await;
        note_contact(controller, site, result.as_ref().copied());
    }
}

/// Whether a site with a replica runs release 0.2, which does not test replicas.
pub async fn is_release_0_2(controller: &Arc<Controller>, site: ClusterId) -> Result<bool, Status> {
    let request = site_view(&controller.state(), site);
    let reply = answer(controller, site, client(controller, site).await?.sync(request)).await?;
    Ok(reply.replications.iter().any(|view| view.failover.is_none()))
}

/// Returns the round trip in microseconds.
async fn exchange(controller: &Arc<Controller>, term: u64, site: ClusterId) -> Result<u64, Status> {
    let mut client = client(controller, site).await?;
    let (request, doubted) = {
        let state = controller.state();
        let doubted = shared(&state, site).filter(|replication| replication.is_unconfirmed);
        let doubted: BTreeSet<_> = doubted.map(|replication| replication.id.clone()).collect();
        (site_view(&state, site), doubted)
    };
    let asked = announced(&controller.state(), site);
    let (asked_at, asked_us) = (controller.clock.now_ms(), controller.clock.now_us());
    let reply = answer(controller, site, client.sync(request)).await?;
    let round_trip_us = controller.clock.now_us() - asked_us;
    for view in &reply.replications {
        let state = controller.state();
        if let Some(own) = state.dr.replications.get(&view.id)
            && (own.peer, own.generation) == (site, view.generation)
        {
            lease::extend(controller, term, (&own.id, own.generation), asked_at, view.promise_ms);
        }
    }
    note_readiness(controller, site, &asked, &reply);
    let changes = news(&controller.state(), site, &reply, Some(&doubted));
    commit_all(controller, changes).await;
    follow_rotation(controller, site, &reply).await;
    Ok(round_trip_us)
}

/// The replications of this site that the other one has a replica of.
fn announced(state: &State, site: ClusterId) -> BTreeSet<ReplicationId> {
    shared(state, site).filter(|it| it.owns() && it.is_announced).map(|it| it.id.clone()).collect()
}

/// Keeps what the other site says about the replications that were announced before it was asked.
fn note_readiness(
    controller: &Controller,
    site: ClusterId,
    announced: &BTreeSet<ReplicationId>,
    reply: &v1::SiteView,
) {
    let views = BTreeMap::from_iter(reply.replications.iter().map(|view| (&view.id, view)));
    let state = controller.state();
    for own in shared(&state, site).filter(|own| announced.contains(&own.id)) {
        let view = views.get(&own.id).copied();
        let is_current = view.is_none_or(|view| view.generation == own.generation);
        controller
            .part::<Outgoing>()
            .note_readiness(own, is_current.then(|| readiness::from_wire(view)));
    }
}

/// Answers `Sync`, after a quorum has confirmed the leadership of `term`.
pub async fn answer_sync(
    controller: &Controller,
    term: u64,
    site: ClusterId,
    request: &v1::SiteView,
) -> Result<v1::SiteView, Status> {
    let changes = news(&controller.state(), site, request, None);
    commit_all(controller, changes).await;
    follow_rotation(controller, site, request).await;
    let state = controller.state();
    let mut reply = site_view(&state, site);
    for (view, replication) in reply.replications.iter_mut().zip(shared(&state, site)) {
        view.promise_ms = standby::promise(controller, term, replication)?;
        view.failover =
            Some(readiness::to_wire(&controller.part::<Incoming>().readiness(replication)));
    }
    Ok(reply)
}

/// Pins a site's new CA, and records that it has pinned that of this cluster.
async fn follow_rotation(controller: &Controller, site: ClusterId, said: &v1::SiteView) {
    let own = said.ca_pin.parse::<CaPin>().map(|pin| pin.to_string()).unwrap_or_default();
    let expected = said.peer_ca_pin.parse::<CaPin>().map(|pin| pin.to_string()).unwrap_or_default();
    let news = controller.state().site_pin_news(site, &own, &expected);
    if let Some(news) = news
        && let Err(error) = controller.propose(Change::Identity(news)).await
    {
        tracing::debug!(%error, "cannot record a site's CA");
    }
}

/// The next exchange repeats what fails.
async fn commit_all(controller: &Controller, changes: Vec<DrChange>) {
    let commits: Vec<_> = changes.into_iter().map(|news| change(controller, news)).collect();
    for status in join_all(commits).await.into_iter().filter_map(Result::err) {
        tracing::debug!(problem = status.message(), "cannot commit what a site has reported");
    }
}

/// The commands that a site's view calls for. For a reply, `doubted` has what was unconfirmed before the request.
fn news(
    state: &State,
    site: ClusterId,
    said: &v1::SiteView,
    doubted: Option<&BTreeSet<ReplicationId>>,
) -> Vec<DrChange> {
    let mut changes = Vec::new();
    if let Some(known) = state.dr.sites.get(&site)
        && !known.has_fixed_addresses
        && known.addresses != said.addresses
        && check_site_addresses(&said.addresses).is_ok()
    {
        let addresses = Some((said.addresses.clone(), false));
        changes.push(DrChange::EditSite { site, edit: SiteEdit { addresses, ..<_>::default() } });
    }
    let views: BTreeMap<_, _> = said.replications.iter().map(|view| (&view.id, view)).collect();
    for own in shared(state, site) {
        let (id, said) = (own.id.clone(), views.get(&own.id).copied());
        let view = match said {
            Some(view) => peer_view(view.clone()),
            // It may have failed over and then ended the replication, so only an operator can confirm.
            None if own.is_announced => continue,
            None => PeerView::default(),
        };
        let is_fresh = doubted.is_some_and(|doubted| doubted.contains(&id));
        if is_news(own, &view, is_fresh) {
            changes.push(DrChange::Learn { id, view, is_fresh });
        } else if let Some(said) = said.filter(|_| doubted.is_some())
            && own.role == Role::Replica
            && said.generation == own.generation
            && said.paused != own.is_paused
        {
            let (generation, name, settings) = (own.generation, own.name.clone(), own.settings);
            let is_paused = said.paused;
            changes.push(DrChange::Configure { id, generation, name, settings, is_paused });
        }
    }
    changes
}

fn is_news(own: &Replication, view: &PeerView, is_fresh: bool) -> bool {
    let is_peers = (view.generation % 2 == 1) != own.is_home;
    let is_refused = matches!(own.role, Role::Surrendered { .. })
        && view.generation == own.generation
        && view.refused_attempt >= own.attempt;
    match own.role {
        Role::Removing { .. } => false,
        _ if view.generation > own.generation => is_peers,
        // The new owner knows them only once it has restored its point.
        Role::Leaving { unreplicated: true, ref base_tokens }
            if view.generation == own.generation =>
        {
            base_tokens.is_empty() && !view.base_tokens.is_empty()
        }
        _ => is_refused || (is_fresh && own.is_unconfirmed),
    }
}
