//! The state that is shared by the agent's per-VM tasks (the module `owner`).

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bellwether_types::{BootId, ClusterId, NodeId};

use crate::fencing::Fencing;
use crate::guests_group::GuestsGroup;
use crate::jail::Jail;
use crate::keys::Keys;
use crate::launch::Launcher;
use crate::own_files::OwnFiles;
use crate::owner_fencing::OwnerFencing;
use crate::runtime_dir::RuntimeDir;
use crate::session::NodeSession;
use crate::status_cache::StatusCache;
use crate::terms::Terms;

/// This node's identity and the services that its VMs share.
#[derive(Debug)]
pub struct Node {
    pub id: NodeId,
    pub name: String,
    pub cluster: ClusterId,
    pub boot_id: BootId,
    pub runtime: Arc<RuntimeDir>,
    pub terms: Terms,
    pub launcher: Launcher,
    pub jail: Jail,
    /// Whether the installed VMM can promise to pause its guest.
    pub can_promise: bool,
    pub own_files: OwnFiles,
    pub keys: Arc<Keys>,
    pub guests: GuestsGroup,
    pub numa: crate::numa::Numa,
    pub session: NodeSession,
    pub fencing: Fencing,
    pub owner_fencing: OwnerFencing,
    pub status_cache: StatusCache,
    pub status_interval: Duration,
    /// How long a VMM may hang before it is killed; `None` if it is never killed.
    pub kill_hung_after: Option<Duration>,
    /// The timeout multiplier from `agent.toml`.
    pub timeout_multiplier: u32,
    pub address: IpAddr,
    /// The first and last TCP port for incoming migrations, from `agent.toml`.
    pub migration_ports: [u16; 2],
    pub migration_streams: u32,
}

impl Node {
    /// Scales a timeout that suits an ordinary host by this node's `timeout_multiplier`.
    pub fn allow(&self, usual: Duration) -> Duration {
        usual.saturating_mul(self.timeout_multiplier)
    }
}
