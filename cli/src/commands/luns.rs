//! `bell storage luns`, and adding a SAN LUN.

use std::collections::BTreeMap;
use std::path::Path;

use bellwether_proto::v1;
use bellwether_types::lun::parse_wwid;
use bellwether_types::size::describe;
use tonic::{Code, Response};

use super::{Session, work};
use crate::args::LunArgs;
use crate::client::{Cluster, Luns, Storages};
use crate::exit::{Failure, Subject};
use crate::output::{Sheet, Table, ToJson};

/// Where the nodes mount LUNs, below the directory of a host's files.
const MOUNT_POINTS: &str = "luns";

/// The request that adds the LUN of these arguments, if they name one. It has no storage name yet.
pub fn request(
    args: &LunArgs,
    erase: Option<&String>,
    base: Option<&Path>,
) -> Option<v1::AddLunRequest> {
    let wwid = args.lun.clone()?;
    let path = base.map(|it| it.join(MOUNT_POINTS).join(&wwid).display().to_string());
    Some(v1::AddLunRequest {
        wwid,
        erase: erase.cloned().unwrap_or_default(),
        network: args.lun_network.map(|it| it.to_string()).unwrap_or_default(),
        path: path.unwrap_or_default(),
        ..Default::default()
    })
}

/// Whether this is where nodes mount a LUN by default. A host that joins without a host token has no other sign of that.
pub fn is_mount_point(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.parent().is_some_and(|it| it.ends_with(MOUNT_POINTS))
        && parse_wwid(&name).is_some_and(|it| it == name)
}

/// Returns where the nodes have mounted the LUN.
pub async fn add(
    session: &Session<'_>,
    cluster: &Cluster,
    request: &v1::AddLunRequest,
) -> Result<String, Failure> {
    let what = "add the LUN";
    let call = async |mut client: Luns| client.add_lun(request.clone()).await;
    let stream = cluster.change(what, &Subject::Cluster, call).await?;
    let done = work::follow(session, cluster, what, &Subject::Cluster, stream).await?;
    done.notes.iter().for_each(|note| session.output.warning(note));
    Ok(done.mount_point)
}

pub async fn list(session: &Session<'_>, cluster: &Cluster) -> Result<(), Failure> {
    let call = async |mut client: Luns| client.list_luns(v1::ListLunsRequest {}).await;
    let reply = cluster.query("list the LUNs", &Subject::Cluster, call).await?;
    let mut table = Table::new(&["WWID", "SIZE", "MODEL", "PATHS UP", "STATE"]);
    for lun in &reply.luns {
        let state = match (lun.state.as_str(), lun.detail.as_str()) {
            ("storage", "") => "mounted without a storage; add it again".to_owned(),
            (state, "") => state.replace('_', " "),
            (state, detail) => format!("{}: {detail}", state.replace('_', " ")),
        };
        table.row(vec![
            lun.wwid.clone(),
            describe(lun.bytes),
            lun.model.clone(),
            paths_up(&lun.nodes),
            state,
        ]);
    }
    let json = reply.luns.iter().map(ToJson::to_json).collect();
    session.output.table(
        &json,
        &table,
        "no node sees a LUN; log in to the SAN on each, and see `multipath -ll`",
    )?;
    reply.problems.iter().for_each(|problem| session.output.warning(problem));
    Ok(())
}

/// Such as `n1 2/2, n2 1/2`.
fn paths_up(nodes: &[v1::LunNode]) -> String {
    let mut counts = Vec::new();
    for node in nodes {
        let up = node.paths.iter().filter(|path| path.is_up).count();
        counts.push(format!("{} {up}/{}", node.node, node.paths.len()));
    }
    counts.join(", ")
}

/// The LUNs that are storages, by the storages' names. There are none for a user who may not see them.
pub async fn in_use(cluster: &Cluster) -> Result<BTreeMap<String, v1::StorageLun>, Failure> {
    let request = v1::ListStoragesRequest { only_luns: true, ..Default::default() };
    let call = async |mut client: Storages| match client.list_storages(request.clone()).await {
        Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => {
            Ok(Response::new(v1::ListStoragesReply::default()))
        }
        reply => reply,
    };
    let mut luns = BTreeMap::new();
    for storage in cluster.query("list the storages", &Subject::Cluster, call).await?.storages {
        if let Some(lun) = storage.lun {
            luns.insert(storage.name, lun);
        }
    }
    Ok(luns)
}

/// One line about a storage's LUN.
pub fn summary(storage: &str, lun: &v1::StorageLun) -> String {
    let (server, condition, paths) = (&lun.server, &lun.condition, paths_up(&lun.nodes));
    let line =
        format!("The server of storage {storage} is {server} ({condition}). Paths up: {paths}.");
    if condition == "served" {
        format!("{line} If it is lost, {}.", lun.if_server_lost)
    } else {
        line
    }
}

/// Adds the lines about a storage's LUN.
pub fn show(sheet: &mut Sheet, lun: &v1::StorageLun) {
    sheet.add("LUN", &lun.wwid).add("Server", format!("{} ({})", lun.server, lun.condition)).add(
        "Successors",
        if lun.successors.is_empty() { "none".into() } else { lun.successors.join(", ") },
    );
    if lun.condition == "served" {
        sheet.add("If it is lost", &lun.if_server_lost);
    }
    for node in &lun.nodes {
        let paths = node
            .paths
            .iter()
            .map(|it| format!("{} {}", it.device, if it.is_up { "up" } else { "down" }));
        let paths = Vec::from_iter(paths);
        sheet.add(
            "Paths",
            format!(
                "{}: {}",
                node.node,
                if paths.is_empty() { "none".into() } else { paths.join(", ") }
            ),
        );
    }
    for problem in &lun.problems {
        sheet.add("Problem", problem);
    }
}
