//! The `ManagedCeph` service, and its queries.

use std::collections::BTreeMap;

use bellwether_core::storage::ceph::snapshot::Osd;
use bellwether_proto::v1;
use bellwether_proto::v1::managed_ceph_server::ManagedCeph;
use bellwether_types::NodeId;
use futures::future::join_all;

use super::commands::Monitors;
use super::{Latest, agent, call_timeout, maps, online};
use crate::base::agents::within;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::Replies;
use crate::scope::Requester;
use crate::scope::handler::serve_scoped;

serve_scoped! {
    service ManagedCeph {
        type AddCephDiskStream = Replies<v1::WorkProgress>;
        type RemoveCephDiskStream = Replies<v1::WorkProgress>;

        fn get_ceph(v1::CephRequest) -> v1::CephState = get_ceph;
        fn list_ceph_disks(v1::CephRequest) -> v1::CephDisks = list_ceph_disks;
        fn add_ceph_disk(v1::AddCephDiskRequest) -> Replies<v1::WorkProgress>
            = crate::storage::ceph::disks::add_ceph_disk;
        fn remove_ceph_disk(v1::RemoveCephDiskRequest) -> Replies<v1::WorkProgress>
            = crate::storage::ceph::disks::remove_ceph_disk;
    }
}

/// The state of managed Ceph, if the cluster has it.
fn describe(controller: &Controller) -> Option<v1::CephState> {
    let (seen, state) = (Latest::of(controller).seen.unwrap_or_default(), controller.state());
    let ceph = state.ceph.as_ref()?;
    let health = state.current_ceph_health()?;
    let is_growing = (1..seen.possible_copies()).contains(&health.copies);
    Some(v1::CephState {
        health: health.condition.as_str().into(),
        redundancy: health.redundancy()
            + if is_growing { "; more copies are being made" } else { "" },
        copies: health.copies,
        tolerates_host_loss: health.tolerates_host_loss(),
        problems: health.problems.clone(),
        path: ceph.path.display().to_string(),
        network: ceph.network.map(|it| it.to_string()).unwrap_or_default(),
        used_bytes: seen.used_bytes,
        free_bytes: seen.room_bytes(),
        rebuilt_percent: seen.rebuilt_percent(),
        rebuild_bytes_per_s: seen.rebuild_bytes_per_s,
        monitors: ceph
            .hosts
            .iter()
            .filter(|it| it.is_monitor)
            .map(|it| state.node_name(it.node))
            .collect(),
    })
}

pub async fn get_ceph(
    controller: &Controller,
    _: &Requester,
    _: v1::CephRequest,
) -> Result<v1::CephState, Error> {
    Ok(describe(controller)
        .unwrap_or_else(|| v1::CephState { health: "off".into(), ..Default::default() }))
}

pub async fn list_ceph_disks(
    controller: &Controller,
    _: &Requester,
    _: v1::CephRequest,
) -> Result<v1::CephDisks, Error> {
    let unused = online(controller).into_iter().map(|node| async move {
        agent(controller, node)?
            .list_devices(within(call_timeout(controller), v1::CephRequest {}))
            .await
    });
    let (mut disks, unused) = tokio::join!(used_disks(controller), join_all(unused));
    disks.extend(unused.into_iter().flatten().flat_map(|it| it.into_inner().disks));
    Ok(v1::CephDisks { disks })
}

async fn used_disks(controller: &Controller) -> Vec<v1::CephDisk> {
    let (usage, osds) = match Monitors::read(controller).await {
        Ok((monitors, seen)) => (maps::usage(&monitors).await, Some(seen.osds)),
        Err(_) => (BTreeMap::new(), None),
    };
    let (latest, state) = (Latest::of(controller), controller.state());
    let mut all: BTreeMap<(NodeId, &str), v1::CephDisk> = BTreeMap::new();
    for (node, disk) in
        latest.answers.keys().flat_map(|node| latest.disks(*node).map(|disk| (*node, disk)))
    {
        let row = all.entry((node, &disk.uuid)).or_default();
        (row.device, row.detail) = (disk.device.clone(), disk.problem.clone());
        row.state = if osds.is_some() { "preparing" } else { "down" }.into();
    }
    for (node, osd) in osds.iter().flatten().filter_map(|it| Some((it.node?, it))) {
        let row = all.entry((node, &osd.uuid)).or_default();
        (row.osd, row.state) = (format!("osd.{}", osd.id), state_of(osd).into());
        (row.bytes, row.used_bytes) = usage.get(&osd.id).copied().unwrap_or((osd.weight_bytes, 0));
    }
    let mut disks = Vec::from_iter(
        all.into_iter().map(|((node, _), row)| v1::CephDisk { node: state.node_name(node), ..row }),
    );
    disks.sort_by(|a, b| (&a.node, &a.device).cmp(&(&b.node, &b.device)));
    disks
}

fn state_of(osd: &Osd) -> &'static str {
    match osd {
        Osd { up_from: 0, .. } => "preparing",
        Osd { is_up: false, .. } => "down",
        _ if osd.takes_data() => "up",
        _ => "emptying",
    }
}
