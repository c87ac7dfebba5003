//! A scenario as data: a cluster, its VMs, and timed events. All events are fixed before the run, so they can be
//! removed from a failing scenario one by one.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_core::HardwareChange;
use bellwether_core::maintenance::shutdown::ShutdownMode;
use bellwether_core::placement::policy::PolicyPatch;
use bellwether_types::{
    ClusterPatch, Failback, NodeId, PreCopy, RestartLimit, RestartPolicy, Strength, VmId, VmPatch,
};

use crate::raft::DiskFault;
use crate::storage::StorageKind;
use crate::upgrade::Install;

/// The description of one simulator run. The same scenario always gives the same run, bit for bit.
#[derive(Clone, PartialEq, Debug)]
pub struct Scenario {
    /// Seeds all random choices of the cluster and the world.
    pub seed: u64,
    pub cluster: Cluster,
    pub events: Vec<Timed>,
    pub opening: Opening,
    /// All faults end at this time. The cluster must then converge.
    pub heal_at_ms: u64,
    /// How long the cluster may take to settle after all faults have ended. With `None`, the run ends at `heal_at_ms`.
    pub settle_ms_max: Option<u64>,
}

/// An agent's default `handover_after_ms`.
pub const HANDOVER_AFTER_MS: u64 = 30_000;

/// The moment that counts as a scenario's time zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Opening {
    /// Time zero is the start of the first process, so a scenario's events may happen before the cluster exists.
    AtOnce,
    /// When the cluster is up and its VMs run. Earlier events are not logged.
    WhenReady,
}

/// The cluster at the start of a scenario. Controllers and nodes are numbered from 1, and a controller shares its host
/// with the node of the same number.
#[derive(Clone, PartialEq, Debug)]
pub struct Cluster {
    pub nodes: u64,
    pub controllers: u64,
    pub storage: StorageKind,
    /// Nodes 1 to this number fence by ownership, if the storage is NFS. The other nodes count as having failed the
    /// ownership probe.
    pub ownership_nodes: u64,
    /// Whether the storage is CephFS. If so, the nodes up to `ownership_nodes` are fenced by eviction instead of by
    /// ownership. They make a pause promise in both cases.
    pub is_ceph: bool,
    pub vms: Vec<VmSetup>,
    pub size: NodeSize,
    /// Nodes whose size differs from `size`.
    pub other_sizes: BTreeMap<u64, NodeSize>,
    pub settings: ClusterPatch,
    pub policy: PolicyPatch,
    /// Whether all hosts begin with the latest release of Bellwether. By default they begin with its first release.
    pub is_latest: bool,
    /// Whether agents try to switch to their preferred ("home") controller.
    pub tries_home: bool,
    /// Whether a new leader's waits overlap its election. It is off for scenario files, whose recorded logs must hold.
    pub overlaps_election: bool,
    /// Nodes 1 to this number can emulate a TPM, and every second VM has a TPM. This requires `is_latest`.
    pub tpm_nodes: u64,
    /// How long a node may be cut off before it hands over its VMs. 0 disables handover.
    pub handover_after_ms: u64,
    /// The maximum drift of the hosts' clocks in either direction, in parts per million.
    pub drift_ppm: i64,
    /// The hosts' fencing equipment.
    pub equipment: Equipment,
    /// Nodes whose equipment differs from `equipment`.
    pub other_equipment: BTreeMap<u64, Equipment>,
    /// Upgrades and rollbacks. All hosts begin with the first release.
    pub installs: Vec<Install>,
}

/// A host's fencing equipment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Equipment {
    /// The watchdog that the host's fencer arms. A host without a watchdog runs no fencer.
    pub watchdog: Option<Watchdog>,
    /// The fence device that the controllers are configured with.
    pub switch: Option<FenceDeviceBehaviour>,
}

/// A device that resets its host unless it is petted within its period.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Watchdog {
    Hardware {
        period_ms: u64,
    },
    /// The kernel's software watchdog. It freezes with the kernel, so it guarantees nothing.
    Software {
        period_ms: u64,
    },
}

impl Watchdog {
    pub const fn period_ms(self) -> u64 {
        match self {
            Self::Hardware { period_ms } | Self::Software { period_ms } => period_ms,
        }
    }
}

/// How a fence device responds to `off`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FenceDeviceBehaviour {
    Works,
    /// The device reports a failure, and does nothing.
    Fails,
    /// The device does not answer in time. The host may or may not be off.
    Hangs,
    /// The device reports success, but the host keeps running. The device's `status` shows that the host is on.
    Lies,
}

impl Cluster {
    /// A cluster of `nodes` nodes, with up to three controllers and these running VMs. The nodes share their storage
    /// through one kernel ([`StorageKind::OneKernel`]), without a file server.
    pub fn of(nodes: u64, vms: &[&str]) -> Self {
        Self {
            nodes,
            controllers: nodes.min(3),
            storage: StorageKind::OneKernel,
            ownership_nodes: 0,
            is_ceph: false,
            vms: vms.iter().map(|name| VmSetup::new(*name)).collect(),
            size: NodeSize { memory_mib: 4_096, vcpus: 64 },
            other_sizes: BTreeMap::new(),
            settings: ClusterPatch::default(),
            policy: PolicyPatch::default(),
            is_latest: false,
            tries_home: true,
            overlaps_election: false,
            tpm_nodes: 0,
            handover_after_ms: HANDOVER_AFTER_MS,
            drift_ppm: 0,
            equipment: Equipment::default(),
            other_equipment: BTreeMap::new(),
            installs: Vec::new(),
        }
    }

    pub fn size_of(&self, node: u64) -> NodeSize {
        self.other_sizes.get(&node).copied().unwrap_or(self.size)
    }

    pub fn has_ownership(&self, node: NodeId) -> bool {
        self.storage != StorageKind::OneKernel && node.0 <= self.ownership_nodes
    }

    pub fn equipment_of(&self, node: u64) -> Equipment {
        self.other_equipment.get(&node).copied().unwrap_or(self.equipment)
    }
}

/// A node's capacity for VMs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeSize {
    pub memory_mib: u64,
    pub vcpus: u32,
}

/// A VM that is created, and started, at the beginning.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VmSetup {
    pub name: String,
    pub memory_mib: u64,
    pub vcpus: u32,
    pub rules: Rules,
    /// The node on which the VM is first started.
    pub on: Option<u64>,
    /// Whether the VM uses the lease arbiter instead of the storage arbiter.
    pub lease_arbiter: bool,
    pub start: bool,
    /// The guest's dirty rate, in MiB per second.
    pub dirty_mib_s: u64,
}

impl VmSetup {
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            memory_mib: 256,
            vcpus: 1,
            rules: Rules::default(),
            on: None,
            lease_arbiter: false,
            start: true,
            dirty_mib_s: 0,
        }
    }
}

/// A VM's rules in the form of `bell vm set` options, with VMs by name and nodes by number. Unset fields keep their
/// current or default value.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Rules {
    pub priority: Option<u32>,
    pub restart: Option<RestartPolicy>,
    pub owners: Option<Vec<u64>>,
    pub prefer: Option<Vec<u64>>,
    pub failback: Option<Failback>,
    pub apart: Option<BTreeMap<String, Strength>>,
    pub affinity: Option<BTreeMap<String, Strength>>,
    pub after: Option<Vec<String>>,
    /// `Some(None)` removes the limit.
    pub restarts: Option<Option<RestartLimit>>,
    pub pre_copy: Option<PreCopy>,
}

/// A new size for a VM. Unset fields keep their value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Resize {
    pub memory_mib: Option<u64>,
    pub vcpus: Option<u32>,
}

impl Resize {
    /// Converts this to the cluster's hardware changes.
    pub fn changes(self) -> Vec<HardwareChange> {
        let memory = self.memory_mib.map(HardwareChange::MemoryMib);
        memory.into_iter().chain(self.vcpus.map(HardwareChange::Vcpus)).collect()
    }
}

impl Rules {
    /// Converts the rules to a patch, omitting VMs that do not exist.
    pub fn patch(&self, find: impl Fn(&str) -> Option<VmId>) -> VmPatch {
        let nodes = |numbers: &Vec<u64>| numbers.iter().map(|it| NodeId(*it)).collect::<Vec<_>>();
        let after = |names: &Vec<String>| names.iter().filter_map(|name| find(name)).collect();
        VmPatch {
            possible_owners: self.owners.as_ref().map(|it| BTreeSet::from_iter(nodes(it))),
            priority: self.priority,
            restart: self.restart,
            preferred_owners: self.prefer.as_ref().map(nodes),
            failback: self.failback,
            anti_affinity: self.apart.clone(),
            start_after: self.after.as_ref().map(after),
            restart_limit: self.restarts,
            pre_copy: self.pre_copy,
            ..VmPatch::default()
        }
    }
}

/// An event and when it happens.
#[derive(Clone, PartialEq, Debug)]
pub struct Timed {
    pub at_ms: u64,
    pub event: Event,
}

#[derive(Clone, PartialEq, Debug)]
pub enum Event {
    Request(Request),
    Fault(Fault),
}

/// An operator's request. VMs are given by name, nodes by number.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    Create { vm: VmSetup },
    Start { vm: String, node: Option<u64> },
    Stop { vm: String },
    Shutdown { vm: String },
    Migrate { vm: String, node: Option<u64> },
    Save { vm: String },
    Restore { vm: String },
    Discard { vm: String },
    MoveDisk { vm: String },
    Delete { vm: String },
    Show { vm: String },
    Pause { vm: String },
    Resume { vm: String },
    Protect { vm: String, is_on: bool },
    // Cancels the VM's latest task.
    Cancel { vm: String },
    Drain { node: u64 },
    Undrain { node: u64 },
    ResumeNode { node: u64, return_vms: bool },
    ConfirmDown { node: u64 },
    Ha { vm: Option<String>, off_for_ms: Option<u64> },
    Balance,
    Unquarantine { node: u64 },
    Maintain(crate::Maintain),
    SetVm { vm: String, rules: Rules, size: Resize },
    SetCluster { patch: ClusterPatch },
    SetPolicy { patch: PolicyPatch },
    ShutDownCluster { mode: ShutdownMode, auto_start: bool },
    StartCluster,
}

/// A fault and its duration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The host loses power, with everything on it.
    Power {
        node: u64,
        for_ms: u64,
    },
    /// The host waits for its VMs to leave, and is then off for `for_ms`.
    ShutDown {
        node: u64,
        for_ms: u64,
    },
    /// The host freezes, but its clocks keep running.
    Freeze {
        node: u64,
        for_ms: u64,
    },
    /// The host is suspended, which also stops CLOCK_MONOTONIC_RAW.
    Suspend {
        node: u64,
        for_ms: u64,
    },
    KillAgent {
        node: u64,
        for_ms: u64,
    },
    KillController {
        id: u64,
        for_ms: u64,
    },
    /// Kills the controller that is the leader at that moment.
    KillLeader {
        for_ms: u64,
    },
    /// SIGKILL of the VMM that runs the VM.
    KillVmm {
        vm: String,
    },
    /// SIGSTOP, and SIGCONT afterwards.
    StopAgent {
        node: u64,
        for_ms: u64,
    },
    StopController {
        id: u64,
        for_ms: u64,
    },
    StopLeader {
        for_ms: u64,
    },
    StopVmm {
        vm: String,
        for_ms: u64,
    },
    Cut {
        from: u64,
        to: u64,
        both: bool,
        for_ms: u64,
    },
    /// A network partition, with these hosts on one side and all others on the other.
    Split {
        side: Vec<u64>,
        for_ms: u64,
    },
    CutStorage {
        node: u64,
        for_ms: u64,
    },
    Weather {
        loss_permille: u32,
        repeat_permille: u32,
        extra_ms: u64,
        for_ms: u64,
    },
    StorageFull {
        for_ms: u64,
    },
    StorageError {
        for_ms: u64,
    },
    /// The disk that holds the agent's runtime directory refuses writes.
    RuntimeFull {
        node: u64,
        for_ms: u64,
    },
    /// The disk that holds a controller's log refuses writes.
    ControllerDisk {
        id: u64,
        fault: DiskFault,
        for_ms: u64,
    },
    /// The node executes commands, but its replies are lost.
    LoseAnswers {
        node: u64,
        for_ms: u64,
    },
    /// SIGKILL of the node's fencer; its watchdog stays armed.
    KillFencer {
        node: u64,
        for_ms: u64,
    },
    /// The fencer is asked to disarm the watchdog, and is restarted later.
    Disarm {
        node: u64,
        for_ms: u64,
    },
    /// The wall clock jumps.
    Clock {
        node: u64,
        jump_ms: i64,
    },
    GuestCrash {
        vm: String,
    },
    GuestReboot {
        vm: String,
    },
    GuestShutdown {
        vm: String,
    },
}

impl Fault {
    /// The name of this kind of fault.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Power { .. } => "power",
            Self::ShutDown { .. } => "shut-down",
            Self::Freeze { .. } => "freeze",
            Self::Suspend { .. } => "suspend",
            Self::KillAgent { .. } => "kill-agent",
            Self::KillController { .. } | Self::KillLeader { .. } => "kill-controller",
            Self::KillVmm { .. } => "kill-vmm",
            Self::StopAgent { .. } => "stop-agent",
            Self::StopController { .. } | Self::StopLeader { .. } => "stop-controller",
            Self::StopVmm { .. } => "stop-vmm",
            Self::Cut { both: true, .. } => "cut",
            Self::Cut { .. } => "cut-one-way",
            Self::Split { .. } => "split",
            Self::CutStorage { .. } => "cut-storage",
            Self::Weather { .. } => "weather",
            Self::StorageFull { .. } => "storage-full",
            Self::StorageError { .. } => "storage-error",
            Self::RuntimeFull { .. } => "runtime-full",
            Self::ControllerDisk { fault: DiskFault::Full, .. } => "controller-disk-full",
            Self::ControllerDisk { fault: DiskFault::Failing, .. } => "controller-disk-error",
            Self::LoseAnswers { .. } => "lose-answers",
            Self::KillFencer { .. } => "kill-fencer",
            Self::Disarm { .. } => "disarm",
            Self::Clock { .. } => "clock",
            Self::GuestCrash { .. } => "guest-crash",
            Self::GuestReboot { .. } => "guest-reboot",
            Self::GuestShutdown { .. } => "guest-shutdown",
        }
    }
}

impl Scenario {
    /// A scenario of one minute, without events yet.
    pub fn calm(cluster: Cluster) -> Self {
        Self {
            seed: 1,
            cluster,
            events: Vec::new(),
            opening: Opening::AtOnce,
            heal_at_ms: 60_000,
            settle_ms_max: Some(240_000),
        }
    }
}
