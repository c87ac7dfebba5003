//! The states of VMs and nodes, and fence proofs.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ids::{BootId, Epoch, NodeId};

/// The state of a VM as its agent observes it. The desired state is a separate type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VmState {
    Stopped,
    Starting,
    Running,
    Paused,
    Saving,
    Saved,
    Restoring,
    Stopping,
    Failed,
    Unknown,
}

/// The size of a guest's balloon, and the memory statistics that the guest reports. All sizes are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Balloon {
    /// Whether a balloon driver is active in the guest.
    pub has_driver: bool,
    /// Memory that the guest is asked to return to the host.
    pub target: u64,
    /// Memory that the guest has returned.
    pub actual: u64,
    /// The guest's total memory. This and the other statistics are 0 if the guest does not report them.
    pub total: u64,
    pub free: u64,
    /// Memory that the guest's programs could allocate without swapping.
    pub available: u64,
}

/// The lifecycle phase of a node.
///
/// ```text
/// joining -> online <-> draining <-> maintenance
///              |  ^
///              v  |  (registers again: same boot = it was only cut off; new boot = proof)
///            unknown -> fencing -> fenced -> (registers again) online
///              any -> gone (removed by an administrator)
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodePhase {
    Joining,
    Online,
    Draining,
    Maintenance,
    Unknown,
    Fencing,
    Fenced,
    Gone,
}

/// The mechanism that decides whether a VM keeps running when its node loses its lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Arbiter {
    /// An exclusive lock on the shared storage, held for the VMM's whole life. The VM keeps running when the lease
    /// expires.
    Storage,
    /// The node's lease. The VM pauses at the lease deadline, and resumes if the lease is renewed for the same epoch.
    Lease,
}

/// Recorded evidence that a previous runner can no longer write. Every takeover needs one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FenceProof {
    /// The old runner's agent reports that the VMM has exited and its I/O has finished. The host has not rebooted in
    /// between.
    Released { node: NodeId, boot_id: BootId },
    /// The old runner sealed the VM's state on the shared storage and released the VM.
    HandedOver { node: NodeId },
    /// The node registered again with a new boot ID, so nothing from its previous boot is running.
    Rebooted { node: NodeId, old: BootId, new: BootId },
    /// The new node holds the lock that the old runner held for its whole life.
    Storage { holder: NodeId, epoch: Epoch },
    /// A fence device powered the node off, and then reported it as off.
    Power { device: String },
    /// Enough time has passed for the node's armed hardware watchdog to have reset the node.
    Watchdog { waited_ms: u64 },
    /// An authorised operator asserted that the node is down.
    Operator { who: String },
}

impl FenceProof {
    /// The stable short name, as shown to administrators and in JSON.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Released { .. } => "released",
            Self::HandedOver { .. } => "handed-over",
            Self::Rebooted { .. } => "rebooted",
            Self::Storage { .. } => "storage",
            Self::Power { .. } => "power",
            Self::Watchdog { .. } => "watchdog",
            Self::Operator { .. } => "operator",
        }
    }
}

impl fmt::Display for FenceProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Released { node, .. } => write!(f, "released: node {node} reaped its VMM"),
            Self::HandedOver { node } => {
                write!(f, "handed-over: node {node} sealed and released the VM")
            }
            Self::Rebooted { node, new, .. } => {
                write!(f, "rebooted: node {node} registered with boot {new}")
            }
            Self::Storage { holder, epoch } => {
                write!(f, "storage: node {holder} holds the lock since epoch {epoch}")
            }
            Self::Power { device } => write!(f, "power: {device} reports off"),
            Self::Watchdog { waited_ms } => write!(f, "watchdog: waited {waited_ms} ms"),
            Self::Operator { who } => write!(f, "operator: asserted by {who}"),
        }
    }
}

/// A reference to a sealed state file, as kept in the replicated state. The hash covers all its checksums.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StateFileRef {
    pub path: PathBuf,
    /// Blake3 of the sealed header, which holds the checksums of everything else.
    pub hash: [u8; 32],
    /// The epoch of the runner that sealed it.
    pub epoch: Epoch,
    pub bytes: u64,
}

impl StateFileRef {
    /// The file extension that marks a state which was sent over the network, so that no file exists at the path. See
    /// [`Self::is_direct`].
    pub const DIRECT_EXTENSION: &str = "direct";

    /// Whether the state was sent over the network instead of being stored in a file. Only the sending and the
    /// receiving VMM have such a state. Its `hash` is a random token that both VMMs know.
    pub fn is_direct(&self) -> bool {
        self.path.extension().is_some_and(|it| it == Self::DIRECT_EXTENSION)
    }
}

/// Records that a runner which was cut off from the controllers has sealed its VM and released it. It is stored in
/// the VM's claim, under the claim's lock.
///
/// This record is authoritative, not the state file: a failed seal may leave a file that looks sealed although its
/// guest resumed. Every later holder of the claim preserves the record, until a holder is about to run a guest. That
/// holder first erases the record durably (docs/dev/model.md, `NoHandoverRecord`, `RecordKept`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Handover {
    /// The epoch under which the VM was sealed.
    pub epoch: Epoch,
    /// The counter in the state file's name. It is unrelated to the generation of a replication.
    pub generation: u64,
    pub bytes: u64,
    /// The hash of the sealed state file, as in [`StateFileRef`].
    pub hash: [u8; 32],
}

macro_rules! lowercase_names {
    ($type:ident { $($variant:ident => $name:literal),+ $(,)? }) => {
        impl $type {
            /// The names of all variants.
            pub const NAMES: &[&str] = &[$($name),+];
            /// The name that operators and scripts see.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name),+ }
            }
            /// Parses a name; `None` if it is unknown.
            pub fn from_word(word: &str) -> Option<Self> {
                match word { $($name => Some(Self::$variant),)+ _ => None }
            }
        }
        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }
    };
}

pub(crate) use lowercase_names;

lowercase_names!(VmState {
    Stopped => "stopped", Starting => "starting", Running => "running", Paused => "paused",
    Saving => "saving", Saved => "saved", Restoring => "restoring", Stopping => "stopping",
    Failed => "failed", Unknown => "unknown",
});
lowercase_names!(NodePhase {
    Joining => "joining", Online => "online", Draining => "draining",
    Maintenance => "maintenance", Unknown => "unknown", Fencing => "fencing",
    Fenced => "fenced", Gone => "gone",
});
lowercase_names!(Arbiter { Storage => "storage", Lease => "lease" });
