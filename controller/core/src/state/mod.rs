//! The replicated state. It holds only the cluster's intent and decisions. The agents' observations are in
//! [`crate::observe`], in the leader's memory only.

mod dirtying;
mod index;
mod pending;
mod rule_index;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;

use bellwether_types::vm::Spec;
use bellwether_types::{
    Arbiter, BootId, ClusterId, ClusterSettings, Epoch, Failback, FenceProof, MemberRole, NodeId,
    NodePhase, Ports, Processor, StateFileRef, TaskId, VmId, VmRules,
};

use crate::access::audit::Audit;
use crate::access::auth::Auth;
use crate::access::directories::Directories;
use crate::access::pools::Pools;
use crate::backup::Backups;
use crate::dr::Dr;
use crate::fencing::eviction::CephClient;
use crate::fencing::ha::Ha;
use crate::fencing::storage_access::StorageAccess;
use crate::fencing::watchdog::NodeWatchdog;
use crate::incidents::Incidents;
use crate::maintenance::rolling::Maintenance;
use crate::maintenance::shutdown::Shutdown;
use crate::members::rotation::Authorities;
use crate::notifications::Notifications;
use crate::placement::policy::Policy;
use crate::placement::returns::Placement;
use crate::placement::topology::Topology;
use crate::readiness::Readiness;
use crate::recovery::Recovery;
use crate::standby::{Standby, Unprotected};
use crate::storage::catalog::Catalog;
use crate::storage::ceph::ManagedCeph;
use crate::storage::lun::Lun;
use crate::tasks::actor::Actor;
use crate::tasks::cluster_task::ClusterTask;
use crate::tasks::task::{Task, TaskKind};
use crate::vm::checkpoint::Checkpoint;
use crate::vm::hardware::HardwareChange;
use crate::vm::profile::Profile;

pub use dirtying::{ALL, Dirtying};
pub use index::{Index, NodeLoad};
pub(crate) use index::{Members, Run, nodes_of};
pub use pending::Wait;

/// How many events are kept.
pub const EVENTS_MAX: usize = 2_000;
/// How many ended tasks are kept.
pub const ENDED_TASKS_MAX: usize = 500;

/// The state that the controllers replicate.
#[derive(Clone, PartialEq, Debug)]
pub struct State {
    /// The cluster version; see [`crate::version`].
    pub version: u32,
    pub cluster: Option<Cluster>,
    pub controllers: BTreeMap<u64, Member>,
    pub nodes: BTreeMap<NodeId, Node>,
    /// The join tokens, by the hash of their secret.
    pub tokens: BTreeMap<[u8; 32], Token>,
    pub vms: BTreeMap<VmId, Vm>,
    pub tasks: BTreeMap<TaskId, Task>,
    pub cluster_tasks: BTreeMap<TaskId, ClusterTask>,
    pub events: VecDeque<Event>,
    pub next_event: u64,
    pub next_member: u64,
    pub next_task: u64,
    pub settings: ClusterSettings,
    pub policy: Policy,
    pub placement: Placement,
    /// Members that were removed. Their certificates are still valid, so their IDs are never reused.
    pub removed: BTreeSet<(MemberRole, u64)>,
    pub topology: Topology,
    pub catalog: Catalog,
    pub backups: Backups,
    pub dr: Dr,
    pub auth: Auth,
    pub directories: Directories,
    pub pools: Pools,
    pub audit: Audit,
    pub notifications: Notifications,
    pub shutdown: Shutdown,
    /// The nodes' CephFS mounts that may still have a session with the Ceph cluster.
    pub ceph_clients: BTreeSet<CephClient>,
    pub ceph: Option<ManagedCeph>,
    /// The SAN LUNs that the cluster serves, or has served.
    pub luns: Vec<Lun>,
    /// The rotation of the cluster's CA.
    pub authorities: Authorities,
    /// The rolling maintenance that is under way, or has failed and can be resumed.
    pub maintenance: Option<Maintenance>,
    /// Suspensions of failover and fencing.
    pub ha: Ha,
    pub recovery: Recovery,
    pub readiness: Readiness,
    pub incidents: Incidents,
    /// Derived from the other fields when the state is loaded, and updated by every command.
    pub index: Index,
}

impl Default for State {
    fn default() -> Self {
        Self {
            version: crate::version::FIRST,
            cluster: None,
            controllers: BTreeMap::new(),
            nodes: BTreeMap::new(),
            tokens: BTreeMap::new(),
            vms: BTreeMap::new(),
            tasks: BTreeMap::new(),
            cluster_tasks: BTreeMap::new(),
            events: VecDeque::new(),
            next_event: 1,
            next_member: 1,
            next_task: 1,
            settings: ClusterSettings::default(),
            policy: Policy::default(),
            placement: Placement::default(),
            removed: BTreeSet::new(),
            topology: Topology::default(),
            catalog: Catalog::default(),
            backups: Backups::default(),
            dr: Dr::default(),
            auth: Auth::default(),
            directories: Directories::default(),
            pools: Pools::default(),
            audit: Audit::default(),
            notifications: Notifications::default(),
            shutdown: Shutdown::default(),
            ceph_clients: BTreeSet::new(),
            ceph: None,
            luns: Vec::new(),
            authorities: Authorities::default(),
            maintenance: None,
            ha: Ha::default(),
            recovery: Recovery::default(),
            readiness: Readiness::default(),
            incidents: Incidents::default(),
            index: Index::default(),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cluster {
    pub id: ClusterId,
    pub name: String,
    /// The shared storage: the same absolute path on every node.
    pub storage: PathBuf,
}

/// A controller of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    pub id: u64,
    pub name: String,
    pub address: String,
    pub ports: Ports,
}

/// A single-use join token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token {
    pub role: MemberRole,
    pub expires_at: u64,
    pub used_by: Option<String>,
    /// Whether the token admits its host both as a node and as a controller, whatever `role` is.
    pub for_host: bool,
    /// If `for_host` is set: the node that has joined with this token. That node's host may use the token once more, to
    /// join as a controller.
    pub kept_for: Option<NodeId>,
    /// The hash of a secret. A controller that joins with this token presents the secret to prove that it is on the
    /// same host as the node in `kept_for`.
    pub host_secret_hash: Option<[u8; 32]>,
    pub last_use: Option<TokenUse>,
}

/// The member that a join token has admitted, and the SHA-256 of the public key with which it joined.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TokenUse {
    pub role: MemberRole,
    pub member: u64,
    pub key_hash: [u8; 32],
}

/// A node's replicated liveness. The time-limited leases are only in the leader's memory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Liveness {
    /// The node has a certificate, but has not registered yet.
    Joining,
    Online,
    /// Unreachable. It may still be running its VMs.
    Unknown {
        since: u64,
    },
    /// A fence proof shows that no VM runs on the node any more.
    Fenced {
        proof: FenceProof,
    },
}

#[derive(Clone, PartialEq, Debug)]
pub struct Node {
    pub id: NodeId,
    pub name: String,
    pub address: String,
    pub agent_port: u16,
    pub liveness: Liveness,
    /// Whether the node is being drained or is in maintenance.
    pub cordoned: bool,
    pub boot_id: Option<BootId>,
    /// The node's earlier boots, the newest last. A late message from one of them proves nothing.
    pub past_boots: Vec<BootId>,
    pub memory_mib: u64,
    pub vcpus: u32,
    pub version: String,
    /// The times at which the node became unreachable within the quarantine window, the newest last.
    pub losses: Vec<u64>,
    /// The end of the node's quarantine, if it was lost too often. No VM is placed on it until then.
    pub quarantined_until: Option<u64>,
    /// The time limits that the node's fencer and watchdog enforce, on which a `watchdog` fence proof relies.
    pub watchdog: Option<NodeWatchdog>,
    /// The status of the node's access to the shared storage, in its current boot.
    pub access: Option<StorageAccess>,
    /// The CPU features that the node can offer to guests.
    pub processor: Option<Processor>,
    /// The capabilities of the node's agent and installed VMM; see [`crate::members::capabilities`].
    pub capabilities: BTreeSet<String>,
}

impl Node {
    /// A node that has joined and not registered yet.
    pub fn joining(id: NodeId, name: String, address: String, agent_port: u16) -> Self {
        Self {
            id,
            name,
            address,
            agent_port,
            liveness: Liveness::Joining,
            cordoned: false,
            boot_id: None,
            past_boots: Vec::new(),
            memory_mib: 0,
            vcpus: 0,
            version: String::new(),
            losses: Vec::new(),
            quarantined_until: None,
            watchdog: None,
            access: None,
            processor: None,
            capabilities: BTreeSet::new(),
        }
    }

    /// The node's phase as users see it. `vms` is the number of VMs that keep the node from being empty
    /// ([`State::load_of`]).
    pub fn phase(&self, vms: usize) -> NodePhase {
        match (&self.liveness, self.cordoned) {
            (Liveness::Joining, _) => NodePhase::Joining,
            (Liveness::Unknown { .. }, _) => NodePhase::Unknown,
            (Liveness::Fenced { .. }, _) => NodePhase::Fenced,
            (Liveness::Online, true) if vms > 0 => NodePhase::Draining,
            (Liveness::Online, true) => NodePhase::Maintenance,
            (Liveness::Online, false) => NodePhase::Online,
        }
    }

    /// Whether it is only a third vote for managed Ceph, and runs no VMs.
    pub fn is_witness(&self) -> bool {
        self.capabilities.contains(bellwether_types::capability::WITNESS)
    }

    pub fn is_online(&self) -> bool {
        self.liveness == Liveness::Online
    }

    /// Whether the node has stopped answering, and nothing proves that it is down.
    pub fn is_silent(&self) -> bool {
        matches!(self.liveness, Liveness::Unknown { .. })
    }

    /// Whether VMs may be placed on this node.
    pub(crate) fn is_usable(&self) -> bool {
        self.is_online() && !self.cordoned && self.quarantined_until.is_none()
    }
}

/// The state in which a VM should be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Desired {
    Running,
    Stopped,
    Saved,
}

impl Desired {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Saved => "saved",
        }
    }
}

/// The one node that may run a VM, in one boot, under one epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Runner {
    pub node: NodeId,
    pub epoch: Epoch,
    pub boot_id: BootId,
}

/// Which node, if any, may run a VM now. Invariant 1 (two VMMs never run one VM at once) rests on this record.
///
/// ```text
///              Start                      Seal committed
///   Stopped ----------> Runner(n, e) ------------------> Sealed(file)
///      ^                 |    ^  ^                          |
///      |  released       |    |  \--- Claim committed ------/   (epoch e' > e)
///      |<----------------/    |
///      |      node lost: revocation committed
///      |                      |
///      \----- Revoked(n, e) --/   only with a FenceProof, under a higher epoch
/// ```
///
/// An operator can discard the memory in the file, which leads from Sealed to Stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Place {
    /// No node may run the VM, and no memory is kept.
    Stopped,
    Runner(Runner),
    /// No node may run the VM, and its memory is in `file`. `sealer` is the runner that wrote the file, and may still
    /// hold the VM's locks.
    Sealed {
        file: StateFileRef,
        sealer: Option<Runner>,
    },
    /// The runner gets no more leases, but there is no fence proof for it yet.
    Revoked(Runner),
}

impl Place {
    pub fn runner(&self) -> Option<&Runner> {
        match self {
            Self::Runner(runner) => Some(runner),
            _ => None,
        }
    }

    /// Forgets the runner that sealed the VM, once that runner is no longer needed. If its VMM still holds the locks,
    /// the VMM is then released.
    pub(crate) fn forget_sealer(&mut self) {
        if let Self::Sealed { sealer, .. } = self {
            *sealer = None;
        }
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct Vm {
    pub id: VmId,
    /// The VM's current specification; see [`crate::vm::hardware`].
    pub spec: Spec,
    pub desired: Desired,
    /// Whether an administrator has paused the VM.
    pub paused: bool,
    /// The highest epoch ever given out for this VM.
    pub epoch: Epoch,
    pub place: Place,
    /// The task that owns this VM; no other may touch it.
    pub task: Option<TaskId>,
    pub last_proof: Option<FenceProof>,
    /// Why the VM is not running although it should be.
    pub pending: Option<String>,
    /// The reason in `pending` as an enum, from cluster version 3 on. It is meaningless while `pending` is `None`.
    pub wait: Option<Wait>,
    /// The number of failed starts and crashes since the VM last ran for a while.
    pub failures: u32,
    /// How many times in a row the guest has rebooted within seconds of its start.
    pub quick_reboots: u32,
    /// No automatic start before this time.
    pub retry_at: u64,
    /// When a task of the VM last began or advanced, by the leader's clock. A pause does not change it.
    pub changed_at: u64,
    pub rules: VmRules,
    /// The times of the VM's automatic restarts within the period of its restart limit, the newest last.
    pub restarts: Vec<u64>,
    /// Why the cluster has stopped restarting the VM. A start by an operator clears this.
    pub halted: Option<String>,
    /// The decision that placed the VM on its node.
    pub placed: Option<Placed>,
    /// The arbiter, which decides whether the VM keeps running when its node has lost its lease.
    pub arbiter: Arbiter,
    /// The dirty rate that the VM's last pre-copy measured.
    pub dirtying: Option<Dirtying>,
    /// Hardware changes that are pending until the VM is off.
    pub changes: Vec<HardwareChange>,
    /// The CPU features that the guest has seen. Set while the guest runs or its memory is saved.
    pub shown: Option<Processor>,
    /// The CPU features that the guest will see if the current attempt boots it rather than resumes it.
    pub to_show: Option<Processor>,
    /// The VM's checkpoints, oldest first, including one that is being taken.
    pub checkpoints: Vec<Checkpoint>,
    /// The specification that the VM had before a checkpoint restore began. Set only until the restore writes to a
    /// disk, because up to then the restore can be undone.
    pub untouched: Option<Spec>,
    /// Which node the current task has chosen for the VM, and why. This becomes `placed` if the VM is on that node when
    /// the task ends.
    pub to_place: Option<Placed>,
    /// The capabilities that a node needs to resume the VM's memory.
    pub needs: BTreeSet<String>,
    pub profile: Profile,
    pub standby: Option<Standby>,
    pub unprotected: Option<Unprotected>,
}

/// The decision that put a VM onto its node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Placed {
    pub node: NodeId,
    pub at: u64,
    pub task: TaskId,
    pub kind: TaskKind,
    pub by: Actor,
    /// Whether the request named the node. Set from cluster version 3 on.
    pub is_named: Option<bool>,
    /// Why this node was chosen over the others.
    pub why: String,
}

impl Placed {
    /// Whether an operator decided where the VM runs: by naming the node, or by migrating the VM off another one.
    /// A start or restore without a node leaves the choice to the planner.
    pub(crate) fn is_operators_choice(&self) -> bool {
        let named_node =
            || self.is_named.unwrap_or_else(|| crate::legacy::was_node_named(&self.why));
        self.by != Actor::Cluster && (self.kind == TaskKind::Migrate || named_node())
    }
}

impl Vm {
    /// A VM that has never run.
    pub fn new(id: VmId, spec: Spec, rules: VmRules, at: u64) -> Self {
        Self {
            id,
            desired: Desired::Stopped,
            paused: false,
            epoch: Epoch(0),
            place: Place::Stopped,
            task: None,
            last_proof: None,
            pending: None,
            wait: None,
            failures: 0,
            quick_reboots: 0,
            retry_at: 0,
            changed_at: at,
            spec,
            rules,
            restarts: Vec::new(),
            halted: None,
            placed: None,
            arbiter: Arbiter::Storage,
            dirtying: None,
            changes: Vec::new(),
            shown: None,
            to_show: None,
            checkpoints: Vec::new(),
            untouched: None,
            to_place: None,
            needs: BTreeSet::new(),
            profile: Profile::default(),
            standby: None,
            unprotected: None,
        }
    }

    /// The VM's dirty rate, in ten-thousandths of the storage bandwidth.
    pub fn dirty_permyriad(&self) -> u64 {
        self.dirtying.as_ref().map_or(0, Dirtying::permyriad)
    }

    /// The VM's arbiter, which is `storage` unless an operator has chosen otherwise. Under `storage`, the disk locks
    /// exclude a second runner. For a VM without a writable disk, the lock on the claim file does that.
    pub fn arbiter(&self) -> Arbiter {
        self.arbiter
    }

    /// Whether the state alone, without any report, shows that the VM needs a task, now or after a delay.
    pub(crate) fn is_unsettled(&self) -> bool {
        match &self.place {
            Place::Revoked(_) => true,
            Place::Runner(_) => {
                self.desired == Desired::Stopped || self.profile.disk_move.is_some()
            }
            Place::Stopped | Place::Sealed { .. } => self.desired == Desired::Running,
        }
    }

    /// Whether the VM should fail back: its rules ask for failback, and the planner placed it on a node other than its
    /// most preferred one. False if an operator chose the node.
    pub(crate) fn is_away(&self) -> bool {
        let by_planner = || self.placed.as_ref().is_some_and(|it| !it.is_operators_choice());
        let Some(runner) = self.place.runner() else { return false };
        let returns = self.rules.failback != Failback::Never;
        returns && self.rules.preference(runner.node) > 0 && by_planner()
    }

    /// Gives out the next epoch.
    pub(crate) fn next_epoch(&mut self) -> Epoch {
        self.epoch = self.epoch.next();
        self.epoch
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Level {
    Info,
    Warn,
    Error,
}

impl Level {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    pub seq: u64,
    pub at: u64,
    pub level: Level,
    /// The VM's name at the time of the event.
    pub vm: Option<String>,
    /// The VM's ID. Set from cluster version 3 on.
    pub vm_id: Option<VmId>,
    pub node: Option<String>,
    pub task: Option<TaskId>,
    pub text: String,
    /// The part of `text` that the users of a pool may see. Set only if the rest of `text` may describe controllers,
    /// repositories or other sites.
    pub summary: Option<String>,
    /// The pool that the event's VM or disk was in; empty for none.
    pub pool: String,
    pub incident: Option<u64>,
}

impl State {
    /// An event by its sequence number, unless it has been dropped.
    pub fn find_event(&self, seq: u64) -> Option<&Event> {
        self.events.get(self.events.binary_search_by_key(&seq, |it| it.seq).ok()?)
    }

    /// A VM by its name or id.
    pub fn find_vm(&self, name_or_id: &str) -> Option<&Vm> {
        let id = name_or_id.parse().ok().or_else(|| self.index.named(name_or_id));
        self.vms.get(&id?)
    }

    /// The VMs whose names sort after this one, in that order.
    pub fn vms_after(&self, name: &str) -> impl Iterator<Item = &Vm> + use<'_> {
        self.index.named_after(name).filter_map(|id| self.vms.get(&id))
    }

    /// A node by its name or number.
    pub fn find_node(&self, name_or_id: &str) -> Option<&Node> {
        let by_name = self.nodes.values().find(|node| node.name == name_or_id);
        by_name.or_else(|| self.nodes.get(&NodeId(name_or_id.parse().ok()?)))
    }

    /// The node's name for messages, or its number if it was removed.
    pub fn node_name(&self, id: NodeId) -> String {
        self.nodes.get(&id).map_or_else(|| format!("node {id}"), |node| node.name.clone())
    }

    /// The VM's name for messages, or its id if it was deleted.
    pub fn vm_name(&self, id: VmId) -> String {
        self.vms.get(&id).map_or_else(|| id.to_string(), |vm| vm.spec.name.clone())
    }

    /// The VMs whose runner is on this node.
    pub fn vms_of(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        self.index.runs(node).filter_map(|(id, _)| self.vms.get(&id))
    }

    /// VMs whose memory is in a state file.
    pub fn sealed_vms(&self) -> impl Iterator<Item = &Vm> {
        self.index.sealed().filter_map(|id| self.vms.get(&id))
    }

    /// Whether a new task can begin: the VM has no task, or has one that any new task may replace.
    pub(crate) fn is_free(&self, vm: &Vm) -> bool {
        vm.task.and_then(|id| self.tasks.get(&id)).is_none_or(Task::gives_way)
    }

    /// Whether a VM is running and has finished starting.
    pub fn is_up(&self, id: VmId) -> bool {
        let Some(vm) = self.vms.get(&id).filter(|vm| vm.place.runner().is_some()) else {
            return false;
        };
        let kind = vm.task.and_then(|id| self.tasks.get(&id)).map(|task| task.kind);
        !matches!(kind, Some(TaskKind::Start | TaskKind::Restore | TaskKind::Failover))
    }

    /// How many VMs keep a node from being empty: those that it may run, those that it has
    /// sealed and still holds, and those that are migrating away.
    pub fn load_of(&self, node: NodeId) -> usize {
        self.index.load(node).map_or(0, |load| load.keep_it_busy)
    }

    /// A node's phase as users see it. Its drain lasts until other nodes serve its LUNs.
    pub fn phase_of(&self, node: &Node) -> NodePhase {
        node.phase(self.load_of(node.id) + usize::from(self.is_handing_over_lun(node.id)))
    }

    /// The resources that a node's VMs use, including those that are on their way to it or may still run there.
    pub fn used_on(&self, node: NodeId) -> NodeLoad {
        self.index.load(node).copied().unwrap_or_default()
    }

    pub fn active_task_count(&self) -> usize {
        self.index.active_tasks().len()
    }

    /// Tasks that have not ended.
    pub fn active_tasks(&self) -> impl Iterator<Item = &Task> {
        self.index.active_tasks().filter_map(|id| self.tasks.get(&id))
    }
}
