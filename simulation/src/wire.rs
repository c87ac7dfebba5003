//! The messages of `proto/` as plain values, for the simulated network and the VMMs' sockets.

use std::path::PathBuf;
use std::time::Duration;

use bellwether_agent_core::{Answer, Stamped, VmmReport};
use bellwether_core::command::{Change, Registration};
use bellwether_core::fencing::shut_out::Terms;
use bellwether_core::fencing::watchdog::Promise;
use bellwether_core::observe::VmReport;
use bellwether_core::storage::disk_move::MoveVerb;
use bellwether_core::{Outcome, TaskKind, Vm};
use bellwether_types::{Arbiter, BootId, Epoch, NodeId, StateFileRef, VmId};

use crate::raft;

pub use bellwether_agent_steps::{Code, Status};

/// The ways in which a call can fail.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallError {
    /// The other side answered with an error.
    Status(Status),
    /// The connection broke, or was never established.
    Lost,
    Timeout,
}

impl CallError {
    /// The gRPC status that the caller would see.
    pub fn status(self) -> Status {
        match self {
            Self::Status(status) => status,
            Self::Lost => Status::new(Code::Unavailable, "the connection was lost"),
            Self::Timeout => Status::new(Code::DeadlineExceeded, "no answer in time"),
        }
    }
}

#[derive(Clone, Debug)]
pub enum Request {
    Raft(raft::Message),
    Api(Box<Api>),
    Order(Box<AgentCommand>),
    Vmm(VmmCall),
    Recovery(crate::recovery::agent::Call),
    Identity(crate::rotation::member::Call),
}

impl Request {
    /// A copy of this request, for when the network delivers it twice.
    pub fn repeated(&self) -> Self {
        match self {
            Self::Api(api) => Self::Api(Box::new(Api { operation: None, ..Api::clone(api) })),
            other => other.clone(),
        }
    }
}

#[derive(Clone, Debug)]
pub enum Response {
    Api(ApiReply),
    Order(CommandReply),
    Vmm(VmmReply),
    Recovery(crate::recovery::agent::Reply),
    Identity(crate::rotation::member::Identity),
}

/// A request at a controller's API port.
#[derive(Clone, Debug)]
pub struct Api {
    /// Whether a controller forwarded the request.
    pub forwarded: bool,
    /// The client operation that sent this request, for the oracle. `None` for a duplicate made by the network.
    pub operation: Option<u64>,
    pub call: ApiCall,
}

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "few are under way at a time")]
pub enum ApiCall {
    Register {
        registration: Registration,
        nonce: u64,
        vms: Vec<VmReport>,
    },
    Renew {
        node: NodeId,
        boot_id: BootId,
        nonce: u64,
        vms: Vec<VmReport>,
        watchdog: Promise,
    },
    /// An operator's command that is one change of the state.
    Change(Change),
    /// An operator's command that begins a task.
    Begin {
        vm: VmId,
        kind: TaskKind,
        node: Option<NodeId>,
    },
    SetPaused {
        vm: VmId,
        paused: bool,
    },
    /// Begins a rotation of the CA. The pin (fingerprint) names the CA that is to be replaced.
    RotateCa {
        old: String,
    },
    /// Reads a VM's state.
    Show {
        vm: VmId,
    },
}

#[derive(Clone, Debug)]
pub enum ApiReply {
    Registered {
        lease_ms: u64,
    },
    /// The registration was refused, because the cluster knows another boot of this node. The agent must register
    /// again, and name that boot as the one it replaces.
    Known {
        boot_id: BootId,
    },
    Renewed {
        nonce: u64,
        lease_ms: u64,
        term: u64,
        /// The leader's clock at the time when a quorum confirmed its leadership.
        pulse_ms: u64,
        hold: bellwether_core::fencing::ha::HandoverHold,
        grants: Vec<(VmId, Epoch)>,
        register: bool,
    },
    /// The outcome, and its log index.
    Done {
        outcome: Outcome,
        index: u64,
    },
    /// The VM, and the index of the last log entry that was applied when the VM was read.
    Shown {
        vm: Option<Box<Vm>>,
        index: u64,
    },
}

/// A command to an agent.
#[derive(Clone, PartialEq, Debug)]
pub struct AgentCommand {
    pub vm: VmId,
    pub stamped: Stamped,
    pub details: Details,
}

impl bellwether_agent_steps::Command for AgentCommand {
    fn stamped(&self) -> &Stamped {
        &self.stamped
    }

    fn lock_wait(&self) -> Duration {
        Duration::from_millis(self.details.wait_ms())
    }

    fn state_file(&self) -> Option<&StateFileRef> {
        match &self.details {
            Details::LoadState { file } | Details::ClaimBack { file } => Some(file),
            _ => None,
        }
    }
}

/// A command's arguments, other than those that every command has.
#[derive(Clone, PartialEq, Debug)]
pub enum Details {
    /// Prepares a VM with this memory size.
    Prepare {
        memory_mib: u64,
        terms: Terms,
        disk: String,
    },
    TakeOver {
        wait_ms: u64,
        /// For a standby: how it may shut its primary out, and the VM's disk.
        shut_out: Option<(Terms, String)>,
    },
    LoadState {
        file: StateFileRef,
    },
    Activate {
        wait_ms: u64,
        paused: bool,
        from_standby: bool,
    },
    Protect,
    Seal,
    ClaimBack {
        file: StateFileRef,
    },
    RemoveState {
        purge: bool,
    },
    /// A pre-copy. With `may_give_up`, it fails if the guest dirties memory faster than it is copied.
    PreCopy {
        may_give_up: bool,
        /// The destination of a migration over the network.
        to: Option<bellwether_core::Attempt>,
    },
    MoveDisk {
        to: String,
        verb: MoveVerb,
    },
    Plain,
}

impl Details {
    /// How long the command may wait for the locks.
    pub const fn wait_ms(&self) -> u64 {
        match self {
            Self::TakeOver { wait_ms, .. } | Self::Activate { wait_ms, .. } => *wait_ms,
            _ => 0,
        }
    }
}

#[derive(Clone, Debug)]
pub enum CommandReply {
    Answer(Answer),
    /// The reply to a release, with the agent's boot ID.
    Released {
        reason: String,
        boot_id: BootId,
    },
    NotHeld {
        holder: String,
    },
    Removed,
    Copied(Copied),
    /// The target of a disk move is complete.
    DiskReady,
}

/// The result of a pre-copy, and the rates that it measured in bytes per second.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Copied {
    pub dirty: u64,
    pub bandwidth: u64,
    pub gave_up: bool,
}

/// A call on a VMM's socket.
#[derive(Clone, Debug)]
pub enum VmmCall {
    Create {
        arbiter: Arbiter,
        memory_mib: u64,
        /// The pause time of the VMM's pause promise, if the VMM uses fencing by ownership.
        pause_ms: Option<u32>,
        disk: String,
    },
    Lock {
        epoch: Epoch,
        wait_ms: u64,
    },
    Load {
        file: StateFileRef,
    },
    Start {
        epoch: Epoch,
        wait_ms: u64,
        consume: bool,
        paused: bool,
        from_standby: bool,
    },
    /// Makes the destination of a pre-copy the standby.
    Protect {
        generation: u64,
    },
    Pause,
    Resume,
    /// Runs a pre-copy. The reply comes when the guest is ready to be paused. No invariant depends on this call.
    PreCopy {
        may_give_up: bool,
        to: Option<bellwether_core::Attempt>,
        generation: u64,
    },
    Save {
        generation: u64,
    },
    MoveDisk {
        to: String,
        verb: MoveVerb,
    },
    /// Records in the claim that the sealed VM is being released.
    HandOver,
    Shutdown,
    Stop,
    Status,
}

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "few are under way at a time")]
pub enum VmmReply {
    Done,
    Status(VmmReport),
    Saved { file: StateFileRef },
    Copied(Copied),
    DiskReady,
}

/// The path of a VM's claim on the storage.
pub fn claim_path(vm: VmId) -> String {
    format!("claims/{vm}.claim")
}

/// The path of a VM's only disk, until that is moved.
pub fn disk_path(vm: VmId) -> String {
    format!("disks/{vm}.raw")
}

/// The path of the disk that a VM's specification names.
pub fn disk_of(vm: &Vm) -> String {
    let named = vm.spec.disks.first().and_then(|disk| disk.path.to_str()?.strip_prefix("/s/"));
    let moved = named.filter(|path| path.starts_with(&format!("disks/{}.", vm.id)));
    moved.map_or_else(|| disk_path(vm.id), str::to_owned)
}

/// The path of a sealed state, named as the product names it.
pub fn state_path(vm: VmId, epoch: Epoch, generation: u64) -> PathBuf {
    format!("state/{vm}.{epoch}.{generation}.state").into()
}
