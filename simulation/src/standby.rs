//! Random fault tolerance, with faults while standbys are made and while they take over.

use bellwether_core::command::Change;
use bellwether_core::standby::{self, FaultTolerance};
use bellwether_core::vm::profile::{Edit, ProfileChange};
use bellwether_core::{State, Vm};
use bellwether_types::VmId;

use crate::random::FaultPeriod;
use crate::rng::Rng;
use crate::scenario::{Cluster, Event, Fault, Request, Timed};

pub const GROUP: &str = "standby";
pub const CASES: &[&str] = &["taken over", "given up", "stale"];

pub fn set(vm: VmId, is_on: bool) -> Change {
    let setting = if is_on { FaultTolerance::SlowDown } else { FaultTolerance::Off };
    let edit = Edit { fault_tolerance: Some(setting), ..Edit::default() };
    Change::Profile { vm, change: ProfileChange::Edit(edit) }
}

/// Protects VMs in half of the scenarios that begin with the latest release.
pub fn plan(seed: u64, cluster: &Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    let mut rng = Rng::of(seed, GROUP);
    if cluster.ownership_nodes == 0 || rng.below(2) == 0 {
        return;
    }
    let mut add = |at_ms, event| events.push(Timed { at_ms, event });
    for _ in 0..rng.within(1, 2) {
        let Some(vm) = rng.pick(&cluster.vms).map(|vm| vm.name.clone()) else { return };
        add(
            period.start_ms - 1_300,
            Event::Request(Request::Protect { vm: vm.clone(), is_on: true }),
        );
        for _ in 0..rng.within(2, 4) {
            let (at_ms, for_ms) =
                (rng.within(period.start_ms, period.end_ms - 12_000), rng.within(500, 8_000));
            let (node, vm) = (rng.within(1, cluster.nodes), vm.clone());
            let cut = Event::Fault(Fault::Split { side: vec![node], for_ms });
            let first = match rng.below(6) {
                0 => Event::Request(Request::Protect { vm: vm.clone(), is_on: rng.below(2) == 0 }),
                1 => Event::Fault(Fault::Power { node, for_ms }),
                2 => Event::Fault(Fault::KillLeader { for_ms }),
                _ => cut,
            };
            add(at_ms, first);
            add(at_ms + rng.below(2_000), Event::Fault(Fault::KillVmm { vm }));
        }
    }
}

/// Finds a VM that should have a standby, and could have one.
pub fn why_not_converged(state: &State) -> Option<String> {
    let lacks = |vm: &&Vm| {
        vm.profile.fault_tolerance.is_on()
            && vm.standby.is_none()
            && standby::choose(state, vm).is_ok()
    };
    let vm = state.vms.values().find(lacks)?;
    Some(format!("{} has no standby: {:?}", vm.spec.name, vm.unprotected))
}
