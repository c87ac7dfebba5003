//! Commands: the only way to change the replicated state. Each carries the time and the
//! identities that the leader stamped into it, so that `apply` is deterministic.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bellwether_types::vm::Spec;
use bellwether_types::{
    Arbiter, BootId, ClusterId, ClusterPatch, LinkState, Mac, MemberRole, NodeId, Ports, Processor,
    SpecError, TaskId, VmId, VmPatch, VmRules,
};

use crate::access::audit::AuditChange;
use crate::access::auth::AuthChange;
use crate::access::directories::DirectoryChange;
use crate::access::pools::PoolChange;
use crate::backup::BackupChange;
use crate::dr::DrChange;
use crate::fencing::eviction::CephChange;
use crate::fencing::ha::HaChange;
use crate::fencing::storage_access::AccessUpdate;
use crate::fencing::watchdog::NodeWatchdog;
use crate::maintenance::rolling::MaintainChange;
use crate::maintenance::shutdown::ShutdownChange;
use crate::members::rotation::IdentityChange;
use crate::notifications::NotificationChange;
use crate::placement::returns::PlacementChange;
use crate::placement::topology::TopologyChange;
use crate::readiness::ReadinessChange;
use crate::state::{Dirtying, Member};
use crate::storage::catalog::{CatalogChange, CopiedAt, Finished};
use crate::storage::ceph::ManagedChange;
use crate::storage::disk_move::DiskMoveChange;
use crate::storage::lun::LunChange;
use crate::tasks::task::{StepEvent, TaskRequest};
use crate::tasks::work::{WorkChange, WorkStep};
use crate::vm::hardware::HardwareChange;
use crate::vm::profile::{Profile, ProfileChange};

/// One change, with the leader's clock in milliseconds since 1970.
#[derive(Clone, PartialEq, Debug)]
pub struct Command {
    pub at: u64,
    pub change: Change,
}

#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "commands are few and short-lived")]
pub enum Change {
    InitCluster {
        id: ClusterId,
        name: String,
        storage: PathBuf,
        first: Member,
    },
    CreateToken {
        hash: [u8; 32],
        role: MemberRole,
        expires_at: u64,
    },
    RedeemToken {
        hash: [u8; 32],
        role: MemberRole,
        name: String,
        address: String,
        ports: Ports,
    },
    /// A token for one host, which joins as a node, as a controller, or as both.
    CreateHostToken {
        hash: [u8; 32],
        expires_at: u64,
    },
    /// Redeems a host token for a node whose host will also join as a controller. The token stays valid, so that the
    /// controller can redeem it with [`Self::RedeemToken`].
    RedeemTokenForBoth {
        hash: [u8; 32],
        name: String,
        address: String,
        ports: Ports,
        host_secret_hash: [u8; 32],
    },
    /// Like [`Self::RedeemToken`] or, with a host secret, [`Self::RedeemTokenForBoth`]. It also records the hash of the
    /// newcomer's public key, so that the newcomer can ask again if the reply is lost.
    RedeemTokenWithKey(Redemption),
    RegisterNode(Registration),
    /// The node is unreachable. Ignored if it has registered under another boot meanwhile.
    NodeUnknown {
        node: NodeId,
        boot_id: BootId,
        /// When a leader last heard from it, if that is known. Set from cluster version 4 on.
        last_contact: Option<u64>,
    },
    /// The node is reachable again, in the same boot.
    NodeOnline {
        node: NodeId,
        boot_id: BootId,
    },
    Cordon {
        node: NodeId,
        cordoned: bool,
    },
    /// An operator confirms that the node is down.
    ConfirmDown {
        node: NodeId,
        who: String,
    },
    CreateVm {
        id: VmId,
        spec: Spec,
        rules: VmRules,
        arbiter: Arbiter,
    },
    BeginTask(TaskRequest),
    /// Advances a task by one step. Ignored if the task is no longer at `step_no`.
    Advance {
        task: TaskId,
        step_no: u32,
        event: StepEvent,
    },
    SetPaused {
        vm: VmId,
        paused: bool,
    },
    /// Changes rules of a VM, whether it runs or not.
    SetVm {
        vm: VmId,
        patch: VmPatch,
    },
    SetCluster {
        patch: ClusterPatch,
    },
    /// A quarantine has expired, or an operator ends it.
    LiftQuarantine {
        node: NodeId,
        by: String,
    },
    /// Begins a task that the cluster itself requested, and records why.
    Begin {
        request: TaskRequest,
        because: String,
    },
    /// Records the watchdog status that a node's agent reported.
    NoteWatchdog {
        node: NodeId,
        said: NodeWatchdog,
    },
    /// A fence agent has powered off a node's host, and its `status` has confirmed that.
    SwitchedOff {
        node: NodeId,
        boot_id: BootId,
        device: String,
    },
    /// Records why a VM cannot leave a node that is being drained.
    Stays {
        vm: VmId,
        node: NodeId,
        why: String,
    },
    /// Records the reason `why` a VMM has paused its guest on its own. Without `why`, records that the guest runs
    /// again.
    GuestHeld {
        vm: VmId,
        node: NodeId,
        why: Option<String>,
    },
    /// Records the dirty rate that an abandoned pre-copy measured. A successful pre-copy reports the rate in its
    /// `StepEvent` instead.
    NoteDirtying {
        vm: VmId,
        dirtying: Dirtying,
    },
    /// Records a change in a node's access to the shared storage.
    NoteAccess {
        node: NodeId,
        boot_id: BootId,
        news: AccessUpdate,
    },
    /// Changes a VM's name, rules and hardware atomically.
    Reconfigure {
        vm: VmId,
        /// The VM's new name, if it is renamed.
        name: Option<String>,
        patch: VmPatch,
        hardware: Vec<HardwareChange>,
    },
    /// The CPU features that a node can offer to guests.
    NoteProcessor {
        node: NodeId,
        boot_id: BootId,
        processor: Processor,
    },
    /// Sets the link of a NIC up or down.
    SetLink {
        vm: VmId,
        mac: Mac,
        link: LinkState,
    },
    /// Like `Reconfigure`, for a running VM. Also begins the task that hotplugs the changes that can apply at once.
    ReconfigureNow {
        request: TaskRequest,
        name: Option<String>,
        patch: VmPatch,
        hardware: Vec<HardwareChange>,
    },
    /// Begins a checkpoint task; the request's kind selects the operation. A new checkpoint with an empty name gets a
    /// generated one.
    BeginCheckpoint {
        request: TaskRequest,
        name: String,
    },
    /// Permanently removes a controller or a node from the cluster.
    RemoveMember {
        role: MemberRole,
        id: u64,
        by: String,
    },
    /// Raises the cluster version. Ignored if the cluster has a controller that is not among `supported_by`.
    RaiseVersion {
        to: u32,
        supported_by: BTreeSet<u64>,
    },
    /// Records the capabilities of a node's agent and VMM.
    NoteCapabilities {
        node: NodeId,
        boot_id: BootId,
        capabilities: BTreeSet<String>,
    },
    /// Labels a host with its site and rack, or reserves capacity for the loss of a site or a rack.
    Topology(TopologyChange),
    /// Changes a storage, a volume or a network.
    Catalog(CatalogChange),
    Profile {
        vm: VmId,
        change: ProfileChange,
    },
    /// Begins the deletion of a VM with its checkpoints. The managed disks at these paths are deleted too, unless
    /// another VM has attached them in the meantime.
    Purge {
        request: TaskRequest,
        disks: Vec<String>,
    },
    /// `CreateVm` with a profile and the VM's new volumes, which may be copies of a stopped VM's disks.
    Provision {
        id: VmId,
        spec: Spec,
        rules: VmRules,
        arbiter: Arbiter,
        profile: Profile,
        volumes: Finished,
        copied: Option<CopiedAt>,
    },
    /// Changes a backup repository or policy, or records a backup or a restore.
    Backup(BackupChange),
    /// Changes a paired site, a replication or a recovery plan.
    Dr(DrChange),
    /// Changes a user, a role, a grant, a token, a session or a certificate.
    Auth(AuthChange),
    /// Changes an LDAP directory or an OpenID Connect provider.
    Directory(DirectoryChange),
    /// Changes a pool, or the pool of a VM.
    Pool(PoolChange),
    /// Appends to the audit log, or records an idempotency key.
    Audit(AuditChange),
    /// Changes a notification target, or records a delivery.
    Notification(NotificationChange),
    /// Records a node's Ceph client, or its eviction.
    Ceph(CephChange),
    ManagedCeph(ManagedChange),
    Lun(LunChange),
    /// Rotates the CA, or records a controller's new address.
    Identity(IdentityChange),
    /// Begins, resumes or advances a rolling maintenance.
    Maintain(MaintainChange),
    /// Records the recovery key, a configuration backup, or what a recovery has found.
    Recovery(crate::recovery::RecoveryChange),
    /// Changes the placement policy, the affinity groups of a VM, or which VMs return to a node.
    Placement(PlacementChange),
    /// Moves a disk to another storage.
    DiskMove(DiskMoveChange),
    /// Shuts the cluster down or starts it, or records that a host shuts down.
    Shutdown(ShutdownChange),
    /// Begins the task that takes a thin checkpoint.
    BeginThinCheckpoint {
        request: TaskRequest,
        name: String,
    },
    /// Suspends or resumes failover and fencing.
    Ha(HaChange),
    /// Records which nodes failed a VM's readiness test, or raises events about whether VMs could be recovered.
    Readiness(ReadinessChange),
    /// Cancels a task of a VM or of the cluster, if that is safe at its present step.
    CancelTask {
        task: TaskId,
        by: String,
    },
    /// Records the beginning or the end of long-running work, such as a clone or a backup.
    Work(WorkChange),
    /// Records a step of long-running work, and applies that step's command in the same commit.
    WorkStep {
        task: TaskId,
        step: WorkStep,
        change: Option<Box<Change>>,
    },
}

impl Change {
    /// The VM that this command can change; no command changes two.
    pub(crate) fn vm(&self, state: &crate::State) -> Option<VmId> {
        match self {
            Self::CreateVm { id, .. } | Self::Provision { id, .. } => Some(*id),
            Self::BeginTask(request)
            | Self::Begin { request, .. }
            | Self::Purge { request, .. }
            | Self::ReconfigureNow { request, .. }
            | Self::BeginThinCheckpoint { request, .. }
            | Self::BeginCheckpoint { request, .. } => Some(request.vm),
            Self::Advance { task, .. } | Self::CancelTask { task, .. } => {
                state.tasks.get(task).map(|task| task.vm)
            }
            Self::SetPaused { vm, .. }
            | Self::SetVm { vm, .. }
            | Self::Reconfigure { vm, .. }
            | Self::Profile { vm, .. }
            | Self::SetLink { vm, .. }
            | Self::Stays { vm, .. }
            | Self::GuestHeld { vm, .. }
            | Self::NoteDirtying { vm, .. } => Some(*vm),
            Self::Backup(change) => change.vm(),
            Self::Dr(change) => change.vm(),
            Self::DiskMove(change) => Some(change.vm()),
            Self::Pool(change) => change.vm(),
            Self::Recovery(change) => change.vm(),
            Self::Placement(change) => change.vm(),
            Self::Shutdown(change) => change.vm(),
            Self::InitCluster { .. }
            | Self::CreateToken { .. }
            | Self::RedeemToken { .. }
            | Self::CreateHostToken { .. }
            | Self::RedeemTokenForBoth { .. }
            | Self::RedeemTokenWithKey(_)
            | Self::RegisterNode(_)
            | Self::NodeUnknown { .. }
            | Self::NodeOnline { .. }
            | Self::Cordon { .. }
            | Self::ConfirmDown { .. }
            | Self::SetCluster { .. }
            | Self::LiftQuarantine { .. }
            | Self::NoteWatchdog { .. }
            | Self::SwitchedOff { .. }
            | Self::NoteAccess { .. }
            | Self::NoteProcessor { .. }
            | Self::NoteCapabilities { .. }
            | Self::Topology(_)
            | Self::Auth(_)
            | Self::Directory(_)
            | Self::Audit(_)
            | Self::Notification(_)
            | Self::Ceph(_)
            | Self::ManagedCeph(_)
            | Self::Lun(_)
            | Self::Identity(_)
            | Self::Maintain(_)
            | Self::Ha(_)
            | Self::Readiness(_)
            | Self::Work(_)
            | Self::WorkStep { .. }
            | Self::Catalog(_)
            | Self::RemoveMember { .. }
            | Self::RaiseVersion { .. } => None,
        }
    }
}

/// A newcomer's use of a join token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Redemption {
    pub hash: [u8; 32],
    pub role: MemberRole,
    pub name: String,
    pub address: String,
    pub ports: Ports,
    pub host_secret_hash: Option<[u8; 32]>,
    pub key_hash: [u8; 32],
}

/// The description of its host that an agent sends when it registers.
#[derive(Clone, PartialEq, Debug)]
pub struct Registration {
    pub node: NodeId,
    pub name: String,
    pub boot_id: BootId,
    pub address: String,
    pub agent_port: u16,
    pub memory_mib: u64,
    pub vcpus: u32,
    pub version: String,
    /// The boot ID that the cluster has on record for the node, and that this registration replaces. A registration
    /// that does not name the recorded boot may be a delayed message from an earlier boot, so it is no proof of a
    /// reboot.
    pub replaces: Option<BootId>,
}

/// The result of applying a command. A rejection is an outcome, not an error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    Done,
    /// The command was redundant or outdated, and changed nothing.
    Unchanged,
    Task(TaskId),
    Member(u64),
    Rejected(Rejection),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RejectionKind {
    NotFound,
    AlreadyExists,
    /// The current state does not allow the command.
    Conflict,
    Invalid,
    Denied,
}

/// Why a command was refused, in words for an administrator.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{text}")]
pub struct Rejection {
    pub kind: RejectionKind,
    pub text: String,
    /// The name of the request's field that is wrong, if the refusal is about one.
    pub field: Option<&'static str>,
}

/// For `map_err`: blames a rejection on a field.
pub(crate) fn in_field(field: &'static str) -> impl Fn(Rejection) -> Rejection {
    move |rejection| rejection.with_field(field)
}

impl From<SpecError> for Rejection {
    fn from(error: SpecError) -> Self {
        let field = match error {
            SpecError::Name(_) => Some("name"),
            SpecError::Vcpus { .. } => Some("vcpus"),
            SpecError::Memory { .. } => Some("memory_mib"),
            _ => None,
        };
        Self { field, ..Self::invalid(error.to_string()) }
    }
}

impl Rejection {
    pub(crate) fn new(kind: RejectionKind, text: impl Into<String>) -> Self {
        Self { kind, text: text.into(), field: None }
    }
    pub(crate) fn with_field(self, field: &'static str) -> Self {
        Self { field: Some(field), ..self }
    }
    pub(crate) fn name_taken(text: impl Into<String>) -> Self {
        Self::new(RejectionKind::AlreadyExists, text).with_field("name")
    }
    pub(crate) fn not_found(text: impl Into<String>) -> Self {
        Self::new(RejectionKind::NotFound, text)
    }
    pub(crate) fn conflict(text: impl Into<String>) -> Self {
        Self::new(RejectionKind::Conflict, text)
    }
    pub(crate) fn denied(text: impl Into<String>) -> Self {
        Self::new(RejectionKind::Denied, text)
    }
    pub(crate) fn invalid(text: impl Into<String>) -> Self {
        Self::new(RejectionKind::Invalid, text)
    }
}

impl std::fmt::Display for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.change)
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self:?}")
    }
}
