//! Random affinity groups, enforcement of placement rules, and returns of drained VMs. Also checks that the cluster
//! finishes the migrations that these cause.

use std::collections::BTreeMap;

use bellwether_core::command::Change;
use bellwether_core::placement::policy::PolicyPatch;
use bellwether_core::placement::violations::Rule;
use bellwether_core::{State, Vm};
use bellwether_types::{PreCopy, Strength};

use crate::random::FaultPeriod;
use crate::rng::Rng;
use crate::scenario::{Cluster, Event, Fault, Request, Resize, Rules, Timed};
use crate::world::World;

pub const GROUP: &str = "placement";
pub const CASES: &[&str] = &["return", "follow", "enforce"];

/// The migrations of a small affinity group, or of a small drain, finish within this time.
const MIGRATIONS_MS: u64 = 6_000;

/// Whether a scenario file uses something that the first release lacks.
pub fn needs_latest(cluster: &Cluster, events: &[Timed]) -> bool {
    let is_new = |timed: &Timed| match &timed.event {
        Event::Request(Request::SetPolicy { .. } | Request::ResumeNode { .. }) => true,
        Event::Request(Request::Create { vm }) => vm.rules.affinity.is_some(),
        Event::Request(Request::SetVm { rules, .. }) => rules.affinity.is_some(),
        // A cluster that fences by ownership or eviction runs the latest release anyway.
        Event::Request(Request::Ha { .. } | Request::Protect { .. }) => {
            cluster.ownership_nodes == 0
        }
        Event::Fault(Fault::GuestReboot { .. }) => true,
        _ => false,
    };
    cluster.policy != PolicyPatch::default()
        || cluster.vms.iter().any(|vm| vm.rules.affinity.is_some())
        || events.iter().any(is_new)
}

/// Adds affinity rules, drains and `node resume` requests, but only if the cluster fences by ownership or eviction, and
/// so runs the latest release. Most of the `node resume` requests are followed by a crash, timed to hit the VMs' return
/// migrations.
pub fn plan(seed: u64, cluster: &Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    if cluster.ownership_nodes == 0 {
        return;
    }
    let mut rng = Rng::of(seed, "placement");
    let patch = PolicyPatch { enforce_rules: Some(true), ..PolicyPatch::default() };
    let mut requests = vec![(period.start_ms - 1_500, Request::SetPolicy { patch })];
    // Every node has capacity for all VMs. So a group can always run if none of its VMs is limited to certain nodes.
    let members = cluster.vms.iter().filter(|vm| vm.rules.owners.is_none());
    let strength = if rng.below(4) == 0 { Strength::Soft } else { Strength::Hard };
    for vm in members.take(3) {
        let affinity = Some(BTreeMap::from([("near".to_owned(), strength)]));
        let (rules, size) = (Rules { affinity, ..Rules::default() }, Resize::default());
        requests
            .push((period.start_ms - 1_000, Request::SetVm { vm: vm.name.clone(), rules, size }));
    }
    for _ in 0..rng.within(1, 3) {
        let node = rng.within(1, cluster.nodes);
        let drain_ms = rng.within(period.start_ms, period.end_ms - 3 * MIGRATIONS_MS);
        let resume_ms = drain_ms + rng.below(2 * MIGRATIONS_MS);
        requests.push((drain_ms, Request::Drain { node }));
        requests.push((resume_ms, Request::ResumeNode { node, return_vms: rng.below(5) > 0 }));
        let for_ms = rng.within(500, 5_000);
        let fault = match rng.below(4) {
            0 => Fault::KillLeader { for_ms },
            1 => Fault::KillAgent { node, for_ms },
            2 => Fault::Power { node, for_ms },
            _ => continue,
        };
        let at_ms = resume_ms + rng.below(MIGRATIONS_MS);
        events.push(Timed { at_ms, event: Event::Fault(fault) });
    }
    let timed = |(at_ms, request)| Timed { at_ms, event: Event::Request(request) };
    events.extend(requests.into_iter().map(timed));
}

/// Counts, for coverage, the migrations that return a drained VM, follow an affinity group or enforce a rule.
pub fn count(world: &World, change: &Change) {
    let Change::Begin { because, .. } = change else { return };
    let cases = [("it returns", "return"), ("it follows", "follow"), ("it violates", "enforce")];
    if let Some((_, case)) = cases.into_iter().find(|(words, _)| because.starts_with(words)) {
        world.hit(GROUP, case);
    }
}

/// Describes a migration that is still due, if any: a drained VM has yet to return, a VM has yet to follow its group,
/// or a hard affinity group is still split.
pub fn why_not_converged(state: &State) -> Option<String> {
    let placement = &state.placement;
    let returning = placement.origins.keys().filter(|vm| state.return_due(**vm).is_some());
    if let Some(vm) = returning.chain(placement.followers.keys()).next() {
        return Some(format!("{} is still to return, or to follow its group", state.vm_name(*vm)));
    }
    let may_stay = |vm: &Vm| vm.paused || vm.rules.pre_copy == PreCopy::GiveUp;
    let is_split = |vm: &&Vm| {
        let violations = state.violations(vm);
        violations.iter().any(|it| (it.rule, it.strength) == (Rule::Affinity, Strength::Hard))
            && !state.bound_to(vm).into_iter().chain([*vm]).any(may_stay)
    };
    let split = state.vms.values().find(is_split).filter(|_| state.policy.enforce_rules)?;
    Some(format!("{} runs apart from its hard affinity group", split.spec.name))
}
