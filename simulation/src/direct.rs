//! Random migrations over the network, with faults near the moment at which the guest changes nodes.

use bellwether_core::placement::policy::PolicyPatch;
use bellwether_core::saga::direct::Via;

use crate::random::FaultPeriod;
use crate::rng::Rng;
use crate::scenario::{Cluster, Event, Fault, Request, Timed};

pub const GROUP: &str = "direct";
pub const CASES: &[&str] = &["received", "not received"];

/// A migrating guest changes nodes within this time after the request.
const MIGRATION_MS: u64 = 2_500;

/// Makes migrations use the network by default, in half of the scenarios that fence by ownership or eviction. Those
/// scenarios begin with the latest release.
pub fn plan(seed: u64, cluster: &Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    let mut rng = Rng::of(seed, GROUP);
    if cluster.ownership_nodes == 0 || rng.below(2) == 0 {
        return;
    }
    let mut add = |at_ms, event| events.push(Timed { at_ms, event });
    let patch = PolicyPatch { migrate_via: Some(Via::Network), ..PolicyPatch::default() };
    add(period.start_ms - 1_400, Event::Request(Request::SetPolicy { patch }));
    for _ in 0..rng.within(4, 8) {
        let Some(vm) = rng.pick(&cluster.vms).map(|vm| vm.name.clone()) else { return };
        let (to, node) = (rng.within(1, cluster.nodes), rng.within(1, cluster.nodes));
        let (at_ms, for_ms) =
            (rng.within(period.start_ms, period.end_ms - 12_000), rng.within(500, 8_000));
        add(at_ms, Event::Request(Request::Migrate { vm: vm.clone(), node: Some(to) }));
        let fault = match rng.below(6) {
            0 => Fault::Power { node, for_ms },
            1 => Fault::KillAgent { node, for_ms },
            2 => Fault::KillLeader { for_ms },
            3 | 4 => Fault::KillVmm { vm },
            _ => Fault::Split { side: vec![node], for_ms },
        };
        add(at_ms + rng.below(MIGRATION_MS), Event::Fault(fault));
    }
}
