//! Installs the files of a recovery point as VMs of this site.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::dr::{DrChange, Encoded, Install, Memory, ReplicaFile, Replication, Role};
use bellwether_core::storage::catalog::{Volume, VolumeKind, VolumeState, check_name};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_types::{Epoch, StateFileRef, VmId};

use super::described::{self, Described};
use super::files::{self, Layout};
use super::local::{LocalVm, arrival_plan, local_vm};
use super::{points, quarantine, reported, run};
use crate::backup::mover::Job;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::dr::change;
use crate::dr::incoming::Incoming;

/// For a failover, reverts the replica to the recovery point `number`. Returns that point and, for each of its tracked
/// files, the token that identifies the point in changed-block tracking.
pub async fn promote(
    controller: &Arc<Controller>,
    replication: &Replication,
    number: u64,
) -> Result<(Encoded, BTreeMap<String, String>), Error> {
    controller.part::<Incoming>().end_stream(&replication.id);
    let job = |replica| Job::Promote(v1::PromoteJob { replica, number });
    let point = points::restored(replication, run(controller, replication, job).await?)?;
    let mut base_tokens = BTreeMap::new();
    for vm in &point.vms {
        for file in &vm.files {
            if !file.token.is_empty() {
                base_tokens.insert(format!("{}/{}", vm.vm_id, file.name), file.token.clone());
            }
        }
    }
    Ok((points::encode(point), base_tokens))
}

/// Creates a VM that is arriving from the other site. If this site still has the VM from an earlier stay, that VM is
/// updated instead.
pub async fn install(
    controller: &Arc<Controller>,
    replication: &Replication,
    vm: VmId,
) -> Result<(), Error> {
    let turn = Arc::clone(&controller.part::<Incoming>().install_turn).lock_owned().await;
    let (new, spare) = build(&controller.state(), replication, vm)?;
    let (id, generation) = (replication.id.clone(), replication.generation);
    let controller = Arc::clone(controller);
    // Spawn a separate task, because the commit makes the replication's loop cancel this future, and the code after the
    // commit must still run.
    let task = tokio::spawn(async move {
        change(&controller, DrChange::Install { id, generation, vm: Box::new(new) }).await?;
        drop(turn);
        failpoint::hold("dr.arrival.installed").await;
        files::discard(&controller, spare).await;
        Ok::<(), Error>(())
    });
    task.await.map_err(|error| Error::internal(format!("install VM {vm}: {error}")))?
}

/// Builds the record with which an arriving VM is created or updated at this site. Also returns the replica's files
/// that the VM does not use.
pub(super) fn build(
    state: &State,
    replication: &Replication,
    id: VmId,
) -> Result<(Install, Vec<ReplicaFile>), Error> {
    let Role::Arriving { point: Some(point), start, quarantines, .. } = &replication.role else {
        return Err(Error::aborted("no VMs are arriving"));
    };
    let mut point = points::decode(point)?;
    quarantine::add(&mut point, quarantines);
    let sent = points::vm_of(replication, &point, id)?;
    reported::check(state, replication, sent)?;
    let paths = points::paths(sent);
    let LocalVm { spec, changes, rules, arbiter, profile, notes } =
        local_vm(state, replication, sent, &paths, arrival_plan(replication).as_ref())?;
    for note in notes {
        tracing::info!(vm_id = %id, note = note.as_str(), "a VM arrives with changes");
    }
    let layout = Layout { state, id: &replication.id, peer: replication.peer };
    let volumes = volumes(&layout, sent, &spec.name)?;
    let memory = memory(sent)?;
    let mut epoch = Epoch(sent.epoch);
    if let Some(memory) = &memory {
        epoch = epoch.max(memory.file.epoch);
    }
    let mut spare = Vec::new();
    if let Some(replica) = replication.vms.get(&id) {
        for file in replica.files.values() {
            if layout.is_spare(file) && paths.values().all(|path| *path != file.path) {
                spare.push(file.clone());
            }
        }
    }
    let start = *start && sent.runs;
    let new = Install { id, spec, changes, rules, arbiter, profile, volumes, epoch, memory, start };
    Ok((new, spare))
}

/// Returns the catalog entries to write, by path: a new volume for each file that was created for the replica, and an
/// updated one for each writable disk whose size has changed.
fn volumes(
    layout: &Layout<'_>,
    sent: &v1::ReplicaVm,
    vm_name: &str,
) -> Result<BTreeMap<String, Volume>, Error> {
    let state = layout.state;
    let files = Described::of(sent)?.files;
    let is_free = |name: &str| {
        check_name("disk", name).is_ok() && state.find_volume(VolumeKind::Disk, name).is_none()
    };
    let mut disk_names = (0..u32::MAX).map(|number| format!("{vm_name}-{number}")).filter(|name| {
        is_free(name) && files.iter().all(|file| file.volume.as_ref() != Some(name))
    });
    let mut volumes = BTreeMap::new();
    for file in &files {
        let Some(listed) = sent.files.iter().find(|it| it.name == file.name) else { continue };
        let path = listed.file.clone().unwrap_or_default().path;
        let bytes = listed.bytes;
        let volume = match (state.catalog.volumes.get(&path), layout.storage_of(&path)) {
            (Some(known), _) if known.bytes != bytes && file.slot.is_some() => {
                Volume { bytes, ..known.clone() }
            }
            (None, Some(storage)) => Volume {
                name: match (file.kind, &file.volume) {
                    // Keep the disk's name if it is free, so that a `bell apply` file finds the disk at this site too.
                    (VolumeKind::Disk, Some(name)) if is_free(name) => name.clone(),
                    (VolumeKind::Disk, _) => disk_names.next().unwrap_or_default(),
                    _ => vm_name.into(),
                },
                kind: file.kind,
                storage,
                bytes,
                state: VolumeState::Ready,
                created_at: 0,
                source: format!("site {}", state.site_name(layout.peer)),
                pool: String::new(),
                peak_bytes: 0,
                is_from_host: false,
                exported_vm: None,
                has_large_sectors: false,
                export_number: None,
            },
            _ => continue,
        };
        volumes.insert(path, volume);
    }
    Ok(volumes)
}

fn memory(sent: &v1::ReplicaVm) -> Result<Option<Memory>, Error> {
    let Some(file) = sent.memory.clone() else { return Ok(None) };
    Ok(Some(Memory {
        file: StateFileRef::try_from(file)?,
        shown: described::processor(sent)?,
        needs: sent.needs.iter().cloned().collect(),
    }))
}
