//! What the driver is asked.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bellwether_converge::DirtyRate;
use bellwether_memory::{AheadStats, LazyEvent, Piece};
use bellwether_statefile::StateKey;
use bellwether_types::{BootId, Epoch, NodeId, Processor, StateFileRef, VmId, VmSpec};
use tokio::sync::oneshot;

use super::{CheckpointOptions, Plugged, Taken, VmmError};
use crate::board::Sealed;
use crate::checkpoint::Copied;
use crate::kvm::GuestEnd;
use crate::lease::Arbiter;
use crate::machine::SerialOutput;
use crate::precopy::{Options, Watched};
use crate::snapshot::LoadOptions;
use crate::units::Devices;

/// Everything that a machine is built from.
#[derive(Clone, Debug)]
pub struct CreateConfig {
    pub vm_id: VmId,
    pub spec: VmSpec,
    /// For a VM without a kernel, instead of what is installed.
    pub firmware: Option<PathBuf>,
    pub claim_path: Option<PathBuf>,
    /// Instead of what the claim's mount says: how long its server leaves locks to a silent host.
    pub claim_lease: Option<Duration>,
    pub node_id: NodeId,
    pub boot_id: BootId,
    pub arbiter: Arbiter,
    pub lease_path: Option<PathBuf>,
    pub serial: SerialOutput,
    /// The directory for the log of both consoles.
    pub console_log: Option<PathBuf>,
    /// What its state files are encrypted with.
    pub state_key: Option<StateKey>,
    /// What the guest is to see of the processor; without it the specification and the host say.
    pub processor: Option<Processor>,
    /// The most that is read a second in the background after a restore on demand.
    pub fill_bytes_per_s_max: Option<u64>,
}

/// How long an activation took.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Activated {
    pub lock_us: u64,
    pub resume_us: u64,
    /// CLOCK_BOOTTIME at the first `KVM_RUN`; 0 if the guest is held by something else.
    pub running_at_ns: u64,
}

/// Where an answer goes.
pub struct Reply<T>(oneshot::Sender<Result<T, VmmError>>);

impl<T> Reply<T> {
    pub fn new() -> (Self, oneshot::Receiver<Result<T, VmmError>>) {
        let (sender, receiver) = oneshot::channel();
        (Self(sender), receiver)
    }

    /// Answers; whoever asked may have gone.
    pub(super) fn send(self, answer: Result<T, VmmError>) {
        if let Err(error) = &answer {
            tracing::warn!(%error, "command failed");
        }
        let _asker_gone = self.0.send(answer);
    }
}

/// A request, or an event of the machine.
pub enum Command {
    Create(Box<CreateConfig>, Reply<()>),
    Lock {
        epoch: u64,
        wait: Duration,
        reply: Reply<()>,
    },
    /// Loads parts of a file that is not sealed yet.
    LoadAhead {
        path: PathBuf,
        epoch: Epoch,
        generation: u64,
        pieces: Vec<Piece>,
        reply: Reply<AheadStats>,
    },
    /// Answers with the time that it took, in microseconds.
    Load {
        file: StateFileRef,
        options: LoadOptions,
        reply: Reply<u64>,
    },
    Start {
        epoch: u64,
        wait: Duration,
        consume: bool,
        reply: Reply<Activated>,
    },
    Pause(Reply<()>),
    Resume(Reply<()>),
    Save {
        directory: PathBuf,
        generation: u64,
        /// Whether memory is compressed.
        packed: bool,
        reply: Reply<Sealed>,
    },
    HandOver(Reply<()>),
    /// Answers when it has started, with where to watch it.
    PreCopy(Options, Reply<Arc<Watched>>),
    AbortPreCopy(Reply<()>),
    /// Keeps the VM as it is now while it goes on.
    Checkpoint(CheckpointOptions, Reply<Taken>),
    /// Brings the disks back to the checkpoint with this state file, which gets a second name.
    BringBack {
        from: PathBuf,
        /// Of its sealed header, where it is known.
        hash: Option<[u8; 32]>,
        to: PathBuf,
        reply: Reply<Copied>,
    },
    Shutdown(Reply<()>),
    /// Gives the running machine these devices; without any it only says what it has.
    Plug {
        wanted: Option<Devices>,
        reply: Reply<Plugged>,
    },
    /// Makes a disk so large.
    Resize {
        path: PathBuf,
        bytes: u64,
        reply: Reply<()>,
    },
    /// Switches the guest to the file that a disk's path names now.
    ReopenDisk(PathBuf, Reply<()>),
    /// Answers after about a second; the driver goes on meanwhile.
    SampleDirtyRate(Reply<DirtyRate>),
    /// Answers with the reason, after the locks are released.
    Stop(Reply<String>),
    /// The locks of a guest at rest are to be let go, or taken back.
    ReviewLocks,
    Memory(LazyEvent),
    Ended(GuestEnd),
    /// SIGTERM or SIGINT.
    Signal,
}
