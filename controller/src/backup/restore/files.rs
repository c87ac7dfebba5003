//! Decides which of a restored VM's files (disks, kernel, initrd and CD) can be reused, and writes the others.

use std::path::Path;

use bellwether_core::backup::Restoring;
use bellwether_core::storage::catalog::{VolumeKind, check_name};
use bellwether_core::vm::hardware::drives::{cd_in, take_cd};
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::vm::{DiskBus, DiskSpec, Spec, VmSpec};

use super::{Restore, is_instant};
use crate::backup::mover::{self, Job, Mover, Output};
use crate::backup::record::{self, INITRD, KERNEL, WITHOUT_NICS, paths};
use crate::base::agents;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::files::no_worker;
use crate::scope::Scope;
use crate::storage::new_volumes::{self, Keying, NewVolumes};
use crate::tasks::{Step, Task};
use crate::vms::lifecycle::possible_node;
use crate::vms::provision::{placeholder, volume_name};

const OWN_JOB_BYTES_MIN: u64 = 16 << 20;

/// A disk, kernel or initrd of the backup.
pub(super) struct File {
    name: String,
    kind: VolumeKind,
    /// The storage that held the file; `None` if the file was given by path.
    storage: Option<String>,
    /// The name of the file's volume at the time of the backup, if it is known.
    volume: Option<String>,
    is_writable: bool,
    is_encrypted: bool,
    /// Whether the original file is used instead of a restored copy. For that, the original must still exist, be
    /// unchanged and have no writer.
    is_reused: bool,
}

pub(super) fn files(record: &v1::BackedUpVm, spec: &Spec) -> Vec<File> {
    let mut files = Vec::new();
    for (disk, recorded) in spec.disks.iter().zip(&record.disks) {
        let kind = record::volume_kind(disk, recorded);
        files.push(File {
            name: recorded.file.clone(),
            kind,
            storage: if_set(&recorded.storage),
            volume: if_set(&recorded.name),
            is_writable: !disk.read_only,
            is_encrypted: is_encrypted(&disk.path),
            is_reused: disk.read_only && kind != VolumeKind::Seed,
        });
    }
    for (name, path) in [(KERNEL, &spec.kernel), (INITRD, &spec.initrd)] {
        if path.is_some() {
            files.push(File {
                name: name.into(),
                kind: VolumeKind::Kernel,
                storage: None,
                volume: None,
                is_writable: false,
                is_encrypted: false,
                is_reused: true,
            });
        }
    }
    files
}

/// A text of the backup's record, in which an empty one stands for none.
fn if_set(text: &str) -> Option<String> {
    if text.is_empty() { None } else { Some(text.to_owned()) }
}

/// Decides for each file whether to restore a copy, or to reuse the original file from which the backup was made.
/// Only the files named in `unchanged` can be reused.
pub(super) async fn plan_files(
    controller: &Controller,
    scope: &Scope,
    restore: &mut Restore,
    record: &v1::BackedUpVm,
    unchanged: &[String],
) -> Result<(), Error> {
    for file in &mut restore.files {
        file.is_reused &= unchanged.contains(&file.name);
    }
    confine_restore(controller, scope, restore)?;
    find_originals(controller, restore).await?;
    for (cd, is_second) in record::cds(record) {
        restore_cd(controller, scope, restore, cd, is_second).await;
    }
    Ok(())
}

/// Limits a restore to what the caller may use, because a backup can name any file, bridge or tap of a host. An
/// original file is reused in two cases: it is an image, or the caller may use host paths and VMs already read the
/// file. Other files are restored as copies.
fn confine_restore(
    controller: &Controller,
    scope: &Scope,
    restore: &mut Restore,
) -> Result<(), Error> {
    let state = controller.state();
    let Restore { request, vm, files, is_replacing, .. } = restore;
    scope.check_restore(request, &vm.profile.pool)?;
    for disk in &vm.spec.disks {
        scope.check_format(disk)?;
    }
    if !*is_replacing && let Err(refused) = scope.check_nics(&state, None, vm) {
        return Err(Error::denied(format!("{}; or {WITHOUT_NICS}", refused.message())));
    }
    for (file, path) in files.iter_mut().zip(paths(&mut vm.spec)) {
        let is_image = state.volume_at(path).is_some_and(|it| it.kind == VolumeKind::Image);
        file.is_reused &= is_image || (scope.may_use_host_paths() && is_read_by_vms(&state, path));
    }
    Ok(())
}

/// Decides which read-only files need not be restored, and finds other problems before anything is copied.
async fn find_originals(controller: &Controller, restore: &mut Restore) -> Result<(), Error> {
    // A node that does not answer says nothing about the backup, so it only interrupts a test.
    let kind = if restore.is_test { ErrorKind::Aborted } else { ErrorKind::Refused };
    let node = match possible_node(controller, &restore.vm.spec) {
        Some(node) => node,
        None if restore.is_test => return Err(Error::aborted(no_worker().message())),
        None => return Err(no_worker()),
    };
    let spec = restore.vm.spec.clone();
    restore.forget_paths();
    let mut problems = match agents::inspect_in_detail(controller, &node, &restore.vm.spec).await {
        Ok(problems) => problems,
        Err(error) => return Err(Error::new(kind, format!("{}: {}", node.name, error.message()))),
    };
    let state = controller.state();
    let asked = paths(&mut restore.vm.spec);
    for (file, path) in restore.files.iter_mut().zip(asked) {
        let before = problems.len();
        problems.retain(|problem| Path::new(&problem.path) != path.as_path());
        file.is_reused &= problems.len() == before && is_shareable(&state, &spec, path);
    }
    restore.forget_paths();
    if problems.is_empty() {
        return Ok(());
    }
    let is_about_nic = problems.iter().any(|it| it.is_about_nic);
    let mut problems = Vec::from_iter(problems.into_iter().map(|it| it.text));
    if !restore.is_replacing && is_about_nic {
        problems.push(format!("or {WITHOUT_NICS}"));
    }
    Err(Error::refused(problems.join("; ")))
}

/// Inserts the VM's recorded CD if its file still exists. A missing CD must not keep the VM from starting.
async fn restore_cd(
    controller: &Controller,
    scope: &Scope,
    restore: &mut Restore,
    recorded: &v1::BackedUpCd,
    is_second: bool,
) {
    let spec = &mut restore.vm.spec;
    let missing = {
        let state = controller.state();
        let may_use = |path: &Path| scope.may_use_host_paths() && is_read_by_vms(&state, path);
        record::insert_cd(&state, spec, recorded, may_use)
    };
    restore.notes.extend(missing);
    let Some(cd) = cd_in(spec, is_second) else {
        return;
    };
    let Some(node) = possible_node(controller, spec) else { return };
    // If the inspection itself fails, assume that the CD is still there.
    let problems = agents::inspect_in_detail(controller, &node, spec).await;
    if problems.unwrap_or_default().iter().any(|problem| Path::new(&problem.path) == cd.path) {
        take_cd(spec, is_second);
        restore.notes.push(record::missing_cd(&spec.name, recorded));
    }
}

fn is_free_disk_name(state: &State, name: &str) -> bool {
    check_name("disk", name).is_ok() && state.find_volume(VolumeKind::Disk, name).is_none()
}

/// A file that a data mover has to write.
struct FileWrite {
    target: v1::RestoreTarget,
    bytes: u64,
}

/// Records a volume for each file of the backup, and has a data mover write the file. Skips a file if the restored
/// VM reuses the original.
pub(super) async fn write_files(
    controller: &Controller,
    restore: &mut Restore,
    new: &mut NewVolumes,
    task: &Task,
) -> Result<(), Error> {
    let step = format!("restoring {}", restore.vm.spec.name);
    task.progress.step(&step);
    let resumable = task.writes_resumably().await?;
    let writes = add_volumes(controller, restore, new, resumable).await?;
    let Restore { access, backup, vm, .. } = restore;
    let node = mover::node_for(controller, &vm.spec).await?;
    let total_bytes = bytes_to_copy(&writes);
    let mut done_bytes = 0;
    for batch in batches(writes) {
        let bytes = bytes_to_copy(&batch);
        let mut names = Vec::new();
        let mut targets = Vec::new();
        for write in batch {
            names.push(write.target.name.clone());
            targets.push(write.target);
        }
        let written = format!("write {}", names.join(", "));
        if task.recall::<()>(&written).is_none() {
            let job = Job::Restore(v1::RestoreJob { backup_id: backup.id.clone(), targets });
            // Do not forward the mover's progress reports as they are: they use the name that the VM had in the
            // backup, and count only the bytes that the repository stores. Scale them to the size of the files
            // instead.
            let relay = |output| {
                if let Output::Progress(report) = output {
                    let part = (u128::from(bytes) * u128::from(report.bytes))
                        .checked_div(report.total_bytes.into());
                    task.progress.report(&step, done_bytes + part.unwrap_or(0) as u64, total_bytes);
                }
            };
            let write = || async {
                Mover::on(controller, &node, access, job.clone()).await?.drain(relay).await
            };
            task.retry_while_locked(write).await?;
            task.note(Step::new(written, &())).await?;
        }
        done_bytes += bytes;
    }
    Ok(())
}

/// The size of the files that are copied now, as opposed to on demand.
fn bytes_to_copy(writes: &[FileWrite]) -> u64 {
    let mut bytes = 0;
    for write in writes {
        if !write.target.on_demand {
            bytes += write.bytes;
        }
    }
    bytes
}

/// Divides the files among jobs. Each large file has a job of its own, so that a file which is complete need not be
/// written again after a leader change. The other files share the last job.
fn batches(writes: Vec<FileWrite>) -> Vec<Vec<FileWrite>> {
    let mut batches = Vec::new();
    let mut small = Vec::new();
    for write in writes {
        if !write.target.on_demand && write.bytes >= OWN_JOB_BYTES_MIN {
            batches.push(vec![write]);
        } else {
            small.push(write);
        }
    }
    if !small.is_empty() {
        batches.push(small);
    }
    batches
}

/// Records a volume for each file that is not reused, and puts its path into the VM's specification.
async fn add_volumes(
    controller: &Controller,
    Restore { access, request, backup, vm, files, .. }: &mut Restore,
    new: &mut NewVolumes,
    resumable: bool,
) -> Result<Vec<FileWrite>, Error> {
    // A backup may be older than the encryption of its VM.
    let ids = [Ok(vm.id), backup.vm_id.parse()];
    let is_vm_encrypted = ids.iter().flatten().any(|id| controller.state().was_last_encrypted(*id));
    let mut writes = Vec::new();
    for (index, file) in files.iter().enumerate() {
        if file.is_reused {
            continue;
        }
        let stored = backup.files.iter().find(|stored| stored.name == file.name);
        let bytes = stored.ok_or_else(|| record::unreadable("a file is missing"))?.bytes;
        let is_own = request.name.is_empty() && file.kind == VolumeKind::Disk;
        let name = match &file.volume {
            Some(old) if is_own && is_free_disk_name(&controller.state(), old) => old.clone(),
            _ => volume_name(controller, file.kind, &vm.spec.name),
        };
        let storage = match &file.storage {
            Some(old) if request.storage.is_empty() && controller.state().storage(old).is_ok() => {
                old
            }
            _ => &request.storage,
        };
        let volume =
            new_volumes::volume(file.kind, &name, storage, &format!("backup {}", backup.id));
        let keying = if file.is_encrypted || file.is_writable {
            Keying::new_if(file.is_encrypted || is_vm_encrypted)
        } else {
            Keying::Same(None)
        };
        let volume = new_volumes::for_vm(volume, vm, bytes);
        let target = new.add_with(&file.name, volume, keying, Some(&vm.spec)).await?.file;
        *paths(&mut vm.spec)[index] = target.path.clone().into();
        new.finished.insert(target.path.clone(), bytes);
        let on_demand = file.is_writable && file.kind == VolumeKind::Disk && is_instant(request);
        if on_demand {
            let mark = vm.profile.restoring.get_or_insert_with(|| Restoring {
                repository: Some(access.name.clone()),
                backup: backup.id.clone(),
                files: Default::default(),
                error: None,
            });
            mark.files.insert(target.path.clone(), file.name.clone());
        }
        let name = file.name.clone();
        let target = v1::RestoreTarget { name, file: Some(target), on_demand, resumable };
        writes.push(FileWrite { target, bytes });
    }
    Ok(writes)
}

impl Restore {
    /// In the VM's specification, replaces the path of each file that the restore will write with a placeholder, so
    /// that the VM can be checked before those files exist.
    fn forget_paths(&mut self) {
        for (index, (path, file)) in
            paths(&mut self.vm.spec).into_iter().zip(&self.files).enumerate()
        {
            if !file.is_reused {
                *path = placeholder(index);
            }
        }
    }
}

/// Whether the cluster knows the file as a kernel, an initrd or a read-only disk. The backup's own description of the
/// file is not trusted, because it passes through a data mover.
fn is_read_by_vms(state: &State, path: &Path) -> bool {
    let Some(text) = path.to_str() else { return false };
    let is_it = |source: &v1::BackupSource| {
        source.slot.is_none() && source.file.as_ref().is_some_and(|file| file.path == text)
    };
    match state.volume_at(path).map(|volume| volume.kind) {
        Some(VolumeKind::Image | VolumeKind::Kernel) => true,
        Some(
            VolumeKind::Seed
            | VolumeKind::Snapshot
            | VolumeKind::Nvram
            | VolumeKind::Upload
            | VolumeKind::Export,
        ) => false,
        Some(VolumeKind::Disk) | None => {
            let is_cd = |vm: &Vm| vm.spec.disk_on(DiskBus::Cdrom).is_some_and(|cd| cd.path == path);
            state.users_of(text).any(|vm| is_cd(vm) || record::sources(state, vm).iter().any(is_it))
        }
    }
}

/// Whether a VM with the specification `like` may use the file as a read-only disk.
fn is_shareable(state: &State, like: &Spec, path: &Path) -> bool {
    let disks = vec![DiskSpec { read_only: true, ..DiskSpec::raw(path) }];
    let spec = like.clone().map(|it| VmSpec { disks, kernel: None, initrd: None, ..it });
    state.check_disks_free(&spec).is_ok()
}
