//! Clones a VM. A running one is copied from a checkpoint, so that all of its disks show one instant.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_core::access::pools::Amounts;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{CopiedAt, VolumeKind};
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::vm::definition::{Definition, Purpose};
use bellwether_core::vm::hardware::in_words;
use bellwether_core::{Outcome, TaskKind, Vm};
use bellwether_proto::v1;
use bellwether_types::TaskId;
use futures::StreamExt;
use tonic::Status;

use super::cloud_init;
use super::provision::{new_id, placeholder};
use crate::base::agents;
use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::scope::handler::AdminApi;
use crate::storage::new_volumes::{self, NewVolumes};
use crate::storage::volumes::at_rest;
use crate::tasks::copy_task::cancelled;
use crate::tasks::progress::{Progress, Work};

/// Where the contents of the source's disks are read.
enum Source {
    /// The disks themselves, which nothing writes.
    Disks(CopiedAt),
    /// The directory of a checkpoint.
    Checkpoint(PathBuf),
}

impl AdminApi {
    pub async fn clone_vm(&self, request: v1::CloneRequest) -> Result<Work, Status> {
        self.require_catalog()?;
        let source = self.find_vm(&request.vm)?;
        source.check_not_restoring("clone").map_err(refusal)?;
        let (clone, notes) = self.draft_clone(&source, &request.name)?;
        let network = request.network.clone().unwrap_or_default();
        cloud_init::identity(&self.controller.state(), &clone, &network)?;
        self.check_clone_allowed(&source, &clone, &request)?;
        let subject = format!("clone of VM {} as {}", source.spec.name, clone.spec.name);
        Ok(self.copying(Some(subject), clone.profile.pool.clone(), |api, progress| async move {
            let with_notes = |done| v1::WorkProgress { notes, ..done };
            if source.place.runner().is_none() {
                let from = Source::Disks(at_rest(&source)?);
                return api
                    .copy_vm(&source, clone, from, &request, &progress)
                    .await
                    .map(with_notes);
            }
            // If this request is dropped, the leader deletes the checkpoint.
            let name = format!("clone-{}", new_volumes::random_suffix());
            let _hold = api.controller.inventory.hold(&name);
            let from =
                Source::Checkpoint(api.checkpoint_for_clone(&source, &name, &progress).await?);
            let cloned = api.copy_vm(&source, clone, from, &request, &progress).await;
            if let Ok(Outcome::Task(task)) =
                commit(&api.controller, delete_checkpoint(&source, &name)).await
            {
                let _left_to_the_leader =
                    api.await_task(task, "deleting the checkpoint", &progress).await;
            }
            cloned.map(with_notes)
        }))
    }

    /// A clone keeps the read-only files and the rules of its source. Its NICs are checked like new ones.
    fn check_clone_allowed(
        &self,
        source: &Vm,
        clone: &Vm,
        request: &v1::CloneRequest,
    ) -> Result<(), Status> {
        let (state, pool) = (self.controller.state(), &clone.profile.pool);
        self.scope.check_clone_source(source)?;
        self.scope.check_nics(&state, None, clone)?;
        self.scope.check_cloud_init(request.network.as_ref())?;
        if !request.storage.is_empty() {
            self.scope.check_storage(&state, pool, &request.storage)?;
        }
        state.check_quota(pool, Amounts::disk(state.writable_bytes(source))).map_err(refusal)
    }

    /// The clone with a new identity, and placeholders for the disks that are to be copied.
    /// Also returns notes on the settings that it does not get.
    fn draft_clone(&self, source: &Vm, name: &str) -> Result<(Vm, Vec<String>), Status> {
        if source.spec.nics.iter().any(|nic| !nic.options.tap.is_empty()) {
            return Err(Status::failed_precondition(format!(
                "VM {} has a NIC on an existing tap device, which two VMs cannot share; remove that NIC first",
                source.spec.name
            )));
        }
        let state = self.controller.state();
        let definition = Definition::of(&state, source).for_purpose(Purpose::Clone);
        let (mut clone, _no_forwards) = definition.into_vm(new_id());
        clone.spec.name = name.into();
        for (index, disk) in clone.spec.disks.iter_mut().enumerate().filter(|(_, it)| !it.read_only)
        {
            disk.path = placeholder(index);
        }
        let mut notes = state.drop_conflicting_rules(&mut clone);
        if !source.changes.is_empty() {
            notes.push(format!("it lacks the pending changes: {}", in_words(&source.changes)));
        }
        state.check_new_vm(&clone).map_err(refusal)?;
        Ok((clone, notes.iter().map(|note| format!("VM {name}: {note}")).collect()))
    }

    /// Takes the checkpoint, and returns its directory.
    async fn checkpoint_for_clone(
        &self,
        vm: &Vm,
        name: &str,
        progress: &Progress,
    ) -> Result<PathBuf, Status> {
        let request =
            TaskRequest { vm: vm.id, kind: TaskKind::Checkpoint, node: None, by: BY_CLONE.into() };
        let begun =
            commit(&self.controller, Change::BeginCheckpoint { request, name: name.into() })
                .await?;
        let Outcome::Task(task) = begun else {
            return Err(Status::internal("no checkpoint was begun"));
        };
        tokio::select! {
            taken = self.await_task(task, "taking a checkpoint of the running VM", progress) => taken?,
            by = progress.cancellation() => {
                let error = cancelled(&by);
                // The leader deletes a checkpoint that was complete first.
                let _refused_then = commit(&self.controller, Change::CancelTask { task, by }).await;
                return Err(error);
            }
        }
        let now = self.find_vm(&vm.id.to_string())?;
        let taken =
            now.checkpoints.iter().find(|it| it.task == task).and_then(|it| it.taken.as_ref());
        if taken.is_none_or(|taken| taken.spec.disks != vm.spec.disks) {
            return Err(Status::aborted(format!(
                "VM {} was changed meanwhile; try again",
                vm.spec.name
            )));
        }
        let storage = agents::storage(&self.controller.state());
        Ok(Path::new(&storage).join(format!("state/{}.checkpoint.{task}", vm.id)))
    }

    async fn await_task(&self, id: TaskId, step: &str, progress: &Progress) -> Result<(), Status> {
        let mut updates = self.watch_task(v1::TaskRequest { id: id.0 }).await?;
        progress.report(step, 0, 0);
        while let Some(task) = updates.next().await.transpose()? {
            match task.outcome.as_str() {
                "running" => {}
                "done" => return Ok(()),
                _ => {
                    return Err(Status::failed_precondition(format!(
                        "{step} failed: {}",
                        task.error
                    )));
                }
            }
        }
        Err(Status::aborted(format!("{step} was interrupted")))
    }

    async fn copy_vm(
        &self,
        source: &Vm,
        mut clone: Vm,
        from: Source,
        request: &v1::CloneRequest,
        progress: &Progress,
    ) -> Result<v1::WorkProgress, Status> {
        let mut new = NewVolumes::new(&self.controller);
        let cloned = async {
            for (index, disk) in source.spec.disks.iter().enumerate() {
                let known = self.controller.state().volume_at(&disk.path).cloned();
                let file = match &from {
                    Source::Checkpoint(directory) if !disk.read_only => {
                        directory.join(format!("disk-{}.raw", disk.slot_at(index)))
                    }
                    _ => disk.path.clone(),
                };
                let file = file.display().to_string();
                let path = if !disk.read_only {
                    let own = known.as_ref().map_or("", |volume| &volume.storage);
                    let storage = if request.storage.is_empty() { own } else { &request.storage };
                    let kind = VolumeKind::for_copy_of(disk);
                    let name = self.volume_name(kind, &clone.spec.name);
                    let origin = format!("VM {}", source.spec.name);
                    let volume = new_volumes::volume(kind, &name, storage, &origin);
                    let bytes = known.as_ref().map_or(0, |known| known.bytes);
                    let volume = new_volumes::for_vm(volume, &clone, bytes);
                    let target = new.add(volume, Some(&clone.spec)).await?;
                    let step = format!("copying to {} {name}", kind.as_str());
                    new.fill(target, (&file, 0), &step, progress).await?
                } else if known.is_some_and(|volume| volume.kind == VolumeKind::Seed) {
                    let network = request.network.clone().unwrap_or_default();
                    let network =
                        v1::CloudInit { hostname: String::new(), ssh_keys: Vec::new(), ..network };
                    let files = cloud_init::identity(&self.controller.state(), &clone, &network)?;
                    self.write_seed(&mut new, &clone.spec, files, &file).await?
                } else {
                    continue;
                };
                clone.spec.disks[index].path = path.into();
            }
            let copied = if let Source::Disks(copied) = from { Some(copied) } else { None };
            // The source may have been quarantined during the copy.
            let quarantine =
                self.find_vm(&source.id.to_string()).ok().and_then(|it| it.profile.quarantine);
            clone.profile.quarantine = quarantine.or(clone.profile.quarantine.take());
            self.commit_provision(clone, &new, copied).await
        };
        let cloned = cloned.await;
        new.settle(cloned).await
    }
}

/// Who requests the checkpoint from which a running VM is cloned.
pub const BY_CLONE: &str = "a clone";

pub fn abandoned_checkpoints(controller: &Controller) -> Vec<Change> {
    let abandoned = |vm: &Vm| {
        let mut of_clones =
            vm.checkpoints.iter().filter(|it| it.by == BY_CLONE && !it.is_coming_back);
        let checkpoint = of_clones.find(|it| !controller.inventory.is_held(&it.name))?;
        Some(delete_checkpoint(vm, &checkpoint.name))
    };
    controller.state().vms.values().filter(|vm| vm.task.is_none()).filter_map(abandoned).collect()
}

pub fn delete_checkpoint(vm: &Vm, name: &str) -> Change {
    let kind = TaskKind::DeleteCheckpoint;
    let request = TaskRequest { vm: vm.id, kind, node: None, by: BY_CLONE.into() };
    Change::BeginCheckpoint { request, name: name.into() }
}

/// Deletes the checkpoints of clones that were interrupted. Runs while this controller leads.
pub async fn clean_up(controller: Arc<Controller>) {
    loop {
        for change in abandoned_checkpoints(&controller) {
            if let Err(status) = commit(&controller, change).await {
                tracing::warn!(error = status.message(), "cannot delete a clone's checkpoint");
            }
        }
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
}
