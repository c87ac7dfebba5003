//! `bell storage …`.

use std::path::Path;

use bellwether_proto::v1;
use bellwether_types::size::describe;
use serde_json::{Value, json};

use super::{Session, luns, work};
use crate::args::StorageCommand;
use crate::client::{Cluster, Encryption, Storages};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{Sheet, Table, ToJson, coarse, escape};

pub async fn run(session: &Session<'_>, command: StorageCommand) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    match command {
        StorageCommand::Add { name, path, san, erase } => {
            if let Some(request) = luns::request(&san, erase.as_ref(), None) {
                let request = v1::AddLunRequest { name, detach: session.global.detach, ..request };
                luns::add(session, &cluster, &request).await?;
                return show(session, &get(&cluster, &request.name).await?);
            }
            let path = path.unwrap_or_default();
            let what = format!("add storage {name}");
            let request = v1::AddStorageRequest { name, path: path.display().to_string() };
            let call = async |mut client: Storages| client.add_storage(request.clone()).await;
            show(session, &cluster.change(&what, &Subject::Cluster, call).await?)
        }
        StorageCommand::Ceph(command) => super::ceph::run(session, &cluster, command).await,
        StorageCommand::Luns => luns::list(session, &cluster).await,
        StorageCommand::List => list(session, &find(&cluster, "").await?),
        StorageCommand::Show { name } => show(session, &get(&cluster, &name).await?),
        StorageCommand::Set { name, encrypt } => {
            let what = format!("change storage {name}");
            let request = v1::StorageEncryptionRequest { name, encrypt: encrypt == "on" };
            let call =
                async |mut client: Encryption| client.set_storage_encryption(request.clone()).await;
            show(session, &cluster.change(&what, &Subject::Cluster, call).await?)
        }
        StorageCommand::Remove { name } => {
            let request = v1::StorageRequest { name: name.clone() };
            let call = async |mut client: Storages| client.remove_storage(request.clone()).await;
            cluster.change(&format!("remove storage {name}"), &Subject::Cluster, call).await?;
            session.output.result(&json!({ "removed": name }), || {
                format!("storage {} removed; its directory was not deleted", escape(&name))
            })
        }
        StorageCommand::Move { name, to, san, erase } => {
            let to = match luns::request(&san, erase.as_ref(), None) {
                Some(request) => {
                    session.refuse_detach(
                        "the move follows the task that adds the LUN",
                        "omit --detach",
                    )?;
                    luns::add(session, &cluster, &request).await?.into()
                }
                None => to.unwrap_or_default(),
            };
            move_default(session, &cluster, &name, &to).await
        }
    }
}

/// One storage, or all if the name is empty.
async fn find(cluster: &Cluster, name: &str) -> Result<Vec<v1::Storage>, Failure> {
    let what =
        if name.is_empty() { "list the storages".into() } else { format!("find storage {name}") };
    let request = v1::ListStoragesRequest { name: name.to_owned(), only_luns: false };
    let call = async |mut client: Storages| client.list_storages(request.clone()).await;
    Ok(cluster.query(&what, &Subject::Cluster, call).await?.storages)
}

pub(super) async fn get(cluster: &Cluster, name: &str) -> Result<v1::Storage, Failure> {
    find(cluster, name).await?.into_iter().find(|storage| storage.name == name).ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("there is no storage `{name}`"))
            .remedy("`bell storage list` shows the storages")
    })
}

async fn move_default(
    session: &Session<'_>,
    cluster: &Cluster,
    name: &str,
    to: &Path,
) -> Result<(), Failure> {
    let old = get(cluster, name).await?;
    let (old, was_lun) = (old.path, old.lun.is_some());
    let path = to.display().to_string();
    run_move(session, cluster, path.clone()).await?;
    let json = json!({ "name": name, "path": path, "old_path": old });
    session.output.result(&json, || escape(&format!("storage {name} moved to {path}")))?;
    if Path::new(&old) != to && !was_lun {
        session.output.note(&escape(&format!("the old directory {old} can now be deleted")));
    }
    Ok(())
}

pub(super) async fn run_move(
    session: &Session<'_>,
    cluster: &Cluster,
    path: String,
) -> Result<(), Failure> {
    let what = "move the default storage";
    let detach = session.global.detach;
    let request = v1::MoveStorageRequest { path, keep_running: true, detach };
    let call = async |mut client: Storages| client.move_default_storage(request.clone()).await;
    let stream = cluster.change(what, &Subject::Cluster, call).await?;
    work::follow(session, cluster, what, &Subject::Cluster, stream).await.map(drop)
}

fn list(session: &Session<'_>, storages: &[v1::Storage]) -> Result<(), Failure> {
    let mut table =
        Table::new(&["NAME", "PATH", "SIZE", "FREE", "PROVISIONED", "NODES", "FULL IN"]);
    for storage in storages {
        let passed = storage.checks.iter().filter(|check| check.problem.is_empty()).count();
        table.row(vec![
            storage.name.clone(),
            storage.path.clone(),
            measured(storage, storage.total_bytes),
            measured(storage, storage.free_bytes),
            describe(storage.provisioned_bytes),
            format!("{passed}/{} ok", storage.checks.len()),
            full_in(storage).unwrap_or_else(|| "-".to_owned()),
        ]);
    }
    session.output.table(&storages.iter().map(storage_json).collect(), &table, "no storages")?;
    for storage in storages {
        warn_if_low(session, storage);
        for problem in storage.lun.iter().flat_map(|it| &it.problems) {
            session.output.warning(&format!("storage {}: {problem}", storage.name));
        }
        for v1::StorageCheck { node, problem } in &storage.checks {
            if !problem.is_empty() {
                session
                    .output
                    .warning(&format!("storage {} on node {node}: {problem}", storage.name));
            }
        }
    }
    Ok(())
}

fn show(session: &Session<'_>, storage: &v1::Storage) -> Result<(), Failure> {
    session.output.result(&storage_json(storage), || {
        let mut sheet = Sheet::new();
        sheet
            .add("Name", &storage.name)
            .add("Path", &storage.path)
            .add("Size", measured(storage, storage.total_bytes))
            .add("Free", measured(storage, storage.free_bytes))
            .add("Growth", growth(storage))
            .add("Provisioned", describe(storage.provisioned_bytes))
            .add("New disks", if storage.encrypt { "encrypted" } else { "plain" });
        if let Some(lun) = &storage.lun {
            luns::show(&mut sheet, lun);
        }
        for v1::StorageCheck { node, problem } in &storage.checks {
            sheet.add(
                "Node",
                format!("{node}: {}", if problem.is_empty() { "ok" } else { problem }),
            );
        }
        sheet.render()
    })?;
    warn_if_low(session, storage);
    Ok(())
}

fn full_in(storage: &v1::Storage) -> Option<String> {
    Some(coarse(storage.full_in_s?.max(1).saturating_mul(1000)))
}

fn growth(storage: &v1::Storage) -> String {
    match (storage.growth_bytes_per_day, full_in(storage)) {
        (None, _) => String::new(),
        (Some(0), _) => "none".to_owned(),
        (Some(bytes), None) => format!("{} a day", describe(bytes)),
        (Some(bytes), Some(time)) => {
            format!("{} a day; full in {time} at this rate", describe(bytes))
        }
    }
}

fn warn_if_low(session: &Session<'_>, storage: &v1::Storage) {
    if storage.low_on_space {
        session.output.warning(&format!(
            "storage {} has only {} free; VMs pause when it is full",
            storage.name,
            describe(storage.free_bytes)
        ));
    }
}

/// Formats a size of the storage, or `-` if no node can reach the storage to measure it.
fn measured(storage: &v1::Storage, bytes: u64) -> String {
    if storage.total_bytes == 0 { "-".to_owned() } else { describe(bytes) }
}

/// The storage as JSON. The `problem` of a passed check is null here, whereas the REST API has an empty string.
fn storage_json(storage: &v1::Storage) -> Value {
    let mut json = storage.to_json();
    for check in json["checks"].as_array_mut().into_iter().flatten() {
        if check["problem"] == "" {
            check["problem"] = Value::Null;
        }
    }
    json
}
