//! Creates a replica (empty, seeded from backups, or from this site's own VMs), and deletes it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_controller_steps::dr as steps;
use bellwether_core::dr::{DrChange, ReplicaFile, ReplicaVm, Replication, Role};
use bellwether_core::storage::catalog::{DEFAULT_STORAGE, check_name};
use bellwether_core::{State, Vm};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::{ClusterId, VmId};
use prost::Message;
use uuid::Uuid;

use super::arrival::check_macs;
use super::files::{self, Layout, Origins};
use super::local::Arrival;
use super::reception::Newest;
use super::{described, run};
use crate::backup::mover::{Access, Job, Mover};
use crate::backup::{Activity, record, repository};
use crate::base::commit::{Leading, refusal};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::dr::incoming::Incoming;
use crate::dr::{change, outgoing};

/// Serves `SiteLink.CreateReplica`. It refuses VMs that could not fail over, so that the problem is found before a
/// disaster.
pub async fn create(
    controller: &Arc<Controller>,
    peer: ClusterId,
    request: v1::CreateReplicaRequest,
) -> Result<(), Error> {
    let known = controller.state().dr.replications.get(&request.id).map(|it| it.peer);
    match known {
        Some(known) if known == peer => return Ok(()),
        Some(_) => return Err(Error::already_exists("another site uses this replication's ID")),
        None => {}
    }
    let vms = first_files(&controller.state(), peer, &request)?;
    let v1::CreateReplicaRequest { id, name, settings, seed_repository, .. } = request;
    let settings = outgoing::settings_of_peer(&controller.state(), settings.as_ref())?;
    if !seed_repository.is_empty() {
        check_name("repository", &seed_repository).map_err(refusal)?;
        let access = Access::to(controller, &seed_repository)?;
        for (id, vm) in &vms {
            newest_backup(controller, &access, peer, *id).await?.ok_or_else(|| {
                Error::refused(format!(
                    "repository {seed_repository} of the recovery site has no good backup of VM {}; back it up \
                     into that repository, or enable replication without a seed",
                    vm.name
                ))
            })?;
        }
    }
    let created = DrChange::Create {
        id: id.clone(),
        name,
        peer,
        is_home: false,
        vms,
        settings,
        seed_repository,
    };
    change(controller, created).await?;
    controller.part::<Incoming>().note_newest(&id, Newest::Absent);
    Ok(())
}

pub(super) fn first_files(
    state: &State,
    peer: ClusterId,
    request: &v1::CreateReplicaRequest,
) -> Result<BTreeMap<VmId, ReplicaVm>, Error> {
    let id = request.id.as_str();
    if !Uuid::parse_str(id).is_ok_and(|uuid| uuid.to_string() == id) {
        return Err(Error::invalid(format!("`{}` is not a UUID", excerpt(id))));
    }
    check_name("replication", &request.name).map_err(refusal)?;
    new_members(&Layout { state, id, peer }, false, &request.vms)
}

/// Builds the records of VMs that are new to a replica. Fails if a VM could not fail over to this site.
fn new_members(
    layout: &Layout<'_>,
    is_home: bool,
    sent: &[v1::ReplicaVm],
) -> Result<BTreeMap<VmId, ReplicaVm>, Error> {
    let Layout { state, peer, .. } = *layout;
    let (arrival, mut vms) = (Arrival { state, peer, is_home, plan: None }, BTreeMap::new());
    for (sent, vm) in sent.iter().zip(&described::from_peer(state, sent, None)?) {
        // Refuse an ID that a VM here already has. That VM would be mistaken for an earlier copy of the replicated VM,
        // and its disks would be overwritten.
        if let Some(kept) = state.vms.get(&vm.id) {
            return Err(Error::already_exists(still_here(state, peer, kept, &sent.name)));
        }
        check_macs(state, &arrival.draft(sent)?.0)?;
        vms.insert(vm.id, layout.place(sent, vm, &ReplicaVm::default(), &Origins::new(), 0)?);
    }
    Ok(vms)
}

/// The refusal of a VM that this site already has. The other site learns this site's name for the VM only if the two
/// share its replication.
fn still_here(state: &State, peer: ClusterId, kept: &Vm, sent_name: &str) -> String {
    match state.replication_of(kept.id).filter(|it| it.peer == peer) {
        Some(earlier) => format!(
            "the recovery site still has VM {} from an earlier replication; if its copy is not needed, run `bell \
             replication disable {} --force` there",
            kept.spec.name, earlier.name
        ),
        None => format!(
            "the recovery site still has VM {sent_name} (ID {}) from an earlier replication, possibly under another \
             name; delete it there",
            kept.id
        ),
    }
}

/// Serves `SiteLink.ExtendReplica`.
pub async fn extend(
    controller: &Arc<Controller>,
    replication: &Replication,
    generation: u64,
    mut sent: Vec<v1::ReplicaVm>,
) -> Result<(), Error> {
    let Replication { id, peer, is_home, .. } = replication;
    let known = Vec::from_iter(replication.vms.keys().map(ToString::to_string));
    sent.retain(|vm| !known.contains(&vm.vm_id));
    let members = || {
        if sent.is_empty() {
            return Ok(BTreeMap::new());
        }
        new_members(&Layout { state: &controller.state(), id, peer: *peer }, *is_home, &sent)
    };
    steps::add_members(&Leading::of(controller), replication, generation, members).await
}

/// Finds the newest backup to seed a replica from. It considers only backups that the other site made, because that
/// site could otherwise read any VM in the repository.
async fn newest_backup(
    controller: &Controller,
    access: &Access,
    peer: ClusterId,
    vm: VmId,
) -> Result<Option<v1::Backup>, Error> {
    let choice = v1::BackupChoice { vm: vm.to_string(), ..<_>::default() };
    let opened = match repository::open(controller, access, choice, false).await {
        Ok((_, opened)) => opened,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let record = v1::BackedUpVm::decode(opened.specification.as_slice()).unwrap_or_default();
    let is_theirs = record.cluster_id == peer.to_string();
    Ok(opened.backup.filter(|it| is_theirs && !access.repository.damaged.contains(&it.id)))
}

/// Restores the newest backups into the replica's files. What cannot be restored is sent over the link instead.
pub async fn seed(controller: &Arc<Controller>, replication: &Replication) -> Result<(), Error> {
    if let Ok(access) = Access::to(controller, &replication.seed_repository) {
        for (id, vm) in &replication.vms {
            let seeded = async {
                let backup = newest_backup(controller, &access, replication.peer, *id).await?;
                let backup = backup.ok_or_else(|| Error::not_found("its backup is gone"))?;
                restore(controller, &access, &backup, vm).await
            };
            match seeded.await {
                Err(error) if error.kind() != ErrorKind::Aborted => {
                    tracing::warn!(vm_id = %id, error = error.message(), "cannot seed a replica");
                }
                other => other?,
            }
        }
    }
    Ok(())
}

async fn restore(
    controller: &Controller,
    access: &Access,
    backup: &v1::Backup,
    vm: &ReplicaVm,
) -> Result<(), Error> {
    let _pin = controller.part::<Activity>().pin(&access.name, &backup.id);
    let target = |stored: &v1::BackupFile| {
        // Skip a backed-up file that is larger than the replica's file. It is a different disk, and the quota for the
        // other site's replicas does not cover the extra size.
        let file = vm.files.get(&stored.name).filter(|file| stored.bytes <= file.bytes)?;
        let file = Some(files::reference(&controller.state(), file));
        Some(v1::RestoreTarget {
            name: stored.name.clone(),
            file,
            on_demand: false,
            resumable: false,
        })
    };
    let targets = backup.files.iter().filter_map(target).collect();
    let job = Job::Restore(v1::RestoreJob { backup_id: backup.id.clone(), targets });
    Mover::anywhere(controller, access, job).await?.drain(drop).await.map(drop)
}

/// After the other site has become the owner, turns the disks of this site's stopped VMs into the replica. Returns the
/// replica's files.
pub async fn demote(
    controller: &Arc<Controller>,
    replication: &Replication,
) -> Result<BTreeMap<VmId, ReplicaVm>, Error> {
    let Role::Leaving { unreplicated, base_tokens } = replication.role.clone() else {
        return Err(Error::aborted("no VMs are leaving"));
    };
    let (point, vms) = as_replica(&controller.state(), replication)?;
    for (id, placed) in &vms {
        let Some(vm) = controller.state().vms.get(id).cloned() else { continue };
        let is_replica = |disk: &str| placed.files.values().any(|it| it.path == disk);
        crate::storage::thin::make_full(controller, None, &vm, is_replica).await?;
    }
    let (point, now_ms) = (Some(point), controller.clock.now_ms());
    let job =
        |replica| Job::Demote(v1::DemoteJob { replica, point, unreplicated, base_tokens, now_ms });
    run(controller, replication, job).await?;
    failpoint::hold("dr.leaving.demoted").await;
    controller.part::<Incoming>().note_newest(&replication.id, Newest::Unknown);
    Ok(vms)
}

/// Returns a recovery point that describes this site's stopped VMs. Also returns the replication's `ReplicaVm` entries,
/// updated to list those VMs' files. The entry of a VM that never arrived here is returned unchanged.
pub(super) fn as_replica(
    state: &State,
    replication: &Replication,
) -> Result<(v1::ReplicaPoint, BTreeMap<VmId, ReplicaVm>), Error> {
    let layout = Layout { state, id: &replication.id, peer: replication.peer };
    let (mut point, mut vms) = (v1::ReplicaPoint::default(), replication.vms.clone());
    for (id, placed) in &mut vms {
        let Some(vm) = state.vms.get(id) else { continue };
        let mut sent = v1::ReplicaVm {
            vm_id: id.to_string(),
            name: vm.spec.name.clone(),
            description: record::of(state, vm).encode_to_vec(),
            consistency: "crash".into(),
            epoch: vm.epoch.0,
            // The VM is stopped here only because it moved to the other site. Record it as running, so that a later
            // failover to this point starts it.
            runs: true,
            ..<_>::default()
        };
        placed.files.clear();
        placed.first_disks.clear();
        placed.networks.clear();
        for source in record::sources(state, vm) {
            placed.files.insert(source.name.clone(), kept_file(&layout, vm, &source)?);
            sent.files.push(v1::ReplicaFile {
                name: source.name,
                slot: source.slot,
                ..<_>::default()
            });
        }
        layout.direct(*id, &mut sent, placed);
        point.vms.push(sent);
    }
    Ok((point, vms))
}

/// Chooses where the replica stores one file of a VM that has left this site. A writable disk stays where it is. Other
/// VMs may share a read-only file, so a new version of such a file gets its own path.
fn kept_file(
    layout: &Layout<'_>,
    vm: &Vm,
    source: &v1::BackupSource,
) -> Result<ReplicaFile, Error> {
    let path = source.file.clone().unwrap_or_default().path;
    let volume = layout.state.catalog.volumes.get(&path);
    let (storage, bytes) = (volume.map(|it| it.storage.as_str()), volume.map_or(0, |it| it.bytes));
    if source.slot.is_some() {
        return Ok(ReplicaFile { storage: storage.unwrap_or_default().into(), path, bytes });
    }
    let storage = storage.unwrap_or(DEFAULT_STORAGE);
    let file = layout.new_file(vm.id, &source.name, storage, &ReplicaVm::default())?;
    Ok(ReplicaFile { bytes, ..file })
}

/// Deletes the journal, and the files that only the replica has.
pub async fn remove_files(
    controller: &Arc<Controller>,
    replication: &Replication,
) -> Result<(), Error> {
    let id = replication.id.clone();
    controller.part::<Incoming>().end_stream(&id);
    let files = spare_files(&controller.state(), replication);
    let job = |replica| Job::RemoveReplica(v1::RemoveReplicaJob { replica, files, number: 0 });
    run(controller, replication, job).await?;
    controller.part::<Incoming>().remove(&id);
    Ok(())
}

pub(super) fn spare_files(state: &State, replication: &Replication) -> Vec<v1::FileRef> {
    let layout = Layout { state, id: &replication.id, peer: replication.peer };
    let all = replication.vms.values().flat_map(|vm| vm.files.values());
    all.filter(|file| layout.is_spare(file)).map(|file| files::reference(state, file)).collect()
}
