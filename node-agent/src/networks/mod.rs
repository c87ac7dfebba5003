//! A node's managed networks: bridges, VXLAN, DHCP and nftables.
//!
//! ```text
//!   taps of VMs --+                                          +-- taps of VMs
//!                 bwbr1 -- vxbw1 == UDP 4789 == vxbw1 -- bwbr1
//!   node address -+                                          +-- node address
//!   gateway address, dnsmasq, masquerading
//! ```
//!
//! An *overlay* is a `nat` or `isolated` network. [`Networks::apply`] compares a [`Config`] with what the kernel has,
//! and changes only what differs. It drives `ip`, `bridge`, `nft` and `dnsmasq`, and gives them only typed values and
//! checked names. What it sets up outlives the agent, so it keeps a record of what is its own:
//!
//! ```text
//! <record>/                     exists while our nftables tables may exist
//! <record>/forwarding           exists while IPv4 forwarding is on only because of us
//! <record>/<id>/                exists while this overlay's interfaces may exist
//!     dnsmasq.conf  dnsmasq.pid
//! ```

mod bridges;
mod config;
mod dnsmasq;
mod error;
mod filters;
mod host;
mod links;
mod nft;
mod program;
mod routing;
mod service;
mod sources;

use std::fs;
use std::path::PathBuf;

pub use bridges::{firewall_problems, vlan_problems};
pub use config::{Config, Forward, Lease, NicFilter, Overlay, Policy, Sources};
pub use error::Error;
pub use host::{is_supported, link_mtu, routes};
use links::Links;
use nft::Family;
pub(crate) use service::{NetworksService, reattach_taps};

const IP_FORWARD: &str = "ipv4/ip_forward";

/// The managed networks of the calling thread's network namespace.
#[derive(Debug)]
pub struct Networks {
    record: PathBuf,
    /// Whether the kernel supports connection tracking on bridges. Once true, it is not probed again.
    has_bridge_conntrack: bool,
    is_unfiltered: bool,
}

impl Networks {
    /// `record` is the directory in which `Networks` notes what it has set up on the host. The directory must serve no
    /// other purpose, and a reboot must remove it. It is created when needed.
    pub fn new(record: PathBuf) -> Self {
        // Make the path absolute, because dnsmasq changes its working directory before it writes its pid file.
        let record = std::path::absolute(&record).unwrap_or(record);
        Self { record, has_bridge_conntrack: false, is_unfiltered: false }
    }

    /// Whether the last configuration had NIC filters that could not be loaded.
    pub fn is_unfiltered(&self) -> bool {
        self.is_unfiltered
    }

    /// Makes the host match `config` as far as it can, and returns what failed. Blocks while programs run.
    pub fn apply(&mut self, config: &Config) -> Vec<Error> {
        self.is_unfiltered = !config.filters.is_empty();
        if config.is_empty() && !self.record.exists() {
            return Vec::new();
        }
        let mut problems = Vec::new();
        if let Err(error) = self.apply_all(config, &mut problems) {
            problems.push(error);
        }
        problems
    }

    fn apply_all(&mut self, config: &Config, problems: &mut Vec<Error>) -> Result<(), Error> {
        fs::create_dir_all(&self.record).map_err(Error::file("create", &self.record))?;
        problems.extend(self.apply_filters(config).err());
        // Add the rules that confine guests before creating a bridge, and remove them after deleting it. A bridge then
        // never exists without its rules.
        let links = Links::read()?;
        self.remove_stale(config, &links)?;
        let is_router = config.overlays.iter().any(Overlay::is_routed_here);
        let owns_forwarding = self.note_forwarding(is_router)?;
        nft::ensure(Family::Inet, routing::chains(config, owns_forwarding).as_deref())?;
        for overlay in &config.overlays {
            let result = self.apply_overlay(config, overlay, &links);
            problems.extend(result.map_err(Error::of_network(&overlay.name)).err());
        }
        if is_router {
            host::ensure_sysctl(IP_FORWARD, "1")?;
        }
        if config.is_empty() && problems.is_empty() {
            fs::remove_dir_all(&self.record).map_err(Error::file("remove", &self.record))?;
        }
        Ok(())
    }

    /// Returns whether IP forwarding is on only because of us, or is about to be. A marker file records that.
    ///
    /// If this node has stopped routing and we had turned forwarding on, this turns it off again. That must happen
    /// before the nftables rule that limits forwarding is removed.
    fn note_forwarding(&self, is_router: bool) -> Result<bool, Error> {
        let mark = self.record.join("forwarding");
        if is_router && !host::is_sysctl_on(IP_FORWARD) {
            fs::write(&mark, "").map_err(Error::file("write", &mark))?;
        } else if !is_router && mark.exists() {
            host::ensure_sysctl(IP_FORWARD, "0")?;
            fs::remove_file(&mark).map_err(Error::file("remove", &mark))?;
        }
        Ok(mark.exists())
    }

    /// Loads the NIC filters, even if they need connection tracking and the kernel lacks it. They then drop too much,
    /// never too little.
    fn apply_filters(&mut self, config: &Config) -> Result<(), Error> {
        let needy = config.filters.iter().find(|filter| filter.policy.needs_conntrack());
        if needy.is_some() && !self.has_bridge_conntrack {
            self.has_bridge_conntrack = nft::has_bridge_conntrack();
        }
        nft::ensure(Family::Bridge, filters::chains(config, self.has_bridge_conntrack).as_deref())?;
        self.is_unfiltered = false;
        match needy {
            Some(filter) if !self.has_bridge_conntrack => Err(Error::NoConntrack(filter.mac)),
            _ => Ok(()),
        }
    }

    fn apply_overlay(
        &self,
        config: &Config,
        overlay: &Overlay,
        links: &Links,
    ) -> Result<(), Error> {
        let dir = self.dir_of(overlay.id);
        fs::create_dir_all(&dir).map_err(Error::file("create", &dir))?;
        let bridge_index = links.ensure(config, overlay)?;
        if overlay.is_gateway {
            dnsmasq::ensure(&dir, overlay, bridge_index)
        } else {
            dnsmasq::stop(&dir)
        }
    }

    fn remove_stale(&self, config: &Config, links: &Links) -> Result<(), Error> {
        let entries = fs::read_dir(&self.record).map_err(Error::file("read", &self.record))?;
        let ids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
        for id in ids.filter(|id| config.overlays.iter().all(|overlay| overlay.id != *id)) {
            let dir = self.dir_of(id);
            dnsmasq::stop(&dir)?;
            links.remove(id)?;
            fs::remove_dir_all(&dir).map_err(Error::file("remove", &dir))?;
        }
        Ok(())
    }

    fn dir_of(&self, id: u32) -> PathBuf {
        self.record.join(id.to_string())
    }
}
