//! Processes another site's *views*, which are its committed states of the shared replications, and commits what has
//! changed. Also marks this site's ownership as unconfirmed after an outage.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_core::dr::{DrChange, PeerView, Replication, ReplicationId, Role};
use bellwether_core::{Node, State};
use bellwether_types::ClusterId;
use futures::future::join_all;

use super::automatic::extend_lease;
use super::{Site, change};
use crate::log::Log;

/// The other site's report on one replication.
#[derive(Clone, Debug)]
pub struct Report {
    pub view: PeerView,
    pub is_paused: bool,
    /// How long the other site promises not to fail over automatically. Used only in a reply to this site's `Sync`
    /// call.
    pub promise_ms: u64,
}

pub type Reports = BTreeMap<ReplicationId, Report>;

pub fn shared(state: &State, peer: ClusterId) -> impl Iterator<Item = &Replication> {
    state.dr.replications.values().filter(move |replication| replication.peer == peer)
}

/// Runs one `Sync` exchange, in which the two sites report their states of the shared replications. `call` sends this
/// site's reports when it is first polled, and returns the other site's reports and any extra data.
pub async fn exchange<S: Site, T>(
    site: &S,
    term: u64,
    peer: ClusterId,
    call: impl Future<Output = Result<(Reports, T), S::Error>>,
) -> Result<T, S::Error> {
    let doubted: BTreeSet<_> = shared(&site.state(), peer)
        .filter(|it| it.is_unconfirmed)
        .map(|it| it.id.clone())
        .collect();
    // A reply may lack a replica that was created after the request was sent.
    let known: BTreeSet<_> = shared(&site.state(), peer).map(|it| it.id.clone()).collect();
    let asked_at = site.now_ms();
    let (reports, rest) = call.await?;
    let changes = {
        let state = site.state();
        for own in shared(&state, peer) {
            if let Some(report) = reports.get(&own.id)
                && report.view.generation == own.generation
            {
                extend_lease(site, term, &own.id, own.generation, asked_at, report.promise_ms);
            }
        }
        let mut changes = changes_from_views(&state, peer, &reports, Some(&doubted));
        for own in shared(&state, peer).filter(|it| known.contains(&it.id)) {
            changes.extend(state.forgotten_update(own, reports.contains_key(&own.id)));
        }
        if state.recovery.uncompared_sites.contains(&peer) {
            let unknown = reports.keys().filter(|id| !state.dr.replications.contains_key(*id));
            changes.push(DrChange::CompareSite { site: peer, unknown: unknown.count() as u64 });
        }
        changes
    };
    commit_all(site, changes).await;
    Ok(rest)
}

/// Commits the changes that follow from the reports in another site's request. The caller of this function builds the
/// reply afterwards, with a [`promise`](super::promise) for each replication.
pub async fn answer_sync<L: Log>(log: &L, peer: ClusterId, reports: &Reports) {
    let changes = changes_from_views(&log.state(), peer, reports, None);
    commit_all(log, changes).await;
}

/// Commits the changes. Failed commits are retried at the next exchange.
async fn commit_all<L: Log>(log: &L, changes: Vec<DrChange>) {
    let commits: Vec<_> = changes.into_iter().map(|update| change(log, update)).collect();
    for error in join_all(commits).await.into_iter().filter_map(Result::err) {
        tracing::debug!(problem = L::text(&error), "cannot commit what a site has reported");
    }
}

/// Returns the changes to commit, given another site's reports on the shared replications. If the reports answer a
/// request from this site, `doubted` lists the replications whose ownership was already unconfirmed before that request
/// was sent. Otherwise it is `None`.
fn changes_from_views(
    state: &State,
    peer: ClusterId,
    reports: &Reports,
    doubted: Option<&BTreeSet<ReplicationId>>,
) -> Vec<DrChange> {
    let mut changes = Vec::new();
    for own in shared(state, peer) {
        let id = own.id.clone();
        let report = reports.get(&own.id);
        let view = match report {
            Some(report) => report.view.clone(),
            // The other site was told about this replication, but no longer reports it. It may have failed over and
            // then ended the replication, so only an operator can confirm that this site still owns it.
            None if own.is_announced => continue,
            None => PeerView::default(),
        };
        let is_fresh = doubted.is_some_and(|doubted| doubted.contains(&id));
        if is_new(own, &view, is_fresh) {
            changes.push(DrChange::Learn { id, view, is_fresh });
        } else if let Some(&Report { is_paused, .. }) = report
            && doubted.is_some()
            && own.role == Role::Replica
            && view.generation == own.generation
            && is_paused != own.is_paused
        {
            changes.push(DrChange::Configure {
                id,
                generation: own.generation,
                name: own.name.clone(),
                settings: own.settings,
                is_paused,
            });
        }
    }
    changes
}

fn is_new(own: &Replication, view: &PeerView, is_fresh: bool) -> bool {
    let is_peers = (view.generation % 2 == 1) != own.is_home;
    let is_refused = matches!(own.role, Role::Surrendered { .. })
        && view.generation == own.generation
        && view.refused_attempt >= own.attempt;
    match own.role {
        Role::Removing { .. } => false,
        _ if view.generation > own.generation => is_peers,
        // Each file's changed-block tracking token is known to the new owner site only once that site has restored its
        // recovery point. So the tokens may arrive in a later report of the same generation.
        Role::Leaving { unreplicated: true, ref base_tokens }
            if view.generation == own.generation =>
        {
            base_tokens.is_empty() && !view.base_tokens.is_empty()
        }
        _ => is_refused || (is_fresh && own.is_unconfirmed),
    }
}

fn is_sure(own: &Replication) -> bool {
    let may_resume = matches!(own.role, Role::Surrendered { .. });
    (own.owns() || may_resume && own.is_announced) && !own.is_unconfirmed
}

/// After an outage, commits `Doubt`, which marks this site's ownership of its replications as unconfirmed. Does nothing
/// if none is confirmed. Returns false if the commit failed and must be retried.
pub async fn doubt<L: Log>(log: &L) -> bool {
    let is_needed = log.state().dr.replications.values().any(is_sure);
    !is_needed || change(log, DrChange::Doubt).await.is_ok()
}

/// A site with no online node and no link to `peer` counts as down. In that case this commits `Doubt`, which marks the
/// site's ownership as unconfirmed. It does so only once per outage, so that it does not undo an operator's
/// confirmation. Call this after each exchange.
pub async fn doubt_if_cut_off<L: Log>(
    log: &L,
    peer: ClusterId,
    is_reachable: bool,
    has_doubted: &mut bool,
) {
    if is_reachable || log.state().nodes.values().any(Node::is_online) {
        *has_doubted = false;
    } else if !*has_doubted {
        let is_needed = shared(&log.state(), peer).any(is_sure);
        *has_doubted = !is_needed || change(log, DrChange::Doubt).await.is_ok();
    }
}
