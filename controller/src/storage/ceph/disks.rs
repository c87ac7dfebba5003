//! The tasks that add, replace and remove Ceph's disks.
//!
//! A device is labelled before its task begins, and the task knows only the OSD's UUID. So a resumed task never erases
//! a device by a name that a reboot may have changed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::access::auth::Secret;
use bellwether_core::command::Change;
use bellwether_core::storage::ceph::plan::Order;
use bellwether_core::storage::ceph::removal::Removal;
use bellwether_core::storage::ceph::snapshot::Snapshot;
use bellwether_core::storage::ceph::{CephCondition, ManagedChange};
use bellwether_core::tasks::work::Target;
use bellwether_core::version;
use bellwether_proto::v1;
use bellwether_types::NodeId;
use bellwether_types::ceph::STORAGE;
use bellwether_types::network::Cidr;
use prost::Message;
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::commands::Monitors;
use super::{Latest, agent, call_timeout, interval};
use crate::base::agents::{why, within};
use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::scope::Requester;
use crate::scope::lookup::find_node;
use crate::storage::storages::{PATH_BYTES_MAX, add_storage, mount_point};
use crate::tasks::job::run_task;
use crate::tasks::{Begin, Job, Step, Task, job};

pub const ADD: Job = job!(AddCephDisk, add_disk);
pub const REMOVE: Job = job!(RemoveCephDisk, remove_disks);

const DEFAULT_PATH: &str = "/var/lib/bellwether/cephfs";
/// The timeout for labelling or erasing a device.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(120);
/// A new disk may take this many timeouts of a call to come up: ten minutes by default.
const START_CALLS: u32 = 100;
const CHECKED: &str = "checked";
const CREATED: &str = "create";
const EMPTIED: &str = "emptied";
const NEW_OSD: &str = "new OSD";
const OLD_OSDS: &str = "old OSDs";

/// The weight of each OSD before its removal, by UUID. A cancellation restores it.
#[derive(Clone, Message)]
struct Weights {
    #[prost(btree_map = "string, uint64", tag = "1")]
    bytes: BTreeMap<String, u64>,
}

/// Repeats a step until it succeeds. Its error is shown as the task's progress.
async fn persist<F: Future<Output = Result<(), Error>>>(
    task: &Task,
    step: impl Fn() -> F,
) -> Result<(), Error> {
    while let Err(error) = step().await {
        task.progress.step(why(&error));
        sleep(interval(&task.controller)).await;
    }
    Ok(())
}

fn waiting<T>(text: impl Into<String>) -> Result<T, Error> {
    Err(Error::refused(text))
}

pub async fn add_ceph_disk(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::AddCephDiskRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    run_task(controller, requester, &ADD, &request).await
}

pub async fn remove_ceph_disk(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::RemoveCephDiskRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    run_task(controller, requester, &REMOVE, &request).await
}

async fn change_ceph(controller: &Controller, change: ManagedChange) -> Result<(), Error> {
    commit(controller, Change::ManagedCeph(change)).await.map(drop)
}

async fn add_disk(
    controller: &Controller,
    requester: &Requester,
    request: v1::AddCephDiskRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    version::require(&controller.state(), &controller.support(None), version::MANAGED_CEPH)
        .map_err(refusal)?;
    let (node, (path, network)) =
        (find_node(controller, &request.node)?, ceph_settings(controller, &request)?);
    let storage = v1::AddStorageRequest {
        name: STORAGE.into(),
        path: path.join(STORAGE).display().to_string(),
    };
    let needs_storage = || {
        !request.without_storage
            && !controller.state().storages().values().any(|it| it.path.starts_with(&path))
    };
    if needs_storage() {
        controller.state().check_new_storage(STORAGE, storage.path.as_ref()).map_err(refusal)?;
    }
    let uuid = reserve_device(controller, task, &request).await?;
    let subject = format!("addition of {} on {} to Ceph", request.device, node.name);
    let stored = v1::AddCephDiskRequest { node: node.id.to_string(), ..request.clone() };
    task.begin(Begin { subject, request: stored.encode_to_vec(), ..Begin::default() }).await?;

    let (fsid, mut keys) = (uuid::Uuid::new_v4().to_string(), Secret(vec![0; 48]));
    SystemRandom::new()
        .fill(&mut keys.0)
        .map_err(|_| Error::internal("there are no random numbers"))?;
    let create = ManagedChange::Create { fsid, keys, path: path.clone(), network };
    if task.value(CREATED).is_none() {
        task.commit(Step::new(CREATED, &()).cannot_be_undone(), Change::ManagedCeph(create))
            .await?;
    }
    await_disk(controller, task, node.id, &uuid).await?;
    let add = || async {
        if needs_storage() {
            add_storage(controller, requester, storage.clone()).await.map(drop)
        } else {
            Ok(())
        }
    };
    in_time(controller, task, persist(task, add)).await?;
    Ok(v1::WorkProgress::default())
}

/// The mount point and the storage network, which only the first disk can set.
fn ceph_settings(
    controller: &Controller,
    request: &v1::AddCephDiskRequest,
) -> Result<(PathBuf, Option<Cidr>), Error> {
    let network = Some(&request.network).filter(|it| !it.is_empty()).map(|it| it.parse::<Cidr>());
    let network = network.transpose().map_err(Error::invalid)?;
    let path = mount_point(&request.path)?;
    match &controller.state().ceph {
        None => Ok((path.unwrap_or_else(|| DEFAULT_PATH.into()), network)),
        Some(ceph)
            if path.is_none_or(|it| it == ceph.path)
                && (network.is_none() || network == ceph.network) =>
        {
            Ok((ceph.path.clone(), ceph.network))
        }
        Some(_) => {
            Err(Error::refused("Ceph's network and mount point cannot be changed; omit them"))
        }
    }
}

/// Has the node check and label a device, and returns the UUID of its OSD.
async fn reserve_device(
    controller: &Controller,
    task: &Task,
    request: &v1::AddCephDiskRequest,
) -> Result<String, Error> {
    if let Some(uuid) = task.recall(NEW_OSD) {
        return Ok(uuid);
    }
    let (node, (path, network)) =
        (find_node(controller, &request.node)?, ceph_settings(controller, request)?);
    if request.device.len().max(request.erase.len()) > PATH_BYTES_MAX {
        return Err(Error::invalid(format!(
            "a device's path can have at most {PATH_BYTES_MAX} bytes"
        )));
    }
    if node.is_witness() {
        return Err(Error::refused(format!(
            "{} is a witness, which stores no data; choose another node",
            node.name
        )));
    }
    let is_new = controller.state().ceph.as_ref().map(|it| it.is_new);
    let osds = if is_new == Some(false) {
        let seen = Monitors::read(controller).await?.1;
        if let Some(report) = Latest::of(controller).host_reports().get(&node.id) {
            seen.check_release(report)
                .map_err(|it| Error::refused(format!("on {}, {it}", node.name)))?;
        }
        seen.osds
    } else {
        Vec::new()
    };
    let vm_devices = {
        let state = controller.state();
        let paths = state.vms.values().flat_map(|vm| &vm.spec.disks).map(|it| &it.path);
        paths.filter(|it| it.starts_with("/dev")).map(|it| it.display().to_string()).collect()
    };
    let reserve = v1::ReserveDeviceRequest {
        device: request.device.clone(),
        erase: request.erase.clone(),
        network: network.map(|it| it.to_string()).unwrap_or_default(),
        new_path: if is_new.is_none() { path.display().to_string() } else { String::new() },
        osds: osds.into_iter().map(|it| it.uuid).collect(),
        vm_devices,
    };
    let reserved =
        agent(controller, node.id)?.reserve_device(within(DEVICE_TIMEOUT, reserve)).await;
    let reserved =
        reserved.map_err(|it| Error::refused(format!("on {}, {}", node.name, why(&it.into()))))?;
    task.once(NEW_OSD, reserved.into_inner().uuid).await
}

async fn in_time(
    controller: &Controller,
    task: &Task,
    wait: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    timeout(call_timeout(controller) * START_CALLS, wait).await.map_err(|_| {
        let step = task.progress.latest().step;
        Error::aborted(format!("timed out at: {step}. The nodes keep trying; see `bell storage ceph status`, and repeat the command"))
    })?
}

async fn await_disk(
    controller: &Controller,
    task: &Task,
    node: NodeId,
    uuid: &str,
) -> Result<(), Error> {
    change_ceph(controller, ManagedChange::Retire { node, is_retired: false }).await?;
    let is_ready = || async {
        let latest = Latest::of(controller);
        let Some(seen) = &latest.seen else { return waiting("waiting for Ceph's monitors") };
        if !seen.osds.iter().any(|it| it.uuid == uuid && it.is_up) {
            let problem = latest.disks(node).find(|it| it.uuid == uuid && !it.problem.is_empty());
            return waiting(problem.map_or("preparing the disk".into(), |it| {
                format!("preparing the disk: {}", it.problem)
            }));
        }
        let state = controller.state();
        if state.ceph.as_ref().is_some_and(|it| it.health.condition == CephCondition::Starting) {
            waiting("creating the file system")
        } else if state.has_ceph(node) {
            Ok(())
        } else {
            waiting("mounting the file system")
        }
    };
    in_time(controller, task, persist(task, is_ready)).await
}

async fn remove_disks(
    controller: &Controller,
    _: &Requester,
    request: v1::RemoveCephDiskRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    let node = find_node(controller, &request.node)?;
    let weights = match task.recall::<Weights>(OLD_OSDS) {
        Some(weights) => weights,
        None => task.once(OLD_OSDS, find_osds(controller, node.id, &request).await?).await?,
    };
    let removal = Removal {
        node: node.id,
        osds: weights.bytes.keys().cloned().collect(),
        is_whole_host: request.all,
        may_reduce: request.reduce_redundancy,
    };
    let target = match Latest::of(controller).seen {
        Some(seen) if !request.replacement.is_empty() => removal.target_of_replacement(&seen),
        _ => STORAGE.into(),
    };
    let begin = Begin {
        subject: format!(
            "removal of {} on {} from Ceph",
            if request.all { "everything" } else { &request.disk },
            node.name
        ),
        targets: targets(&removal, target),
        request: v1::RemoveCephDiskRequest { node: node.id.to_string(), ..request.clone() }
            .encode_to_vec(),
        ..Begin::default()
    };
    if !task.is_resumed && task.would_be_refused(&begin) {
        return Err(Error::refused(
            "another disk is being removed; wait for that task, and meanwhile add any new disk with `bell storage ceph add-disk`",
        ));
    }
    if request.replacement.is_empty() || task.value(CHECKED).is_some() {
        check_removal(controller, task, &removal).await?;
        task.begin(begin).await?;
    } else {
        let add = v1::AddCephDiskRequest {
            node: request.node,
            device: request.replacement,
            erase: request.erase,
            ..Default::default()
        };
        let uuid = reserve_device(controller, task, &add).await?;
        if removal.osds.contains(&uuid) {
            return Err(Error::invalid("a disk cannot replace itself; give another device"));
        }
        task.begin(begin).await?;
        task.unless_cancelled(await_disk(controller, task, node.id, &uuid)).await?;
        check_removal(controller, task, &removal).await?;
    }
    let emptied = async {
        if removal.is_whole_host {
            change_ceph(controller, ManagedChange::Retire { node: node.id, is_retired: true })
                .await?;
        }
        task.unless_cancelled(persist(task, || empty_osds(controller, &removal))).await?;
        task.note(Step::new(EMPTIED, &()).cannot_be_undone()).await
    };
    if task.value(EMPTIED).is_none()
        && let Err(error) = emptied.await
    {
        persist(task, || refill(controller, node.id, &weights)).await?;
        return Err(error);
    }
    persist(task, || destroy(controller, &removal)).await?;
    Ok(v1::WorkProgress::default())
}

async fn find_osds(
    controller: &Controller,
    node: NodeId,
    request: &v1::RemoveCephDiskRequest,
) -> Result<Weights, Error> {
    if request.all != request.disk.is_empty() || (request.all && !request.replacement.is_empty()) {
        return Err(Error::invalid("give either one disk, or `all` without a replacement"));
    }
    if controller.state().ceph.is_none() {
        return Err(Error::refused(
            "the cluster has no managed Ceph; see `bell storage ceph --help`",
        ));
    }
    let (osds, latest) = (Monitors::read(controller).await?.1.osds, Latest::of(controller));
    let named = v1::DevicePath { path: request.disk.clone() };
    let call = within(call_timeout(controller), named.clone());
    let resolved = async { agent(controller, node)?.find_device(call).await }.await;
    let disk = resolved.map_or(named, |reply| reply.into_inner()).path;
    let is_meant = |name: &str| request.all || name == disk;
    let by_name = osds
        .iter()
        .filter(|it| it.node == Some(node) && is_meant(&format!("osd.{}", it.id)))
        .map(|it| &it.uuid);
    let by_device = latest.disks(node).filter(|it| is_meant(&it.device)).map(|it| &it.uuid);
    let weight =
        |uuid: &String| osds.iter().find(|it| it.uuid == *uuid).map_or(0, |it| it.weight_bytes);
    let bytes = BTreeMap::from_iter(by_name.chain(by_device).map(|it| (it.clone(), weight(it))));
    match bytes.len() {
        0 if !request.all => Err(Error::not_found(
            "no disk of this node is listed under that name; give its OSD or device as `bell storage ceph disks` shows it",
        )),
        2.. if !request.all => {
            Err(Error::refused("two disks have had that device name; give a name such as osd.3"))
        }
        _ => Ok(Weights { bytes }),
    }
}

/// Checks a removal once, before it changes anything.
async fn check_removal(
    controller: &Controller,
    task: &Task,
    removal: &Removal,
) -> Result<(), Error> {
    if task.value(CHECKED).is_none() {
        let (seen, reports) =
            (Monitors::read(controller).await?.1, Latest::of(controller).host_reports());
        removal
            .check(&controller.state(), &reports, &seen)
            .map_err(|why| Error::refused(why.to_string()))?;
    }
    task.once(CHECKED, ()).await
}

/// Succeeds when Ceph can do without the disks and the monitor.
async fn empty_osds(controller: &Controller, removal: &Removal) -> Result<(), Error> {
    let (monitors, seen) = Monitors::read(controller).await?;
    monitors.carry_out(removal.emptying(&seen)).await?;
    check_safe(&monitors, removal, &seen).await?;
    removal.monitor(&seen).map(drop).or_else(waiting)
}

async fn refill(controller: &Controller, node: NodeId, weights: &Weights) -> Result<(), Error> {
    change_ceph(controller, ManagedChange::Retire { node, is_retired: false }).await?;
    let (monitors, seen) = Monitors::read(controller).await?;
    let placed = seen.osds.iter().filter(|it| it.node.is_some());
    let orders = placed.filter_map(|it| {
        Some(Order::SetWeight { osd: it.id, bytes: *weights.bytes.get(&it.uuid)? })
    });
    monitors.carry_out(orders.collect()).await
}

async fn destroy(controller: &Controller, removal: &Removal) -> Result<(), Error> {
    let (monitors, seen) = Monitors::read(controller).await?;
    check_safe(&monitors, removal, &seen).await?;
    for uuid in &removal.osds {
        // The disk of a host that is down keeps its label.
        if let Ok(mut agent) = agent(controller, removal.node) {
            agent
                .erase_osd(within(
                    DEVICE_TIMEOUT,
                    v1::EraseOsdRequest { term: monitors.term, uuid: uuid.clone() },
                ))
                .await?;
        }
        if let Some(osd) = seen.osds.iter().find(|it| it.uuid == *uuid) {
            monitors.carry_out(vec![Order::Purge(osd.id)]).await?;
        }
    }
    monitors.carry_out(Vec::from_iter(removal.monitor(&seen).or_else(waiting)?)).await?;
    let is_listed =
        Latest::of(controller).disks(removal.node).any(|it| removal.osds.contains(&it.uuid));
    if is_listed || (removal.is_whole_host && controller.state().serves_ceph(removal.node)) {
        return waiting("stopping the daemons");
    }
    Ok(())
}

/// The targets of a removal: `storage`, and each of its disks. The replacement of a dead disk does not have all of Ceph
/// to itself, but must exclude any other removal of that disk.
fn targets(removal: &Removal, storage: String) -> Vec<Target> {
    let mut targets = vec![Target::Storage(storage)];
    for uuid in &removal.osds {
        targets.push(Target::Storage(format!("{STORAGE} (disk {uuid})")));
    }
    targets
}

async fn check_safe(monitors: &Monitors, removal: &Removal, seen: &Snapshot) -> Result<(), Error> {
    let ids = Vec::from_iter(
        removal.osds_in(seen).filter(|it| it.up_from > 0).map(|it| it.id.to_string()),
    );
    // With JSON output, this command would succeed even if the OSDs are needed.
    if ids.is_empty()
        || monitors.send(json!({"prefix": "osd safe-to-destroy", "ids": ids})).await.is_ok()
    {
        return Ok(());
    }
    waiting(removal.describe_wait(seen))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_a_dead_disk_excludes_the_removal_of_its_host() {
        let of = |osds: &[&str], storage: &str| {
            let removal = Removal {
                node: NodeId(1),
                osds: osds.iter().map(|it| (*it).to_owned()).collect(),
                is_whole_host: osds.len() > 1,
                may_reduce: false,
            };
            targets(&removal, storage.to_owned())
        };
        let replacement = of(&["a"], "ceph (osd.0)");
        assert!(of(&["a", "b"], STORAGE).iter().any(|it| replacement.contains(it)));
        assert!(!of(&["b"], "ceph (osd.1)").iter().any(|it| replacement.contains(it)));
    }
}
