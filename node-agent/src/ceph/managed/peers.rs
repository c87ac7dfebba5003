//! Probes the other hosts on the storage network, and tells Ceph when one is gone.
//!
//! A monitor's node reports the host's daemons at once, without the leader. If that is wrong, they only rejoin. The
//! host's clients are blocklisted only on the leader's command, because that ends its VMs.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bellwether_ceph::Result;
use bellwether_ceph::host::{MONITOR_PORTS, command, run};
use bellwether_proto::v1;
use bellwether_types::NodeId;
use bellwether_types::ceph::{FILE_SYSTEM, host_name};
use futures::future::{join_all, try_join_all};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::connection::Recipient;
use super::{INTERVAL, Managed};
use crate::ceph::BLOCKLIST_S;
use crate::ceph::command::{FsDump, Session};

/// One of the ports that a firewall must leave open for Ceph. Nothing needs to listen on it.
const PROBE_PORT: u16 = 7300;
const ROUND: Duration = Duration::from_millis(250);
/// After this many rounds without an answer, a host's daemons are reported as lost.
const ROUNDS_UNTIL_LOST: u64 = 6;

/// A silence that began this long before a node was lost may be a firewall's. Sessions that were read this long ago may
/// have other addresses by now.
pub(super) const STALE: Duration = Duration::from_secs(30);

async fn answers(address: &str) -> bool {
    let Ok(address) = address.parse::<IpAddr>() else { return false };
    match TcpStream::connect((address, PROBE_PORT)).await {
        Ok(_) => true,
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    }
}

/// Closes the connection of the kernel's client to a monitor, so that it chooses another at once instead of after 30 s.
/// Until then it would not learn of a new MDS, which would keep all other clients waiting for it.
async fn leave_monitor(address: &str) {
    let Ok(address) = address.parse() else { return };
    let monitor = SocketAddr::new(address, MONITOR_PORTS[1]).to_string();
    let close = move || run(command("ss").args(["--kill", "--tcp", "--numeric", "dst", &monitor]));
    if let Ok(Err(error)) = tokio::task::spawn_blocking(close).await {
        tracing::warn!(%error, "cannot close the connection to a lost monitor");
    }
}

/// Whether a daemon's address, such as `10.0.0.2:6801/1234`, belongs to `host`.
fn is_on_host(address: &str, host: &v1::CephPeer) -> bool {
    let socket = address.split('/').next().unwrap_or_default();
    let Ok(socket) = socket.parse::<SocketAddr>() else { return false };
    host.address.parse() == Ok(socket.ip())
}

impl Managed {
    pub(super) async fn watch_peers(&self) {
        if self.settings.ceph_fast_failover {
            tokio::join!(self.probe(), self.report_losses());
        }
    }

    fn round_ms(&self) -> u64 {
        self.node.allow(ROUND).as_millis() as u64
    }

    async fn probe(&self) {
        let round = self.node.allow(ROUND);
        let ask = async |host: &v1::CephPeer| {
            timeout(round, answers(&host.address)).await.unwrap_or(false)
        };
        loop {
            let hosts = self.config().hosts;
            let (answers, ()) = tokio::join!(join_all(hosts.iter().map(ask)), sleep(round));
            let mut reached = BTreeSet::new();
            let mut monitors = BTreeSet::new();
            for (host, has_answered) in hosts.iter().zip(answers) {
                if has_answered {
                    reached.insert(NodeId(host.node));
                }
                if host.is_monitor {
                    monitors.insert(NodeId(host.node));
                }
            }
            self.known.lock().reach.record(&reached, &monitors, self.round_ms());
        }
    }

    fn is_lost(&self, host: &v1::CephPeer) -> bool {
        self.known.lock().reach.is_gone(NodeId(host.node), ROUNDS_UNTIL_LOST * self.round_ms())
    }

    /// Reports each loss only once. If the other hosts still reach the daemons, they rejoin and stay.
    async fn report_losses(&self) {
        let mut reported = BTreeSet::new();
        loop {
            sleep(self.node.allow(ROUND) / 5).await;
            let mut lost = self.config().hosts;
            lost.retain(|host| self.is_lost(host));
            reported.retain(|node| lost.iter().any(|it| it.node == *node));
            for host in &lost {
                if !reported.contains(&host.node) && self.report_loss(host).await.is_ok() {
                    reported.insert(host.node);
                }
            }
        }
    }

    async fn report_loss(&self, host: &v1::CephPeer) -> Result<()> {
        if host.is_monitor {
            leave_monitor(&host.address).await;
        }
        if !self.is_monitor() {
            return Ok(());
        }
        let name = host_name(NodeId(host.node));
        let (osds, servers, manager) = tokio::try_join!(
            self.osds(),
            self.ceph.ask::<FsDump>(Recipient::Monitors, "fs dump"),
            self.ceph.ask::<Value>(Recipient::Monitors, "mgr stat")
        )?;
        let mut ids = Vec::new();
        for osd in &osds {
            if osd.up == 1 && is_on_host(&osd.public_addr, host) {
                ids.push(osd.id.to_string());
            }
        }
        let mut commands = Vec::new();
        if !ids.is_empty() {
            // Without `definitely_dead`, the other OSDs wait for the read lease. So a host that is alive serves no old
            // data.
            commands.push(json!({"prefix": "osd down", "ids": ids}));
        }
        for gid in servers.gids_of(&name) {
            let gid = gid.to_string();
            commands.push(
                json!({"prefix": "mds fail", "role_or_gid": gid, "yes_i_really_mean_it": true}),
            );
        }
        if manager["active_name"] == name {
            commands.push(json!({"prefix": "mgr fail", "who": name}));
        }
        // The queries may have waited for an election of the monitors.
        if self.is_lost(host) {
            try_join_all(commands.into_iter().map(|it| self.ceph.order(it))).await?;
            tracing::warn!(
                node_id = host.node,
                "told Ceph that a host has left the storage network"
            );
        }
        Ok(())
    }

    /// Remembers the clients' addresses, because the MDS that knows them may die together with a client.
    pub(super) async fn refresh_sessions(&self) -> Result<()> {
        let all: Vec<Session> =
            self.ceph.ask(Recipient::Mds(format!("{FILE_SYSTEM}:0")), "session ls").await?;
        // An MDS that is replaying its journal knows no sessions yet.
        if !all.is_empty() {
            self.known.lock().sessions_read = Some(Instant::now());
            self.known.lock().sessions =
                all.iter().filter_map(|it| Some((it.id, it.address().ok()?))).collect();
        }
        Ok(())
    }

    pub(super) async fn blocklist(&self, address: &str) -> Result<()> {
        let command = json!({"prefix": "osd blocklist", "blocklistop": "add", "addr": address, "expire": BLOCKLIST_S as f64});
        self.ceph.order(command).await.map(drop)
    }

    /// Blocklists a node's clients once its host has been off the storage network for `watch.quiet_ms`, and returns them.
    /// Returns `None` if the host answers, or if its files must be watched instead.
    pub async fn evict_if_gone(
        &self,
        watch: &v1::EvictionWatch,
        clients: &[u64],
    ) -> Result<Option<Vec<u64>>> {
        let sessions = Vec::from_iter(
            self.known.lock().sessions.clone().into_iter().filter(|it| clients.contains(&it.0)),
        );
        let is_gone = |for_ms| self.known.lock().reach.is_gone(NodeId(watch.node), for_ms);
        // With long rounds, a single lost probe must not be enough.
        let quiet_ms = watch.quiet_ms.max(ROUNDS_UNTIL_LOST * self.round_ms());
        let deadline = Instant::now() + Duration::from_millis(quiet_ms) + INTERVAL;
        while is_gone(1) && !is_gone(quiet_ms) && Instant::now() < deadline {
            sleep(self.node.allow(ROUND) / 5).await;
        }
        let stale = self.node.allow(STALE);
        let are_fresh = self.known.lock().sessions_read.is_some_and(|at| at.elapsed() < stale);
        // Older clients of the same boot have no session any more.
        let has_newest = sessions.last().is_some_and(|it| Some(&it.0) == clients.iter().max());
        if !(are_fresh && has_newest && is_gone(quiet_ms))
            || is_gone(quiet_ms + stale.as_millis() as u64)
        {
            return Ok(None);
        }
        // Wait for the monitors' quorum first, so that the command does not wait for it while the host comes back.
        let servers = self.ceph.ask::<FsDump>(Recipient::Monitors, "fs dump").await?;
        if !is_gone(quiet_ms) || (watch.is_online && !servers.awaits_clients()) {
            return Ok(None);
        }
        try_join_all(sessions.iter().map(|(_, address)| self.blocklist(address))).await?;
        tracing::warn!(?sessions, "blocklisted the Ceph clients of a lost host");
        Ok(Some(sessions.into_iter().map(|it| it.0).collect()))
    }
}
