//! This node's part in the SAN LUNs that are storages (ADR 0071): it mounts each, and may serve it.
//!
//! ```text
//!   leader --ConfigureLuns--> [service] --> one [member] for each LUN --> probes the server, mounts it by NFS
//!                                                    | if this node is appointed
//!                                                    v
//!                                           [server], a process that outlives the agent
//! ```
//!
//! The node stores the configuration, so a LUN is served and mounted without the controllers.

mod devices;
mod error;
mod examine;
mod files;
mod launcher;
mod member;
mod network;
mod probe;
pub mod server;
mod service;
mod superblock;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bellwether_member::write_atomic;
use bellwether_proto::v1;
use bellwether_types::lun::{CONFIG_FILE, parse_wwid};
use parking_lot::Mutex;
use prost::Message;

use self::error::{LunError, Result};
use self::member::Member;
pub use self::service::LunsService;
pub use self::superblock::is_storage;
use crate::config::AgentConfig;
use crate::node::Node;

pub struct Luns {
    node: Arc<Node>,
    settings: AgentConfig,
    /// The configuration as it is stored. It is locked while it changes.
    stored: Mutex<v1::LunConfig>,
    members: Mutex<BTreeMap<String, Arc<Member>>>,
}

impl Luns {
    /// Continues with the stored configuration.
    pub fn open(node: Arc<Node>, settings: &AgentConfig) -> Arc<Self> {
        let luns = Arc::new(Self {
            node,
            settings: settings.clone(),
            stored: Mutex::default(),
            members: Mutex::default(),
        });
        if let Ok(bytes) = std::fs::read(luns.config_file()) {
            let config = v1::LunConfig::decode(&*bytes).map_err(LunError::from);
            if let Err(error) = config.and_then(|config| luns.configure(config)) {
                tracing::warn!(%error, "waiting for the leader to configure the LUNs again");
            }
        }
        luns
    }

    fn config_file(&self) -> PathBuf {
        self.node.own_files.data_dir.join(CONFIG_FILE)
    }

    /// Stores a configuration, and has the members carry it out. Blocks.
    fn configure(&self, config: v1::LunConfig) -> Result<()> {
        if let Some(lun) =
            config.luns.iter().find(|it| parse_wwid(&it.wwid).as_ref() != Some(&it.wwid))
        {
            return Err(LunError::BadSettings { wwid: lun.wwid.clone() });
        }
        let mut stored = self.stored.lock();
        if config.luns.is_empty() && stored.luns.is_empty() {
            return Ok(());
        }
        let config = merge(&stored, config);
        let lasting = lasting_part(&config);
        if lasting != *stored {
            write_atomic(&self.config_file(), &lasting.encode_to_vec(), 0o600)?;
            *stored = lasting;
        }
        for lun in &config.luns {
            let own = v1::LunConfig { luns: vec![lun.clone()], term: 0, ..config.clone() };
            let member = self.members.lock().get(&lun.wwid).cloned();
            match member {
                Some(member) => member.configure(own),
                None => {
                    let member = Member::start(self, own)?;
                    self.members.lock().insert(lun.wwid.clone(), member);
                }
            }
        }
        Ok(())
    }

    /// The WWIDs of the LUNs that are storages.
    fn in_use(&self) -> Vec<String> {
        let stored = self.stored.lock();
        stored.luns.iter().filter(|it| !it.is_removed).map(|it| it.wwid.clone()).collect()
    }

    /// Does not block.
    fn report(&self) -> v1::LunReports {
        v1::LunReports {
            boot_id: self.node.boot_id.to_string(),
            luns: self.members.lock().values().map(|it| it.report()).collect(),
        }
    }
}

/// Keeps what a leader with an older state does not know: a LUN, its latest server, or a node.
fn merge(stored: &v1::LunConfig, mut config: v1::LunConfig) -> v1::LunConfig {
    for known in &stored.luns {
        match config.luns.iter_mut().find(|it| it.wwid == known.wwid) {
            Some(lun) if lun.epoch < known.epoch => lun.clone_from(known),
            Some(_) => {}
            None => config.luns.push(known.clone()),
        }
    }
    for known in &stored.clients {
        if !config.removed_nodes.contains(&known.node)
            && config.clients.iter().all(|it| it.node != known.node)
        {
            config.clients.push(known.clone());
        }
    }
    config
}

/// Leaves out what only a present leader may say.
fn lasting_part(config: &v1::LunConfig) -> v1::LunConfig {
    let mut lasting = v1::LunConfig { term: 0, ..config.clone() };
    for lun in &mut lasting.luns {
        (lun.may_format, lun.may_erase) = (false, false);
    }
    for client in &mut lasting.clients {
        *client = v1::LunClient { node: client.node, ..Default::default() };
    }
    lasting
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(luns: &[(&str, u32)]) -> v1::LunConfig {
        let lun = |&(wwid, epoch): &(&str, u32)| v1::LunSettings {
            wwid: wwid.into(),
            epoch,
            server: epoch.into(),
            ..Default::default()
        };
        v1::LunConfig { luns: luns.iter().map(lun).collect(), ..Default::default() }
    }

    #[test]
    fn an_older_state_takes_no_lun_and_no_server_away() {
        let merged = merge(&config(&[("a", 5), ("b", 2), ("c", 1)]), config(&[("a", 3), ("b", 4)]));
        assert_eq!(merged, config(&[("a", 5), ("b", 4), ("c", 1)]));
    }

    #[test]
    fn only_its_removal_takes_a_node_off_the_export() {
        let clients = |nodes: &[u64]| {
            Vec::from_iter(nodes.iter().map(|it| v1::LunClient { node: *it, ..Default::default() }))
        };
        let stored = v1::LunConfig { clients: clients(&[1, 2, 3]), ..Default::default() };
        let older =
            v1::LunConfig { clients: clients(&[1]), removed_nodes: vec![2], ..Default::default() };
        assert_eq!(merge(&stored, older).clients, clients(&[1, 3]));
    }

    #[test]
    fn the_right_to_format_is_never_stored() {
        let mut allowed = config(&[("a", 1)]);
        (allowed.luns[0].may_format, allowed.luns[0].may_erase) = (true, true);
        assert_eq!(lasting_part(&allowed), config(&[("a", 1)]));
    }
}
