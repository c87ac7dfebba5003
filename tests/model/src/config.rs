//! The parameters of an exploration: the numbers of nodes and VMs, the arbiter, the faults, and an optional flaw
//! that is injected into the protocol to show that it then breaks.

use crate::ids::Epoch;

/// The mechanism that stops a node from writing after it has lost its VM.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Arbiter {
    /// The claim's lock and epoch decide.
    Storage,
    /// The deadline and the watchdog decide; locks guarantee nothing.
    Lease,
}

/// The faults that a configuration can enable. Delayed, repeated and lost messages are not listed, and neither are
/// healthy nodes that the leader takes for failed. Those occur in every configuration, and do not count towards its
/// limit on faults.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum FaultKind {
    /// A VMM process dies.
    VmmDies,
    /// A host loses its power and boots again.
    PowerLoss,
    /// An agent dies, and another adopts its VMMs.
    AgentDies,
    /// The storage server revokes the locks of an unreachable client.
    StorageRevokes,
    /// A node is cut off, and hands a VM over.
    HandOver,
    /// An operator asserts that a node is down, rightly or wrongly.
    OperatorAsserts,
    /// A seal fails and the guest keeps running, although the file may look sealed.
    SealFails,
    /// A start fails because of an error on the host.
    StartFails,
    /// A VMM does not stop at its deadline.
    VmmStuck,
}

/// A bug that is injected into the protocol. Each breaks an invariant, and a test shows how.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Flaw {
    /// The old runner is still granted leases while the leader waits for it to stop.
    NoRevocation,
    /// A lost VM is started elsewhere without a proof.
    RestartBeforeProof,
    /// The guest runs without the claim's lock.
    NoClaimLock,
    /// The claim's epoch is not compared with that of the VMM that takes the claim.
    NoEpochCompare,
    /// The destination starts as soon as the source reports the seal, before the seal is committed.
    ActivateBeforeSealed,
    /// The agent's floor, the highest epoch that it has released, is lost when the agent dies.
    FloorNotDurable,
    /// A command is executed even if it was meant for an earlier boot.
    CommandsWithoutBoot,
    /// `Activate` does not name the state file from which the guest must resume.
    ActivateNamesNoFile,
    /// The leader accepts the watchdog as a fence proof one tick too early.
    WaitTooShort,
    /// A new leader accepts the watchdog as a fence proof at once, instead of starting the wait for it at its election.
    WaitIgnoresElection,
    /// The lease counts from the arrival of the grant, not from the request's timestamp.
    LeaseFromArrival,
    /// A silent node that regains contact is assumed to have rebooted.
    SilenceIsReboot,
    /// A start with an unknown outcome is treated as failed.
    UnknownIsFailed,
    /// A leader that cannot know whether the destination was sent `Activate` wrongly assumes that it was not.
    TakenBackAfterActivate,
    /// The old runner is reported as released before its process has exited.
    ReleasedTooEarly,
    /// A failover wrongly loads a stale state file: the one from which the lost runner had already resumed.
    ConsumedFileAgain,
    /// The source resumes by itself when it does not learn the outcome of its seal.
    SourceResumes,
    /// A handover is not recorded in the claim, so a failover loads any file that the lost runner has sealed.
    NoHandoverRecord,
    /// The handover record is not erased when the guest next runs.
    RecordKept,
    /// A handover is cancelled, but the handover record stays in the claim.
    CancelledWithRecord,
    /// A handover is cancelled, although the leader may already have been told that the guest is sealed.
    CancelledAfterPromise,
}

impl Flaw {
    pub const ALL: &[Self] = &[
        Self::NoRevocation,
        Self::RestartBeforeProof,
        Self::NoClaimLock,
        Self::NoEpochCompare,
        Self::ActivateBeforeSealed,
        Self::FloorNotDurable,
        Self::CommandsWithoutBoot,
        Self::ActivateNamesNoFile,
        Self::WaitTooShort,
        Self::WaitIgnoresElection,
        Self::LeaseFromArrival,
        Self::SilenceIsReboot,
        Self::UnknownIsFailed,
        Self::TakenBackAfterActivate,
        Self::ReleasedTooEarly,
        Self::ConsumedFileAgain,
        Self::SourceResumes,
        Self::NoHandoverRecord,
        Self::RecordKept,
        Self::CancelledWithRecord,
        Self::CancelledAfterPromise,
    ];
}

/// The parameters of one exploration.
#[derive(Clone, Debug)]
pub struct Config {
    pub name: &'static str,
    pub arbiter: Arbiter,
    pub nodes: u8,
    pub vms: u8,
    /// The highest epoch that is issued, which bounds the number of attempts.
    pub epoch_max: Epoch,
    /// How many tasks an operator may start: migrations, saves and stops.
    pub tasks_max: u8,
    pub faults_max: u8,
    /// Whether the tasks that an operator starts are all migrations over the network.
    pub direct: bool,
    pub faults: &'static [FaultKind],
    /// Which invariants are checked, by their names.
    pub invariants: &'static [&'static str],
    pub flaw: Option<Flaw>,
    /// Merge states that differ only in details that have no effect.
    pub tidy: bool,
}

impl Config {
    pub fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    pub fn with(mut self, flaw: Flaw) -> Self {
        self.flaw = Some(flaw);
        self
    }
}
