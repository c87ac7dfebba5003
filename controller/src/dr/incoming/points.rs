//! Lists, describes and deletes the recovery points that this site holds.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_core::dr::{Encoded, Replication};
use bellwether_proto::v1;
use bellwether_proto::v1::replica_frame::Kind;
use bellwether_types::VmId;
use prost::Message;

use super::run;
use crate::backup::mover::Job;
use crate::base::controller::Controller;
use crate::base::error::Error;

/// Lists the recovery points, oldest first.
pub async fn points(
    controller: &Arc<Controller>,
    replication: &Replication,
) -> Result<Vec<v1::RecoveryPoint>, Error> {
    let job = |replica| Job::Points(v1::PointsJob { replica, choice: None });
    let mut points = Vec::new();
    for frame in run(controller, replication, job).await? {
        if let Kind::Listed(point) = frame {
            points.push(point);
        }
    }
    Ok(points)
}

/// Reads the chosen recovery point, with its summary and the paths of its files.
pub async fn point(
    controller: &Arc<Controller>,
    replication: &Replication,
    choice: &v1::PointChoice,
) -> Result<v1::ReplicaPoint, Error> {
    let job = |replica| Job::Points(v1::PointsJob { replica, choice: Some(choice.clone()) });
    restored(replication, run(controller, replication, job).await?)
}

/// Whether a point preserves this site's disks as they were when the other site took the VMs in a failover.
pub fn is_unreplicated(point: &v1::RecoveryPoint) -> bool {
    point.kind == "unreplicated"
}

/// Deletes a point of the kind `unreplicated`, which preserves this site's disks as they were when the other site took
/// the VMs in a failover.
pub async fn delete_point(
    controller: &Arc<Controller>,
    replication: &Replication,
    number: u64,
) -> Result<(), Error> {
    // Refuse the number 0, because the removal job takes it to mean the whole journal.
    if number == 0 {
        return Err(Error::invalid("give the number of the recovery point to delete"));
    }
    let job =
        |replica| Job::RemoveReplica(v1::RemoveReplicaJob { replica, files: Vec::new(), number });
    run(controller, replication, job).await.map(drop)
}

/// Finds the recovery point that a data mover reported as restored in its output messages, `frames`.
pub(super) fn restored(
    replication: &Replication,
    frames: Vec<Kind>,
) -> Result<v1::ReplicaPoint, Error> {
    for frame in frames {
        if let Kind::Restored(point) = frame {
            return Ok(point);
        }
    }
    Err(Error::not_found(format!(
        "replication {0} has no such recovery point; see `bell replication status {0}`",
        replication.name
    )))
}

/// Finds a VM in a point. The VM is missing if the point was taken before it was added to its group.
pub(super) fn vm_of<'a>(
    replication: &Replication,
    point: &'a v1::ReplicaPoint,
    id: VmId,
) -> Result<&'a v1::ReplicaVm, Error> {
    let vm_id = id.to_string();
    if let Some(vm) = point.vms.iter().find(|vm| vm.vm_id == vm_id) {
        return Ok(vm);
    }
    let name = replication.vms.get(&id).map_or("", |vm| vm.name.as_str());
    Err(not_in_point(name))
}

pub fn not_in_point(vm: &str) -> Error {
    Error::refused(format!("the recovery point lacks VM {vm}; choose a newer one"))
}

/// Where this site has the files of a VM, by their names.
pub(super) fn paths(vm: &v1::ReplicaVm) -> BTreeMap<String, String> {
    let mut paths = BTreeMap::new();
    for listed in &vm.files {
        if let Some(file) = &listed.file {
            paths.insert(listed.name.clone(), file.path.clone());
        }
    }
    paths
}

/// Encodes a point for the replicated state, without its lists of possibly changed blocks.
pub(super) fn encode(mut point: v1::ReplicaPoint) -> Encoded {
    for vm in &mut point.vms {
        for file in &mut vm.files {
            file.candidates.clear();
        }
    }
    point.encode_to_vec()
}

pub(super) fn decode(encoded: &[u8]) -> Result<v1::ReplicaPoint, Error> {
    v1::ReplicaPoint::decode(encoded)
        .map_err(|error| Error::internal(format!("decode the recorded recovery point: {error}")))
}
