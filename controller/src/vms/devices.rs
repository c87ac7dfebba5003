//! RPCs that change a VM's devices at run time: NIC link state, disk size and replaced disk files.

use std::path::Path;

use bellwether_core::command::Change;
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::{Outcome, Place, Vm};
use bellwether_proto::v1;
use bellwether_types::LinkState;
use bellwether_types::vm::{DiskBus, LARGE_SECTOR_BYTES};

use super::lifecycle::possible_node;
use crate::base::agents;
use crate::base::agents::{outcome_unknown, why};
use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Requester;
use crate::scope::lookup::find_vm;
use crate::storage::volumes::{find_volume, grow, grow_file, grow_stopped, volume_to_change};
use crate::vms::lifecycle::vm_by_name;
use crate::vms::sharing::check_disk_unshared;

/// Sets a NIC's link state. The new state is committed before the VMM is told. So if this leader dies in between,
/// repeating the request completes the change.
pub async fn set_link(
    controller: &Controller,
    requester: &Requester,
    request: v1::SetLinkRequest,
) -> Result<v1::VmReply, Error> {
    let v1::SetLinkRequest { vm, mac, up } = request;
    let mac = crate::network::service::address(&mac)?;
    let id = find_vm(controller, &requester.scope, &vm)?.id;
    let link = |up| if up { LinkState::Up } else { LinkState::Down };
    let change = |up| Change::SetLink { vm: id, mac, link: link(up) };
    let committed = commit(controller, change(up)).await?;
    let now = find_vm(controller, &requester.scope, &id.to_string())?;
    if let Err(error) = adjust(controller, &now, None).await {
        // Undo the committed link state only if the command to the VMM certainly failed.
        if committed == Outcome::Done && !agents::is_unknown(error.kind()) {
            commit(controller, change(!up)).await?;
        }
        return Err(error);
    }
    vm_by_name(controller, &requester.scope, &id.to_string())
}

pub async fn resize_disk(
    controller: &Controller,
    requester: &Requester,
    request: v1::ResizeDiskRequest,
) -> Result<v1::VmReply, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let mut disk = request.disk.ok_or_else(|| Error::invalid("`disk` is missing"))?;
    // Use the path exactly as the VM's specification spells it. Volumes, and so their quotas, are looked up by
    // exact text, whereas two `Path` values are equal even if they differ in details such as doubled slashes.
    if controller.state().volume_at(Path::new(&disk.path)).is_none() {
        let known = vm.spec.disks.iter().find(|known| known.path == Path::new(&disk.path));
        disk.path = known.map_or(disk.path, |known| known.path.display().to_string());
    }
    requester.scope.check_resize(&controller.state(), &vm, Path::new(&disk.path))?;
    if vm.spec.disk_on(DiskBus::Nvram).is_some_and(|it| it.path == Path::new(&disk.path)) {
        return Err(Error::refused(format!(
            "{} is the NVRAM disk of VM {}, which has a fixed size",
            disk.path, vm.spec.name
        )));
    }
    if vm.spec.has_large_sectors(Path::new(&disk.path))
        && !disk.bytes.is_multiple_of(LARGE_SECTOR_BYTES)
    {
        return Err(Error::invalid(format!(
            "{} has sectors of {LARGE_SECTOR_BYTES} bytes; give a multiple of that",
            disk.path
        )));
    }
    vm.check_not_restoring("resize a disk of").map_err(refusal)?;
    let task = controller.state().blocking_task(&vm);
    match (&vm.place, task) {
        // Refuse while a task is running. A migration's destination may already have opened the disk, and after a
        // resize it would have a different size than the guest sees.
        (Place::Runner(_), Some(task)) => {
            return Err(refusal(controller.state().busy(&vm.spec.name, task)));
        }
        (Place::Runner(_), None) => {
            grow(controller, &disk, adjust(controller, &vm, Some(disk.clone()))).await?
        }
        _ => grow(controller, &disk, grow_stopped(controller, &vm, &disk)).await?,
    }
    vm_by_name(controller, &requester.scope, &vm.id.to_string())
}

/// Accepts a replaced disk file: a running VM switches to the file that is now at the disk's path, and a saved VM
/// may resume on it.
pub async fn accept_disk(
    controller: &Controller,
    requester: &Requester,
    request: v1::AcceptDiskRequest,
) -> Result<v1::VmReply, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let (name, path) = (&vm.spec.name, request.path);
    if !vm.spec.disks.iter().any(|disk| disk.path == Path::new(&path)) {
        return Err(Error::not_found(format!(
            "VM {name} has no disk {path}; `bell vm show {name}` shows its disks"
        )));
    }
    check_disk_unshared(controller, &vm, Path::new(&path)).await?;
    let task = controller.state().blocking_task(&vm);
    let accepted = match (&vm.place, task) {
        // A saved VM can accept a replaced disk file even while a task is waiting to restore the VM. That task's
        // next attempt uses the accepted file.
        (Place::Sealed { file, .. }, _) => {
            let no_node = || Error::refused("no node that may run the VM is online");
            let node = possible_node(controller, &vm.spec).ok_or_else(no_node)?;
            agents::accept_saved_disk(controller, &node, file, path).await
        }
        (_, Some(task)) => return Err(refusal(controller.state().busy(name, task))),
        (Place::Runner(_), None) => agents::reopen_disk(controller, &vm, path).await,
        // A VM that is neither running nor saved need not accept the replaced file, because a booting guest uses
        // whichever file is at the path.
        (Place::Stopped | Place::Revoked(_), None) => Ok(()),
    };
    accepted.map_err(|error| {
        if agents::is_unknown(error.kind()) {
            outcome_unknown(&format!("accept a disk of VM {name}"), &error)
        } else {
            Error::refused(why(&error))
        }
    })?;
    vm_by_name(controller, &requester.scope, &vm.id.to_string())
}

/// Tells the VM's VMM to set each NIC's link as the specification says, and to resize `disk` if it is given. Does
/// nothing if the VM is not running.
async fn adjust(controller: &Controller, vm: &Vm, disk: Option<v1::DiskSize>) -> Result<(), Error> {
    if !matches!(vm.place, Place::Runner(_)) {
        return Ok(());
    }
    let adjusted = agents::adjust(controller, vm, disk).await;
    adjusted.map_err(|status| {
        if agents::is_unknown(status.kind()) {
            outcome_unknown(&format!("change VM {}", vm.spec.name), &status)
        } else {
            status
        }
    })
}

pub async fn resize_volume(
    controller: &Controller,
    requester: &Requester,
    v1::ResizeVolumeRequest { name, bytes }: v1::ResizeVolumeRequest,
) -> Result<v1::Volume, Error> {
    let path = volume_to_change(controller, &requester.scope, VolumeKind::Disk, &name)?;
    let has_it = |vm: &&Vm| vm.spec.disks.iter().any(|disk| disk.path == Path::new(&path));
    let user = controller.state().users_of(&path).find(has_it).map(|vm| vm.id.to_string());
    let disk = v1::DiskSize { path, bytes };
    match user {
        Some(vm) => drop(
            resize_disk(controller, requester, v1::ResizeDiskRequest { vm, disk: Some(disk) })
                .await?,
        ),
        None => grow(controller, &disk, grow_file(controller, &disk, None)).await?,
    }
    find_volume(controller, &requester.scope, VolumeKind::Disk, &name)
}
