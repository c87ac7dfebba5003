//! The automatic load balancer over days of virtual time.
//!
//! The state, the reconciler, the sagas, the planner and the balancer are the product's. Lease renewals would take
//! most of the time of such a run, so the agents are ideal: they do at once what they are told. Faults during
//! balancing are left to the random runs.

use std::collections::BTreeMap;

use bellwether_core::command::{Change, Registration};
use bellwether_core::placement::balance::{self, COOL_DOWN_MS, INTERVAL_MS, Loads, Usage};
use bellwether_core::saga::{Action, next_action};
use bellwether_core::tasks::task::{Measures, TaskRequest};
use bellwether_core::{
    Command, Member, Observed, Outcome, State, StepEvent, TaskKind, Timing, Vm, reconcile, version,
};
use bellwether_encoding::{decode_state, encode_state};
use bellwether_types::vm::{Spec, VmSpec};
use bellwether_types::{
    Arbiter, BootId, ClusterId, Failback, MemberRole, NodeId, Ports, RestartPolicy, StateFileRef,
    Strength, VmId, VmRules,
};
use uuid::Uuid;

const NODES: u64 = 5;
const VMS: u64 = 30;
const CPUS: u32 = 12;
const DAY_MINUTES: u64 = 1_440;
/// How long each leader stays in office. It is shorter than the balancer's cool-down, to test that the cool-down
/// survives a change of leader.
const TERM_MINUTES: u64 = 47;

/// The load of a VM's two vCPUs in a given minute, in percent.
type Workload = fn(vm: u64, minute: u64) -> u64;

fn noise(vm: u64, minute: u64, range: u64) -> u64 {
    let mixed = (vm << 32 | minute).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((mixed ^ mixed >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 33) % range
}

/// VMs are busy for one eight-hour shift a day. Each node has its own shift, which the VMs that are first placed on
/// that node follow. On each day after the first, a different third of all VMs follows one particular node's shift
/// instead.
fn shifts(vm: u64, minute: u64) -> u64 {
    let day = minute / DAY_MINUTES;
    let shift = if day > 0 && vm % 3 == day % 3 { day % NODES } else { vm % NODES };
    let is_busy = (minute + shift * DAY_MINUTES / NODES) % DAY_MINUTES < 480;
    noise(vm, minute, 15) + if is_busy { 75 } else { 5 }
}

/// One node's VMs are busy all the time.
fn steady(vm: u64, minute: u64) -> u64 {
    noise(vm, minute, 10) + if vm.is_multiple_of(NODES) { 85 } else { 10 }
}

/// For one minute in every thirty, one node's VMs are busy.
fn spikes(vm: u64, minute: u64) -> u64 {
    if vm.is_multiple_of(NODES) && minute % 30 == 29 { 100 } else { 30 }
}

fn id(vm: u64) -> VmId {
    VmId::from_uuid(Uuid::from_u128(u128::from(vm) + 1))
}

fn home(vm: u64) -> NodeId {
    NodeId(vm % NODES + 1)
}

struct Cluster {
    state: State,
    now: u64,
}

impl Cluster {
    fn new(is_balanced: bool) -> Self {
        let mut cluster = Self { state: State::default(), now: 1_700_000_000_000 };
        let ports = Ports::default();
        let first = Member { id: 1, name: "n1".into(), address: "a".into(), ports };
        let (name, storage) = ("sim".into(), "/s".into());
        cluster.apply(Change::InitCluster { id: ClusterId::MIN, name, storage, first });
        cluster.state.version = version::MAINTENANCE;
        cluster.state.policy.balance = is_balanced;
        cluster.state.settings.reserve_nodes = 1;
        (1..=NODES).for_each(|node| cluster.join(node));
        (0..VMS).for_each(|vm| cluster.create(vm));
        cluster
    }

    fn apply(&mut self, change: Change) {
        let outcome = self.state.apply(Command { at: self.now, change });
        assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome}");
    }

    fn join(&mut self, node: u64) {
        let (hash, role) = ([u8::try_from(node).unwrap_or(0); 32], MemberRole::Agent);
        let (name, address, ports) = (format!("n{node}"), "a".to_owned(), Ports::default());
        let registration = Registration {
            node: NodeId(node),
            name: name.clone(),
            boot_id: BootId::from_uuid(Uuid::from_u128(node.into())),
            address: address.clone(),
            agent_port: 1,
            memory_mib: 32_768,
            vcpus: 24,
            version: "0".into(),
            replaces: None,
        };
        self.apply(Change::CreateToken { hash, role, expires_at: u64::MAX });
        self.apply(Change::RedeemToken { hash, role, name, address, ports });
        self.apply(Change::RegisterNode(registration));
    }

    /// Creates a VM with placement rules. [`Self::check_rules`] checks each of those rules.
    fn create(&mut self, vm: u64) {
        let mut spec = Spec::from(VmSpec {
            name: format!("vm-{vm}"),
            vcpus: 2,
            memory_mib: 2_048,
            kernel: Some("/k".into()),
            initrd: None,
            nics: Vec::new(),
            cmdline: String::new(),
            disks: Vec::new(),
            possible_owners: Default::default(),
            priority: 0,
            restart: RestartPolicy::Restart,
            options: Default::default(),
        });
        let mut rules = VmRules::default();
        match vm {
            0..=2 => rules.anti_affinity = [("db".into(), Strength::Hard)].into(),
            3 | 4 => rules.anti_affinity = [("web".into(), Strength::Soft)].into(),
            5 => spec.possible_owners = [home(5), home(6)].into(),
            6 => (rules.preferred_owners, rules.failback) = (vec![home(6)], Failback::Immediately),
            _ => {}
        }
        let mut profile = bellwether_core::vm::profile::Profile::default();
        if vm == 7 || vm == 7 + NODES {
            profile.affinity.insert("pair".into(), Strength::Hard);
        }
        let (arbiter, volumes) = (Arbiter::Storage, Default::default());
        let (id, node) = (id(vm), Some(home(vm)));
        self.apply(Change::Provision { id, spec, rules, arbiter, profile, volumes, copied: None });
        let by = "admin".into();
        self.apply(Change::BeginTask(TaskRequest { vm: id, kind: TaskKind::Start, node, by }));
        self.settle();
    }

    /// Runs the reconciler and all tasks until nothing is left to do. Every task must succeed.
    fn settle(&mut self) {
        let (observed, timing) = (Observed::default(), Timing::default());
        for _ in 0..100 {
            let mut changes = reconcile::plan(&self.state, &observed, &timing, self.now, self.now);
            if changes.is_empty() {
                changes.extend(self.state.active_tasks().map(|task| {
                    let event = done(next_action(&self.state, &observed, task, self.now));
                    Change::Advance { task: task.id, step_no: task.step_no, event }
                }));
            }
            if changes.is_empty() {
                let mut tasks = self.state.tasks.values();
                return assert_eq!(tasks.find(|task| task.outcome != Some(Ok(()))), None);
            }
            changes.into_iter().for_each(|change| self.apply(change));
        }
        panic!("the cluster does not come to rest: {:?}", self.state.events.back());
    }

    fn node_of(&self, vm: u64) -> Option<NodeId> {
        self.state.vms.get(&id(vm)).and_then(Vm::runs_on)
    }

    fn check_rules(&self) {
        let on = |vm| self.node_of(vm);
        assert!(on(0) != on(1) && on(1) != on(2) && on(0) != on(2), "hard anti-affinity");
        assert_ne!(on(3), on(4), "soft anti-affinity");
        assert!([Some(home(5)), Some(home(6))].contains(&on(5)), "possible owners");
        assert_eq!(on(6), Some(home(6)), "preferred owner");
        assert_eq!(on(7), on(7 + NODES), "affinity");
        for node in self.state.nodes.values() {
            let used = self.state.used_on(node.id);
            assert!(used.vcpus <= node.vcpus && used.memory_mib <= node.memory_mib, "capacity");
        }
    }

    /// Measures the nodes, and returns the difference between their highest and lowest CPU load, in percent.
    fn measure(&self, loads: &mut Loads, workload: Workload, minute: u64) -> u64 {
        let each = self.state.nodes.keys().map(|node| {
            let vms = (0..VMS).filter(|vm| self.node_of(*vm) == Some(*node));
            let usage = |vm| Usage { cpu_us: workload(vm, minute) * 20_000, memory_kib: 1 << 20 };
            let used: Vec<_> = vms.map(|vm| (id(vm), usage(vm))).collect();
            loads.record_report(*node, CPUS, used.iter().copied(), self.now, INTERVAL_MS);
            used.iter().map(|(_, it)| it.cpu_us).sum::<u64>() / 10_000 / u64::from(CPUS)
        });
        let (low, high) = each.fold((u64::MAX, 0), |(low, high), it| (low.min(it), high.max(it)));
        high - low
    }
}

fn done(action: Action) -> StepEvent {
    let measures = Measures::new();
    match action {
        Action::Advance(event) => event,
        Action::Prepare(_) => StepEvent::Prepared,
        Action::PreCopy { .. } => StepEvent::PreCopied { measures },
        Action::Seal { source, .. } => {
            let (path, epoch) = ("/s/state".into(), source.epoch);
            let file = StateFileRef { path, hash: [0; 32], epoch, bytes: 1 };
            StepEvent::Sealed { file, measures }
        }
        Action::Load { .. } => StepEvent::Loaded { measures },
        Action::Activate { .. } => StepEvent::Activated { measures },
        other => panic!("unexpected {other:?}"),
    }
}

struct Run {
    /// The mean difference between the highest and the lowest CPU load, in percent.
    imbalance: u64,
    /// The minute of each migration.
    migrations: Vec<u64>,
}

fn run(is_balanced: bool, workload: Workload, days: u64) -> Run {
    let (mut cluster, mut loads) = (Cluster::new(is_balanced), Loads::default());
    let (mut imbalance, mut migrations, mut moved_at) = (0, Vec::new(), BTreeMap::new());
    for minute in 0..days * DAY_MINUTES {
        cluster.now += INTERVAL_MS;
        if minute.is_multiple_of(TERM_MINUTES) {
            let (encoding, bytes) = encode_state(&cluster.state);
            assert!(decode_state(encoding, &bytes).is_ok_and(|read| read == cluster.state));
            loads = Loads::default();
        }
        imbalance += cluster.measure(&mut loads, workload, minute);
        let (tasks, now) = (cluster.state.next_task, cluster.now);
        for change in balance::automatic(&cluster.state, &loads, &Timing::default(), now) {
            cluster.apply(change);
        }
        if cluster.state.next_task > tasks {
            cluster.settle();
            cluster.check_rules();
        }
        for task in cluster.state.tasks.values().rev().take_while(|task| task.id.0 >= tasks) {
            let last = moved_at.insert(task.vm, now).unwrap_or(0);
            assert!(now - last >= COOL_DOWN_MS, "{} moved again at minute {minute}", task.vm_name);
            migrations.push(minute);
        }
    }
    Run { imbalance: imbalance / (days * DAY_MINUTES), migrations }
}

#[test]
fn days_of_changing_load_are_evened_out_with_few_migrations_and_no_broken_rule() {
    const DAYS: u64 = 4;
    let (unbalanced, balanced) = (run(false, shifts, DAYS), run(true, shifts, DAYS));
    assert!(unbalanced.migrations.is_empty());
    let (before, after) = (unbalanced.imbalance, balanced.imbalance);
    assert!(after <= 20 && after * 2 < before, "the imbalance went from {before} to {after}");
    let count = balanced.migrations.len() as u64;
    println!("imbalance {before} without and {after} with balancing; {count} migrations");
    assert!(count <= VMS * DAYS / 2, "{count} migrations are more than one per VM in two days");
}

#[test]
fn a_steady_load_is_evened_out_once_and_then_causes_no_migration() {
    let Run { imbalance, migrations } = run(true, steady, 2);
    println!("imbalance {imbalance}; migrations at minutes {migrations:?}");
    assert!((1..=6).contains(&migrations.len()), "{migrations:?}");
    assert!(migrations.iter().all(|minute| *minute < 120), "{migrations:?}");
    assert!(imbalance <= 10, "{imbalance}");
}

#[test]
fn short_spikes_cause_no_migration() {
    assert_eq!(run(true, spikes, 1).migrations, [0_u64; 0]);
}
