//! A VM's CD drive, and the NVRAM disk that the cluster creates for it.

use std::path::PathBuf;

use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::vm::hardware::drives::{append, disk_on, has_drive_for, lacks_nvram};
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::vm::{DiskBus, NVRAM_BYTES, Spec};

use super::provision::placeholder;
use crate::base::commit::require_catalog;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Scope;
use crate::storage::new_volumes::{self, Content, Keying, NewVolumes};
use crate::storage::volumes::find_volume;

/// Adds an NVRAM disk with a placeholder for its path if the VM lacks one, and returns its position.
pub fn plan_nvram(spec: &mut Spec) -> Option<usize> {
    if !lacks_nvram(spec) {
        return None;
    }
    let place = spec.disks.len();
    append(spec, disk_on(DiskBus::Nvram, placeholder(place)));
    Some(place)
}

/// Fails if the VM's machine type has no drive for its first or second CD.
pub fn check_drive(spec: &Spec, is_second: bool) -> Result<(), Error> {
    if has_drive_for(spec, is_second) {
        return Ok(());
    }
    Err(Error::refused(format!(
        "VM {0} has the machine type {1}, which has no {2}CD drive; change that with `bell vm set {0} --machine pc-1`",
        spec.name,
        spec.machine_name(),
        if is_second { "second " } else { "" }
    )))
}

/// The storage of the VM's first managed disk, which the VM is allowed to use and its nodes can reach.
fn storage_of_first_disk(state: &State, vm: &Vm) -> Option<String> {
    for disk in &vm.spec.disks {
        if let Some(volume) = state.volume_at(&disk.path)
            && volume.kind == VolumeKind::Disk
        {
            return Some(volume.storage.clone());
        }
    }
    None
}

/// Records an NVRAM volume and writes its file. Returns the path.
pub async fn write_nvram(
    controller: &Controller,
    new: &mut NewVolumes,
    vm: &Vm,
) -> Result<PathBuf, Error> {
    require_catalog(controller)?;
    let storage = storage_of_first_disk(&controller.state(), vm).unwrap_or_default();
    let volume = new_volumes::volume(VolumeKind::Nvram, &vm.spec.name, &storage, "");
    let volume = new_volumes::for_vm(volume, vm, NVRAM_BYTES);
    let keying = Keying::new_if(vm.has_encrypted_disk());
    let target = new.add_with("the NVRAM", volume, keying, Some(&vm.spec)).await?;
    let path = new.fill(target, Content::Empty { bytes: NVRAM_BYTES }, "").await?;
    Ok(path.into())
}

/// The file of a CD; `None` for an empty drive.
pub fn cd_path(
    controller: &Controller,
    scope: &Scope,
    cd: v1::Cdrom,
) -> Result<Option<PathBuf>, Error> {
    if !cd.path.is_empty() && !cd.image.is_empty() {
        return Err(Error::invalid("a CD is a file or an image; give only one"));
    }
    if !cd.path.is_empty() {
        return Ok(Some(cd.path.into()));
    }
    if !cd.image.is_empty() {
        let image = find_volume(controller, scope, VolumeKind::Image, &cd.image)?;
        return Ok(Some(image.path.into()));
    }
    Ok(None)
}
