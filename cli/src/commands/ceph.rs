//! `bell storage ceph …`.

use bellwether_proto::v1;
use bellwether_schema::to_json;
use bellwether_types::size::describe;
use serde_json::json;

use super::{Session, work};
use crate::args::CephCommand;
use crate::client::{Ceph, Cluster};
use crate::exit::{Failure, Subject};
use crate::output::{Sheet, Table, escape};

pub async fn run(
    session: &Session<'_>,
    cluster: &Cluster,
    command: CephCommand,
) -> Result<(), Failure> {
    let detach = session.global.detach;
    let removal =
        |node, disk| v1::RemoveCephDiskRequest { node, disk, detach, ..Default::default() };
    match command {
        CephCommand::Status => {
            let state = get(cluster).await?;
            session.output.result(&to_json(&state), || sheet(&state))
        }
        CephCommand::Disks => list(session, cluster).await,
        CephCommand::AddDisk { node, device, erase, network, path } => {
            let [erase, network, path] =
                [erase, network.map(|it| it.to_string()), path].map(Option::unwrap_or_default);
            let request = v1::AddCephDiskRequest {
                node,
                device,
                erase,
                network,
                path,
                detach,
                ..Default::default()
            };
            add(session, cluster, &request).await?;
            let v1::AddCephDiskRequest { node, device, .. } = request;
            session.output.result(&json!({"node": node, "added": device}), || {
                escape(&format!(
                    "{device} on {node} is in Ceph; `bell storage ceph status` shows the redundancy"
                ))
            })
        }
        CephCommand::ReplaceDisk { node, disk, with, erase } => {
            let request = v1::RemoveCephDiskRequest {
                replacement: with,
                erase: erase.unwrap_or_default(),
                ..removal(node, disk)
            };
            remove(session, cluster, "replace the disk", request).await
        }
        CephCommand::RemoveDisk { node, disk, all, reduce_redundancy } => {
            let request = v1::RemoveCephDiskRequest {
                all,
                reduce_redundancy,
                ..removal(node, disk.unwrap_or_default())
            };
            remove(session, cluster, "remove the disk", request).await
        }
    }
}

async fn get(cluster: &Cluster) -> Result<v1::CephState, Failure> {
    let call = async |mut client: Ceph| client.get_ceph(v1::CephRequest {}).await;
    cluster.query("get the state of Ceph", &Subject::Cluster, call).await
}

/// The state of managed Ceph; `None` if the cluster has none, is too old, or does not show it to this user.
pub async fn find(cluster: &Cluster) -> Result<Option<v1::CephState>, Failure> {
    let call = async |mut client: Ceph| match client.get_ceph(v1::CephRequest {}).await {
        Err(status)
            if matches!(
                status.code(),
                tonic::Code::Unimplemented | tonic::Code::PermissionDenied
            ) =>
        {
            Ok(tonic::Response::new(None))
        }
        reply => reply.map(|it| it.map(Some)),
    };
    Ok(cluster
        .query("get the state of Ceph", &Subject::Cluster, call)
        .await?
        .filter(|it| it.health != "off"))
}

pub async fn add(
    session: &Session<'_>,
    cluster: &Cluster,
    request: &v1::AddCephDiskRequest,
) -> Result<(), Failure> {
    let what = "add the disk to Ceph";
    let call = async |mut client: Ceph| client.add_ceph_disk(request.clone()).await;
    let stream = cluster.change(what, &Subject::Cluster, call).await?;
    work::follow(session, cluster, what, &Subject::Cluster, stream).await.map(drop)
}

async fn remove(
    session: &Session<'_>,
    cluster: &Cluster,
    what: &str,
    request: v1::RemoveCephDiskRequest,
) -> Result<(), Failure> {
    let call = async |mut client: Ceph| client.remove_ceph_disk(request.clone()).await;
    let stream = cluster.change(what, &Subject::Cluster, call).await?;
    work::follow(session, cluster, what, &Subject::Cluster, stream).await?;
    let v1::RemoveCephDiskRequest { node, disk, all, .. } = request;
    let text = if all {
        format!("{node} has no disks or daemons of Ceph left")
    } else {
        format!("{disk} on {node} is out of Ceph, and can be unplugged")
    };
    session
        .output
        .result(&json!({"node": node, "removed": if all { "all" } else { &disk }}), || {
            escape(&text)
        })
}

fn sheet(state: &v1::CephState) -> String {
    if state.health == "off" {
        return "the cluster has no managed Ceph; see `bell storage ceph add-disk --help`".into();
    }
    let mut sheet = Sheet::new();
    sheet.add("Health", &state.health);
    for problem in &state.problems {
        sheet.add("Problem", problem);
    }
    sheet.add("Redundancy", &state.redundancy);
    if let Some(percent) = state.rebuilt_percent {
        sheet.add(
            "Rebuild",
            format!(
                "{percent}% of the copies are in place, {}/s",
                describe(state.rebuild_bytes_per_s)
            ),
        );
    }
    if state.used_bytes + state.free_bytes > 0 {
        sheet.add(
            "Usable space",
            format!("{} used, {} free", describe(state.used_bytes), describe(state.free_bytes)),
        );
    }
    sheet.add("Monitors", state.monitors.join(", ")).add("Mounted at", &state.path);
    sheet.add(
        "Network",
        if state.network.is_empty() { "the nodes' own addresses" } else { &state.network },
    );
    sheet.render()
}

async fn list(session: &Session<'_>, cluster: &Cluster) -> Result<(), Failure> {
    let call = async |mut client: Ceph| client.list_ceph_disks(v1::CephRequest {}).await;
    let disks = cluster.query("list the disks", &Subject::Cluster, call).await?.disks;
    let mut table = Table::new(&["NODE", "DEVICE", "OSD", "STATE", "SIZE", "USED", "DETAIL"]);
    let size = |bytes| if bytes == 0 { String::new() } else { describe(bytes) };
    for v1::CephDisk { node, device, osd, state, bytes, used_bytes, detail } in disks.clone() {
        table.row(vec![
            node,
            device,
            osd,
            state.replace('_', " "),
            size(bytes),
            size(used_bytes),
            detail,
        ]);
    }
    session.output.table(
        &disks.iter().map(to_json).collect(),
        &table,
        "no online node has an unused device of 5 GiB or more",
    )
}
