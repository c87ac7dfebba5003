//! An in-memory cluster with any number of nodes and VMs, built only through commands.

use bellwether_core::command::{Change, Registration};
use bellwether_core::observe::{NodeReport, VmReport};
use bellwether_core::tasks::task::{Measures, StepEvent};
use bellwether_core::{Command, Observed, Outcome, Place, State, TaskKind, Timing, reconcile};
use bellwether_types::vm::{DiskSpec, Spec, VmSpec};
use bellwether_types::{
    Arbiter, BootId, ClusterId, MemberRole, NodeId, Ports, RestartPolicy, VmId, VmRules, VmState,
};
use uuid::Uuid;

/// Each node's memory. At the measured sizes, its VMs take 5 to 60 percent of it.
const NODE_MEMORY_MIB: u64 = 1_024 * 1_024;
const NODE_VCPUS: u32 = 1_024;

/// A small RNG (SplitMix64), so that a seed determines the cluster.
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB) >> 31
    }

    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }
}

pub struct Cluster {
    pub state: State,
    pub observed: Observed,
    pub now: u64,
    pub commands: u64,
    rng: Rng,
}

impl Cluster {
    /// Creates a cluster whose nodes have joined, with no VMs yet.
    pub fn of(nodes: u64, seed: u64) -> Self {
        let mut cluster = Self {
            state: State::default(),
            observed: Observed::default(),
            now: 1_000_000_000,
            commands: 0,
            rng: Rng::new(seed),
        };
        let first = bellwether_core::Member {
            id: 1,
            name: "c1".into(),
            address: "10.0.0.1".into(),
            ports: Ports::default(),
        };
        let id = ClusterId::from_uuid(Uuid::from_u128(1));
        let (name, storage) = ("scale".into(), "/srv/bellwether".into());
        cluster.apply(Change::InitCluster { id, name, storage, first });
        (1..=nodes).for_each(|number| cluster.join(number));
        cluster
    }

    pub fn apply(&mut self, change: Change) -> Outcome {
        self.commands += 1;
        self.state.apply(Command { at: self.now, change })
    }

    fn join(&mut self, number: u64) {
        let mut hash = [0; 32];
        hash[..8].copy_from_slice(&number.to_le_bytes());
        let (role, name) = (MemberRole::Agent, format!("node-{number:04}"));
        let address = format!("10.1.{}.{}", number / 250, number % 250 + 1);
        let ports = Ports::default();
        self.apply(Change::CreateToken { hash, role, expires_at: self.now + 60_000 });
        let redeem =
            Change::RedeemToken { hash, role, name: name.clone(), address: address.clone(), ports };
        let Outcome::Member(id) = self.apply(redeem) else { return };
        let node = NodeId(id);
        self.apply(Change::RegisterNode(Registration {
            node,
            name,
            boot_id: boot_of(node),
            address,
            agent_port: 7410,
            memory_mib: NODE_MEMORY_MIB,
            vcpus: NODE_VCPUS,
            version: "0.1.0".into(),
            replaces: None,
        }));
        self.report(node);
    }

    /// Records a report in which the node runs all the VMs that it should.
    fn report(&mut self, node: NodeId) {
        let running = self.state.vms_of(node).filter_map(|vm| {
            Some(VmReport {
                vm: vm.id,
                epoch: vm.place.runner()?.epoch,
                state: VmState::Running,
                reason: String::new(),
                memory_loaded_bytes: 0,
                memory_total_bytes: 0,
                guest_agent: false,
                balloon: None,
                standby: None,
            })
        });
        let report = NodeReport {
            boot_id: boot_of(node),
            received_at: self.now,
            nonce: self.now,
            vms: running.collect(),
        };
        self.observed.take(node, report, &self.state);
    }

    pub fn report_but(&mut self, silent: impl Fn(NodeId) -> bool) {
        let nodes: Vec<NodeId> = self.state.nodes.keys().copied().collect();
        nodes.into_iter().filter(|node| !silent(*node)).for_each(|node| self.report(node));
    }

    /// Creates VMs and starts all of them. Each VM takes seven replicated commands.
    pub fn fill(&mut self, vms: u64) {
        for first in (0..vms).step_by(1_000) {
            for number in first..vms.min(first + 1_000) {
                self.create(number);
            }
            self.run_tasks();
        }
    }

    fn create(&mut self, number: u64) {
        let vcpus = u32::try_from(self.rng.below(2) + 1).unwrap_or(1);
        let memory_mib = 512 << self.rng.below(4);
        let vm = self.define(number, memory_mib, vcpus);
        let (kind, by) = (TaskKind::Start, "admin".to_owned());
        let request = bellwether_core::tasks::task::TaskRequest { vm, kind, node: None, by };
        self.apply(Change::BeginTask(request));
    }

    /// Creates a VM without starting it.
    pub fn define(&mut self, number: u64, memory_mib: u64, vcpus: u32) -> VmId {
        let id = VmId::from_uuid(Uuid::from_u128(u128::from(number) + 1));
        let name = format!("vm-{number:06}");
        let disk = DiskSpec::raw(format!("/srv/bellwether/disks/{name}.raw"));
        let spec = Spec::from(VmSpec {
            vcpus,
            memory_mib,
            kernel: Some("/srv/bellwether/kernel.elf".into()),
            initrd: None,
            nics: vec![],
            cmdline: "console=ttyS0 root=/dev/vda".into(),
            disks: vec![disk],
            possible_owners: Default::default(),
            priority: u32::try_from(self.rng.below(3)).unwrap_or(0),
            restart: RestartPolicy::Restart,
            options: Default::default(),
            name,
        });
        self.apply(Change::CreateVm {
            id,
            spec,
            rules: VmRules::default(),
            arbiter: Arbiter::Storage,
        });
        id
    }

    /// Runs one planning round, without applying its commands.
    pub fn plan(&self) -> Vec<Change> {
        reconcile::plan(&self.state, &self.observed, &Timing::default(), 0, self.now)
    }

    /// Applies the commands of a planning round, and returns their number.
    pub fn apply_all(&mut self, changes: Vec<Change>) -> usize {
        let count = changes.len();
        for change in changes {
            self.apply(change);
        }
        count
    }

    /// Runs every task to completion, with all commands succeeding.
    fn run_tasks(&mut self) {
        let placements = self.plan();
        self.apply_all(placements);
        for event in [StepEvent::Prepared, StepEvent::Activated { measures: Measures::new() }] {
            let tasks: Vec<_> = self.state.active_tasks().map(|t| (t.id, t.step_no)).collect();
            for (task, step_no) in tasks {
                self.apply(Change::Advance { task, step_no, event: event.clone() });
            }
        }
    }

    pub fn running(&self) -> usize {
        self.state.vms.values().filter(|vm| matches!(vm.place, Place::Runner(_))).count()
    }
}

fn boot_of(node: NodeId) -> BootId {
    BootId::from_uuid(Uuid::from_u128(u128::from(node.0) << 64))
}
