//! One state of the model: the replicated state, each node, the shared storage, the messages in flight, and the
//! running timers.

use crate::ids::{Boot, Epoch, NodeId, VmId};
use crate::set::Set;

/// The most nodes that a configuration can have.
pub const NODES_MAX: usize = 3;
/// The most VMs that a configuration can have.
pub const VMS_MAX: usize = 2;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    pub nodes: [Node; NODES_MAX],
    pub vms: Vec<Vm>,
    /// How many tasks an operator may still start, and how many faults may still happen.
    pub tasks_left: u8,
    pub faults_left: u8,
}

/// A host, and the controllers' state about it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Node {
    pub boot: Boot,
    /// The boot in which the node last registered, according to the replicated state.
    pub known_boot: Boot,
    /// Whether the replicated state marks the node as silent. The node may still be running its VMs.
    pub unknown: bool,
    pub renewal: Renewal,
    /// Ticks since the node requested the newest lease that it has received. `None` once the watchdog's time limit has
    /// passed.
    pub granted: Option<u8>,
    /// The leader's clock: ticks since its last grant to this node, or since its election.
    pub quiet: u8,
}

/// The newest lease request of a node. Replies to older ones are ignored.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Renewal {
    #[default]
    None,
    /// The node sent the request `age` ticks ago.
    Asked { age: u8 },
    /// The leader's reply is in flight. It names the epoch of each VM that the node may run.
    Granted { age: u8, names: [Option<Epoch>; VMS_MAX] },
}

/// Everything about one VM.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Vm {
    /// Replicated: the VM's place, the highest epoch issued, and the task that owns the VM.
    pub place: Place,
    pub epoch: Epoch,
    pub task: Option<Task>,
    pub agents: [Agent; NODES_MAX],
    pub claim: Claim,
    pub files: Files,
    /// Every command that was ever sent and could still be executed. Each may arrive late, twice or never.
    pub orders: Set<AgentCommand>,
    /// Replies to the task's current step, in flight to the leader.
    pub answers: Set<Answer>,
    /// An operator asserted that the runner of this epoch is down, and may have been wrong.
    pub asserted: Option<Epoch>,
    /// A state file was resumed although it was stale, or before the replicated state allowed it.
    pub misused: bool,
    /// A VM that should have resumed from a state file booted from its disks.
    pub cold: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Runner {
    pub node: NodeId,
    pub epoch: Epoch,
    pub boot: Boot,
}

/// As in `controller/core/src/state/mod.rs`. A state file is named by the epoch that sealed it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Place {
    Stopped,
    Runner(Runner),
    Sealed { file: Epoch, sealer: Option<Runner> },
    Revoked(Runner),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Attempt {
    pub node: NodeId,
    pub epoch: Epoch,
}

/// As in `controller/core/src/tasks/task.rs`; `Abandon` takes no time here.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Step {
    Choose,
    Prepare(Attempt),
    TakeOver(Attempt),
    Seal(Option<Attempt>),
    Load(Attempt),
    /// The field `is_activate_sent` is not replicated. Only the leader that committed this step knows whether it has
    /// sent `Activate`.
    Resume {
        attempt: Attempt,
        from: Runner,
        file: Epoch,
        is_activate_sent: bool,
    },
    Activate {
        attempt: Attempt,
        from: Option<Runner>,
        file: Option<Epoch>,
    },
    Reap(Attempt),
    ClaimBack {
        source: Attempt,
        sealed: Epoch,
    },
    Release(Runner),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Kind {
    Start,
    Restore,
    Failover,
    Migrate,
    Save,
    Stop,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Task {
    pub kind: Kind,
    pub step: Step,
}

/// An agent's state for one VM.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Agent {
    /// The highest epoch that was released in this boot.
    pub floor: Epoch,
    pub vmm: Option<Vmm>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Phase {
    /// The VMM is prepared. It may already hold the locks, and may have loaded a state file.
    Idle,
    /// The VMM has received the command to start, and will take the locks and run the guest.
    Starting,
    Running,
    Sealed,
    /// The process is gone, and its agent knows.
    Ended,
}

/// One VMM process.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Vmm {
    pub epoch: Epoch,
    pub phase: Phase,
    /// It holds the claim and the disks.
    pub locked: bool,
    /// The storage has revoked this VMM's locks, so its writes fail. The next field, `overtaken`, says whether another
    /// guest has run since then.
    pub cut: bool,
    pub overtaken: bool,
    pub loaded: Option<Epoch>,
    pub may_have_run: bool,
    /// An earlier start got no reply. A later refusal therefore does not prove that the guest never ran.
    pub start_lost: bool,
    /// Whether the VMM's agent was cut off, and is handing the VM over.
    pub handing: bool,
    /// Whether the leader was, or may have been, told that this VMM's guest is sealed.
    pub promised: bool,
    /// Ticks since the node requested the newest lease that it has received for this VMM's epoch. `None` once that
    /// lease has expired.
    pub lease: Option<u8>,
    /// Whether the VMM fails to stop at its deadline, so that only the watchdog ends it.
    pub stuck: bool,
}

impl Vmm {
    pub fn preparing(epoch: Epoch) -> Self {
        Self {
            epoch,
            phase: Phase::Idle,
            locked: false,
            cut: false,
            overtaken: false,
            loaded: None,
            may_have_run: false,
            start_lost: false,
            handing: false,
            promised: false,
            lease: None,
            stuck: false,
        }
    }

    /// The state after the process has exited. Only the agent's record remains.
    pub fn ended(self) -> Self {
        let Self { epoch, may_have_run, .. } = self;
        Self { phase: Phase::Ended, may_have_run, ..Self::preparing(epoch) }
    }
}

/// The claim file: its lock and its record.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Claim {
    /// The highest epoch that has ever held the claim.
    pub epoch: Epoch,
    pub holder: Option<NodeId>,
    /// The handover record. It names the state file into which the guest was sealed after it last ran. Later holders of
    /// the claim keep the record until one of them starts the guest.
    pub handed: Option<Epoch>,
}

/// The state files on the storage.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Files {
    /// A bit for each epoch whose state file has a sealed header. That can include a file whose seal failed after the
    /// header was written.
    sealed: u8,
    /// The epoch of the file that holds the VM's current state, which means that no guest has run since the file was
    /// sealed.
    pub fresh: Option<Epoch>,
    /// The epoch whose state went over the network instead of into a file, and the attempt that received it.
    pub sent: Option<(Epoch, Attempt)>,
}

impl Files {
    pub fn seal(&mut self, epoch: Epoch) {
        self.sealed |= 1 << epoch.0;
    }

    /// The file that was sealed under the highest epoch.
    pub fn last_sealed(&self) -> Option<Epoch> {
        let highest = u8::BITS.checked_sub(self.sealed.leading_zeros() + 1)?;
        u8::try_from(highest).ok().map(Epoch)
    }

    pub fn keep(&mut self, named: &[Epoch]) {
        self.sealed &= named.iter().fold(0, |bits, epoch| bits | 1 << epoch.0);
    }

    pub fn is_direct(&self, epoch: Epoch) -> bool {
        self.sent.is_some_and(|(sent, _)| sent == epoch)
    }

    pub fn is_sealed(&self, epoch: Epoch) -> bool {
        self.sealed & (1 << epoch.0) != 0
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum CommandKind {
    Prepare,
    TakeOver,
    Load {
        file: Epoch,
    },
    /// `file` is the state file from which the guest must resume.
    Activate {
        file: Option<Epoch>,
    },
    Seal {
        load_at: Option<Attempt>,
    },
    ClaimBack {
        sealed: Epoch,
    },
    Release,
}

/// A command to an agent, for one boot of its node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct AgentCommand {
    pub node: NodeId,
    pub epoch: Epoch,
    pub kind: CommandKind,
    pub boot: Boot,
}

/// A reply to the task's current step. The node and the epoch are omitted, because the step determines them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Answer {
    Prepared,
    Held {
        handed: Option<Epoch>,
    },
    Sealed,
    Loaded,
    Activated,
    ClaimedBack,
    Released,
    /// The seal failed, and the guest keeps running.
    NotSealed,
    /// The guest has not run under this epoch, and never will.
    NeverRan,
    /// The leader's wait for the watchdog is over, but the proof is not committed yet.
    Fenced,
}

impl State {
    pub fn node(&self, id: NodeId) -> &Node {
        &self.nodes[id.index()]
    }

    pub fn node_mut(&mut self, id: NodeId) -> &mut Node {
        &mut self.nodes[id.index()]
    }

    pub fn vm_mut(&mut self, id: VmId) -> &mut Vm {
        &mut self.vms[usize::from(id.0)]
    }

    pub fn vm(&self, id: VmId) -> &Vm {
        &self.vms[usize::from(id.0)]
    }

    pub fn vm_ids(&self) -> impl Iterator<Item = VmId> + use<> {
        (0..u8::try_from(self.vms.len()).unwrap_or(u8::MAX)).map(VmId)
    }

    /// Whether the runner's node is silent, or has rebooted since.
    pub fn is_lost(&self, runner: &Runner) -> bool {
        let node = self.node(runner.node);
        node.unknown || node.known_boot != runner.boot
    }
}

impl Vm {
    pub fn agent(&self, node: NodeId) -> &Agent {
        &self.agents[node.index()]
    }

    pub fn agent_mut(&mut self, node: NodeId) -> &mut Agent {
        &mut self.agents[node.index()]
    }

    pub fn vmm(&self, node: NodeId) -> Option<&Vmm> {
        self.agent(node).vmm.as_ref()
    }

    pub fn vmm_mut(&mut self, node: NodeId) -> Option<&mut Vmm> {
        self.agent_mut(node).vmm.as_mut()
    }

    /// The VMM process on a node exits, for any reason, and the kernel frees its locks.
    pub fn end_process(&mut self, node: NodeId) {
        if self.claim.holder == Some(node) {
            self.claim.holder = None;
        }
        let agent = self.agent_mut(node);
        agent.vmm = agent.vmm.map(Vmm::ended);
    }

    /// Ends and reaps the VMM, and raises the floor to `up_to`.
    pub fn release(&mut self, node: NodeId, up_to: Epoch) {
        self.end_process(node);
        let agent = self.agent_mut(node);
        agent.vmm = None;
        agent.floor = agent.floor.max(up_to);
    }
}
