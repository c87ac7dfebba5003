//! The commands that a VM's owner task accepts, and its replies.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bellwether_agent_core::{Answer, Stamped};
use bellwether_agent_steps::Failure;
use bellwether_broker::tcp::Ports;
use bellwether_proto::v1;
use bellwether_types::StateFileRef;

use super::Devices;
use crate::vmm::Vmm;

/// The arguments of a command, other than those in its `Stamped`.
#[derive(Debug)]
pub enum Details {
    Prepare(Box<Prepare>),
    TakeOver {
        wait: Duration,
        shut_out: Option<v1::ShutOutTerms>,
    },
    LoadState {
        file: StateFileRef,
    },
    Activate {
        lock_wait: Duration,
        paused: bool,
        from_standby: bool,
    },
    Protect(v1::ProtectRequest),
    PreCopy {
        storage: PathBuf,
        checkpoint: bool,
        /// The destination of a migration over the network.
        peer: Option<SocketAddr>,
    },
    /// The pre-copy's attempt to connect to this destination has ended, successfully or not.
    Connected(SocketAddr),
    Receive(Ports),
    Seal {
        storage: PathBuf,
        compress: bool,
    },
    ClaimBack {
        file: Option<StateFileRef>,
    },
    /// `kept` lists the checkpoints to keep; `None` keeps all.
    RemoveState {
        storage: PathBuf,
        purge: bool,
        kept: Option<Vec<u64>>,
    },
    Adjust(Box<v1::AdjustRequest>),
    /// Hotplugs devices. If `wanted` is `None`, the VMM only reports its devices.
    Plug {
        wanted: Option<v1::Devices>,
    },
    ReopenDisk {
        path: String,
    },
    MirrorDisk(v1::MirrorDiskRequest),
    Plain,
}

/// The parameters for creating a VMM.
#[derive(Debug)]
pub struct Prepare {
    pub spec: v1::VmSpec,
    pub storage: PathBuf,
    pub state_key: Option<Secret>,
    pub processor: Option<v1::Processor>,
    pub generation_id: Vec<u8>,
    /// The rate limit for loading the guest's memory in the background; 0 for no limit.
    pub fill_bytes_per_s_max: u64,
    pub cpu: v1::CpuShare,
    pub after_hotplug: Devices,
    /// The `pause_ms` of the VMM's pause promise; 0 for no promise. The promise applies only on a storage that can shut
    /// the VMM out.
    pub pause_ms: u32,
    pub may_shut_out: bool,
    /// Set when the Prepare has shut an earlier runner out of the storage, so that the reply can report it.
    pub has_shut_out: Arc<AtomicBool>,
}

/// Bytes that are never logged.
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({} bytes)", self.0.len())
    }
}

/// A command for the task that manages one VM on this node (the VM's *owner*).
#[derive(Debug)]
pub struct Command {
    pub stamped: Stamped,
    pub details: Details,
}

impl Command {
    /// The storage that the command names.
    pub(super) fn storage(&self) -> Result<&Path, Failure> {
        match &self.details {
            Details::Prepare(prepare) => Ok(&prepare.storage),
            Details::PreCopy { storage, .. }
            | Details::Seal { storage, .. }
            | Details::RemoveState { storage, .. } => Ok(storage),
            _ => Err(self.without_details()),
        }
    }

    pub(super) fn without_details(&self) -> Failure {
        Failure::internal(format!("the {} command lacks its parameters", self.stamped.order.word()))
    }
}

impl bellwether_agent_steps::Command for Command {
    fn stamped(&self) -> &Stamped {
        &self.stamped
    }

    fn lock_wait(&self) -> Duration {
        match self.details {
            Details::TakeOver { wait, .. } | Details::Activate { lock_wait: wait, .. } => wait,
            _ => Duration::ZERO,
        }
    }

    fn state_file(&self) -> Option<&StateFileRef> {
        match &self.details {
            Details::LoadState { file } => Some(file),
            Details::ClaimBack { file } => file.as_ref(),
            _ => None,
        }
    }
}

/// The reply to a command, from the Tokio task that manages the VM in this agent (the *owner task*).
#[derive(Debug)]
pub enum Reply {
    Answer(Answer),
    /// A takeover found the locks held, and took none.
    NotHeld {
        holder: String,
        /// Whether the holder wrote to the claim during the takeover, which shows that it is alive.
        lives: bool,
    },
    Plugged(v1::PlugReply),
    Mirrored(v1::MirrorDiskReply),
    /// The VMM listens for a migration over the network.
    Receiving {
        address: SocketAddr,
        ticket: Secret,
    },
    Removed {
        files: u64,
    },
    /// The command was admitted, but not executed. The caller executes it over this connection to the VMM, outside the
    /// VM's owner task.
    Connection(Vmm),
}
