//! Generates the scenario of a seed: a cluster, and a minute of random faults and requests.

use std::collections::BTreeMap;

use bellwether_types::{ClusterPatch, Failback, PreCopy, RestartPolicy, Strength};

use crate::raft::DiskFault;
use crate::rng::Rng;
use crate::scenario::{
    Cluster, Equipment, Event, Fault, FenceDeviceBehaviour, NodeSize, Opening, Request, Resize,
    Rules, Scenario, Timed, VmSetup, Watchdog,
};
use crate::storage::StorageKind;

/// The part of a scenario in which faults happen: after the cluster has started, and until everything is healed.
#[derive(Clone, Copy)]
pub struct FaultPeriod {
    pub start_ms: u64,
    pub end_ms: u64,
}

impl Scenario {
    /// Generates the scenario of a seed: a cluster, and a minute of random faults and requests.
    pub fn random(seed: u64) -> Self {
        let mut rng = Rng::of(seed, "scenario");
        let cluster = cluster(&mut rng);
        let calm_ms = 8_000;
        let heal_at_ms = calm_ms + rng.within(30_000, 80_000);
        let mut events = Vec::new();
        let faults = rng.within(4, 24);
        let requests = rng.within(4, 20);
        for _ in 0..faults {
            let at_ms = rng.within(calm_ms, heal_at_ms - 2_000);
            events.push(Timed { at_ms, event: Event::Fault(fault(&mut rng, &cluster)) });
        }
        for _ in 0..requests {
            let at_ms = rng.within(calm_ms - 2_000, heal_at_ms);
            events.push(Timed { at_ms, event: Event::Request(request(&mut rng, &cluster)) });
        }
        // Add many requests that read a VM's state, mostly right after a fault or another request.
        for _ in 0..rng.within(8, 24) {
            let near = rng.pick(&events).map_or(calm_ms, |timed| timed.at_ms);
            let at_ms = (near + rng.below(3_000)).min(heal_at_ms);
            if let Some(vm) = rng.pick(&cluster.vms) {
                let request = Request::Show { vm: vm.name.clone() };
                events.push(Timed { at_ms, event: Event::Request(request) });
            }
        }
        // Have an operator confirm that a node is down, but only while it really is. The cluster takes this fence proof
        // on trust, unlike all others.
        let downs: Vec<Timed> = events.iter().filter_map(|it| assertion(&mut rng, it)).collect();
        events.extend(downs);
        let mut cluster = cluster;
        busy_guests(seed, &mut cluster);
        let period = FaultPeriod { start_ms: calm_ms, end_ms: heal_at_ms };
        fencing(seed, &mut cluster, &mut events, period);
        doubtful_starts(seed, &cluster, &mut events, period);
        doubtful_moves(seed, &cluster, &mut events, period);
        slow_quorum(seed, &cluster, &mut events, period);
        discarded_states(seed, &cluster, &mut events, period);
        failing_disks(seed, &cluster, &mut events, period);
        resizes(seed, &cluster, &mut events, period);
        ownership(seed, &mut cluster, &mut events, period);
        crate::cancel::plan(seed, &cluster, &mut events, period);
        crate::shutdown::plan(seed, &cluster, &mut events, period);
        crate::placement::plan(seed, &cluster, &mut events, period);
        crate::direct::plan(seed, &cluster, &mut events, period);
        crate::standby::plan(seed, &cluster, &mut events, period);
        events.sort_by_key(|timed| timed.at_ms);
        let (opening, settle_ms_max) = (Opening::AtOnce, Some(240_000));
        Self { seed, cluster, events, opening, heal_at_ms, settle_ms_max }
    }
}

/// If VMs use the lease arbiter, gives the hosts all kinds of watchdogs and fence devices, and longer outages. A
/// separate RNG leaves the rest of the scenario unchanged.
fn fencing(seed: u64, cluster: &mut Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    let mut rng = Rng::of(seed, "fencing");
    let leased: Vec<String> =
        cluster.vms.iter().filter(|vm| vm.lease_arbiter).map(|vm| vm.name.clone()).collect();
    if leased.is_empty() {
        return;
    }
    for node in 1..=cluster.nodes {
        let equipment = Equipment { watchdog: watchdog(&mut rng), switch: switch(&mut rng) };
        cluster.other_equipment.insert(node, equipment);
    }
    if rng.below(4) == 0 {
        // The clocks drift by up to 8 %, which the time-based fence proofs must tolerate.
        cluster.drift_ppm = i64::try_from(rng.below(80_000)).unwrap_or(0);
    }
    for _ in 0..rng.within(1, 4) {
        let at_ms = rng.within(period.start_ms, period.end_ms - 2_000);
        let node = rng.within(1, cluster.nodes);
        let for_ms = rng.within(2_000, 30_000);
        let fault = match rng.below(8) {
            0 => Fault::Freeze { node, for_ms },
            1 | 2 => Fault::Split { side: vec![node], for_ms },
            3 => Fault::KillFencer { node, for_ms: for_ms / 4 },
            4 => Fault::Disarm { node, for_ms },
            5 => Fault::Power { node, for_ms },
            6 => Fault::CutStorage { node, for_ms },
            _ => {
                let vm = rng.pick(&leased).cloned().unwrap_or_default();
                Fault::StopVmm { vm, for_ms }
            }
        };
        // A host that is cut off from the storage is most interesting when the controllers cannot reach it either.
        if let Fault::CutStorage { .. } = fault {
            let at_ms = at_ms + rng.below(3_000);
            let event = Event::Fault(Fault::Split { side: vec![node], for_ms });
            events.push(Timed { at_ms: at_ms.min(period.end_ms - 1), event });
        }
        events.push(Timed { at_ms, event: Event::Fault(fault) });
    }
}

/// Enables fencing by ownership (or sometimes CephFS eviction) in a third of the seeds that have a storage server. In
/// those seeds, hosts lose the cluster network and the storage in quick succession, and often return during the
/// failover of their VMs.
fn ownership(seed: u64, cluster: &mut Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    let mut rng = Rng::of(seed, "ownership");
    if cluster.storage == StorageKind::OneKernel || rng.below(3) != 0 {
        return;
    }
    cluster.ownership_nodes = cluster.nodes - u64::from(rng.below(4) == 0);
    cluster.is_ceph =
        cluster.ownership_nodes == cluster.nodes && Rng::of(seed, "ceph").below(3) == 0;
    // The leader's wait for a pause promise allows two clocks to differ by 10 %. Clocks may drift in opposite
    // directions, so limit each to 4.5 %.
    cluster.drift_ppm = cluster.drift_ppm.min(45_000);
    for _ in 0..rng.within(1, 4) {
        let (node, for_ms) = (rng.within(1, cluster.nodes), rng.within(3_000, 10_000));
        let at_ms = rng.within(period.start_ms, period.end_ms - 4_000);
        for fault in [Fault::Split { side: vec![node], for_ms }, Fault::CutStorage { node, for_ms }]
        {
            events.push(Timed { at_ms: at_ms + rng.below(3_000), event: Event::Fault(fault) });
        }
    }
}

/// Adds VM starts during which messages are lost. The guest exits before the start command is retried.
fn doubtful_starts(seed: u64, cluster: &Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    let mut rng = Rng::of(seed, "doubtful starts");
    for _ in 0..rng.below(4) {
        let Some(vm) = rng.pick(&cluster.vms).map(|vm| vm.name.clone()) else { return };
        let stop_ms = rng.within(period.start_ms, period.end_ms - 8_000);
        let start_ms = stop_ms + rng.within(2_000, 5_000);
        let loss_permille = 200 + u32::try_from(rng.below(300)).unwrap_or(0);
        let for_ms = rng.within(50, 500);
        let weather = Fault::Weather { loss_permille, repeat_permille: 0, extra_ms: 0, for_ms };
        let end = match rng.below(3) {
            0 => Fault::KillVmm { vm: vm.clone() },
            1 => Fault::GuestCrash { vm: vm.clone() },
            _ => Fault::GuestShutdown { vm: vm.clone() },
        };
        let end_ms = (start_ms + rng.within(100, 3_000)).min(period.end_ms - 1);
        let start = Request::Start { vm: vm.clone(), node: None };
        events.extend([
            Timed { at_ms: stop_ms, event: Event::Request(Request::Stop { vm }) },
            Timed { at_ms: start_ms, event: Event::Request(start) },
            Timed { at_ms: start_ms + rng.within(5, 40), event: Event::Fault(weather) },
            Timed { at_ms: end_ms, event: Event::Fault(end) },
        ]);
    }
}

/// Adds migrations that fail after the seal, at a time when replies are lost. The guest exits soon afterwards.
fn doubtful_moves(seed: u64, cluster: &Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    let mut rng = Rng::of(seed, "doubtful moves");
    for _ in 0..rng.below(3) {
        let Some(vm) = rng.pick(&cluster.vms).map(|vm| vm.name.clone()) else { return };
        let node = rng.within(1, cluster.nodes);
        let at_ms = rng.within(period.start_ms, period.end_ms - 12_000);
        let move_it = Request::Migrate { vm: vm.clone(), node: Some(node) };
        events.push(Timed { at_ms, event: Event::Request(move_it) });
        let lost_ms = at_ms + rng.within(200, 3_000);
        let for_ms = rng.within(3_000, 8_000);
        let loss = match rng.below(2) {
            0 => Fault::Power { node, for_ms },
            _ => Fault::KillAgent { node, for_ms },
        };
        events.push(Timed { at_ms: lost_ms, event: Event::Fault(loss) });
        // When the destination is marked unknown, the source has to resume the VM. Lose the other nodes' replies at
        // about that time.
        let begin_ms = lost_ms + rng.within(1_300, 1_700);
        for node in (1..=cluster.nodes).filter(|other| *other != node) {
            let fault = Fault::LoseAnswers { node, for_ms: 1_000 };
            events.push(Timed { at_ms: begin_ms, event: Event::Fault(fault) });
        }
        for _ in 0..2 {
            let end_ms = begin_ms + rng.within(300, 5_000);
            let end = Fault::KillVmm { vm: vm.clone() };
            events.push(Timed { at_ms: end_ms, event: Event::Fault(end) });
        }
    }
}

/// Saves VMs and discards their memory. Some VMs are started while their state files are still being deleted.
fn discarded_states(seed: u64, cluster: &Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    let mut rng = Rng::of(seed, "discarded states");
    for _ in 0..rng.below(3) {
        let Some(vm) = rng.pick(&cluster.vms).map(|vm| vm.name.clone()) else { return };
        let save_ms = rng.within(period.start_ms, period.end_ms - 8_000);
        let discard_ms = save_ms + rng.within(1_000, 6_000);
        let start_ms = discard_ms + rng.within(1, 2_000);
        let start = Request::Start { vm: vm.clone(), node: None };
        events.extend([
            Timed { at_ms: save_ms, event: Event::Request(Request::Save { vm: vm.clone() }) },
            Timed { at_ms: discard_ms, event: Event::Request(Request::Discard { vm }) },
            Timed { at_ms: start_ms, event: Event::Request(start) },
        ]);
    }
}

/// Pauses all controllers but one, so that a leader stays elected but cannot commit for a while. Its proposals time
/// out, and it proposes changes again that may already be committed.
fn slow_quorum(seed: u64, cluster: &Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    let mut rng = Rng::of(seed, "slow quorum");
    for _ in 0..rng.below(2) {
        let at_ms = rng.within(period.start_ms, period.end_ms - 12_000);
        // Pause every controller except `quick`, for longer than the timeout of a proposal.
        let (quick, for_ms) = (rng.within(1, cluster.controllers), rng.within(10_200, 14_000));
        for id in (1..=cluster.controllers).filter(|id| *id != quick) {
            let for_ms = for_ms + rng.below(300);
            events.push(Timed { at_ms, event: Event::Fault(Fault::StopController { id, for_ms }) });
        }
        for _ in 0..2 {
            let Some(vm) = rng.pick(&cluster.vms).map(|vm| vm.name.clone()) else { return };
            let begins_ms = at_ms - rng.below(1_000);
            let request = Request::Migrate { vm, node: None };
            events.push(Timed { at_ms: begins_ms, event: Event::Request(request) });
        }
    }
}

/// Gives the guests different dirty rates: slow, fast, or faster than the storage can write.
fn busy_guests(seed: u64, cluster: &mut Cluster) {
    let mut rng = Rng::of(seed, "busy guests");
    for vm in &mut cluster.vms {
        vm.dirty_mib_s = [0, 100, 600, 2_000][rng.index(4)];
        let hows = [None, None, Some(PreCopy::GiveUp), Some(PreCopy::Never)];
        vm.rules.pre_copy = hows[rng.index(4)];
    }
}

/// Adds controller disks that are full or return errors.
fn failing_disks(seed: u64, cluster: &Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    let mut rng = Rng::of(seed, "controllers' disks");
    for _ in 0..rng.below(3) {
        let at_ms = rng.within(period.start_ms, period.end_ms - 2_000);
        let (id, for_ms) = (rng.within(1, cluster.controllers), duration(&mut rng));
        let fault = if rng.below(2) == 0 { DiskFault::Full } else { DiskFault::Failing };
        let fault = Fault::ControllerDisk { id, fault, for_ms };
        events.push(Timed { at_ms, event: Event::Fault(fault) });
    }
}

/// Adds requests that shrink a VM's memory or restore its original size. They test that a resumed guest keeps the
/// memory size with which it was running.
fn resizes(seed: u64, cluster: &Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    let mut rng = Rng::of(seed, "resizes");
    for _ in 0..rng.below(4) {
        let Some(vm) = rng.pick(&cluster.vms) else { return };
        let memory_mib = Some(vm.memory_mib >> rng.below(3));
        let size = Resize { memory_mib, vcpus: None };
        let request = Request::SetVm { vm: vm.name.clone(), rules: Rules::default(), size };
        let at_ms = rng.within(period.start_ms, period.end_ms - 1_000);
        events.push(Timed { at_ms, event: Event::Request(request) });
    }
}

fn watchdog(rng: &mut Rng) -> Option<Watchdog> {
    match rng.below(8) {
        0..=4 => Some(Watchdog::Hardware { period_ms: 5_000 }),
        // This period is too long: the leader's wait for a `watchdog` fence proof does not cover it.
        5 => Some(Watchdog::Hardware { period_ms: 30_000 }),
        6 => Some(Watchdog::Software { period_ms: 5_000 }),
        _ => None,
    }
}

fn switch(rng: &mut Rng) -> Option<FenceDeviceBehaviour> {
    match rng.below(10) {
        0 | 1 => Some(FenceDeviceBehaviour::Works),
        2 => Some(FenceDeviceBehaviour::Fails),
        3 => Some(FenceDeviceBehaviour::Hangs),
        4 => Some(FenceDeviceBehaviour::Lies),
        _ => None,
    }
}

fn assertion(rng: &mut Rng, timed: &Timed) -> Option<Timed> {
    let Event::Fault(Fault::Power { node, for_ms }) = timed.event else { return None };
    let at_ms = timed.at_ms + rng.within(2_000, 8_000);
    let event = Event::Request(Request::ConfirmDown { node });
    (for_ms > 5_000 && rng.below(4) == 0).then_some(Timed { at_ms, event })
}

fn cluster(rng: &mut Rng) -> Cluster {
    let nodes = rng.within(3, 4);
    let storage = match rng.below(2) {
        0 => StorageKind::OneKernel,
        _ => StorageKind::Network { lease_ms: rng.within(4_000, 12_000) },
    };
    let vms = rng.within(2, 4);
    let mut vms: Vec<VmSetup> =
        (0..vms).map(|number| vm(rng, nodes, &format!("vm{number}"))).collect();
    rules(rng, nodes, &mut vms);
    let reserve_nodes = (rng.below(5) == 0).then_some(1);
    Cluster {
        installs: Vec::new(),
        nodes,
        controllers: 3,
        storage,
        ownership_nodes: 0,
        is_ceph: false,
        vms,
        size: NodeSize { memory_mib: rng.within(2, 4) * 512, vcpus: 64 },
        other_sizes: Default::default(),
        settings: ClusterPatch { reserve_nodes, ..ClusterPatch::default() },
        policy: Default::default(),
        is_latest: false,
        tries_home: true,
        overlaps_election: true,
        tpm_nodes: 0,
        handover_after_ms: rng.within(1_000, 8_000),
        drift_ppm: i64::try_from(rng.below(500)).unwrap_or(0),
        equipment: Equipment::default(),
        other_equipment: BTreeMap::new(),
    }
}

fn vm(rng: &mut Rng, nodes: u64, name: &str) -> VmSetup {
    let mut vm = VmSetup::new(name);
    vm.rules.priority = Some(u32::try_from(rng.below(3)).unwrap_or(0));
    vm.lease_arbiter = rng.below(4) == 0;
    if rng.below(8) == 0 {
        vm.rules.restart = Some(RestartPolicy::Never);
    }
    if rng.below(6) == 0 {
        let first = rng.within(1, nodes);
        vm.rules.owners = Some(vec![first, first % nodes + 1]);
    }
    vm
}

/// Adds placement rules that let all VMs run in a healthy cluster.
fn rules(rng: &mut Rng, nodes: u64, vms: &mut [VmSetup]) {
    if rng.below(3) == 0 {
        let strength = if rng.below(2) == 0 { Strength::Hard } else { Strength::Soft };
        for vm in vms.iter_mut().take(2) {
            vm.rules.apart = Some(BTreeMap::from([("pair".to_owned(), strength)]));
        }
    }
    if rng.below(4) == 0
        && let [first, .., last] = vms
    {
        last.rules.after = Some(vec![first.name.clone()]);
    }
    for vm in vms {
        if rng.below(5) == 0 {
            let owners = vm.rules.owners.clone().unwrap_or_else(|| (1..=nodes).collect());
            vm.rules.prefer = rng.pick(&owners).map(|node| vec![*node]);
            vm.rules.failback = Some(Failback::Immediately);
        }
    }
}

fn duration(rng: &mut Rng) -> u64 {
    match rng.below(4) {
        0 => rng.within(100, 1_500),
        1 | 2 => rng.within(1_500, 8_000),
        _ => rng.within(8_000, 30_000),
    }
}

pub(crate) fn fault(rng: &mut Rng, cluster: &Cluster) -> Fault {
    let node = rng.within(1, cluster.nodes);
    let id = rng.within(1, cluster.controllers);
    let vm = rng.pick(&cluster.vms).map(|vm| vm.name.clone()).unwrap_or_default();
    let for_ms = duration(rng);
    match rng.below(26) {
        0 | 1 => Fault::Power { node, for_ms },
        2 => Fault::Freeze { node, for_ms },
        3 => Fault::Suspend { node, for_ms },
        4..=6 => Fault::KillAgent { node, for_ms },
        7 | 8 => Fault::KillController { id, for_ms },
        9 | 10 => Fault::KillVmm { vm },
        11 => Fault::StopAgent { node, for_ms },
        12 => Fault::StopController { id, for_ms },
        // The longest hangs last until the agent kills the VMM, or all faults end.
        13 if for_ms > 8_000 => Fault::StopVmm { vm, for_ms: 4 * for_ms },
        13 => Fault::StopVmm { vm, for_ms },
        14 | 15 => {
            let to = rng.within(1, cluster.nodes - 1);
            let to = if to >= node { to + 1 } else { to };
            Fault::Cut { from: node, to, both: rng.below(2) == 0, for_ms }
        }
        16 | 17 => Fault::Split { side: vec![node], for_ms },
        18 => Fault::CutStorage { node, for_ms },
        19 | 20 => Fault::Weather {
            loss_permille: u32::try_from(rng.below(80)).unwrap_or(0),
            repeat_permille: u32::try_from(rng.below(150)).unwrap_or(0),
            extra_ms: rng.below(3_000),
            for_ms,
        },
        21 => Fault::StorageFull { for_ms },
        22 => match rng.below(2) {
            0 => Fault::StorageError { for_ms: for_ms.min(3_000) },
            _ => Fault::RuntimeFull { node, for_ms },
        },
        23 => Fault::Clock {
            node,
            jump_ms: 3_600_000 - i64::try_from(rng.below(7_200_000)).unwrap_or(0),
        },
        24 if for_ms.is_multiple_of(2) => Fault::GuestReboot { vm },
        24 => Fault::GuestCrash { vm },
        _ => Fault::GuestShutdown { vm },
    }
}

fn request(rng: &mut Rng, cluster: &Cluster) -> Request {
    let node = rng.within(1, cluster.nodes);
    let vm = rng.pick(&cluster.vms).map(|vm| vm.name.clone()).unwrap_or_default();
    let named = (rng.below(3) == 0).then_some(node);
    match rng.below(22) {
        0..=6 => Request::Migrate { vm, node: named },
        7..=9 => Request::Save { vm },
        10..=12 => Request::Restore { vm },
        13 | 14 => Request::Start { vm, node: named },
        15 => Request::Stop { vm },
        16 => Request::Shutdown { vm },
        17 => Request::Pause { vm },
        18 => Request::Resume { vm },
        19 => Request::Drain { node },
        20 => Request::Undrain { node },
        _ => Request::Delete { vm },
    }
}
