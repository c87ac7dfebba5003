//! Managed Ceph: the leader's loop, which configures the nodes and keeps Ceph as `bellwether_core::storage::ceph` plans.

mod commands;
pub mod disks;
mod keys;
mod maps;
pub mod service;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::storage::ceph::health::{Watch, drop_outdated_mounts};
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
    reports: BTreeMap<NodeId, v1::CephHostReport>,
    seen: Option<Snapshot>,
}

#[derive(Default)]
struct Shared(Mutex<Latest>);

impl Latest {
    fn of(controller: &Controller) -> Self {
        controller.part::<Shared>().0.lock().clone()
    }

    fn disks(&self, node: NodeId) -> impl Iterator<Item = &v1::ReservedDevice> {
        self.reports.get(&node).into_iter().flat_map(|it| &it.disks)
    }

    fn host_reports(&self) -> Reports {
        let report = |it: &v1::CephHostReport| {
            let disks = it.disks.iter().filter(|it| !it.problem.is_empty());
            HostReport {
                // Every agent names its boot.
                is_unanswered: it.boot_id.is_empty(),
                address: it
                    .address
                    .parse::<std::net::IpAddr>()
                    .map(|it| it.to_string())
                    .unwrap_or_default(),
                can_run_monitor: it.can_run_monitor,
                release: it.release,
                has_own_key: it.has_own_key,
                has_left_shared_key: it.has_left_shared_key,
                has_disks: !it.disks.is_empty(),
                mounted_in: if it.is_mounted { it.boot_id.parse().ok() } else { None },
                problems: disks
                    .map(|it| format!("{}: {}", it.device, it.problem))
                    .chain(it.problems.clone())
                    .collect(),
                unseen: it.unseen.iter().copied().map(NodeId).collect(),
            }
        };
        self.reports.iter().map(|(node, it)| (*node, report(it))).collect()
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
    let reports = configure_all(controller, ceph, keys).await?;
    // Read Ceph after the nodes, so that its maps are at least as new as their boots.
    let read = Monitors::read(controller)
        .await
        .inspect_err(|it| tracing::debug!(error = it.message(), "cannot read Ceph"));
    let (monitors, seen) = read.ok().unzip();
    controller.observed().evictions.awaited =
        seen.as_ref().map(Snapshot::awaited).unwrap_or_default();
    let latest = Latest { reports, seen };
    let (change, orders) = {
        let (state, mut reports) = (controller.state(), latest.host_reports());
        drop_outdated_mounts(&mut reports, &ceph.health, &state);
        watch.round(&state, &reports, latest.seen.as_ref(), controller.clock.now_ms())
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
) -> Result<BTreeMap<NodeId, v1::CephHostReport>, Error> {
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
        calls.push(configure(controller, node, config, keys));
    }
    Ok(join_all(calls).await.into_iter().collect())
}

async fn configure(
    controller: &Controller,
    node: NodeId,
    config: v1::CephConfig,
    keys: &Keys,
) -> (NodeId, v1::CephHostReport) {
    let is_too_old =
        needs_shared_keys(&controller.state(), node) && keys.is_known_to_lack(SHARED_MOUNT_USER);
    let call = async {
        if is_too_old {
            return Err(Error::refused("the agent is too old for Ceph's keys; upgrade it"));
        }
        let request = within(call_timeout(controller), config);
        Ok(agent(controller, node)?.configure_ceph(request).await?.into_inner())
    };
    let failed =
        |error| v1::CephHostReport { problems: vec![why(&error).into()], ..Default::default() };
    (node, call.await.unwrap_or_else(failed))
}
