//! The controller's commands as values, the actions that the agent takes for them, and their outcomes.

use std::num::NonZeroU64;

use bellwether_types::{Arbiter, BootId, Epoch, Handover, PausePromise, StateFileRef, VmId};

use crate::refusal::Refusal;

/// A command from the leader for one VM on this node (see `agent.proto`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AgentCommand {
    /// Create the VMM; nothing runs and nothing is locked.
    Prepare {
        arbiter: Arbiter,
    },
    /// Lock the claim and the disks. Holding these locks proves that no other VMM can write.
    TakeOver,
    /// Load a sealed state file, without running it.
    LoadState {
        hash: [u8; 32],
    },
    /// Run the guest.
    Activate {
        /// The hash of the state file from which the guest resumes; `None` if it boots.
        hash: Option<[u8; 32]>,
    },
    /// Write memory into the state file while the guest runs.
    PreCopy,
    /// Cancel the pre-copy, and remove its file.
    EndPreCopy,
    /// Tell the source of a pre-copy how much of the state file the destination has read.
    Acknowledge,
    /// Prefetch parts of a state file that is not sealed yet.
    LoadAhead,
    /// Stop the guest and seal its state on the storage.
    Seal,
    /// Take a point-in-time copy of the VM while it keeps running.
    Checkpoint,
    /// Revert the disks to a checkpoint.
    Revert,
    /// Resume a guest that was sealed on this node. It runs under the command's epoch, which is higher than
    /// `sealed_epoch`.
    ClaimBack {
        sealed_epoch: Epoch,
    },
    /// Make sure that no VMM of this epoch or a lower one runs here, ever again.
    Release,
    /// Record in the claim that another node may resume the sealed guest, and stop the VMM. The node issues this
    /// command itself when it is isolated; no controller sends it.
    HandOver,
    Pause,
    Resume,
    Shutdown,
    /// Change the adjustable settings of a running VM.
    Adjust,
    /// Measure the guest's dirty rate.
    Sample,
    /// Attach to the serial console.
    Console,
    /// Remove unneeded state files. This acts on the storage, not on a VMM.
    RemoveState,
}

impl AgentCommand {
    /// The command's name in messages, logs and failpoints.
    pub const fn word(&self) -> &'static str {
        match self {
            Self::Prepare { .. } => "prepare",
            Self::TakeOver => "take-over",
            Self::LoadState { .. } => "load-state",
            Self::Activate { .. } => "activate",
            Self::PreCopy => "pre-copy",
            Self::EndPreCopy => "end-pre-copy",
            Self::Acknowledge => "acknowledge",
            Self::LoadAhead => "load-ahead",
            Self::Seal => "seal",
            Self::Checkpoint => "checkpoint",
            Self::Revert => "bring-back",
            Self::ClaimBack { .. } => "claim-back",
            Self::Release => "release",
            Self::HandOver => "hand-over",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Shutdown => "shutdown",
            Self::Adjust => "adjust",
            Self::Sample => "sample",
            Self::Console => "console",
            Self::RemoveState => "remove-state",
        }
    }
}

/// A command, together with the Raft term of its sender and the runner that the command applies to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stamped {
    /// The Raft term of the leader.
    pub term: u64,
    /// The task that issued the command, if any.
    pub task: Option<NonZeroU64>,
    pub epoch: Epoch,
    /// The boot ID of the host at the time when the leader issued the command.
    pub boot: BootId,
    pub order: AgentCommand,
}

impl Stamped {
    /// The task's number in the form of messages, file names and claims, which have 0 for none.
    pub fn task_number(&self) -> u64 {
        self.task.map_or(0, NonZeroU64::get)
    }

    /// Refuses a command that was meant for another boot of this host. Such a command may be for an epoch that this
    /// node has already released. The floor cannot detect that, because a reboot erases it (docs/dev/model.md,
    /// `CommandsWithoutBoot`).
    pub fn check_boot(&self, vm: VmId, here: BootId) -> Result<(), Refusal> {
        let (order, meant) = (self.order.word(), self.boot);
        if meant == here { Ok(()) } else { Err(Refusal::OtherBoot { vm, order, meant, here }) }
    }
}

/// The timings of an activation; see `ActivateTimings` in `vm.proto`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ActivateTimings {
    pub lock_us: u64,
    pub resume_us: u64,
    pub running_at_ns: u64,
}

/// The timings of a save; see `SaveTimings` in `vm.proto`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SaveTimings {
    pub stop_us: u64,
    pub save_us: u64,
    pub seal_us: u64,
    pub bytes_written: u64,
    pub stopped_at_ns: u64,
}

/// A sealed state file, and the timings of its save.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SealedState {
    pub file: StateFileRef,
    pub timings: SaveTimings,
}

impl SealedState {
    /// Creates a sealed state without timings. A restarted agent cannot report timings, because they are not persisted.
    pub fn without_timings(file: StateFileRef) -> Self {
        Self { file, timings: SaveTimings::default() }
    }
}

/// The result of a successful command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    Prepared {
        prepare_us: u64,
    },
    TakenOver {
        /// The handover that the VMM found in the claim.
        handover: Option<Handover>,
        /// The pause promise of the runner that held the claim before.
        predecessor: Option<PausePromise>,
    },
    Loaded {
        load_us: u64,
    },
    Activated(ActivateTimings),
    Sealed(SealedState),
    ClaimedBack(ActivateTimings),
    /// The VMM is released. `reason` says how it exited, or is `none` if there was no VMM.
    Released {
        reason: String,
    },
    /// Success without a result, as for pause, resume and shutdown.
    Done,
    /// The VMM is gone, the guest never ran under the command's epoch, and it never will.
    GivenUp,
}

/// The action that the agent must take for an admitted command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Only send this reply: the command has already been executed.
    Answer(Answer),
    /// Create a VMM. `replace` is the epoch of an old incarnation that must first be killed, reaped and cleaned up.
    /// That incarnation either never ran a guest or has already exited.
    Prepare {
        replace: Option<Epoch>,
    },
    Lock,
    /// Give the caller the connection to the VMM. The caller's requests on that connection may take long, and do not
    /// change the incarnation's phase.
    Connect,
    Load,
    Start,
    /// Check that the storage is available, and give the caller the connection to the VMM. The caller runs the pre-copy
    /// itself, because it can take minutes.
    PreCopy,
    EndPreCopy,
    Save,
    ClaimBack,
    /// Stop, kill and reap the VMM; the raised floor is made durable before the answer.
    Release,
    /// The guest has not run and cannot run, for the given reason. Release the VMM, which guarantees that the guest
    /// never runs under this epoch.
    GiveUp(&'static str),
    HandOver,
    Pause,
    Resume,
    Shutdown,
    Adjust,
    RemoveState,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    Done(Answer),
    /// The action had no effect, and the VMM is unchanged. After a failed Prepare, there is no VMM.
    Failed,
    /// The VMM did not reply in time, so the action may have happened or may still happen. The VMM's status must be
    /// read before anything else is admitted.
    Unknown,
}
