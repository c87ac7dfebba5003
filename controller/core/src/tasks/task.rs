//! Tasks: multi-step operations on one VM. They are kept in the replicated state, so that a new leader continues where
//! the previous one stopped. See [`crate::saga`] for what each step does.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{Epoch, FenceProof, NodeId, StateFileRef, TaskId, VmId, VmmReason};

use super::actor::Actor;
use crate::saga::direct::Via;
use crate::state::Runner;
use crate::vm::hardware::Plugged;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TaskKind {
    Start,
    Stop,
    /// Asks the guest to shut down.
    Shutdown,
    Migrate,
    Save,
    Restore,
    /// Restarts or recovers a VM whose node was lost.
    Failover,
    /// Records that a guest ended by itself.
    Settle,
    Delete,
    /// Discards a saved VM's memory. The VM counts as stopped at once, and the task removes its state file.
    Discard,
    /// A save whose file is compressed.
    SavePacked,
    /// Hotplugs disks and NICs into or out of a running VM.
    Plug,
    /// Takes a checkpoint of a VM while it keeps running.
    Checkpoint,
    /// Removes the files of a checkpoint.
    DeleteCheckpoint,
    /// Moves disks of a running VM to another storage.
    MoveDisk,
    /// Makes a standby of a running VM.
    Protect,
}

impl TaskKind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Shutdown => "shutdown",
            Self::Migrate => "migrate",
            Self::Save | Self::SavePacked => "save",
            Self::Restore => "restore",
            Self::Failover => "failover",
            Self::Settle => "settle",
            Self::Delete => "delete",
            Self::Discard => "discard",
            Self::Plug => "plug",
            Self::Checkpoint => "checkpoint",
            Self::DeleteCheckpoint => "delete-checkpoint",
            Self::MoveDisk => "move-disk",
            Self::Protect => "protect",
        }
    }

    /// The name of the operation as a noun, for messages.
    pub(crate) const fn noun(self) -> &'static str {
        match self {
            Self::Migrate => "migration",
            Self::Delete => "deletion",
            Self::Plug => "hotplug",
            Self::MoveDisk => "disk move",
            Self::Protect => "protection",
            Self::DeleteCheckpoint => "checkpoint deletion",
            _ => self.as_str(),
        }
    }

    pub const fn is_save(self) -> bool {
        matches!(self, Self::Save | Self::SavePacked)
    }

    /// Whether the task's only external effect is to remove files from the storage.
    pub const fn only_removes(self) -> bool {
        matches!(self, Self::Delete | Self::Discard | Self::DeleteCheckpoint)
    }
}

/// A request to begin a task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TaskRequest {
    pub vm: VmId,
    pub kind: TaskKind,
    /// The node that the administrator named.
    pub node: Option<NodeId>,
    /// The requester: an [`Actor`] in its string form.
    pub by: String,
}

impl TaskRequest {
    pub fn actor(&self) -> Actor {
        self.by.as_str().into()
    }
}

/// One attempt to run a VM: a node, and an epoch that is issued for this attempt alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Attempt {
    pub node: NodeId,
    pub epoch: Epoch,
}

/// The current step of a task. The diagram is in [`crate::saga`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// The task looks for a node. If the old runner may still be alive, the task may first need a fence proof.
    Choose,
    Prepare(Attempt),
    /// The attempt's VMM takes the locks that the lost runner held: that is the fence proof.
    TakeOver(Attempt),
    /// The runner seals the VM's state file. In a migration, the `Attempt` is the prepared destination.
    Seal(Option<Attempt>),
    /// The destination reads the sealed file, except for the contents of memory.
    Load(Attempt),
    /// The attempt is committed as the runner, and starts the guest. `from`, the previous runner, still has to be
    /// released.
    Activate {
        attempt: Attempt,
        from: Option<Runner>,
        file: Option<StateFileRef>,
    },
    /// The attempt's guest may be running despite an error, so it must be proven gone before the next attempt.
    Reap {
        attempt: Attempt,
        error: String,
    },
    /// The source takes its sealed VM back under a higher epoch.
    ClaimBack {
        source: Attempt,
        sealed: Epoch,
        file: StateFileRef,
        error: String,
    },
    /// Undo an attempt that never ran; then the task continues or fails.
    Abandon {
        attempt: Attempt,
        error: String,
        then: Then,
    },
    AskGuest,
    AwaitGuest {
        until: u64,
    },
    /// The runner's VMM is ended; the agent's reply is the fence proof.
    Release(Runner),
    /// This node removes the VM's state files from the storage, and also its claim if the VM is being deleted.
    Purge(NodeId),
    /// The runner writes memory while its guest runs; in a migration the destination prefetches it.
    PreCopy(Option<Attempt>),
    /// The VMM hotplugs the disks and NICs that it can. If `ask` is false, the VMM only reports which devices it has.
    /// That is needed after an interrupted hotplug.
    Plug {
        ask: bool,
    },
    /// The runner pauses briefly, and copies the disks as they were at that instant.
    Checkpoint,
    /// The attempt's VMM takes the VM's locks, and reverts the disks to a checkpoint.
    BringBack(Attempt),
    /// The runner copies a disk while its guest runs, and then holds back the guest's I/O to that disk.
    CopyDisk,
    /// The runner is told to switch to the copy of the disk, or to keep using the original.
    SettleDisk {
        switch: bool,
    },
    /// The attempt is committed as the runner, and is reading the sealed file. `term` is the Raft term of the leader
    /// that committed this step. Only that leader sends commands during this step, so it knows whether the attempt was
    /// told to run the guest. Any other leader first changes the step to `Activate`.
    Resume {
        attempt: Attempt,
        from: Runner,
        file: StateFileRef,
        term: u64,
    },
    /// The runner ends a cancelled save or checkpoint, and its files are removed. Then the task fails with this error.
    Cancel(String),
    /// The runner begins its syncs with this attempt, which has its memory, and names it in the claim as its standby.
    Protect(Attempt),
}

/// What the task does after an abandoned attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Then {
    Retry,
    Fail,
    /// End the task as done. The VM is to stay stopped, so the task needed only the fence proof.
    Done,
}

impl Step {
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Choose => "choose",
            Self::Prepare(_) => "prepare",
            Self::TakeOver(_) => "take-over",
            Self::Seal(_) => "seal",
            Self::Load(_) => "load",
            Self::Activate { .. } => "activate",
            Self::Reap { .. } => "reap",
            Self::ClaimBack { .. } => "claim-back",
            Self::Abandon { .. } => "abandon",
            Self::AskGuest => "ask-guest",
            Self::AwaitGuest { .. } => "await-guest",
            Self::Release(_) => "release",
            Self::Purge(_) => "purge",
            Self::PreCopy(_) => "pre-copy",
            Self::Plug { .. } => "plug",
            Self::Checkpoint => "checkpoint",
            Self::BringBack(_) => "bring-back",
            Self::CopyDisk => "copy-disk",
            Self::SettleDisk { switch: true } => "switch-disk",
            Self::SettleDisk { switch: false } => "abort-move",
            Self::Resume { .. } => "resume",
            Self::Cancel(_) => "cancel",
            Self::Protect(_) => "protect",
        }
    }

    /// Whether this is a `Resume` step that the leader of the term `leader` has committed.
    pub fn is_claim_of(&self, leader: u64) -> bool {
        matches!(self, Self::Resume { term, .. } if *term == leader)
    }

    /// The attempt in progress. It uses memory on its node, and its VMM does not count as a stray.
    pub fn attempt(&self) -> Option<Attempt> {
        match self {
            Self::Prepare(attempt)
            | Self::TakeOver(attempt)
            | Self::Load(attempt)
            | Self::Protect(attempt)
            | Self::BringBack(attempt) => Some(*attempt),
            Self::Seal(attempt) | Self::PreCopy(attempt) => *attempt,
            Self::Activate { attempt, .. }
            | Self::Resume { attempt, .. }
            | Self::Reap { attempt, .. }
            | Self::Abandon { attempt, .. } => Some(*attempt),
            Self::ClaimBack { source, .. } => Some(*source),
            Self::Choose
            | Self::AskGuest
            | Self::AwaitGuest { .. }
            | Self::Release(_)
            | Self::Purge(_)
            | Self::Cancel(_)
            | Self::Plug { .. }
            | Self::CopyDisk
            | Self::SettleDisk { .. }
            | Self::Checkpoint => None,
        }
    }
}

/// An external result that advances a task.
#[derive(Clone, PartialEq, Debug)]
pub enum StepEvent {
    Chosen {
        node: NodeId,
    },
    NoNode {
        reason: String,
    },
    /// The old runner is proven gone, by a fence proof that needs no lock.
    Proven(FenceProof),
    /// The node was only unreachable: its VMM keeps running under the same epoch.
    Reinstated,
    Prepared,
    /// Every lock of the VM is held by the attempt.
    Held,
    /// Another process holds one of the VM's locks, so the old runner may be alive.
    Busy {
        holder: String,
    },
    Sealed {
        file: StateFileRef,
        measures: Measures,
    },
    Loaded {
        measures: Measures,
    },
    Activated {
        measures: Measures,
    },
    ClaimedBack {
        measures: Measures,
    },
    Released {
        proof: FenceProof,
        reason: String,
    },
    /// The guest was asked to shut down, and must do so by `until`.
    Asked {
        until: u64,
    },
    GuestEnded,
    Purged,
    /// The step has failed, and is known not to have been carried out.
    Failed {
        error: String,
        retry: Retry,
    },
    /// The node of the VM's runner was lost while the task worked.
    RunnerLost {
        node: NodeId,
    },
    /// The deadline of the step has passed.
    TimedOut,
    /// The planner has chosen a node, and gives its reason.
    Placed {
        node: NodeId,
        why: String,
    },
    /// The attempt holds all locks of the VM, and the claim says that the old runner sealed the VM in this file and
    /// released it.
    HeldWithState {
        file: StateFileRef,
    },
    /// The pre-copy is done, and the guest can be paused: the remaining dirty memory is small, or is not shrinking.
    PreCopied {
        measures: Measures,
    },
    /// The result of a hotplug: the devices that the VMM has now, and why the other changes failed.
    Plugged {
        has: Plugged,
        problems: Vec<String>,
    },
    /// All files of a checkpoint are complete.
    Kept {
        /// The state file with memory and devices. Its path is the one that a restore of the checkpoint will load.
        file: StateFileRef,
        /// The total size of the checkpoint's files.
        bytes: u64,
        measures: Measures,
    },
    /// The disks have been reverted to the checkpoint.
    BroughtBack,
    /// The revert to a checkpoint has failed before this attempt's VMM wrote to any disk.
    NotBroughtBack {
        error: String,
        retry: Retry,
    },
    /// The runner has sealed the VM, and the destination, which is already reading the file, becomes the runner.
    SealedFor {
        file: StateFileRef,
        /// The Raft term of the leader that proposes this event.
        term: u64,
        measures: Measures,
    },
    /// Moves the task from the step `Resume` to the step `Activate`. Either a different executor has taken the step
    /// over, or it is unknown whether the attempt was told to run the guest.
    Adopted,
    /// The attempt holds all locks of the VM. The old runner was about to resume from `file`, and the claim says that
    /// no guest has run since the file was sealed.
    HeldUnresumed {
        file: StateFileRef,
    },
    /// Like `Prepared`, and the agent has shut an earlier runner out by changing the owner of the VM's files.
    ShutOut,
    /// The target of a disk move is complete and durable, and the runner writes neither file.
    DiskCopied {
        bytes: u64,
    },
    /// The runner has switched to the copy of the disk, or has kept the original, as it was told.
    DiskSettled,
    /// The claim names the attempt as the runner's standby.
    Protected,
}

/// Whether a failed step could succeed on another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retry {
    OtherNode,
    /// The fault lies with the VM or its state file, so every node would fail.
    Never,
}

/// A task's measurements by name: in microseconds, or in bytes where the name says so.
pub type Measures = BTreeMap<String, u64>;

#[derive(Clone, PartialEq, Debug)]
pub struct Task {
    pub id: TaskId,
    pub kind: TaskKind,
    pub vm: VmId,
    pub vm_name: String,
    pub by: Actor,
    pub step: Step,
    /// Incremented with every step, so that a late result of an earlier step is not mistaken for that of the current
    /// one.
    pub step_no: u32,
    /// The task is not retried before this time.
    pub retry_at: u64,
    pub wanted: Option<NodeId>,
    pub tried: BTreeSet<NodeId>,
    /// Failed attempts so far.
    pub failures: u32,
    pub source: Option<NodeId>,
    pub destination: Option<NodeId>,
    pub proof: Option<FenceProof>,
    pub outcome: Option<Result<(), String>>,
    /// When the VM last changed before this task began (`Vm::changed_at`), by the clock of the leader at that time. If
    /// the task handles a crash, the time since then shows how long the guest ran.
    pub since: u64,
    pub created_at: u64,
    pub ended_at: u64,
    pub measures: Measures,
    pub log: Vec<LogLine>,
    /// The pool that the task's VM was in; empty for none.
    pub pool: String,
    /// Whether the task has ended, or is cleaning up, because it was cancelled rather than because something failed.
    pub is_cancelled: bool,
    /// The route of a migration's memory. Before the seal, this is the route to try. After the seal, it is the route
    /// that was used.
    pub via: Via,
    /// The exit reason of the VMM that this task released. Set from cluster version 3 on; see [`Task::exit_reason`].
    pub exit: Option<VmmReason>,
    /// A sentence for each disk that this task has moved. Set from cluster version 3 on.
    pub results: Vec<String>,
    /// The failed step of a task that is done; empty if there is none. Set from cluster version 4 on.
    pub warning: String,
    /// Whether this failover gave the new runner the old one's memory, from a standby or a handover, so that the guest
    /// did not boot. Set from cluster version 4 on.
    pub continues_guest: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogLine {
    pub at: u64,
    pub text: String,
    /// Whether the line records a fence proof. Set only from cluster version 3 on, so read it through
    /// [`LogLine::records_proof`].
    pub is_proof: bool,
}

impl LogLine {
    /// Whether the line records a fence proof.
    pub fn records_proof(&self, cluster_version: u32) -> bool {
        if cluster_version >= crate::version::FACTS {
            self.is_proof
        } else {
            crate::legacy::is_proof(&self.text)
        }
    }
}

/// How many lines a task's log keeps, so that the log of a task that is retried indefinitely stays bounded.
const LOG_MAX: usize = 64;

impl Task {
    pub fn is_for_switchover(&self) -> bool {
        matches!(self.by, Actor::Switchover(_))
    }

    /// Why the VMM exited, for a task that has stopped its VM.
    pub fn exit_reason(&self) -> Option<VmmReason> {
        self.exit.or_else(|| crate::legacy::exit_reason(&self.log.last()?.text))
    }

    /// Whether the task is waiting for a node or a fence proof, with nothing in progress on any node.
    pub fn is_waiting(&self) -> bool {
        self.step == Step::Choose && !self.kind.only_removes()
    }

    /// Whether any new task of the VM may replace this one. That is so if this task only removes files that are no
    /// longer needed, or makes a standby, which the reconciler then begins again.
    pub(crate) fn gives_way(&self) -> bool {
        matches!(self.kind, TaskKind::Discard | TaskKind::DeleteCheckpoint | TaskKind::Protect)
    }

    /// Whether a new task of this kind may replace this one before it has ended. The new task then covers the remaining
    /// work.
    pub(crate) fn gives_way_to(&self, kind: TaskKind) -> bool {
        match self.kind {
            _ if self.gives_way() => true,
            TaskKind::Checkpoint | TaskKind::MoveDisk => kind == TaskKind::Stop,
            // A stop may replace any task at the step `Plug`. That includes a failover or a restore, whose guest is
            // already running at this last step.
            _ => matches!(self.step, Step::Plug { .. }) && kind == TaskKind::Stop,
        }
    }

    pub(crate) fn say(&mut self, at: u64, text: impl Into<String>) {
        append_to_log(&mut self.log, at, text.into());
    }
}

/// Adds a line unless it repeats the last one. A full log loses a line from its middle.
pub(crate) fn append_to_log(log: &mut Vec<LogLine>, at: u64, text: String) {
    if log.last().is_some_and(|last| last.text == text) {
        return;
    }
    if log.len() == LOG_MAX {
        log.remove(LOG_MAX / 2);
    }
    log.push(LogLine { at, text, is_proof: false });
}
