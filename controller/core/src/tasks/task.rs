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
    /// Brings a VM back whose node was lost.
    Failover,
    /// Records that a guest ended by itself.
    Settle,
    Delete,
    /// Gives the memory of a saved VM up: it is stopped at once, and its state file goes.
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
        }
    }

    /// The name of the operation as a noun, for messages.
    pub(crate) const fn noun(self) -> &'static str {
        match self {
            Self::Migrate => "migration",
            Self::Delete => "deletion",
            Self::Plug => "hotplug",
            Self::MoveDisk => "disk move",
            Self::DeleteCheckpoint => "checkpoint deletion",
            _ => self.as_str(),
        }
    }

    pub const fn is_save(self) -> bool {
        matches!(self, Self::Save | Self::SavePacked)
    }

    /// Whether all that it does outside is to remove files from the storage.
    pub const fn only_removes(self) -> bool {
        matches!(self, Self::Delete | Self::Discard | Self::DeleteCheckpoint)
    }
}

/// What is asked of a new task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TaskRequest {
    pub vm: VmId,
    pub kind: TaskKind,
    /// The node that the administrator named.
    pub node: Option<NodeId>,
    /// An [`Actor`] as it is stored.
    pub by: String,
}

impl TaskRequest {
    pub fn actor(&self) -> Actor {
        self.by.as_str().into()
    }
}

/// One try to bring a VM up: a node and the epoch made for this try alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Attempt {
    pub node: NodeId,
    pub epoch: Epoch,
}

/// Where a task stands. The drawing is in [`crate::saga`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Find a node, or first a proof that the old runner is gone.
    Choose,
    Prepare(Attempt),
    /// The attempt's VMM takes the locks that the lost runner held: that is the fence proof.
    TakeOver(Attempt),
    /// The runner seals its state; in a migration the destination is prepared.
    Seal(Option<Attempt>),
    /// The destination reads the sealed file, all but the memory's content.
    Load(Attempt),
    /// The state says that the attempt runs the VM; `from` still has to be released.
    Activate {
        attempt: Attempt,
        from: Option<Runner>,
        file: Option<StateFileRef>,
    },
    /// It may run after all, so it must be proven gone before another try.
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
    /// The VMM ends; the reply is the proof.
    Release(Runner),
    /// Files on the storage go: the state files, and with a VM that is deleted its claim.
    Purge(NodeId),
    /// The runner writes memory while its guest runs; in a migration the destination prefetches it.
    PreCopy(Option<Attempt>),
    /// The VMM hotplugs the disks and NICs that it can. Without `ask` it only reports its devices, as is needed after
    /// an interrupted hotplug.
    Plug {
        ask: bool,
    },
    /// The runner pauses briefly, and copies the disks as they were at that instant.
    Checkpoint,
    /// The attempt, which holds the locks, makes the disks as they were at a checkpoint.
    BringBack(Attempt),
    /// The runner copies a disk while its guest runs, and then holds that disk's requests.
    CopyDisk,
    /// The runner is told to switch to the copy, or to drop it.
    SettleDisk {
        switch: bool,
    },
    /// The state says that the attempt runs the VM, and it reads the sealed file. In this step only the leader of
    /// `term`, which committed it, sends commands, so it knows whether the attempt was told to run. Any other leader
    /// changes the step to `Activate` first.
    Resume {
        attempt: Attempt,
        from: Runner,
        file: StateFileRef,
        term: u64,
    },
    /// The runner ends a cancelled save or checkpoint, and its files are removed. Then the task fails with this error.
    Cancel(String),
}

/// What comes after an abandoned attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Then {
    Retry,
    Fail,
    /// The proof was all that was wanted.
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
        }
    }

    /// Whether it is a claim that the leader of this term has committed.
    pub fn is_claim_of(&self, leader: u64) -> bool {
        matches!(self, Self::Resume { term, .. } if *term == leader)
    }

    /// The attempt under way: it uses memory on its node, and its VMM is no stray.
    pub fn attempt(&self) -> Option<Attempt> {
        match self {
            Self::Prepare(attempt)
            | Self::TakeOver(attempt)
            | Self::Load(attempt)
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
    /// The old runner is proven gone without a lock.
    Proven(FenceProof),
    /// The node was only silent: its VMM runs on under the same epoch.
    Reinstated,
    Prepared,
    /// Every lock of the VM is held by the attempt.
    Held,
    /// Somebody else holds a lock: the old runner lives.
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
    /// The guest was asked to shut down, and has until then.
    Asked {
        until: u64,
    },
    GuestEnded,
    Purged,
    /// The step could not be done, and it is known that it was not.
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
    /// The planner has chosen, for this reason.
    Placed {
        node: NodeId,
        why: String,
    },
    /// Every lock of the VM is held by the attempt, and the claim says that the old runner has sealed the VM in this
    /// file and released it.
    HeldWithState {
        file: StateFileRef,
    },
    /// The guest can be stopped: what is left to write is small, or will not get smaller.
    PreCopied {
        measures: Measures,
    },
    /// What the runner's machine has now, and why it has not got the rest.
    Plugged {
        has: Plugged,
        problems: Vec<String>,
    },
    /// All files of a checkpoint are complete.
    Kept {
        /// Memory and devices, under the name by which a restore knows them.
        file: StateFileRef,
        /// What all files take.
        bytes: u64,
        measures: Measures,
    },
    /// The disks are as they were at the checkpoint.
    BroughtBack,
    /// This attempt has written none of them, and cannot.
    NotBroughtBack {
        error: String,
        retry: Retry,
    },
    /// The runner has sealed it, and the attempt, which reads the file meanwhile, may run it.
    SealedFor {
        file: StateFileRef,
        /// Of the leader that says so.
        term: u64,
        measures: Measures,
    },
    /// Somebody else than who committed the step `Resume` carries it on, or nobody knows whether the attempt was
    /// told to run.
    Adopted,
    /// Every lock of the VM is held by the attempt, and the claim says that no guest has run since this file was
    /// sealed, from which the old runner was to resume.
    HeldUnresumed {
        file: StateFileRef,
    },
    /// Like `Prepared`, and the agent has shut an earlier runner out by changing the owner of the VM's files.
    ShutOut,
    /// The target of a disk move is complete and durable, and the runner writes neither file.
    DiskCopied {
        bytes: u64,
    },
    /// The runner has carried out the decision on a disk move.
    DiskSettled,
}

/// Whether another node could do better.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retry {
    OtherNode,
    /// The fault goes with the VM or its file: no node can do it.
    Never,
}

/// Measured parts of a task: microseconds, or bytes where the name says so.
pub type Measures = BTreeMap<String, u64>;

#[derive(Clone, PartialEq, Debug)]
pub struct Task {
    pub id: TaskId,
    pub kind: TaskKind,
    pub vm: VmId,
    pub vm_name: String,
    pub by: Actor,
    pub step: Step,
    /// Raised with every step, so that a result of an earlier step cannot be taken for this one's.
    pub step_no: u32,
    /// Not before this time.
    pub retry_at: u64,
    pub wanted: Option<NodeId>,
    pub tried: BTreeSet<NodeId>,
    /// Failed attempts so far.
    pub failures: u32,
    pub source: Option<NodeId>,
    pub destination: Option<NodeId>,
    pub proof: Option<FenceProof>,
    pub outcome: Option<Result<(), String>>,
    /// When the VM was last changed before this task, by the leader's clock then.
    pub since: u64,
    pub created_at: u64,
    pub ended_at: u64,
    pub measures: Measures,
    pub log: Vec<(u64, String)>,
    /// The pool that its VM was in; empty for none.
    pub pool: String,
    /// It has ended, or is cleaning up, because it was cancelled, and not because something failed.
    pub is_cancelled: bool,
    /// The path of a migration: the one to try, and after the seal the one that was used.
    pub via: Via,
    /// Why the VMM that it has released exited. Set from cluster version 3 on; see [`Task::exit_reason`].
    pub exit: Option<VmmReason>,
    /// A sentence for each disk that it has moved. Set from cluster version 3 on.
    pub results: Vec<String>,
}

/// How many lines a task's log keeps; a task that is retried for ever must not grow for ever.
const LOG_MAX: usize = 64;

impl Task {
    pub fn is_for_switchover(&self) -> bool {
        matches!(self.by, Actor::Switchover(_))
    }

    /// Why the VMM exited, for a task that has stopped its VM.
    pub fn exit_reason(&self) -> Option<VmmReason> {
        self.exit.or_else(|| crate::legacy::exit_reason(&self.log.last()?.1))
    }

    /// Whether it waits for a node or a proof, with nothing under way anywhere.
    pub fn is_waiting(&self) -> bool {
        self.step == Step::Choose && !self.kind.only_removes()
    }

    /// Whether whatever is to be done with its VM can be done meanwhile: it only removes what nobody needs.
    pub(crate) fn gives_way(&self) -> bool {
        matches!(self.kind, TaskKind::Discard | TaskKind::DeleteCheckpoint)
    }

    /// Whether another one may begin before it has ended: what is left to do, that one does as well.
    pub(crate) fn gives_way_to(&self, kind: TaskKind) -> bool {
        match self.kind {
            _ if self.gives_way() => true,
            TaskKind::Checkpoint | TaskKind::MoveDisk => kind == TaskKind::Stop,
            // Also the last step of a failover or a restore, whose guest runs by then.
            _ => matches!(self.step, Step::Plug { .. }) && kind == TaskKind::Stop,
        }
    }

    pub(crate) fn say(&mut self, at: u64, text: impl Into<String>) {
        append_to_log(&mut self.log, at, text.into());
    }
}

/// Adds a line unless it repeats the last one. A full log loses a line from its middle.
pub(crate) fn append_to_log(log: &mut Vec<(u64, String)>, at: u64, text: String) {
    if log.last().is_some_and(|(_, last)| *last == text) {
        return;
    }
    if log.len() == LOG_MAX {
        log.remove(LOG_MAX / 2);
    }
    log.push((at, text));
}
