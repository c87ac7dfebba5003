//! Checkpoints of stopped VMs: a copy of each writable disk, and no memory.
//!
//! A revert first copies every disk to `DISK.revert`, so that a full storage changes nothing. Then a commit keeps
//! the VM from starting, the copies are renamed over the disks, and a second commit ends the revert.

use std::collections::BTreeMap;
use std::path::Path;

use bellwether_core::Vm;
use bellwether_core::access::pools::Amounts;
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::vm::profile::{DiskCheckpoint, ProfileChange};
use bellwether_proto::v1;
use tonic::Status;

use crate::base::agents::within;
use crate::base::commit::{confirm, refusal};
use crate::base::files::{CALL_TIMEOUT, Worker, staged_path};
use crate::base::inventory::Hold;
use crate::scope::handler::AdminApi;
use crate::storage::new_volumes::{self, NewVolumes};
use crate::tasks::progress::{Progress, Work};

/// A disk's copy that is ready to be renamed over it.
struct Staged {
    worker: Worker,
    file: v1::FileRef,
    disk: String,
}

/// The copies of one revert. Those that are left when it fails or is cancelled are removed before the next begins.
struct StagedCopies {
    copies: Vec<Staged>,
    hold: Option<Hold>,
}

impl Drop for StagedCopies {
    fn drop(&mut self) {
        let (copies, hold) = (std::mem::take(&mut self.copies), self.hold.take());
        // Ends with the last of its calls, each of which has a timeout.
        tokio::spawn(async move {
            for Staged { mut worker, file, .. } in copies {
                let _replaced_by_the_next_revert =
                    worker.client.remove_file(within(CALL_TIMEOUT, file)).await;
            }
            drop(hold);
        });
    }
}

impl AdminApi {
    pub async fn take_disk_checkpoint(
        &self,
        v1::CheckpointRequest { vm, mut name, .. }: v1::CheckpointRequest,
        by: String,
    ) -> Result<Work, Status> {
        self.require_catalog()?;
        let vm = self.find_vm(&vm)?;
        if name.is_empty() {
            name = format!("checkpoint-{}", new_volumes::random_suffix());
        }
        self.controller.state().check_disk_checkpoint(&vm, &name, vm.epoch).map_err(refusal)?;
        let copies = Amounts::disk(self.controller.state().writable_bytes(&vm));
        self.controller.state().check_quota(&vm.profile.pool, copies).map_err(refusal)?;
        let subject = format!("checkpoint {name} of VM {}", vm.spec.name);
        Ok(self.copying(Some(subject), vm.profile.pool.clone(), |api, progress| async move {
            let mut new = NewVolumes::new(&api.controller);
            let taken = async {
                let copies = api.copy_disks(&mut new, &vm, &progress).await?;
                let checkpoint = DiskCheckpoint { name, at: 0, by, copies };
                let (epoch, volumes) = (vm.epoch, new.finished.clone());
                api.change_profile(&vm, ProfileChange::AddCheckpoint { checkpoint, epoch, volumes })
                    .await
            };
            let taken = taken.await;
            new.settle(taken).await.map(|()| done(&vm))
        }))
    }

    async fn copy_disks(
        &self,
        new: &mut NewVolumes,
        vm: &Vm,
        progress: &Progress,
    ) -> Result<BTreeMap<String, String>, Status> {
        let mut copies = BTreeMap::new();
        for disk in vm.spec.disks.iter().filter(|disk| !disk.read_only) {
            let path = disk.path.display().to_string();
            if disk.path.starts_with("/dev") {
                return Err(Status::failed_precondition(format!(
                    "{path} is a block device, which only a checkpoint of the running VM can revert; start the VM"
                )));
            }
            let storage = self.controller.state().storage_of(&disk.path).to_owned();
            let volume = new_volumes::volume(VolumeKind::Snapshot, &vm.spec.name, &storage, "");
            let bytes = self.controller.state().volume_at(&disk.path).map_or(0, |it| it.bytes);
            let target = new.add(new_volumes::for_vm(volume, vm, bytes), Some(&vm.spec)).await?;
            let copy = new.fill(target, (&path, 0), &copying(&path), progress).await?;
            copies.insert(path, copy);
        }
        Ok(copies)
    }

    pub async fn restore_disk_checkpoint(
        &self,
        v1::CheckpointRequest { vm, name, .. }: v1::CheckpointRequest,
    ) -> Result<Work, Status> {
        let vm = self.find_vm(&vm)?;
        self.controller.state().check_revertible(&vm, &name).map_err(refusal)?;
        let hold = self.controller.inventory.hold(&vm.id.to_string()).ok_or_else(|| {
            Status::failed_precondition(format!(
                "VM {} is being reverted; wait for that",
                vm.spec.name
            ))
        })?;
        let subject = format!("revert of VM {} to checkpoint {name}", vm.spec.name);
        Ok(self.copying(Some(subject), vm.profile.pool.clone(), |api, progress| async move {
            let mut staged = StagedCopies { copies: Vec::new(), hold: Some(hold) };
            api.revert(&vm, name, &mut staged.copies, &progress).await?;
            staged.copies.clear();
            Ok(done(&vm))
        }))
    }

    async fn revert(
        &self,
        vm: &Vm,
        name: String,
        staged: &mut Vec<Staged>,
        progress: &Progress,
    ) -> Result<(), Status> {
        let copies = self.controller.state().revert_copies(vm, &name);
        for (disk, source) in copies {
            let (worker, file) = self.worker_for(&disk, Some(&vm.spec)).await?;
            let file = v1::FileRef { path: staged_path(&disk), ..file };
            let request =
                v1::CreateFileRequest { file: Some(file.clone()), source, ..Default::default() };
            progress
                .follow(&copying(&disk), &worker, worker.client.clone().create_file(request).await)
                .await?;
            staged.push(Staged { worker, file, disk });
        }
        self.change_profile(vm, ProfileChange::BeginRevert { name: name.clone() }).await?;
        for Staged { worker, file, disk } in staged.iter() {
            // A later leader may have finished this revert, and the VM may have run since.
            confirm(&self.controller).await.map_err(|status| Status::aborted(status.message()))?;
            let request = v1::ReplaceFileRequest { from: file.path.clone(), to: disk.clone() };
            let replaced = worker.client.clone().replace_file(within(CALL_TIMEOUT, request)).await;
            replaced.map_err(|status| worker.failed(&status))?;
        }
        self.change_profile(vm, ProfileChange::EndRevert { name }).await
    }

    pub async fn delete_disk_checkpoint(
        &self,
        v1::CheckpointRequest { vm, name, .. }: v1::CheckpointRequest,
    ) -> Result<v1::VmReply, Status> {
        let vm = self.find_vm(&vm)?;
        self.change_profile(&vm, ProfileChange::DeleteCheckpoint { name }).await?;
        self.vm_reply(&vm, 0)
    }
}

fn copying(disk: &str) -> String {
    format!("copying {}", Path::new(disk).file_name().unwrap_or_default().display())
}

fn done(vm: &Vm) -> v1::WorkProgress {
    v1::WorkProgress { vm_id: vm.id.to_string(), ..Default::default() }
}
