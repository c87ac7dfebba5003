//! The two paths of a live migration (ADR 0052).
//!
//! Through storage, the sealed state is a file that any node can load. Over the network it is in no file
//! ([`StateFileRef::is_direct`]): only the source and the destination of that attempt hold it. Such state is never
//! committed as [`Place::Sealed`](crate::Place::Sealed):
//!
//! ```text
//!   sealed --+--> Runner(destination) --> the guest runs
//!            |      |         \-- destination lost --> Revoked(destination): fence, boot
//!            |      | it never ran
//!            +------+--> the source is online and holds the VM --> ClaimBack
//!                   \--> otherwise, or ClaimBack fails ----------> Revoked(source)
//! ```
//!
//! The failover of a revoked source is an ordinary one. It resumes the guest if the source turns out to be sealed or
//! has handed the VM over. Otherwise it needs a fence proof, and boots the VM as its restart policy says.

pub(crate) mod apply;

use bellwether_types::{PreCopy, StateFileRef};

use crate::command::Rejection;
use crate::config::Timing;
use crate::state::{State, Vm};

/// The shortest wait for the source's locks in a migration over the network. The wait must be long, because a
/// destination that gives up drops the memory that it has received, even if the source is about to release the locks.
const LOCK_WAIT_MS_MIN: u64 = 10_000;

/// How long a starting VMM waits for the VM's locks. `file` is the state that it resumes, or `None` if the guest boots.
pub fn lock_wait_ms(timing: &Timing, file: Option<&StateFileRef>) -> u64 {
    if file.is_some_and(StateFileRef::is_direct) {
        timing.lock_wait_ms.max(LOCK_WAIT_MS_MIN)
    } else {
        timing.lock_wait_ms
    }
}

/// The route that a migration's memory takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Via {
    #[default]
    Storage,
    Network,
}

impl Via {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Network => "network",
        }
    }

    pub fn from_word(word: &str) -> Option<Self> {
        [Self::Storage, Self::Network].into_iter().find(|via| via.as_str() == word)
    }

    /// Whether this sealed state went through storage or over the network.
    pub fn of(file: &StateFileRef) -> Self {
        if file.is_direct() { Self::Network } else { Self::Storage }
    }

    /// Refuses a migration route that the VM's rules do not allow.
    pub fn check(self, vm: &Vm) -> Result<(), Rejection> {
        if self == Self::Storage || vm.rules.pre_copy != PreCopy::Never {
            return Ok(());
        }
        Err(Rejection::conflict(format!(
            "VM {0} cannot migrate over the network, because its pre-copy policy is `never`; use --via storage, \
             or run `bell vm set {0} --pre-copy finish`",
            vm.spec.name
        )))
    }
}

impl State {
    /// The route of a migration whose request does not choose one.
    pub fn default_via(&self, vm: &Vm) -> Via {
        match vm.rules.pre_copy {
            PreCopy::Never => Via::Storage,
            _ => self.policy.migrate_via,
        }
    }
}
