//! Tells the nodes where the server's address now is, and ends the grace period once only lost hosts are missing.

use std::collections::BTreeSet;
use std::net::{Ipv6Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_agent_core::grace::Awaited;
use bellwether_claim::{Claim, ClaimRecord};
use bellwether_proto::v1;
use bellwether_types::NodeId;
use bellwether_types::lun::LunTimes;

use super::await_next_poll;
use super::clients::Clients;
use super::delegations;
use super::gate::{Gate, INTERFACE};
use super::nfsd::{Nfsd, set_from_child};
use crate::luns::error::{Context, Result};
use crate::luns::files::ServerDir;
use crate::luns::network::{Network, ip};

/// The port of the discard service.
const ANY_PORT: u16 = 9;

pub struct Grace {
    dir: ServerDir,
    end_grace: PathBuf,
    export: PathBuf,
    /// `None` if a claim could not be read.
    claims_without_promise: Option<Vec<ClaimRecord>>,
    network: Network,
    times: LunTimes,
}

impl Grace {
    /// Call this before the NFS server starts. A client can get a delegation when it reclaims a file, and cannot return
    /// that during the grace period. Opening the file here would then block.
    pub fn new(
        dir: ServerDir,
        nfsd: &Nfsd,
        network: Network,
        times: LunTimes,
        export: &Path,
    ) -> Self {
        Self {
            dir,
            end_grace: nfsd.file("v4_end_grace"),
            export: export.to_owned(),
            claims_without_promise: claims_without_promise(&export.join("claims")),
            network,
            times,
        }
    }

    pub fn run(&self, gate: &Gate, clients: &Clients) {
        let mut answered = BTreeSet::new();
        let mut has_recalled = false;
        while !gate.is_removed() {
            let Some(opened) = gate.opened() else {
                await_next_poll(Duration::from_millis(5));
                continue;
            };
            let awaited = clients.awaited();
            let config = self.dir.config().unwrap_or_default();
            let mut outcome = self.call(&config.clients);
            // Measure first, so that the search has lasted at least this long.
            let waited_ms = opened.elapsed().as_millis() as u64;
            if let Some(awaited) = &awaited
                && waited_ms >= self.times.search_ms
            {
                outcome =
                    outcome.and_then(|()| self.judge(awaited, &config, waited_ms, &mut answered));
            }
            if let Err(error) = outcome {
                tracing::warn!(%error, "cannot shorten the grace period");
            }
            if awaited.is_none() && !has_recalled {
                has_recalled = true;
                delegations::recall_from_runners(&self.export);
            }
            let pause_ms = if awaited.is_some() { self.times.probe_ms } else { self.times.gate_ms };
            await_next_poll(Duration::from_millis(pause_ms));
        }
    }

    /// Sends each node a datagram. The neighbour solicitation before it gives the node this interface's MAC address.
    fn call(&self, nodes: &[v1::LunClient]) -> Result<()> {
        let socket = UdpSocket::bind((self.network.server(), 0)).at("open", "a UDP socket")?;
        socket.set_nonblocking(true).at("open", "a UDP socket")?;
        for client in nodes {
            let _it_may_be_down =
                socket.send_to(&[], (self.network.client(NodeId(client.node)), ANY_PORT));
        }
        Ok(())
    }

    fn judge(
        &self,
        awaited: &BTreeSet<NodeId>,
        config: &v1::LunConfig,
        waited_ms: u64,
        answered: &mut BTreeSet<NodeId>,
    ) -> Result<()> {
        // A client of no known node is awaited in full.
        answered.insert(NodeId(0));
        if !awaited.is_disjoint(answered) {
            return Ok(());
        }
        for line in ip(&["-6", "neighbour", "show", "dev", INTERFACE])?.lines() {
            let address = line.split(' ').next().and_then(|it| it.parse::<Ipv6Addr>().ok());
            if line.contains("lladdr") {
                answered.extend(address.and_then(|it| self.network.node_at(it)));
            }
        }
        let may_be_dropped = |node: &NodeId| {
            let lost = config.clients.iter().find(|it| it.node == node.0 && it.is_lost);
            let has_answered = answered.contains(node);
            let is_lost_with_promises =
                !has_answered && lost.is_some_and(|it| self.has_promises(it));
            Awaited { has_answered, is_lost_with_promises }.may_be_dropped(waited_ms, self.times)
        };
        if awaited.iter().all(may_be_dropped) {
            tracing::info!(?awaited, "ending the grace period without these nodes");
            set_from_child(&self.end_grace, "Y")?;
        }
        Ok(())
    }

    /// Whether each claim on this LUN that a node may still hold has a pause promise.
    fn has_promises(&self, client: &v1::LunClient) -> bool {
        let Some(claims) = &self.claims_without_promise else { return false };
        !claims.iter().any(|claim| {
            claim.node.0 == client.node
                && !client.past_boot_ids.contains(&claim.boot_id.to_string())
        })
    }
}

/// Returns `None` if a claim cannot be read. If the claims are on another storage, their locks are not at stake.
fn claims_without_promise(directory: &Path) -> Option<Vec<ClaimRecord>> {
    let mut records = Vec::new();
    if !directory.exists() {
        return Some(records);
    }
    for entry in std::fs::read_dir(directory).ok()? {
        let path = entry.ok()?.path();
        if path.extension().is_some_and(|it| it == "claim") {
            let (slot, _) = Claim::inspect(&path).ok()?;
            if slot.promise.is_none() {
                records.push(slot.record);
            }
        }
    }
    Some(records)
}
