//! Managed Ceph: the leader's loop, which configures the nodes and keeps Ceph as `bellwether_core::storage::ceph` plans.

mod commands;
pub mod disks;
mod keys;
mod maps;
pub mod service;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::storage::ceph::health::Watch;
use bellwether_core::storage::ceph::keys::{
    KeyChanges, initial_keys_for, key_changes, needs_shared_keys,
};
use bellwether_core::storage::ceph::snapshot::{HostReport, Reports, Snapshot};
use bellwether_core::storage::ceph::{CephHost, ManagedCeph};
use bellwether_proto::v1;
use bellwether_proto::v1::host_managed_ceph_client::HostManagedCephClient;
use bellwether_types::NodeId;
use bellwether_types::capability::MANAGED_CEPH;
use bellwether_types::ceph::{ADMIN_USER, SHARED_MOUNT_USER, host_user};
use futures::future::join_all;
use parking_lot::Mutex;
use tonic::transport::Channel;

use self::commands::Monitors;
use self::keys::Keys;
use crate::base::error::Error;

use crate::base::agents::{why, within};
use crate::base::commit::{commit, confirm};
use crate::base::controller::Controller;
use crate::base::links::Use;
use crate::base::pace::Changes;

/// The results of the leader's last round.
#[derive(Clone, Default)]
struct Latest {
    answers: Answers,
    seen: Option<Snapshot>,
}

/// Each online node's report, or why it gave none.
type Answers = BTreeMap<NodeId, Result<v1::CephHostReport, Error>>;

#[derive(Default)]
struct Shared(Mutex<Latest>);

impl Latest {
    fn of(controller: &Controller) -> Self {
        controller.part::<Shared>().0.lock().clone()
    }

    fn disks(&self, node: NodeId) -> impl Iterator<Item = &v1::ReservedDevice> {
        self.answers.get(&node).into_iter().flatten().flat_map(|it| &it.disks)
    }

    fn host_reports(&self) -> Reports {
        self.answers.iter().map(|(node, answer)| (*node, host_report(answer))).collect()
    }
}

fn host_report(answer: &Result<v1::CephHostReport, Error>) -> HostReport {
    let report = match answer {
        Ok(report) => report,
        Err(error) => {
            return HostReport {
                is_unanswered: error.is_unanswered(),
                problems: vec![why(error).into()],
                ..HostReport::default()
            };
        }
    };
    let disks = report.disks.iter().filter(|it| !it.problem.is_empty());
    HostReport {
        is_unanswered: false,
        address: report.address.parse::<IpAddr>().map(|it| it.to_string()).unwrap_or_default(),
        can_run_monitor: report.can_run_monitor,
        release: report.release,
        has_own_key: report.has_own_key,
        has_left_shared_key: report.has_left_shared_key,
        has_disks: !report.disks.is_empty(),
        mounted_in: if report.is_mounted { report.boot_id.parse().ok() } else { None },
        problems: disks
            .map(|it| format!("{}: {}", it.device, it.problem))
            .chain(report.problems.clone())
            .collect(),
        unseen: report.unseen.iter().copied().map(NodeId).collect(),
    }
}

/// Corrects the free space that a mount of managed Ceph reports.
pub fn limit_space(
    controller: &Controller,
    storage: &Path,
    mut space: v1::StorageSpace,
) -> v1::StorageSpace {
    if let Some(seen) = Latest::of(controller).seen
        && controller.state().is_on_ceph(storage)
    {
        let excess = space.free_bytes.saturating_sub(seen.room_bytes());
        space.free_bytes -= excess;
        space.total_bytes = space.total_bytes.saturating_sub(excess);
    }
    space
}

fn online(controller: &Controller) -> Vec<NodeId> {
    controller.state().nodes.values().filter(|it| it.is_online()).map(|it| it.id).collect()
}

fn agent(controller: &Controller, id: NodeId) -> Result<HostManagedCephClient<Channel>, Error> {
    let state = controller.state();
    let refused = |why| Error::refused(format!("{} {why}", state.node_name(id)));
    let node = state
        .nodes
        .get(&id)
        .filter(|it| it.is_online())
        .ok_or_else(|| refused("is not online; see `bell node list`"))?;
    if !node.capabilities.contains(MANAGED_CEPH) {
        return Err(refused("is too old for managed Ceph; upgrade its agent"));
    }
    controller
        .links
        .host(node, Use::Commands)
        .map(HostManagedCephClient::new)
        .map_err(Error::unavailable)
}

/// The timeout of a quick call to an agent. It grows with the lease, as the agent's own does on slow hosts.
fn call_timeout(controller: &Controller) -> Duration {
    Duration::from_millis(controller.timing.lease_ms * 2).max(Duration::from_secs(6))
}

/// The pause between two rounds: 2 s by default.
fn interval(controller: &Controller) -> Duration {
    call_timeout(controller) / 3
}

pub async fn reconcile_ceph(controller: Arc<Controller>) {
    *controller.part::<Shared>().0.lock() = Latest::default();
    let (mut changes, mut watch) = (Changes::of(&controller), Watch::default());
    let mut keys = Keys::default();
    loop {
        let ceph = controller.state().ceph.clone();
        if let Some(ceph) = &ceph
            && let Err(error) = round(&controller, ceph, &mut watch, &mut keys).await
        {
            tracing::warn!(error = error.message(), "cannot reconcile Ceph");
        }
        changes.rest(ceph.is_none(), interval(&controller)).await;
    }
}

async fn round(
    controller: &Controller,
    ceph: &ManagedCeph,
    watch: &mut Watch,
    keys: &mut Keys,
) -> Result<(), Error> {
    let answers = configure_all(controller, ceph, keys).await?;
    // Read Ceph after the nodes, so that its maps are at least as new as their boots.
    let read = Monitors::read(controller)
        .await
        .inspect_err(|it| tracing::debug!(error = it.message(), "cannot read Ceph"));
    let (monitors, seen) = read.ok().unzip();
    controller.observed().evictions.awaited =
        seen.as_ref().map(Snapshot::awaited).unwrap_or_default();
    let latest = Latest { answers, seen };
    let (change, orders) = {
        let (state, reports) = (controller.state(), latest.host_reports());
        let now = controller.clock.now_ms();
        watch.round(&state, ceph.health.losses, &reports, latest.seen.as_ref(), now)
    };
    *controller.part::<Shared>().0.lock() = latest;
    if let Some(change) = change {
        commit(controller, Change::ManagedCeph(change)).await?;
    }
    let Some(monitors) = monitors else { return Ok(()) };
    // A failure of one must not hold up the other.
    let ordered = monitors.carry_out(orders).await;
    reconcile_keys(controller, &monitors, keys).await?;
    ordered
}

async fn reconcile_keys(
    controller: &Controller,
    monitors: &Monitors,
    keys: &mut Keys,
) -> Result<(), Error> {
    let latest = Latest::of(controller);
    let Some(seen) = &latest.seen else { return Ok(()) };
    keys.refresh(monitors, controller.clock.now_ms()).await?;
    let wanted = key_changes(&controller.state(), &latest.host_reports(), seen, &keys.users());
    if wanted == KeyChanges::default() {
        return Ok(());
    }
    keys.change(monitors, &wanted).await?;
    keys.refresh(monitors, controller.clock.now_ms()).await?;
    // Ceph's tools fail on a node until it has the administrator's new key.
    let ceph = controller.state().ceph.clone();
    if let Some(ceph) = ceph {
        configure_all(controller, &ceph, keys).await?;
    }
    Ok(())
}

async fn configure_all(
    controller: &Controller,
    ceph: &ManagedCeph,
    keys: &Keys,
) -> Result<Answers, Error> {
    let peer = |it: &CephHost| v1::CephPeer {
        node: it.node.0,
        address: it.address.clone(),
        is_monitor: it.is_monitor,
    };
    let term = confirm(controller).await?.term;
    let mut calls = Vec::new();
    for node in online(controller) {
        let mut config = v1::CephConfig {
            term,
            fsid: ceph.fsid.clone(),
            keys: initial_keys_for(&controller.state(), ceph, node).to_vec(),
            path: ceph.path.display().to_string(),
            network: ceph.network.map(|it| it.to_string()).unwrap_or_default(),
            is_new: ceph.is_new,
            hosts: ceph.hosts.iter().map(peer).collect(),
            ..Default::default()
        };
        if let Some(key) = keys.of(&host_user(node)) {
            config.host_key = key.to_owned();
            config.admin_key = keys.of(ADMIN_USER).unwrap_or_default().to_owned();
        }
        calls.push(async move { (node, configure(controller, node, config, keys).await) });
    }
    Ok(join_all(calls).await.into_iter().collect())
}

async fn configure(
    controller: &Controller,
    node: NodeId,
    config: v1::CephConfig,
    keys: &Keys,
) -> Result<v1::CephHostReport, Error> {
    if needs_shared_keys(&controller.state(), node) && keys.is_known_to_lack(SHARED_MOUNT_USER) {
        return Err(Error::refused("the agent is too old for Ceph's keys; upgrade it"));
    }
    let request = within(call_timeout(controller), config);
    Ok(agent(controller, node)?.configure_ceph(request).await?.into_inner())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tonic::Status;

    use super::*;

    /// Calls a port whose listener never accepts, or is closed.
    async fn failed_call(is_listening: bool) -> Result<v1::CephHostReport, Error> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let _kept = is_listening.then_some(listener);
        let mut agent =
            HostManagedCephClient::new(Channel::from_shared(address).unwrap().connect_lazy());
        let request = within(Duration::from_millis(50), v1::CephConfig::default());
        Ok(agent.configure_ceph(request).await?.into_inner())
    }

    #[tokio::test]
    async fn a_timeout_or_a_lost_connection_is_no_answer() {
        for is_listening in [true, false] {
            let answer = failed_call(is_listening).await;
            assert!(host_report(&answer).is_unanswered, "{answer:?}");
        }
    }

    #[test]
    fn a_reset_stream_is_no_answer() {
        let mut reset = Status::internal("h2 protocol error");
        reset.set_source(Arc::new(std::io::Error::other("reset")));
        assert!(host_report(&Err(reset.into())).is_unanswered);
    }

    #[test]
    fn a_refusal_is_an_answer_without_a_mount() {
        for error in [Error::refused("too old"), Status::internal("cannot write").into()] {
            let expected =
                HostReport { problems: vec![error.message().into()], ..HostReport::default() };
            assert_eq!(host_report(&Err(error)), expected);
        }
    }
}
