//! A replication's status for operators: its description, and the events about its RPO.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::dr::stranded;
use bellwether_core::dr::{DrChange, Replication, ReplicationId, Role};
use bellwether_proto::v1;
use bellwether_types::size;

use super::figures::Demand;
use super::{check_owner_current, wire_settings};
use crate::base::controller::Controller;
use crate::base::pace::Changes;
use crate::dr::outgoing::Outgoing;
use crate::dr::{Problems, change, failover_readiness, incoming, link};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// After a miss, the RPO must be met continuously for a while before it is reported as met again: for one RPO period or
/// for this long, whichever is shorter.
const KEPT_MS_MAX: u64 = 10_000;

/// The highest rate at which a replication can send.
pub struct Capacity {
    pub bytes_per_s: u64,
    cause: &'static str,
}

/// The lowest of the configured bandwidth limits and the link's last measured rate. `None` if there is no limit and no
/// measurement.
pub fn capacity(controller: &Controller, replication: &Replication) -> Option<Capacity> {
    let peer = replication.peer;
    let site_limit = controller.state().dr.sites.get(&peer).map_or(0, |site| site.bytes_per_s);
    let measured = controller.part::<Outgoing>().line(peer).lock().measured_bytes_per_s;
    let bounds = [
        (replication.settings.bytes_per_s, "the replication's bandwidth limit"),
        (site_limit, "the site's bandwidth limit"),
        (measured, "as last measured"),
    ];
    let lowest = bounds.into_iter().filter(|(bytes_per_s, _)| *bytes_per_s > 0).min();
    lowest.map(|(bytes_per_s, cause)| Capacity { bytes_per_s, cause })
}

/// Returns a message if the replication needs more than 90% of the link's capacity. The need is measured from the
/// points that were sent, so it can never exceed the capacity. A value close to the capacity therefore already counts
/// as an overload.
fn overload(demand: Demand, capacity: &Capacity) -> Option<String> {
    if demand.link_bytes_per_s <= capacity.bytes_per_s / 10 * 9 {
        return None;
    }
    Some(format!(
        "the write rate of {}/s does not fit the link, which carries {}/s ({}); the RPO will be missed \
         unless the guests write less or get more bandwidth",
        size::describe(demand.written_bytes_per_s),
        size::describe(capacity.bytes_per_s),
        capacity.cause
    ))
}

/// Why a replication makes no progress.
pub fn problem(controller: &Arc<Controller>, replication: &Replication) -> Option<String> {
    let obstacle = || {
        let is_sending = replication.role == Role::Owner && !replication.is_paused;
        if !is_sending {
            return None;
        }
        let flow = controller.part::<Outgoing>().flow(replication);
        flow.figures().obstacle.clone()
    };
    let silence = || {
        let contact = link::contact(controller, replication.peer);
        let site = controller.state().site_name(replication.peer);
        if contact.reachable { None } else { Some(format!("site {site} is unreachable")) }
    };
    let forgotten = controller.state().why_forgotten(replication);
    let outdated =
        controller.part::<Outgoing>().why_owner_outdated(&controller.state(), replication);
    let failed = || controller.part::<Problems>().of(&replication.id);
    forgotten.or(outdated).or_else(failed).or_else(silence).or_else(obstacle)
}

/// Describes a replication for the API, whether this site is the owner or the replica.
pub fn describe(controller: &Arc<Controller>, replication: &Replication) -> v1::Replication {
    let (mut described, state) = (describe_flow(controller, replication), controller.state());
    let readiness = failover_readiness(controller, &state, replication);
    described.failover_readiness = readiness.as_str().into();
    if readiness.is_ready_if_configured() == Some(false) {
        described.failover_problem = readiness.detail().into();
    }
    if replication.owns() {
        described.notes.extend(state.separated_dependencies(replication));
    }
    described
}

fn describe_flow(controller: &Arc<Controller>, replication: &Replication) -> v1::Replication {
    let state = controller.state();
    let is_owner = match replication.role {
        Role::Owner | Role::Switching { .. } | Role::Surrendered { .. } | Role::Disabling => true,
        Role::Leaving { .. } | Role::Replica | Role::Arriving { .. } => false,
        Role::Removing { keeps_vms } => keeps_vms,
    };
    let names = replication.vms.iter().map(|(id, vm)| {
        let local = if is_owner { state.vms.get(id) } else { None };
        local.map_or(&vm.name, |local| &local.spec.name).clone()
    });
    let witness = replication.automatic.map(|automatic| state.site_name(automatic.witness));
    let common = v1::Replication {
        id: replication.id.clone(),
        name: replication.name.clone(),
        vms: names.collect(),
        site: state.site_name(replication.peer),
        generation: replication.generation,
        settings: Some(wire_settings(&replication.settings)),
        problem: problem(controller, replication).unwrap_or_default(),
        witness: witness.unwrap_or_default(),
        is_home: replication.is_home,
        paused: replication.is_paused,
        ..<_>::default()
    };
    if is_owner {
        as_owner(controller, replication, common)
    } else {
        as_replica(controller, replication, common)
    }
}

/// `has_point` is `None` until the replica has accepted a stream from this leader, in this generation.
fn owner_state(replication: &Replication, has_point: Option<bool>) -> &'static str {
    match replication.role {
        Role::Switching { .. } => "switching",
        Role::Surrendered { .. } => "surrendered",
        Role::Disabling | Role::Removing { .. } => "disabling",
        _ if replication.is_unconfirmed => "unconfirmed",
        _ if replication.is_paused => "paused",
        _ if !replication.is_announced || has_point == Some(false) => "first-copy",
        _ if !replication.joining.is_empty() => "first-copy",
        _ if replication.is_rpo_missed => "behind",
        _ if has_point.is_none() => "disconnected",
        _ => "replicating",
    }
}

fn as_owner(
    controller: &Controller,
    replication: &Replication,
    common: v1::Replication,
) -> v1::Replication {
    let (capacity, now_ms) = (capacity(controller, replication), controller.clock.now_ms());
    // This locks the figures, so it must come before they are locked below.
    let is_outdated = check_owner_current(controller, replication).is_err();
    let flow = controller.part::<Outgoing>().flow(replication);
    let figures = flow.figures();
    let state = owner_state(replication, figures.has_point);
    let note = match replication.role {
        // The other site has answered, and the problem names the remedy.
        Role::Surrendered { .. } if is_outdated => None,
        Role::Surrendered { .. } => Some(stranded(&common.name, &common.site)),
        _ => capacity.and_then(|capacity| overload(figures.demand, &capacity)),
    };
    v1::Replication {
        role: "owner".into(),
        state: state.into(),
        achieved_rpo_ms: figures.age_ms(now_ms),
        backlog_bytes: figures.backlog_bytes,
        point_done_bytes: figures.done_bytes.min(figures.backlog_bytes),
        link_bytes_per_s: figures.link.per_s(now_ms),
        changed_bytes_per_s: figures.changed.per_s(now_ms),
        link_bytes: figures.link.total,
        direct_bytes: figures.direct_bytes,
        changed_bytes: figures.changed.total,
        notes: Vec::from_iter(note),
        ..common
    }
}

fn as_replica(
    controller: &Arc<Controller>,
    replication: &Replication,
    common: v1::Replication,
) -> v1::Replication {
    let reception = incoming::status(controller, &replication.id);
    let state = match replication.role {
        Role::Arriving { .. } => "arriving",
        Role::Leaving { .. } => "leaving",
        Role::Removing { .. } => "removing",
        _ if !replication.seed_repository.is_empty() => "first-copy",
        _ if !reception.connected => "disconnected",
        _ if !reception.has_point => "first-copy",
        _ => "receiving",
    };
    v1::Replication {
        role: "replica".into(),
        state: state.into(),
        achieved_rpo_ms: reception.age_ms,
        link_bytes_per_s: reception.link_bytes_per_s,
        link_bytes: reception.link_bytes,
        ..common
    }
}

/// Tracks the age of one replica's newest point, during the periods in which the replication is expected to meet its
/// RPO.
struct Watch {
    since_ms: u64,
    kept_since_ms: Option<u64>,
}

impl Watch {
    /// Whether the RPO is missed; `None` keeps the previous result. After a pause of the replication, its first copy or
    /// a leader election, no miss is reported for one RPO period, so that the replication can catch up.
    fn verdict(&mut self, now_ms: u64, age_ms: Option<u64>, rpo_ms: u64) -> Option<bool> {
        if age_ms.is_none_or(|age_ms| age_ms > rpo_ms) {
            self.kept_since_ms = None;
            return if now_ms - self.since_ms > rpo_ms { Some(true) } else { None };
        }
        let kept_ms = now_ms - *self.kept_since_ms.get_or_insert(now_ms);
        if kept_ms >= rpo_ms.min(KEPT_MS_MAX) { Some(false) } else { None }
    }
}

/// Records when an RPO is missed, and when it is met again. Runs while this controller leads.
pub async fn watch_rpo(controller: Arc<Controller>) {
    let mut watches = BTreeMap::new();
    let mut changes = Changes::of(&controller);
    loop {
        let is_idle = controller.state().dr.replications.is_empty();
        changes.rest(is_idle, CHECK_INTERVAL).await;
        for update in rpo_update(&controller, &mut watches) {
            if let Err(error) = change(&controller, update).await {
                tracing::warn!(error = error.message(), "cannot record the state of an RPO");
            }
        }
    }
}

fn rpo_update(
    controller: &Arc<Controller>,
    watches: &mut BTreeMap<ReplicationId, Watch>,
) -> Vec<DrChange> {
    let (state, now_ms) = (controller.state(), controller.clock.now_ms());
    controller.part::<Outgoing>().forget_removed(&state);
    let (mut earlier, mut updates) = (std::mem::take(watches), Vec::new());
    for (id, replication) in &state.dr.replications {
        if replication.role != Role::Owner || replication.is_paused || !replication.is_announced {
            continue;
        }
        let flow = controller.part::<Outgoing>().flow(replication);
        if flow.figures().has_point == Some(false) {
            continue;
        }
        let mut watch =
            earlier.remove(id).unwrap_or(Watch { since_ms: now_ms, kept_since_ms: None });
        let age_ms = flow.figures().age_ms(now_ms);
        let verdict = watch.verdict(now_ms, age_ms, replication.settings.rpo_ms);
        watches.insert(id.clone(), watch);
        if let Some(is_missed) = verdict.filter(|it| *it != replication.is_rpo_missed) {
            let why = if is_missed { why_behind(controller, replication) } else { String::new() };
            updates.push(DrChange::NoteRpo { id: id.clone(), is_missed, why });
        }
    }
    updates
}

fn why_behind(controller: &Arc<Controller>, replication: &Replication) -> String {
    let v1::Replication { problem, notes, backlog_bytes, .. } =
        describe_flow(controller, replication);
    let cause = [problem].into_iter().chain(notes).find(|text| !text.is_empty());
    cause.unwrap_or_else(|| format!("{} are still being sent", size::describe(backlog_bytes)))
}

#[cfg(test)]
mod tests {
    use bellwether_types::ClusterId;

    use super::*;

    #[test]
    fn an_owner_is_replicating_only_once_the_replica_has_answered() {
        let mut replication = Replication::new("id".into(), ClusterId::MIN, true);
        replication.is_announced = true;
        assert_eq!(owner_state(&replication, None), "disconnected");
        assert_eq!(owner_state(&replication, Some(false)), "first-copy");
        assert_eq!(owner_state(&replication, Some(true)), "replicating");
        replication.is_rpo_missed = true;
        assert_eq!(owner_state(&replication, None), "behind");
    }

    #[test]
    fn an_rpo_is_missed_at_once_but_met_again_only_after_a_while() {
        let mut watch = Watch { since_ms: 0, kept_since_ms: None };
        for (now_s, age_s, expected) in [
            (1, None, None),
            (5, Some(60), None),
            (6, Some(6), Some(true)),
            (7, Some(1), None),
            (11, Some(6), Some(true)),
            (12, Some(1), None),
            (17, Some(1), Some(false)),
            (18, None, Some(true)),
        ] {
            let age_ms = age_s.map(|age_s: u64| age_s * 1_000);
            assert_eq!(watch.verdict(now_s * 1_000, age_ms, 5_000), expected, "at {now_s} s");
        }
    }

    #[test]
    fn writes_that_fit_the_link_once_compressed_get_no_warning() {
        let capacity = Capacity { bytes_per_s: 2 << 20, cause: "as last measured" };
        let demand = |link_bytes_per_s| Demand { written_bytes_per_s: 8 << 20, link_bytes_per_s };
        assert_eq!(overload(demand(1 << 20), &capacity), None);
        let note = overload(demand(2 << 20), &capacity).unwrap();
        assert!(note.contains("8 MiB/s") && note.contains("2 MiB/s"), "{note}");
    }
}
