//! Checks that the incidents tell what has happened.

use std::collections::BTreeSet;

use bellwether_core::incidents::{Incident, VmOutcome};
use bellwether_core::{Place, State};

use crate::raft::Applied;
use crate::world::World;

pub const GROUP: &str = "incident";
pub const CASES: &[&str] = &["unreachable", "reboot", "recovered", "stayed"];

pub fn check(world: &World, applied: &Applied<'_>) {
    let state = applied.after;
    let mut hosts = BTreeSet::new();
    for incident in state.incidents.open() {
        let is_second = !hosts.insert(&incident.host);
        let broken = if is_second {
            Some("is the second of its host".to_owned())
        } else {
            untruth(state, incident)
        };
        if let Some(what) = broken {
            world.oracle.borrow_mut().fail(format!("incident {} {what}", incident.id));
        }
        world.hit(GROUP, incident.cause.as_str());
        for vm in incident.vms.values() {
            world.hit(GROUP, vm.outcome.as_str());
        }
    }
}

fn untruth(state: &State, incident: &Incident) -> Option<String> {
    for known in incident.vms.values() {
        let Some(vm) = state.vms.get(&known.id) else { continue };
        let holds = match (known.outcome, &vm.place) {
            // The epoch of the lost runner is over.
            (VmOutcome::Recovered, Place::Runner(it) | Place::Revoked(it)) => {
                it.epoch > known.epoch
            }
            // Nothing has replaced a runner that waits under its old epoch.
            (VmOutcome::Waiting, Place::Runner(it)) if it.epoch == known.epoch => {
                Some(it.node) == incident.node
            }
            _ => true,
        };
        if !holds {
            return Some(format!(
                "calls VM {} {}, but it is {:?}",
                known.name,
                known.outcome.as_str(),
                vm.place
            ));
        }
    }
    None
}

/// Once all nodes are back, an incident stays open only for a VM that does not run.
pub fn why_not_converged(state: &State) -> Option<String> {
    let is_explained =
        |it: &Incident| it.waiting().any(|vm| !state.is_up(vm.id)) || state.lacks_controller(it);
    let open = state.incidents.open().find(|it| !is_explained(it))?;
    Some(format!("incident {} of {} is still open", open.id, open.host))
}
