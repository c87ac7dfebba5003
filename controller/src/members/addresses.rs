//! Lets the cluster follow a controller whose address has changed.
//!
//! Raft's membership cannot be changed without a quorum, and there is no quorum while it has the wrong addresses. So a
//! controller announces its address to the others, at their recorded addresses and at those in its `member.toml`. They
//! use the new address at once, which restores the quorum. The leader then records the address.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::members::rotation::IdentityChange;
use bellwether_core::version;
use bellwether_proto::v1;
use bellwether_proto::v1::member_identity_client::MemberIdentityClient;
use bellwether_raft::{ControllerNode, RaftStatus};
use futures::future::join_all;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, timeout};

use crate::base::controller::Controller;
use crate::dr::link;

const INTERVAL: Duration = Duration::from_millis(500);
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn track_addresses(controller: Arc<Controller>) -> anyhow::Result<()> {
    // Both timers tick at the same instants, so that they wake the process only once.
    let start = Instant::now();
    let mut announcements = ticker(start);
    let mut records = ticker(start);
    let announcing = async {
        loop {
            announcements.tick().await;
            announce(&controller).await;
        }
    };
    let recording = async {
        loop {
            records.tick().await;
            if let Err(error) = record(&controller).await {
                tracing::debug!(%error, "cannot record a controller's address");
            }
        }
    };
    tokio::select! {
        () = announcing => Ok(()),
        () = recording => Ok(()),
    }
}

fn ticker(start: Instant) -> Interval {
    let mut tick = interval_at(start, INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    tick
}

fn members(status: RaftStatus) -> BTreeMap<u64, ControllerNode> {
    status.voters.into_iter().chain(status.learners).collect()
}

/// The controllers, with their addresses, to which this controller should announce its own address. Empty if they
/// already know it.
fn audience(controller: &Controller) -> Vec<(u64, SocketAddr)> {
    let status = controller.raft.status();
    let own = &controller.member;
    // A controller that cannot reach a leader keeps announcing, because its copy of its own recorded address may be
    // outdated. `status.leader` does not prove contact: Raft keeps naming the leader of its last vote, even if that
    // leader has been silent since.
    let has_leader = status.leader.is_some() && link::has_working_leader(controller);
    let members = members(status);
    let address = own.address.to_string();
    let state = controller.state();
    let is_recorded = members.get(&own.id.0).is_some_and(|it| it.address == address)
        && state.controllers.get(&own.id.0).is_none_or(|it| it.address == address);
    if is_recorded && has_leader {
        return Vec::new();
    }
    let mut all = Vec::new();
    for (id, node) in &members {
        let mut addresses = Vec::new();
        for known in &own.controllers {
            if known.name == node.name {
                addresses.push(known.address);
            }
        }
        addresses.extend(node.address.parse::<IpAddr>().ok());
        addresses.extend(controller.links.announced(*id));
        for ip in addresses {
            all.push((*id, SocketAddr::new(ip, node.raft_port)));
        }
    }
    // A controller that has just joined has no Raft membership yet, so use the controllers from its `member.toml`.
    if members.is_empty() {
        for known in &own.controllers {
            if known.id.0 != 0 {
                all.push((known.id.0, known.raft_addr()));
            }
        }
    }
    all.retain(|(id, _)| *id != own.id.0);
    all.sort_unstable();
    all.dedup();
    all
}

async fn announce(controller: &Controller) {
    let calls = audience(controller).into_iter().map(|(id, addr)| async move {
        let request = v1::AnnounceAddressRequest { address: controller.member.address.to_string() };
        let mut client = MemberIdentityClient::new(controller.links.peer_at(id, addr));
        // The TLS handshake has proven that this controller is at that address, so remember it.
        if let Ok(Ok(_)) = timeout(ANNOUNCE_TIMEOUT, client.announce_address(request)).await {
            controller.links.note_announced(id, addr.ip());
        }
    });
    join_all(calls).await;
}

/// On the leader, writes the address that each controller has announced into the replicated state and into Raft's
/// membership.
async fn record(controller: &Controller) -> anyhow::Result<()> {
    let status = controller.raft.status();
    if !status.is_leader() {
        return Ok(());
    }
    let own = &controller.member;
    let mut members = members(status);
    let ids: Vec<u64> = controller.state().controllers.keys().copied().collect();
    for id in ids {
        let announced =
            if id == own.id.0 { Some(own.address) } else { controller.links.announced(id) };
        let Some(address) = announced.map(|ip| ip.to_string()) else { continue };
        let is_new = {
            let state = controller.state();
            let differs = state.controllers.get(&id).is_some_and(|it| it.address != address);
            differs && state.version >= version::MAINTENANCE
        };
        if is_new {
            let change = IdentityChange::SetAddress { controller: id, address: address.clone() };
            controller.propose(Change::Identity(change)).await?;
        }
        if let Some(node) = members.remove(&id)
            && node.address != address
        {
            controller.raft.update_member(id, ControllerNode { address, ..node }).await?;
        }
    }
    Ok(())
}
