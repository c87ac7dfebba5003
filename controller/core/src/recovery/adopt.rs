//! Adds to the state what a recovery has found on the storages: volumes, checkpoints, and disks that still lack blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bellwether_types::vm::DiskBus;
use bellwether_types::{TaskId, VmId};

use super::contents::{FileName, found_volume, in_words, task_of_copy};
use crate::apply::EventSubject;
use crate::backup::Restoring;
use crate::command::{Outcome, Rejection};
use crate::state::{Desired, Index, Level, Place, State, Vm};
use crate::storage::catalog::{
    DEFAULT_STORAGE, NAME_LEN_MAX, Volume, VolumeKind, VolumeState, check_name,
};
use crate::vm::hardware::drives::is_hard_disk;
use crate::vm::profile::DiskCheckpoint;

/// How the storages differ from the state. Applying it twice changes no more than applying it once.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Adoption {
    /// The files that are not volumes yet, by path.
    pub volumes: BTreeMap<String, Volume>,
    /// The volumes whose files are gone.
    pub missing: BTreeSet<String>,
    /// The incomplete disks that the state takes for complete, by path.
    pub unfed: BTreeMap<String, Fill>,
    /// The copies that belong to none of their VM's checkpoints.
    pub copies: Vec<FoundCopy>,
    /// For the event log: what cannot be adopted.
    pub notes: Vec<String>,
    /// The adopted VMs that exist only for a test. Their tasks are gone, so the leader deletes them.
    pub test_vms: Vec<FoundTestVm>,
    /// The files of the replicas that the state does not know. They may be between two recovery points.
    pub replica_files: BTreeSet<String>,
    /// The disks that may belong to a replica whose record is unreadable.
    pub doubtful_disks: BTreeSet<String>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct FoundTestVm {
    pub vm: VmId,
    /// See [`Profile::test_task`](crate::vm::profile::Profile::test_task).
    pub task_suffix: String,
}

/// Where the missing blocks of an incomplete disk come from. See [`Restoring`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fill {
    /// The ID of the repository, whose name may have changed; `None` for an image.
    pub repository_id: Option<String>,
    pub backup: String,
    pub file: String,
}

/// A checkpoint's copy of one disk.
#[derive(Clone, PartialEq, Debug)]
pub struct FoundCopy {
    pub vm: VmId,
    /// The part of the file name that all files of one checkpoint share.
    pub checkpoint: String,
    pub path: String,
    /// The paths that its disk has had, the oldest first. Empty if they are unknown.
    pub disks: Vec<String>,
    /// The slot of its disk, if nothing else tells which disk it is.
    pub slot: Option<u32>,
    pub bytes: u64,
    /// When the checkpoint was taken, by the storage's clock. 0 for an invalid thin copy, whose file is gone.
    pub at: u64,
    /// See [`DiskCheckpoint::may_be_unfinished`].
    pub may_be_unfinished: bool,
}

impl FoundCopy {
    /// Whether it is the NVRAM's copy in a stopped VM's thin checkpoint. No other copy is among the volumes.
    fn is_nvram_snapshot(&self) -> bool {
        FileName::of(&self.path).is_some()
    }
}

impl State {
    /// Stops counting these disks as incomplete.
    ///
    /// This must precede any other correction of their VMs, because an incomplete disk that leaves its VM is deleted.
    pub(super) fn end_fills(&mut self, at: u64, disks: &BTreeSet<String>) {
        self.recovery.unfed.retain(|path, _| !disks.contains(path));
        let mut ended = Vec::new();
        for vm in self.vms.values_mut() {
            let Some(mark) = &mut vm.profile.restoring else { continue };
            mark.files.retain(|path, _| !disks.contains(path));
            if mark.files.is_empty() {
                ended.push((vm.id, format!("recovery: VM {} was {}", vm.spec.name, mark.origin())));
                vm.profile.restoring = None;
            }
        }
        self.index = Index::of(self);
        for (id, text) in ended {
            self.event(at, Level::Info, EventSubject::vm(id), text);
        }
    }

    pub(super) fn adopt(&mut self, at: u64, adoption: Adoption) {
        let Adoption {
            mut volumes,
            missing,
            unfed,
            copies,
            notes,
            test_vms,
            mut replica_files,
            doubtful_disks,
        } = adoption;
        self.forget_missing_checkpoints(at, &missing);
        self.forget_missing(at, &missing);
        let set_aside = self.set_doubtful_disks_aside(at, doubtful_disks);
        volumes.retain(|path, _| !set_aside.contains(path));
        // A replica's record can lag behind a switchover to this site. A VM that runs on a file owns it.
        replica_files
            .retain(|path| !self.users_of(path).any(|vm| matches!(vm.place, Place::Runner(_))));
        volumes.retain(|path, _| !replica_files.contains(path));
        self.set_replica_files_aside(at, &replica_files);
        let mut checkpoints: BTreeMap<(VmId, String), Vec<FoundCopy>> = BTreeMap::new();
        for copy in copies {
            let nvram = self.vms.get(&copy.vm).and_then(|vm| vm.spec.disk_on(DiskBus::Nvram));
            let reverts_nothing = copy.is_nvram_snapshot() && nvram.is_none();
            if !self.catalog.volumes.contains_key(&copy.path) && !reverts_nothing {
                volumes.remove(&copy.path);
                checkpoints.entry((copy.vm, copy.checkpoint.clone())).or_default().push(copy);
            }
        }
        self.adopt_found_volumes(at, volumes);
        for ((vm, checkpoint), copies) in checkpoints {
            self.change_and_settle(at, Some(vm), |state| {
                state.adopt_checkpoint(at, vm, &checkpoint, &copies);
                Ok(Outcome::Done)
            });
        }
        for FoundTestVm { vm, task_suffix } in test_vms {
            self.change_and_settle(at, Some(vm), |state| {
                state.vms.entry(vm).and_modify(|vm| vm.profile.test_task = Some(task_suffix));
                Ok(Outcome::Done)
            });
        }
        self.recovery.unfed.extend(unfed);
        self.resume_fills(at);
        self.report_unfed(at);
        for note in notes {
            self.event(at, Level::Warn, EventSubject::default(), format!("recovery: {note}"));
        }
    }

    /// Forgets the checkpoints without memory that have no file left. One that lacks a file for an unfinished revert
    /// stays as lost: the file may have vanished in mid-revert, or another revert may have replaced this one.
    fn forget_missing_checkpoints(&mut self, at: u64, missing: &BTreeSet<String>) {
        let mut gone = Vec::new();
        let mut lost = Vec::new();
        for vm in self.vms.values() {
            for DiskCheckpoint { name, copies, .. } in &vm.profile.checkpoints {
                let is_gone =
                    !copies.is_empty() && copies.values().all(|path| missing.contains(path));
                let lacks_file = copies.values().any(|path| missing.contains(path));
                if lacks_file && vm.profile.reverting.as_ref() == Some(name) {
                    lost.push((vm.id, name.clone()));
                } else if is_gone {
                    gone.push((vm.id, vm.spec.name.clone(), name.clone()));
                }
            }
        }
        for (id, name) in lost {
            self.mark_checkpoint_lost(at, id, &name);
        }
        for (id, vm_name, name) in gone {
            self.change_and_settle(at, Some(id), |state| {
                if let Some(vm) = state.vms.get_mut(&id) {
                    vm.profile.checkpoints.retain(|it| it.name != name);
                }
                Ok(Outcome::Done)
            });
            let text = format!(
                "recovery: checkpoint {name} of VM {vm_name} is forgotten, because its files are gone"
            );
            self.event(at, Level::Warn, EventSubject::vm(id), text);
        }
    }

    /// Leaves the VM unable to start until an operator decides. See [`DiskCheckpoint::is_lost`].
    fn mark_checkpoint_lost(&mut self, at: u64, id: VmId, name: &str) {
        self.change_and_settle(at, Some(id), |state| {
            if let Some(vm) = state.vms.get_mut(&id)
                && let Some(lost) = vm.profile.checkpoints.iter_mut().find(|it| it.name == name)
            {
                lost.copies.clear();
                lost.may_be_unfinished = true;
            }
            Ok(Outcome::Done)
        });
        self.report_unfinished_revert(at, id);
    }

    pub(super) fn report_unfinished_revert(&mut self, at: u64, id: VmId) {
        if let Some(Err(refusal)) = self.vms.get(&id).map(Vm::check_not_reverting) {
            let text = format!("recovery: {}", refusal.text);
            self.event(at, Level::Error, EventSubject::vm(id), text);
        }
    }

    /// Forgets the volumes without a file. One that is still in use stays, so that its user's errors can name it.
    fn forget_missing(&mut self, at: u64, missing: &BTreeSet<String>) {
        let mut forgotten = BTreeSet::new();
        for path in missing {
            let is_used = self.users_of(path).next().is_some()
                || self.is_being_moved(path)
                || self.replica_with(|file| file.path == *path).is_some();
            if is_used {
                continue;
            }
            let Some(volume) = self.forget_volume_at(path) else { continue };
            if volume.kind.is_named() {
                forgotten.insert(format!("{} {}", volume.kind.as_str(), volume.name));
            }
        }
        if !forgotten.is_empty() {
            let list = in_words(&forgotten);
            let text = format!("recovery: these were deleted since the recorded state: {list}");
            self.event(at, Level::Warn, EventSubject::default(), text);
        }
    }

    /// Keeps the files of unknown replicas from passing as usable disks, and halts the VMs that would start from them.
    fn set_replica_files_aside(&mut self, at: u64, paths: &BTreeSet<String>) {
        let mut used = BTreeSet::new();
        let mut unused = BTreeSet::new();
        for path in paths {
            let users = Vec::from_iter(self.users_of(path).map(|vm| vm.id));
            if users.is_empty() {
                unused.insert(path.clone());
                self.forget_volume_at(path);
            } else {
                used.insert(path.clone());
                self.recovery.replica_disks.insert(path.clone());
            }
            for id in users {
                self.change_and_settle(at, Some(id), |state| {
                    state.vms.entry(id).and_modify(|vm| halt_on_replica(vm, path));
                    Ok(Outcome::Done)
                });
            }
        }
        if !unused.is_empty() {
            let text = format!(
                "recovery: these files are left from replicas that were not recorded, and may be inconsistent. No VM \
                 or replica here uses them; if their VMs run on other disks, at either site, delete the files from \
                 the storage: {}",
                in_words(&unused)
            );
            self.event(at, Level::Warn, EventSubject::default(), text);
        }
        if !used.is_empty() {
            let text = format!(
                "recovery: these files belong to replicas that were not recorded, may be inconsistent, and are left \
                 alone; replicate their VMs again from the other site: {}",
                in_words(&used)
            );
            self.event(at, Level::Error, EventSubject::default(), text);
        }
    }

    /// Refuses to start a VM from a replica, because the other site may be running it.
    pub(crate) fn check_no_replica_disk(&self, vm: &Vm) -> Result<(), Rejection> {
        match self.recovery.replica_disks.iter().find(|path| has_hard_disk(vm, path)) {
            Some(path) => Err(Rejection::conflict(replica_refusal(vm, path))),
            None => Ok(()),
        }
    }

    /// Lifts that refusal for a disk that an operator has removed, or on which a returning node runs the VM.
    pub(crate) fn forget_released_replica_disks(&mut self) {
        let mut disks = std::mem::take(&mut self.recovery.replica_disks);
        disks.retain(|path| {
            self.users_of(path).any(|vm| has_hard_disk(vm, path) && vm.place.runner().is_none())
        });
        self.recovery.replica_disks = disks;
    }

    /// Removes a volume from the catalog, and leaves its file alone.
    pub(super) fn forget_volume_at(&mut self, path: &str) -> Option<Volume> {
        // This releases the volume's share of its pool's quota.
        self.edit_volume(path, |volume| volume.state = VolumeState::Deleting);
        self.catalog.quarantined.remove(path);
        self.catalog.volumes.remove(path)
    }

    fn adopt_found_volumes(&mut self, at: u64, volumes: BTreeMap<String, Volume>) {
        let mut volumes = Vec::from_iter(volumes);
        volumes.retain(|(path, _)| !self.catalog.volumes.contains_key(path));
        // Of two disks with one name, that which a VM uses keeps it.
        volumes.sort_by_key(|(path, _)| self.users_of(path).next().is_none());
        let mut adopted = BTreeSet::new();
        let mut users = BTreeSet::new();
        for (path, mut volume) in volumes {
            let used_by = Vec::from_iter(self.users_of(&path).map(|vm| vm.id));
            if used_by.is_empty() && !volume.kind.is_named() {
                // Only as a disk can an operator see it, attach it and delete it.
                volume.source = format!("{} {}", volume.kind.as_str(), volume.source);
                volume.kind = VolumeKind::Disk;
            } else if used_by.is_empty() && self.is_being_moved(&path) {
                volume.source = format!("unfinished disk move {}", volume.source);
            }
            if volume.kind.is_named() {
                volume.name = self.free_volume_name(&path, &volume);
                adopted.insert(format!("{} {}", volume.kind.as_str(), volume.name));
            }
            users.extend(used_by);
            self.put_volume(path, Volume { created_at: at, ..volume });
        }
        // This moves the volumes into the pools of their VMs.
        for vm in users {
            self.change_and_settle(at, Some(vm), |_| Ok(Outcome::Done));
        }
        if !adopted.is_empty() {
            let list = in_words(&adopted);
            let text = format!("recovery: these were not recorded, and are adopted: {list}");
            self.event(at, Level::Warn, EventSubject::default(), text);
        }
    }

    fn free_volume_name(&self, path: &str, volume: &Volume) -> String {
        let is_valid = check_name(volume.kind.as_str(), &volume.name).is_ok();
        if is_valid && self.find_volume(volume.kind, &volume.name).is_none() {
            return volume.name.clone();
        }
        let random = FileName::of(path).map_or("", |name| name.random);
        let stem = if is_valid { volume.name.as_str() } else { "recovered" };
        let stem: String = stem.chars().take(NAME_LEN_MAX - 1 - random.len()).collect();
        format!("{stem}-{random}")
    }

    /// Adopts a checkpoint without its memory, which cannot be resumed without the record that was lost.
    fn adopt_checkpoint(&mut self, at: u64, id: VmId, checkpoint: &str, copies: &[FoundCopy]) {
        let Some(vm) = self.vms.get(&id) else { return };
        let mut name = format!("recovered-{checkpoint}");
        while vm.checkpoint_names().any(|it| it == name) {
            name.push('_');
        }
        let vm_name = vm.spec.name.clone();
        let ext = &vm.spec.ext;
        let adopted = DiskCheckpoint {
            name: name.clone(),
            at: copies.iter().map(|it| it.at).filter(|taken| *taken > 0).min().unwrap_or(at),
            by: "recovery".into(),
            copies: copies.iter().map(|it| (disk_of(vm, it), it.path.clone())).collect(),
            secure_firmware: if ext.keeps_firmware { Some(ext.secure_boot) } else { None },
            is_adopted: true,
            may_be_unfinished: copies.iter().any(|it| it.may_be_unfinished),
        };
        let use_of_it = if adopted.may_be_unfinished {
            "but may be unfinished, so it can only be deleted".to_owned()
        } else {
            let disks = in_words(&adopted.copies.keys().cloned().collect());
            format!("and reverts these disks: {disks}{}", self.nvram_warning(vm, &adopted))
        };
        let storages = self.storages();
        for copy in copies {
            // Only an NVRAM's copy can be on another storage than the default one.
            let root = Path::new(&copy.path).parent().and_then(Path::parent);
            let storage = storages.iter().find(|(_, it)| Some(it.path.as_path()) == root);
            let storage = storage.map_or(DEFAULT_STORAGE, |(name, _)| name.as_str());
            let volume = found_volume(VolumeKind::Snapshot, &vm_name, storage, copy.bytes);
            self.put_volume(copy.path.clone(), Volume { created_at: at, ..volume });
            // From now on the checkpoint protects these files, until it is deleted.
            if let Some(task) = task_of_copy(&copy.path) {
                self.recovery.kept_checkpoints.remove(&(id, TaskId(task)));
            }
        }
        if let Some(vm) = self.vms.get_mut(&id) {
            vm.profile.checkpoints.push(adopted);
        }
        let text = format!(
            "recovery: VM {vm_name} has a checkpoint that was not recorded. It is adopted as {name}, without memory, \
             {use_of_it}"
        );
        self.event(at, Level::Warn, EventSubject::vm(id), text);
    }

    /// The end of an event's text for an adopted checkpoint that cannot revert the VM's NVRAM. Otherwise it is empty.
    pub(crate) fn nvram_warning(&self, vm: &Vm, checkpoint: &DiskCheckpoint) -> &'static str {
        let Some(nvram) = vm.spec.disk_on(DiskBus::Nvram) else { return "" };
        let has_copy = checkpoint.copies.keys().map(Path::new).any(|disk| {
            disk == nvram.path.as_path()
                || self.volume_at(disk).is_some_and(|it| it.kind == VolumeKind::Nvram)
        });
        if has_copy || !checkpoint.is_adopted {
            return "";
        }
        ". The recovery found no copy of the NVRAM, so the UEFI variables and the TPM state are not reverted"
    }

    /// Continues to fill each incomplete disk that has both a VM and its source. Either can appear later: with a node
    /// that was away, or by an operator's request.
    pub(crate) fn resume_fills(&mut self, at: u64) {
        for (path, fill) in self.recovery.unfed.clone() {
            if self.catalog.volumes.get(&path).is_none_or(|it| it.state != VolumeState::Ready) {
                self.recovery.unfed.remove(&path);
                continue;
            }
            let Some(vm) = self.marked_user(&path, &fill) else { continue };
            let id = vm.id;
            let origin = vm.profile.restoring.as_ref().map(Restoring::origin);
            let text = format!(
                "recovery: disk {path} of VM {} is incomplete, and continues to be {}",
                vm.spec.name,
                origin.unwrap_or_default()
            );
            self.recovery.unfed.remove(&path);
            self.change_and_settle(at, Some(id), |state| {
                state.vms.insert(id, vm);
                state.event(at, Level::Warn, EventSubject::vm(id), text);
                Ok(Outcome::Done)
            });
        }
    }

    /// The VM of an incomplete disk, with that disk added to its restore. `None` if the restore cannot run now.
    fn marked_user(&self, path: &str, fill: &Fill) -> Option<Vm> {
        let has_disk = |vm: &&Vm| vm.spec.disks.iter().any(|it| it.path == Path::new(path));
        let mut vm = self.users_of(path).find(has_disk)?.clone();
        let repository = match &fill.repository_id {
            Some(id) => {
                let (name, _) = self.backups.repositories.iter().find(|(_, it)| it.id == *id)?;
                Some(name.clone())
            }
            None => None,
        };
        let mark = vm.profile.restoring.get_or_insert_with(|| Restoring {
            repository: repository.clone(),
            backup: fill.backup.clone(),
            files: BTreeMap::new(),
            error: None,
        });
        if mark.repository != repository || mark.backup != fill.backup {
            return None;
        }
        mark.files.insert(path.to_owned(), fill.file.clone());
        self.check_restoring(&vm).ok()?;
        Some(vm)
    }

    fn report_unfed(&mut self, at: u64) {
        for (path, fill) in self.recovery.unfed.clone() {
            let source = match &fill.repository_id {
                Some(id) => format!("backup {} in the repository with the ID {id}", fill.backup),
                None => format!("the image {}", fill.file),
            };
            let text = format!(
                "recovery: disk {path} is incomplete; it is filled once it has a running VM, and the cluster has {source}"
            );
            self.event(at, Level::Error, EventSubject::default(), text);
        }
    }

    /// An incomplete disk that is waiting to be filled from this image.
    pub(crate) fn unfed_disk_of(&self, image: &str) -> Option<&String> {
        let mut unfed = self.recovery.unfed.iter();
        unfed.find(|(_, it)| it.repository_id.is_none() && it.file == image).map(|(path, _)| path)
    }
}

fn has_hard_disk(vm: &Vm, path: &str) -> bool {
    vm.spec.disks.iter().any(|disk| disk.path == Path::new(path) && is_hard_disk(disk))
}

fn replica_refusal(vm: &Vm, path: &str) -> String {
    format!(
        "VM {0} has moved to another site, and its disk {path} has become a replica that may be inconsistent; run the \
         VM there or restore a backup, and only if both are lost, run `bell vm disk remove {0} {path}` and add the disk \
         again",
        vm.spec.name
    )
}

/// Halts a VM that has moved to another site since the recorded state.
fn halt_on_replica(vm: &mut Vm, path: &str) {
    vm.halted = Some(replica_refusal(vm, path));
    if vm.place == Place::Stopped {
        vm.desired = Desired::Stopped;
    }
}

/// The path of the disk that a copy reverts. If the VM no longer has that disk, a revert is refused.
fn disk_of(vm: &Vm, copy: &FoundCopy) -> String {
    if copy.is_nvram_snapshot()
        && let Some(nvram) = vm.spec.disk_on(DiskBus::Nvram)
    {
        return nvram.path.display().to_string();
    }
    for path in &copy.disks {
        if vm.spec.disks.iter().any(|disk| disk.path == Path::new(path)) {
            return path.clone();
        }
    }
    for (index, disk) in vm.spec.disks.iter().enumerate() {
        if copy.slot.is_some_and(|slot| slot as usize == disk.slot_at(index)) && !disk.read_only {
            return disk.path.display().to_string();
        }
    }
    copy.disks.last().unwrap_or(&copy.path).clone()
}
