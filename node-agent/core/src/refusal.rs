//! Why a command is refused. The operator sees these messages in the task's error.

use bellwether_types::{BootId, Epoch, VmId};

use crate::incarnation::Phase;

/// A refused command: nothing was done, and nothing will be.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    #[error(
        "{order} of VM {vm} comes from a leader of term {term}, but this node has seen term {seen}; \
         commands from a deposed leader are refused"
    )]
    OldTerm { vm: VmId, order: &'static str, term: u64, seen: u64 },
    #[error(
        "{order} of VM {vm} is for boot {meant} of this host, but the current boot is {here}; retry \
         after the node has registered with the controllers"
    )]
    OtherBoot { vm: VmId, order: &'static str, meant: BootId, here: BootId },
    #[error(
        "{order} of VM {vm} under epoch {epoch}: the command is for task {task}, but this node has \
         written the VM's state for task {seen}, which supersedes it"
    )]
    OldTask { vm: VmId, order: &'static str, epoch: Epoch, task: u64, seen: u64 },
    #[error(
        "{order} of VM {vm} under epoch {epoch}: this node has released every epoch up to {floor}; use a \
         higher epoch"
    )]
    Released { vm: VmId, order: &'static str, epoch: Epoch, floor: Epoch },
    #[error(
        "{order} of VM {vm} under epoch {epoch}: the guest has not run under this epoch on this node and \
         never will; use a higher epoch"
    )]
    NeverRan { vm: VmId, order: &'static str, epoch: Epoch },
    #[error(
        "{order} of VM {vm} under epoch {epoch}: the VM has no VMM on this node; prepare it first"
    )]
    NoVmm { vm: VmId, order: &'static str, epoch: Epoch },
    #[error(
        "{order} of VM {vm} under epoch {epoch}: its VMM on this node has epoch {current} ({phase})"
    )]
    OtherEpoch { vm: VmId, order: &'static str, epoch: Epoch, current: Epoch, phase: Phase },
    #[error(
        "prepare of VM {vm} under epoch {epoch}: its VMM of epoch {current} still exists on this node \
         ({phase}); release that VMM first"
    )]
    LowerLives { vm: VmId, epoch: Epoch, current: Epoch, phase: Phase },
    #[error(
        "{order} of VM {vm} under epoch {epoch}: its VMM is {phase}; the command requires {needs}"
    )]
    WrongPhase { vm: VmId, order: &'static str, epoch: Epoch, phase: Phase, needs: &'static str },
    #[error(
        "{order} of VM {vm} under epoch {epoch}: its VMM has exited ({reason}); release it, and prepare \
         it again under a higher epoch"
    )]
    Ended { vm: VmId, order: &'static str, epoch: Epoch, reason: String },
    #[error(
        "load-state of VM {vm} under epoch {epoch}: its VMM has loaded another state file; release \
         it and prepare it again"
    )]
    OtherFile { vm: VmId, epoch: Epoch },
    #[error(
        "activate of VM {vm} under epoch {epoch}: its VMM has not loaded the state file that the command \
         specifies, and may have run; release it and prepare it again"
    )]
    NotLoaded { vm: VmId, epoch: Epoch },
    #[error(
        "{order} of VM {vm} under epoch {epoch}: an earlier command got no reply and the VMM does not \
         report its state; outcome unknown, retry or release it"
    )]
    Uncertain { vm: VmId, order: &'static str, epoch: Epoch },
    #[error(
        "{order} of VM {vm} under epoch {epoch}: the VM uses the lease arbiter, and this node has no \
         valid lease; retry after the node has reached a controller, which renews the lease \
         automatically"
    )]
    NoLease { vm: VmId, order: &'static str, epoch: Epoch },
    #[error(
        "{order} of VM {vm} under epoch {epoch}: this node has had no recent contact with a controller \
         in this boot; retry after it has registered, which it does automatically"
    )]
    NotRegistered { vm: VmId, order: &'static str, epoch: Epoch },
}

/// The category of a refusal, which tells the sender of the command whether to retry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RefusalKind {
    /// The guest has not run under the command's epoch, and never will.
    NeverRan,
    /// Transient: the command should be retried.
    Passing,
    Lasting,
}

impl Refusal {
    pub fn kind(&self) -> RefusalKind {
        match self {
            Self::NeverRan { .. } => RefusalKind::NeverRan,
            // These refusals are transient. That includes `OldTerm`: the sender may have been re-elected by now, and
            // must not take the refusal as the final outcome of its command.
            Self::OldTerm { .. }
            | Self::OtherBoot { .. }
            | Self::Uncertain { .. }
            | Self::NoLease { .. }
            | Self::NotRegistered { .. } => RefusalKind::Passing,
            _ => RefusalKind::Lasting,
        }
    }
}
