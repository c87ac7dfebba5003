//! The model's transitions, named as in the controller and agent cores.

use crate::config::FaultKind;
use crate::ids::{Boot, Epoch, NodeId, VmId};
use crate::state::{AgentCommand, Kind};

/// One transition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// The leader commits a change to a VM.
    Commit(VmId, Commit),
    /// The leader commits a change to a node: `Change` in `controller/core/src/command.rs`.
    NodeUnknown(NodeId),
    NodeOnline(NodeId),
    RegisterNode(NodeId, Boot),
    /// The leader orders the release of a VMM that the replicated state does not expect.
    ReleaseStray(VmId, NodeId, Epoch),
    /// A command arrives, and the agent executes it.
    Deliver(VmId, AgentCommand),
    /// A VMM or its agent acts without a command.
    Vmm(VmId, NodeId, VmmAct),
    Fault(VmId, NodeId, FaultKind),
    /// Another controller becomes leader, and the old leader's volatile state is lost.
    LeaderLost,
    /// A tick of real time passes.
    Tick,
    /// A node timestamps and sends a lease request.
    Ask(NodeId),
    /// The leader receives a lease request, confirms its leadership with a quorum, and then grants the lease.
    Grant(NodeId),
    GrantArrives(NodeId),
}

/// The leader's steps for a VM. They mirror the core's `StepEvent` and `BeginTask`, plus the release command that the
/// `Choose` step sends to a node that has returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Commit {
    BeginTask(Kind),
    RunnerLost,
    Reinstated,
    Proven(Proof),
    Chosen(NodeId),
    /// In the `Choose` step: the old node has returned and does not run the VM, so the leader sends it a release.
    GiveRelease,
    Prepared,
    Held {
        handed: Option<Epoch>,
    },
    Sealed,
    /// Commits the seal. The same commit makes the destination, which is already reading the file, the VM's runner.
    SealedFor,
    /// In the `Resume` step: the leader that committed this step sends `Activate` to the destination and `Release` to
    /// the source.
    Tell,
    /// In the `Resume` step: a new leader continues the task.
    Adopted,
    Loaded,
    Activated,
    ClaimedBack,
    Released,
    /// The leader finds that its wait for the watchdog is over. The proof is committed later.
    Fence,
    /// An attempt failed with `Busy`, or with any other error before its guest could have run.
    Failed,
    TimedOut,
}

/// Fence proofs that need neither a lock nor a reply from the agent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Proof {
    Rebooted,
    Watchdog,
}

/// The steps that a VMM and its agent take without a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VmmAct {
    /// A VMM that received a start takes its locks and runs the guest.
    Run,
    /// The VMM could not start the guest. The agent releases the VMM before it reports the failure.
    GiveUp,
    /// The handover is recorded under the claim's lock.
    HandOverRecord,
    /// The VMM exits after a handover.
    Exit,
    /// The node regains contact before the VMM has exited, so it cancels the handover and resumes the guest.
    Cancel,
    /// An injected flaw: a sealed guest resumes by itself.
    Resume,
}
