//! Checks that readiness predicts failover. The leader runs the product's survey, and then a host is lost permanently.
//! Every VM on that host that was reported as ready must run again.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bellwether_controller_steps::Leader;
use bellwether_core::command::Change;
use bellwether_core::members::voters::Voters;
use bellwether_core::readiness::{Host, NodeLossPlan, Probe, ProbeResult, Status, Survey};
use bellwether_types::{NodeId, RestartLimit, Strength};

use crate::controller::Leadership;
use crate::kernel::ProcId;
use crate::rng::Rng;
use crate::run::{Run, run_in};
use crate::scenario::{
    Cluster, Event, Fault, FenceDeviceBehaviour, NodeSize, Opening, Request, Scenario, Timed,
    VmSetup,
};
use crate::world::{Shared, World};

const LOSS_AT_MS: u64 = 45_000;
const END_MS: u64 = LOSS_AT_MS + 120_000;
pub(crate) const MISSING: &str = "its disk does not exist on this node";

/// The extra state that a world has when the simulation tests readiness.
#[derive(Default)]
pub(crate) struct Readiness {
    /// The missing disks. Each pair is a node, and a VM whose disks that node cannot open.
    missing: BTreeSet<(NodeId, String)>,
    /// The readiness that the leader last reported for each VM before the host was lost, with the VM's node.
    statuses: BTreeMap<String, (Option<NodeId>, Status)>,
}

/// A run, and the readiness that the leader reported when the host was lost.
pub struct HostLossRun {
    pub run: Run,
    pub statuses: BTreeMap<String, Status>,
    /// The VMs of the lost host, and whether each one runs at the end.
    pub displaced: BTreeMap<String, bool>,
}

impl World {
    pub(crate) fn lacks_disk(&self, node: NodeId, vm: bellwether_types::VmId) -> bool {
        let readiness = self.readiness.borrow();
        let name = || self.committed(|state| state.vm_name(vm));
        readiness.as_ref().is_some_and(|it| it.missing.contains(&(node, name())))
    }
}

/// Runs the loss of a host in a cluster with spare capacity and no other faults.
pub fn healthy(seed: u64) -> HostLossRun {
    let mut rng = Rng::of(seed, "readiness");
    let cluster = Cluster::of(rng.within(3, 5), &["a", "b", "c", "d", "e"]);
    run_host_loss(seed, cluster, Vec::new(), BTreeSet::new())
}

/// Simulates the loss of a host in the random cluster for `seed`, which is given less capacity, more rules, missing
/// disks and other faults.
pub fn impaired(seed: u64) -> HostLossRun {
    let mut rng = Rng::of(seed, "impairments");
    let mut cluster = Scenario::random(seed).cluster;
    // Keep only fence devices that work. A device that passes its test and then fails would be a second fault, which
    // readiness does not cover.
    for equipment in cluster.other_equipment.values_mut().chain([&mut cluster.equipment]) {
        equipment.switch = equipment.switch.filter(|it| *it == FenceDeviceBehaviour::Works);
    }
    for number in 0..rng.below(5) {
        let mut vm = VmSetup::new(format!("extra{number}"));
        vm.memory_mib = rng.within(1, 4) * 128;
        vm.rules.priority = u32::try_from(rng.below(3)).ok();
        match rng.below(6) {
            0 => vm.rules.affinity = Some([("near".to_owned(), Strength::Hard)].into()),
            1 => vm.rules.after = rng.pick(&cluster.vms).map(|it| vec![it.name.clone()]),
            2 => vm.rules.restarts = Some(Some(RestartLimit { times: 1, period_s: 3_600 })),
            _ => {}
        }
        cluster.vms.push(vm);
    }
    cluster.size = NodeSize { memory_mib: rng.within(2, 6) * 256, vcpus: 64 };
    let (mut missing, mut events) = (BTreeSet::new(), Vec::new());
    for (node, vm) in (1..=cluster.nodes).flat_map(|it| cluster.vms.iter().map(move |vm| (it, vm)))
    {
        missing.extend(rng.permille(250).then(|| (NodeId(node), vm.name.clone())));
    }
    let (node, for_ms) = (rng.within(1, cluster.nodes), END_MS);
    let vm = rng.pick(&cluster.vms).map(|vm| vm.name.clone()).unwrap_or_default();
    let event = match rng.below(10) {
        0 => Some(Event::Fault(Fault::KillController { id: rng.within(1, 3), for_ms })),
        1 => Some(Event::Fault(Fault::Power { node, for_ms })),
        2 => Some(Event::Fault(Fault::KillVmm { vm })),
        3 => Some(Event::Request(Request::Ha { vm: None, off_for_ms: Some(for_ms) })),
        4 => Some(Event::Request(Request::Ha { vm: Some(vm), off_for_ms: Some(for_ms) })),
        5 => Some(Event::Request(Request::Drain { node })),
        _ => None,
    };
    events.extend(event.map(|event| Timed { at_ms: 1_000, event }));
    run_host_loss(seed, cluster, events, missing)
}

fn run_host_loss(
    seed: u64,
    cluster: Cluster,
    mut events: Vec<Timed>,
    missing: BTreeSet<(NodeId, String)>,
) -> HostLossRun {
    let lost = Rng::of(seed, "lost host").within(1, cluster.nodes);
    let loss = Event::Fault(Fault::Power { node: lost, for_ms: END_MS });
    events.push(Timed { at_ms: LOSS_AT_MS, event: loss });
    let cluster = Cluster { is_latest: true, ..cluster };
    let world = World::new(seed, &cluster);
    *world.readiness.borrow_mut() = Some(Readiness::default());
    let (opening, heal_at_ms) = (Opening::WhenReady, END_MS);
    let scenario = Scenario { seed, cluster, events, opening, heal_at_ms, settle_ms_max: None };
    // The disks go missing once the VMs run.
    let run = run_in(Rc::clone(&world), &scenario, |world| {
        *world.readiness.borrow_mut() = Some(Readiness { missing, ..Readiness::default() });
    });
    let statuses = world.readiness.take().unwrap_or_default().statuses;
    let is_up =
        |vm: &str| run.timeline.at(END_MS).and_then(|it| it.vms.get(vm)).is_some_and(|it| it.up);
    let displaced = statuses.iter().filter(|(_, (node, _))| *node == Some(NodeId(lost)));
    let displaced = displaced.map(|(vm, _)| (vm.clone(), is_up(vm))).collect();
    let statuses = statuses.into_iter().map(|(vm, (_, status))| (vm, status)).collect();
    HostLossRun { run, statuses, displaced }
}

/// In a readiness run, surveys the nodes for as long as the leadership lasts.
pub(crate) fn start(world: &Shared, leader: &Leadership, process: ProcId) {
    if world.readiness.borrow().is_some() {
        world.kernel.spawn(process, survey(Rc::clone(world), leader.clone()));
    }
}

/// Makes the same calls in the same order as the leader in `controller/src/vms/readiness.rs`.
async fn survey(world: Shared, leader: Leadership) {
    let mut survey = Survey::default();
    while leader.still_leads() {
        leader.note(|observed| observed.voters = voters(&world));
        let host = |node| Host::of(&leader.state(), &leader.observed(), leader.timing(), node);
        let nodes = Vec::from_iter(leader.state().nodes.keys().copied());
        for node in nodes {
            let change = {
                let (state, now) = (leader.state(), leader.now_ms());
                let host = host(node);
                let mut visit = NodeLossPlan::plan(&state, &leader.observed(), node, host);
                survey.add_probes(&state, &mut visit, now - Survey::retest_ms(&state), now);
                let results = visit.probes.iter().map(|it| (*it, probe(&world, *it))).collect();
                survey.record(&state, visit, &results)
            };
            if let Some(change) = change {
                let _repeated_later = leader.propose(Change::Readiness(change)).await;
            }
        }
        if world.since_opening(world.kernel.now()) < LOSS_AT_MS {
            let state = leader.state();
            let statuses = state.vms.values().map(|vm| {
                let host = vm.runs_on().map(host).unwrap_or_default();
                let status = survey.status(&state, vm, host, leader.now_ms());
                (vm.spec.name.clone(), (vm.runs_on(), status))
            });
            let statuses = statuses.collect();
            world.readiness.borrow_mut().get_or_insert_default().statuses = statuses;
        }
        leader.sleep(Duration::from_millis(500)).await;
    }
}

fn probe(world: &World, Probe { vm, node }: Probe) -> ProbeResult {
    if world.lacks_disk(node, vm) {
        ProbeResult::Failed(MISSING.into())
    } else {
        ProbeResult::Passed
    }
}

/// Reports for each controller whether its process is running. Controller N runs on the host `nN`.
fn voters(world: &World) -> Voters {
    let is_up = |name: &str| {
        let running = world.controllers.borrow();
        running.iter().any(|(id, process)| name == format!("n{id}") && world.kernel.lives(*process))
    };
    Voters(
        world.committed(|state| {
            state.controllers.values().map(|it| (it.id, is_up(&it.name))).collect()
        }),
    )
}
