//! Managed Ceph: a replicated storage on the nodes' own disks (ADR 0058).
//!
//! Ceph's maps are the truth about disks, pools and monitors. The replicated state has only what a node needs to reach
//! Ceph, and the last health. So an old state, as after a recovery from a lost quorum, removes nothing.

mod apply;
mod gates;
pub mod health;
pub mod keys;
pub mod plan;
pub mod removal;
pub mod snapshot;

use std::collections::BTreeSet;
use std::path::PathBuf;

use bellwether_types::network::Cidr;
use bellwether_types::{BootId, NodeId};

pub use self::gates::CephRisk;
use crate::access::auth::Secret;

pub const COPIES_MAX: u32 = 3;
pub const MONITORS_WANTED: usize = 3;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ManagedCeph {
    pub fsid: String,
    pub keys: Secret,
    /// Where the nodes mount the file system.
    pub path: PathBuf,
    pub network: Option<Cidr>,
    /// True until the first monitor has answered.
    pub is_new: bool,
    pub hosts: Vec<CephHost>,
    /// The nodes that were taken out of Ceph, and get no monitor.
    pub retired: BTreeSet<NodeId>,
    pub health: Health,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CephHost {
    pub node: NodeId,
    pub address: String,
    pub is_monitor: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum CephCondition {
    #[default]
    Starting,
    Healthy,
    /// I/O works, but copies or daemons are missing.
    Degraded,
    Full,
    Unavailable,
}

impl CephCondition {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Full => "full",
            Self::Unavailable => "unavailable",
        }
    }

    pub const fn serves(self) -> bool {
        matches!(self, Self::Healthy | Self::Degraded)
    }
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Health {
    pub condition: CephCondition,
    pub copies: u32,
    /// They have no changing numbers, because each change is a commit.
    pub problems: Vec<String>,
    /// The nodes that have the file system mounted. After a reboot, this health says nothing about a node.
    pub mounted: Vec<(NodeId, BootId)>,
    /// The nodes with a disk or a monitor.
    pub serving: BTreeSet<NodeId>,
    /// The nodes whose loss could stop I/O now.
    pub needed: BTreeSet<NodeId>,
    /// The mounts of nodes that did not answer in the last round, and new ones while the maps settle. They count for
    /// placement, and never for redundancy.
    pub unconfirmed: Vec<(NodeId, BootId)>,
    /// How often a node was lost or evicted. A note has the count from the start of its round.
    pub losses: u64,
}

impl Health {
    pub fn tolerates_host_loss(&self) -> bool {
        self.condition.serves() && self.needed.is_empty()
    }

    /// The condition and its causes, in words.
    pub fn summary(&self) -> String {
        let link = match self.condition {
            _ if self.problems.is_empty() => "",
            CephCondition::Healthy => ", but ",
            _ => ": ",
        };
        format!("Ceph is {}{link}{}", self.condition.as_str(), self.problems.join("; "))
    }

    /// The redundancy, in words.
    pub fn redundancy(&self) -> String {
        let copies = self.copies;
        match self.condition {
            CephCondition::Starting => "none yet".into(),
            _ if copies < 2 => {
                "none: the loss of one disk loses all data, until a second host has a copy".into()
            }
            CephCondition::Healthy if self.needed.is_empty() => {
                format!("{copies} copies on different hosts; any one host can fail")
            }
            CephCondition::Healthy => format!(
                "{copies} copies on different hosts, but I/O stops while one is down; join a third host or a witness"
            ),
            _ => format!(
                "{copies} copies are wanted; until Ceph is healthy, another failure can stop I/O"
            ),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ManagedChange {
    /// Does nothing if the cluster has managed Ceph already.
    Create {
        fsid: String,
        keys: Secret,
        path: PathBuf,
        network: Option<Cidr>,
    },
    Note {
        is_new: bool,
        hosts: Vec<CephHost>,
        health: Health,
    },
    Retire {
        node: NodeId,
        is_retired: bool,
    },
}
