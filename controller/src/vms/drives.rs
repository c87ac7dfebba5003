//! A VM's CD drive, and the NVRAM disk that the cluster creates for it.

use std::path::PathBuf;

use bellwether_core::Vm;
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::vm::hardware::drives::{append, disk_on, has_drive_for, lacks_nvram};
use bellwether_proto::v1;
use bellwether_types::vm::{DiskBus, NVRAM_BYTES, Spec};

use super::provision::placeholder;
use crate::base::commit::require_catalog;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Scope;
use crate::storage::new_volumes::{self, Keying, NewVolumes};
use crate::storage::volumes::find_volume;

/// Adds an NVRAM disk with a placeholder for its path if the VM lacks one, and returns its position.
pub fn plan_nvram(spec: &mut Spec) -> Option<usize> {
    let place = lacks_nvram(spec).then_some(spec.disks.len())?;
    append(spec, disk_on(DiskBus::Nvram, placeholder(place)));
    Some(place)
}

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

/// Records an NVRAM volume and writes its file. Returns the path.
pub async fn write_nvram(
    controller: &Controller,
    new: &mut NewVolumes,
    vm: &Vm,
) -> Result<PathBuf, Error> {
    require_catalog(controller)?;
    let storage = {
        // Use the storage of the first managed disk, because the VM is allowed to use that storage, and the VM's
        // nodes can reach it.
        let state = controller.state();
        let mut volumes = vm.spec.disks.iter().filter_map(|disk| state.volume_at(&disk.path));
        let first = volumes.find(|volume| volume.kind == VolumeKind::Disk);
        first.map(|volume| volume.storage.clone()).unwrap_or_default()
    };
    let volume = new_volumes::volume(VolumeKind::Nvram, &vm.spec.name, &storage, "");
    let keying = Keying::new_if(vm.has_encrypted_disk());
    let target = new
        .add_with(
            "the NVRAM",
            (new_volumes::for_vm(volume, vm, NVRAM_BYTES), keying),
            Some(&vm.spec),
        )
        .await?;
    Ok(new.fill(target, ("", NVRAM_BYTES), "").await?.into())
}

/// The file of a CD; `None` for an empty drive.
pub fn cd_path(
    controller: &Controller,
    scope: &Scope,
    v1::Cdrom { path, image }: v1::Cdrom,
) -> Result<Option<PathBuf>, Error> {
    let path = match (path.is_empty(), image.is_empty()) {
        (true, true) => None,
        (false, true) => Some(path),
        (true, false) => Some(find_volume(controller, scope, VolumeKind::Image, &image)?.path),
        (false, false) => {
            return Err(Error::invalid("a CD is a file or an image; give only one"));
        }
    };
    Ok(path.map(PathBuf::from))
}
