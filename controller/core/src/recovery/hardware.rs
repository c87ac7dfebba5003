//! Reconstructs a VM's hardware from its agent's record, or from the disk moves recorded on the storage.

use std::path::Path;

use bellwether_types::vm::Firmware;
use bellwether_types::vm::{Spec, VmSpec};

use super::survey::{Incarnation, Moved};
use crate::state::{Runner, Vm};
use crate::storage::disk_move::{DiskMove, MoveVerb};
use crate::vm::hardware::has_devices_of;

/// The VM's unfinished disk move, if any. The runner may be waiting to be told whether to switch to the copy. The
/// returned move has `keep_source` set, so the original disk file is not deleted.
pub(super) fn open_move(vm: &Vm, vmm: Option<(&Runner, &Incarnation)>) -> Option<DiskMove> {
    let recorded = vm.profile.disk_move.as_ref();
    let Some((runner, it)) = vmm.filter(|(_, it)| it.spec.is_some()) else {
        return recorded.map(|it| DiskMove { keep_source: true, ..it.clone() });
    };
    let (disk, verb) = it.moving.as_ref()?;
    // Until the VMM is told to switch to the copy, the source disk receives every write. That holds even if the lost
    // controllers had committed the switch.
    let is_switched = match verb {
        MoveVerb::Copy { .. } => {
            recorded.is_some_and(|it| it.is_switched && it.disks.first() == Some(disk))
        }
        MoveVerb::Switch => true,
        MoveVerb::Abort => false,
    };
    Some(DiskMove {
        epoch: runner.epoch,
        disks: vec![disk.clone()],
        keep_source: true,
        bytes_per_s: 0,
        is_switched,
        failure: None,
    })
}

/// The VM's specification according to the agent, if it differs from the one in the state. If the state already knows
/// this runner, only its devices and its size can differ, because nothing else changes within one epoch.
pub(super) fn actual_spec(vm: &Vm, runner: &Runner, it: &Incarnation) -> Option<Spec> {
    let built = it.spec.as_ref()?;
    let mut spec = if vm.place.runner() != Some(runner) {
        let mut spec = vm.spec_of(built);
        // The VMM stored its firmware after it was built.
        spec.ext.keeps_firmware |= spec.is_revised()
            && spec.kernel.is_none()
            && spec.options.hardware.firmware == Firmware::Uefi;
        spec
    } else if has_devices_of(vm, built) {
        vm.spec.clone()
    } else {
        vm.spec.clone().map(|it| VmSpec {
            disks: built.disks.clone(),
            nics: built.nics.clone(),
            ..it
        })
    };
    spec.ext.large_sectors.clone_from(&built.ext.large_sectors);
    spec.vcpus = spec.vcpus.max(built.vcpus.min(spec.ext.max_vcpus));
    if built.ext.added_memory_mib > spec.ext.added_memory_mib {
        spec.memory_mib = built.memory_mib;
        spec.ext.added_memory_mib = built.ext.added_memory_mib;
    }
    let switched = open_move(vm, Some((runner, it))).filter(|it| it.is_switched);
    for moved in switched.iter().flat_map(|it| &it.disks) {
        for disk in &mut spec.disks {
            if disk.path.as_os_str() == moved.from.as_str() {
                disk.path = moved.to.clone().into();
            }
        }
    }
    if spec == vm.spec || spec.validate().is_err() {
        return None;
    }
    Some(spec)
}

/// Updates the VM's specification with the disk moves that are missing from the replicated state. Returns the new
/// specification and a note that names those moves, or `None` if there are none.
pub(super) fn moved_spec(vm: &Vm, moves: &[Moved]) -> Option<(Spec, String)> {
    // Skip a disk move whose target the specification already has. This is right even if the specification also has the
    // move's source, because that disk was then attached again after the move.
    let is_attached = |path: &str| vm.spec.disks.iter().any(|disk| disk.path == Path::new(path));
    let is_new = |it: &&Moved| it.epoch >= vm.epoch && !is_attached(&it.disk.to);
    let next = |path: &Path| {
        let from_here = moves.iter().filter(is_new).filter(|it| Path::new(&it.disk.from) == path);
        from_here.max_by_key(|it| it.epoch).map(|it| Path::new(&it.disk.to))
    };
    let mut spec = vm.spec.clone();
    let mut notes = Vec::new();
    for disk in &mut spec.disks {
        let targets = std::iter::successors(next(&disk.path), |path| next(path));
        if let Some(last) = targets.take(moves.len()).last() {
            notes.push(format!("{} to {}", disk.path.display(), last.display()));
            disk.path = last.to_owned();
        }
    }
    if notes.is_empty() {
        return None;
    }
    let note = format!("follows the move of disk {}", notes.join(", and of "));
    Some((spec, note))
}
