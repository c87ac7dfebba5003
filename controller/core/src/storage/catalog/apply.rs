//! Commands that change storages and volumes. See [`crate::storage::catalog`].

use std::path::{Path, PathBuf};

use bellwether_types::VmId;
use bellwether_types::size::describe;
use bellwether_types::vm::{DiskBus, Spec, VmSpec};

use super::{
    CatalogChange, DEFAULT_STORAGE, Finished, Storage, VOLUME_BYTES_MAX, Volume, VolumeKind,
    VolumeState, boot_files, check_name, is_low,
};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection, in_field};
use crate::state::{Index, Level, Place, State};

fn refuse_move(why: String) -> Result<(), Rejection> {
    Err(Rejection::conflict(format!("cannot move the default storage: {why}")))
}

impl State {
    pub(crate) fn change_catalog(&mut self, at: u64, change: CatalogChange) -> Applied {
        use CatalogChange as To;
        match change {
            To::AddStorage { name, storage } => self.add_storage(at, name, storage),
            To::RemoveStorage { name } => self.remove_storage(at, &name),
            To::SetEncryption { name, encrypt } => self.set_encryption(at, name, encrypt),
            To::NoteSpace { name, free_bytes, total_bytes } => {
                self.note_space(at, name, free_bytes, total_bytes)
            }
            To::MoveDefaultStorage { to, since_event } => self.move_default(at, to, since_event),
            To::AddVolume { path, volume } => self.add_volume(at, path, volume),
            To::FinishVolume { path, bytes } => self.finish_volume(at, path, bytes),
            To::DeleteVolume { path } => self.delete_volume(at, &path),
            To::ForgetVolume { path } => {
                let is_deleting = |it: &Volume| it.state == VolumeState::Deleting;
                if !self.catalog.volumes.get(&path).is_some_and(is_deleting) {
                    return Ok(Outcome::Unchanged);
                }
                self.catalog.volumes.remove(&path);
                self.catalog.quarantined.remove(&path);
                Ok(Outcome::Done)
            }
            To::RenameDisk { path, name } => self.rename_disk(at, &path, name),
            To::CreateNetwork { name, network } => self.create_network(at, name, network),
            To::DeleteNetwork { name } => self.delete_network(at, &name),
            To::SetGateway { name, node } => self.set_gateway(at, &name, node),
            To::AddForward { name, forward } => self.add_forward(at, &name, forward),
            To::RemoveForward { name, is_udp, port } => {
                self.remove_forward(at, &name, is_udp, port)
            }
            To::SetAddressFilter { name, is_on, exceptions } => {
                self.set_address_filter(at, &name, is_on, exceptions)
            }
            To::SetFirewall { name, rules } => self.set_network_firewall(at, &name, rules),
        }
    }

    /// Logs an event that is about no VM or node.
    pub(crate) fn done(&mut self, at: u64, text: String) -> Applied {
        self.event(at, Level::Info, EventSubject::default(), text);
        Ok(Outcome::Done)
    }

    /// Checks that a storage of this name can be added at this path.
    pub fn check_new_storage(&self, name: &str, path: &Path) -> Result<(), Rejection> {
        check_name("storage", name).map_err(in_field("name"))?;
        if self.storage(name).is_ok() {
            let text = format!("a storage named {name} already exists");
            return Err(Rejection::name_taken(text));
        }
        self.check_storage_path(path)
    }

    pub(crate) fn check_storage_path(&self, path: &Path) -> Result<(), Rejection> {
        if !path.is_absolute() || path.iter().any(|part| part == "..") {
            let text = format!("`{}` is not an absolute path without `..`", path.display());
            return Err(Rejection::invalid(text));
        }
        let nests = |other: &Storage| other.path.starts_with(path) || path.starts_with(&other.path);
        match self.storages().into_iter().find(|(_, other)| nests(other)) {
            None => Ok(()),
            Some((name, other)) => Err(Rejection::conflict(format!(
                "{} overlaps storage {name} at {}; give a separate directory",
                path.display(),
                other.path.display()
            ))),
        }
    }

    fn add_storage(&mut self, at: u64, name: String, storage: Storage) -> Applied {
        self.check_new_storage(&name, &storage.path)?;
        let text = format!("storage {name} was added at {}", storage.path.display());
        self.catalog.storages.insert(name, storage);
        self.done(at, text)
    }

    fn remove_storage(&mut self, at: u64, name: &str) -> Applied {
        let path = self.storage(name)?.path;
        if name == DEFAULT_STORAGE {
            return Err(Rejection::invalid(
                "the default storage holds the cluster's locks and cannot be removed",
            ));
        }
        let mut volumes = self.catalog.volumes.values();
        if let Some(volume) = volumes.find(|volume| volume.storage == name) {
            return Err(Rejection::conflict(format!(
                "cannot remove storage {name}: it holds the {} {}; delete its disks and images first",
                volume.kind.as_str(),
                volume.name
            )));
        }
        if let Some(replication) = self.replica_with(|file| file.storage == name) {
            return Err(Rejection::conflict(format!(
                "cannot remove storage {name}: it holds the replica of {}; disable that replication first",
                replication.name
            )));
        }
        if self.lun_at(&path).is_some() {
            self.check_unused_below(name, &path)?;
        }
        self.catalog.storages.remove(name);
        self.release_lun_at(&path);
        self.catalog.low_on_space.remove(name);
        self.catalog.encrypting.remove(name);
        self.done(at, format!("storage {name} was removed"))
    }

    /// Checks that no VM or repository has files in a storage that is about to be unmounted.
    fn check_unused_below(&self, name: &str, path: &Path) -> Result<(), Rejection> {
        let is_below = |file: &Path| file.starts_with(path);
        let vm = self.vms.values().find(|vm| vm.referenced_files().into_iter().any(is_below));
        let mut repositories = self.backups.repositories.iter();
        let user = match (vm, repositories.find(|(_, it)| is_below(it.location.path.as_ref()))) {
            (Some(vm), _) => format!("VM {}", vm.spec.name),
            (None, Some((name, _))) => format!("the backup repository {name}"),
            (None, None) => return Ok(()),
        };
        Err(Rejection::conflict(format!(
            "cannot remove storage {name}: {user} has files there, and its LUN would be unmounted; move or remove \
             that first"
        )))
    }

    fn note_space(&mut self, at: u64, name: String, free_bytes: u64, total_bytes: u64) -> Applied {
        let was_low = self.catalog.low_on_space.contains(&name);
        if self.storage(&name).is_err() || is_low(was_low, free_bytes, total_bytes) == was_low {
            return Ok(Outcome::Unchanged);
        }
        let space = format!("{} of {} free", describe(free_bytes), describe(total_bytes));
        if self.catalog.low_on_space.remove(&name) {
            return self.done(at, format!("storage {name} has enough space again: {space}"));
        }
        let text = format!(
            "storage {name} is nearly full: {space}; VMs pause when it fills, so free some space or grow it"
        );
        self.catalog.low_on_space.insert(name);
        self.event(at, Level::Warn, EventSubject::default(), text);
        Ok(Outcome::Done)
    }

    /// Checks that the default storage can move. State files contain the paths of their disks, so no VM may have a
    /// state file.
    pub fn check_default_movable(&self, to: &Path) -> Result<(), Rejection> {
        self.check_storage_path(to)?;
        // Only for a LUN or managed Ceph does the cluster know that every node sees the same directory.
        if let Some(lun) = self.lun_at(to) {
            if let Some(node) = self.compute_nodes().find(|it| !self.has_mounted(lun, it.id)) {
                return refuse_move(format!(
                    "{} is not online, or has not mounted the LUN",
                    node.name
                ));
            }
        } else if self.nodes.len() > 1 {
            if !self.is_on_ceph(to) {
                return refuse_move(
                    "the cluster has more than one node, and the directory is not on managed Ceph; for a SAN LUN, \
                     give --lun"
                        .into(),
                );
            }
            if let Some(node) = self.nodes.values().find(|it| !self.has_ceph(it.id)) {
                return refuse_move(format!(
                    "{} is not online, or has not mounted Ceph; see `bell storage ceph status`",
                    node.name
                ));
            }
        }
        self.check_default_at_rest()
    }

    /// Checks that nothing uses the default storage in a way that keeps it from moving.
    pub fn check_default_at_rest(&self) -> Result<(), Rejection> {
        if let Some(name) = self.dr.replications.values().next().map(|it| &it.name) {
            return refuse_move(format!(
                "{name} is replicated; run `bell replication disable {name}`"
            ));
        }
        let mut volumes = self.catalog.volumes.iter();
        if let Some((path, it)) = volumes.find(|(_, it)| it.state == VolumeState::Creating) {
            let kind = it.kind.as_str();
            let name = &it.name;
            return refuse_move(format!("the {kind} {name} {}", self.being_created(path)));
        }
        for vm in self.vms.values() {
            let name = &vm.spec.name;
            if vm.place != Place::Stopped || vm.task.is_some() || !vm.changes.is_empty() {
                return refuse_move(vm.not_stopped_text());
            }
            vm.check_not_restoring("move the storage of")?;
            if let Some(checkpoint) = vm.checkpoints.first() {
                return refuse_move(format!(
                    "VM {name} has a checkpoint with memory; run `bell vm checkpoint delete {name} {}`",
                    checkpoint.name
                ));
            }
        }
        Ok(())
    }

    fn move_default(&mut self, at: u64, to: PathBuf, since_event: u64) -> Applied {
        self.check_default_movable(&to)?;
        if self.next_event != since_event {
            return Err(Rejection::conflict(
                "the cluster changed while its storage was copied; try again with an empty directory",
            ));
        }
        let from = self.storage(DEFAULT_STORAGE)?.path;
        let moved =
            |path: &Path| path.strip_prefix(&from).map_or(path.into(), |rest| to.join(rest));
        let text = |path: String| moved(Path::new(&path)).display().to_string();
        let volumes = std::mem::take(&mut self.catalog.volumes).into_iter();
        self.catalog.volumes = volumes.map(|(path, volume)| (text(path), volume)).collect();
        let marks = std::mem::take(&mut self.catalog.quarantined).into_iter();
        self.catalog.quarantined = marks.map(|(path, mark)| (text(path), mark)).collect();
        for vm in self.vms.values_mut() {
            let VmSpec { kernel, initrd, disks, .. } = &mut vm.spec.base;
            let disks = disks.iter_mut().map(|disk| &mut disk.path);
            for path in disks.chain(kernel).chain(initrd) {
                *path = moved(path);
            }
            for checkpoint in &mut vm.profile.checkpoints {
                let copies = std::mem::take(&mut checkpoint.copies).into_iter();
                checkpoint.copies = copies.map(|(disk, copy)| (text(disk), text(copy))).collect();
            }
        }
        if let Some(cluster) = &mut self.cluster {
            cluster.storage.clone_from(&to);
        }
        self.index = Index::of(self);
        self.release_lun_at(&from);
        let from = from.display();
        let to = to.display();
        self.done(at, format!("the default storage was moved from {from} to {to}"))
    }

    /// Checks the name and the size of a volume that is to be added.
    pub fn check_new_volume(&self, volume: &Volume) -> Result<(), Rejection> {
        let kind = volume.kind.as_str();
        let name = &volume.name;
        check_name(kind, name).map_err(in_field("name"))?;
        check_size(volume.bytes)?;
        if !volume.kind.is_named() {
            return Ok(());
        }
        match self.find_volume(volume.kind, name) {
            Some((path, other)) if other.state == VolumeState::Creating => {
                let text =
                    format!("the {kind} {name} already exists, and {}", self.being_created(path));
                Err(Rejection::name_taken(text))
            }
            Some(_) => Err(exists(volume)),
            None => Ok(()),
        }
    }

    fn add_volume(&mut self, at: u64, path: String, mut volume: Volume) -> Applied {
        self.check_new_volume(&volume)?;
        if self.catalog.volumes.contains_key(&path) {
            return Err(exists(&volume));
        }
        if !Path::new(&path).starts_with(self.storage(&volume.storage)?.path) {
            return Err(Rejection::conflict(format!("storage {} has moved", volume.storage)));
        }
        self.check_quota(&volume.pool, volume.share())?;
        if volume.kind == VolumeKind::Export && self.version >= crate::version::CLOCK_FREE_EXPIRY {
            let last = self.catalog.volumes.values().filter_map(|it| it.export_number).max();
            volume.export_number = Some(last.unwrap_or(0).saturating_add(1));
        }
        self.put_volume(path, Volume { state: VolumeState::Creating, created_at: at, ..volume });
        Ok(Outcome::Done)
    }

    fn finish_volume(&mut self, at: u64, path: String, bytes: u64) -> Applied {
        let is_new =
            self.catalog.volumes.get(&path).is_some_and(|it| it.state != VolumeState::Ready);
        let finished = Finished::from([(path.clone(), bytes)]);
        self.check_unfinished(&finished)?;
        self.finish_volumes(&finished);
        let Some(volume) = self.catalog.volumes.get(&path) else { return Ok(Outcome::Unchanged) };
        let done = if is_new { "created" } else { "resized" };
        let kind = volume.kind.as_str();
        let name = &volume.name;
        let pool = volume.pool.clone();
        self.done_in(at, &pool, format!("{kind} {name} was {done}: {}", describe(bytes)))
    }

    /// Refuses to mark volumes as complete if their sizes exceed a quota, or if they were deleted while their files
    /// were being written. Such a deletion can happen after a change of leader.
    pub(crate) fn check_unfinished(&self, volumes: &Finished) -> Result<(), Rejection> {
        let is_live = |it: &Volume| it.state != VolumeState::Deleting;
        match volumes.keys().find(|path| !self.catalog.volumes.get(*path).is_some_and(is_live)) {
            None => self.check_sizes_quota(volumes),
            Some(path) => Err(Rejection::conflict(format!(
                "{path} was deleted before it was complete; try again"
            ))),
        }
    }

    pub(crate) fn finish_volumes(&mut self, volumes: &Finished) {
        for (path, bytes) in volumes {
            self.edit_volume(path, |volume| {
                if volume.state == VolumeState::Ready && *bytes < volume.bytes {
                    volume.peak_bytes = volume.peak_bytes.max(volume.bytes);
                }
                volume.state = VolumeState::Ready;
                volume.bytes = *bytes;
            });
        }
    }

    pub(super) fn delete_volume(&mut self, at: u64, path: &str) -> Applied {
        let is_live = |it: &&Volume| it.state != VolumeState::Deleting;
        let Some(volume) = self.catalog.volumes.get(path).filter(is_live).cloned() else {
            return Ok(Outcome::Unchanged);
        };
        let kind = volume.kind.as_str();
        let name = &volume.name;
        if let Some(vm) = self.users_of(path).next() {
            return Err(Rejection::conflict(format!(
                "cannot delete {kind} {name}: VM {0} or one of its checkpoints uses it; see `bell vm show {0}`",
                vm.spec.name
            )));
        }
        if let Some(disk) = self.unfed_disk_of(path) {
            return Err(Rejection::conflict(format!(
                "cannot delete {kind} {name}: the incomplete disk {disk} needs it; start a VM with that disk, or delete it"
            )));
        }
        if self.is_being_moved(path) {
            return Err(Rejection::conflict(format!(
                "cannot delete {kind} {name}: a disk move uses it; wait for that, or cancel it (see `bell task list`)"
            )));
        }
        if let Some(replication) = self.replica_with(|file| file.path == path) {
            return Err(Rejection::conflict(format!(
                "cannot delete {kind} {name}: it is part of the replica of {}; disable that replication first",
                replication.name
            )));
        }
        self.edit_volume(path, |it| it.state = VolumeState::Deleting);
        if volume.kind.is_named() && volume.state == VolumeState::Ready {
            self.done_in(at, &volume.pool, format!("{kind} {name} was deleted"))
        } else {
            Ok(Outcome::Done)
        }
    }

    /// Deletes each volume in `paths` that no VM refers to any more.
    pub(crate) fn delete_unused(&mut self, paths: Vec<String>) {
        for path in paths {
            if self.users_of(&path).next().is_none() {
                self.edit_volume(&path, |it| it.state = VolumeState::Deleting);
            }
        }
    }

    /// The volumes that are useless without this VM: its seeds, snapshots, kernels and NVRAM, and disks whose restore
    /// is unfinished.
    pub(crate) fn dependent_volumes(&self, id: VmId) -> Vec<String> {
        if self.catalog.volumes.is_empty() {
            return Vec::new();
        }
        let Some(vm) = self.vms.get(&id) else { return Vec::new() };
        let is_dependent =
            |path: &&Path| self.volume_at(path).is_some_and(|it| !it.kind.is_named());
        vm.referenced_files()
            .into_iter()
            .filter(is_dependent)
            .map(|it| it.display().to_string())
            .chain(vm.profile.restoring.iter().flat_map(|it| it.files.keys().cloned()))
            .collect()
    }

    /// A VM can use only complete volumes, and must not write to images or snapshots.
    pub(crate) fn check_volumes_usable(&self, spec: &Spec) -> Result<(), Rejection> {
        let nvram = spec.disk_on(DiskBus::Nvram).map(|disk| disk.path.as_path());
        let disks = spec.disks.iter().map(|disk| (disk.path.as_path(), disk.read_only));
        for (path, read_only) in disks.chain(boot_files(spec).map(|path| (path, true))) {
            let Some(volume) = self.volume_at(path) else { continue };
            let why: &str = match (volume.state, volume.kind) {
                (VolumeState::Creating, _) => &self.being_created(&path.to_string_lossy()),
                (VolumeState::Deleting, _) => "was deleted",
                (_, VolumeKind::Disk) => continue,
                (_, VolumeKind::Nvram) if nvram == Some(path) => continue,
                (_, VolumeKind::Nvram) => "can be attached only with bus=nvram",
                _ if read_only => continue,
                _ => "cannot be written; add the option readonly, or copy it with image=NAME",
            };
            let vm = &spec.name;
            let kind = volume.kind.as_str();
            let name = &volume.name;
            return Err(Rejection::conflict(format!("VM {vm}: the {kind} {name} {why}")));
        }
        Ok(())
    }
}

/// Checks the size of a volume; 0 stands for one that is not known yet.
pub fn check_size(bytes: u64) -> Result<(), Rejection> {
    if bytes <= VOLUME_BYTES_MAX && bytes.is_multiple_of(512) {
        Ok(())
    } else {
        Err(Rejection::invalid(format!(
            "a size of {bytes} bytes is invalid; give a multiple of 512 bytes, at most 64 TiB"
        )))
    }
}

fn exists(volume: &Volume) -> Rejection {
    let text =
        format!("the {} {} already exists; choose another name", volume.kind.as_str(), volume.name);
    Rejection::name_taken(text)
}
