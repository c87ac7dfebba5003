//! SAN LUNs that are storages (ADR 0071). One node at a time serves each to all nodes, by NFS.
//!
//! ```text
//!   Add --> Appoint --> Note: served --> Appoint --> Note: served ... --> Remove --> Appoint: none
//! ```
//!
//! The LUN's reservation decides which server may write, so a wrong or outdated appointment costs only a stall. The
//! record of a removed LUN stays, for the nodes that were down.

mod apply;
mod gates;
pub mod plan;

use std::collections::BTreeSet;
use std::path::PathBuf;

use bellwether_types::network::Cidr;
use bellwether_types::{BootId, NodeId};

pub use self::gates::{LunCondition, LunRisk};

/// The most LUNs that a cluster serves.
pub const LUNS_MAX: usize = 32;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lun {
    pub wwid: String,
    /// The UUID of its file system.
    pub uuid: String,
    /// Where the nodes mount it.
    pub path: PathBuf,
    pub network: Option<Cidr>,
    pub uses_multipath: bool,
    /// Rises with each appointment.
    pub epoch: u32,
    pub server: Option<NodeId>,
    /// The node that served it last, until the new server does.
    pub previous: Option<NodeId>,
    pub is_removed: bool,
    pub health: LunHealth,
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct LunHealth {
    /// Whether the nodes reach the server of the present epoch.
    pub is_served: bool,
    pub mounted: Vec<(NodeId, BootId)>,
    /// The nodes that could serve it.
    pub able: BTreeSet<NodeId>,
    /// They have no changing numbers, because each change is a commit.
    pub problems: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LunChange {
    /// Replaces the record of a removed LUN, and keeps its epoch.
    Add(Lun),
    /// `why` is for the event.
    Appoint { wwid: String, server: Option<NodeId>, epoch: u32, why: String },
    /// Does nothing unless `epoch` is the present one.
    Note { wwid: String, epoch: u32, health: LunHealth },
    /// Takes over what the nodes know of a LUN, unless the record has that epoch or a later one.
    Adopt(Lun),
    /// Refused while a storage is on the LUN.
    Remove { wwid: String },
}
