//! The sentences that sum an incident up. A fact reads "did not", and a prediction "would".

use std::collections::BTreeSet;

use bellwether_core::Liveness;
use bellwether_core::incidents::{AffectedVm, IncidentCause, VmOutcome};
use bellwether_core::members::voters::Voters;
use bellwether_types::FenceProof;

use super::Seen;

const NODES_NAMED_MAX: usize = 4;

pub fn title(seen: &Seen<'_>) -> String {
    let (state, incident, host) = (seen.state, seen.incident, seen.host());
    let node = incident.node.and_then(|id| state.nodes.get(&id));
    // Silence alone does not show that a host is down, and neither does a VM that it has given up.
    let shows_death = |proof: &FenceProof| {
        !matches!(proof, FenceProof::Released { .. } | FenceProof::HandedOver { .. })
    };
    let was_down = incident.vms.values().filter_map(|vm| vm.proof.as_ref()).any(shows_death);
    if !incident.is_open() {
        return match incident.cause {
            IncidentCause::Unreachable if was_down => format!("{host} was lost"),
            IncidentCause::Unreachable => format!("{host} was unreachable"),
            IncidentCause::Reboot => format!("{host} rebooted unexpectedly"),
            IncidentCause::Storage => format!("{host} could not reach shared storage"),
            IncidentCause::Controller => format!("The controller on {host} was unreachable"),
        };
    }
    let lost_node = if state.lacks_node(incident) { node } else { None };
    match lost_node {
        Some(node) if node.is_online() => format!("{host} cannot reach shared storage"),
        Some(node) if node.access.as_ref().is_some_and(|it| it.beats) => {
            format!("{host} is cut off from the controllers")
        }
        Some(node) if was_down || matches!(node.liveness, Liveness::Fenced { .. }) => {
            format!("{host} is down")
        }
        Some(_) => format!("{host} is unreachable"),
        None if state.lacks_controller(incident) && seen.sees_hosts => {
            format!("The controller on {host} is unreachable")
        }
        None => format!("{host} is recovering from a failure"),
    }
}

/// One sentence for the VMs of each outcome.
pub fn outcomes(seen: &Seen<'_>) -> Vec<String> {
    if seen.incident.cause == IncidentCause::Controller {
        return vec!["No VM was affected.".into()];
    }
    if seen.incident.vms.is_empty() {
        return vec!["It ran no VMs.".into()];
    }
    let mut sentences = Vec::new();
    for outcome in [VmOutcome::Waiting, VmOutcome::Stopped, VmOutcome::Recovered, VmOutcome::Stayed]
    {
        let vms = seen.with_outcome(outcome);
        let (subject, is_one) = match vms[..] {
            [] => continue,
            [vm] => (format!("VM {}", seen.name_of(vm)), true),
            _ if vms.len() == seen.incident.vms.len() => (format!("Its {} VMs", vms.len()), false),
            _ => (format!("{} of its VMs", vms.len()), false),
        };
        let predicate = match outcome {
            VmOutcome::Waiting => {
                let reason = vms.iter().find_map(|vm| seen.reason_of(vm));
                let why = reason.map(|it| format!(": {}", it.trim_end_matches('.')));
                let verb = if is_one { "has" } else { "have" };
                format!("{verb} not failed over yet{}", why.unwrap_or_default())
            }
            VmOutcome::Stopped => "did not restart".into(),
            VmOutcome::Recovered => recovery(seen, &vms),
            VmOutcome::Stayed => "stayed on it".into(),
        };
        sentences.push(format!("{subject} {predicate}."));
    }
    sentences
}

fn recovery(seen: &Seen<'_>, vms: &[&AffectedVm]) -> String {
    // A VM may have been paused, stopped or migrated since.
    let has_changed = |known: &&AffectedVm| {
        seen.state.vms.get(&known.id).is_some_and(|vm| {
            let node = vm.runs_on().map(|id| seen.state.node_name(id));
            vm.paused || vm.pending.is_some() || node.as_ref() != Some(&known.node)
        })
    };
    let mut text = match (seen.incident.is_open() && !vms.iter().any(has_changed), vms.len()) {
        (false, _) => "ran again".to_owned(),
        (true, 1) => "runs again".to_owned(),
        (true, _) => "run again".to_owned(),
    };
    let nodes = Vec::from_iter(BTreeSet::from_iter(vms.iter().map(|vm| vm.node.as_str())));
    match &nodes[..] {
        _ if !seen.sees_hosts => {}
        [] => {}
        [one] => text += &format!(" on {one}"),
        _ if nodes.len() > NODES_NAMED_MAX => text += &format!(" on {} nodes", nodes.len()),
        [others @ .., last] => text += &format!(" on {} and {last}", others.join(", ")),
    }
    if let Some(ms) = seen.downtime_ms() {
        text += &format!(", after {}", duration(ms));
    }
    text
}

/// The consequence of another failure while this host is missing.
pub fn risk(seen: &Seen<'_>, voters: &Voters) -> Option<String> {
    let (state, incident) = (seen.state, seen.incident);
    if !incident.is_open() || !seen.sees_hosts {
        return None;
    }
    let is_silent = incident.controller.is_some_and(|id| voters.0.get(&id) == Some(&false));
    let ends_quorum = is_silent && !voters.without(&BTreeSet::new()).survives_a_loss();
    let serves_ceph =
        state.lacks_node(incident) && incident.node.is_some_and(|id| state.serves_ceph(id));
    let is_at_risk = state
        .current_ceph_health()
        .is_some_and(|it| it.condition.serves() && !it.tolerates_host_loss());
    let outcome = match (ends_quorum, serves_ceph && is_at_risk) {
        (true, true) => "end the quorum, and could stop Ceph",
        (true, false) => "end the quorum",
        (false, true) => "put Ceph at risk",
        (false, false) => return None,
    };
    Some(format!("Until it returns, another failure would {outcome}."))
}

/// A downtime, in whole units.
pub fn duration(ms: u64) -> String {
    match (ms.saturating_add(500) / 1_000).max(1) {
        s @ 0..120 => format!("{s} s"),
        s @ 120..7_200 => format!("{} min", (s + 30) / 60),
        s => format!("{} h", (s + 1_800) / 3_600),
    }
}
