//! Converts the hardware fields of a request into a list of changes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bellwether_core::{HardwareChange, State, Vm};
use bellwether_proto::{cpu_model, machine_revision, v1};
use bellwether_types::Arbiter;
use bellwether_types::vm::settings::Assignment;
use bellwether_types::vm::{DiskSpec, Firmware, Hardware, LARGE_SECTOR_BYTES, NicSpec, Spec};

use crate::base::error::Error;
use crate::network::service::address;

/// The most device changes in one request. It is more than any VM needs, and bounds the cost of checking each change
/// against all earlier ones.
const DEVICE_CHANGES_MAX: usize = 128;

/// The changes in the order in which they are applied: removals first, to free slots for additions.
pub fn changes(wanted: v1::HardwareChanges) -> Result<Vec<HardwareChange>, Error> {
    use HardwareChange as To;
    let disks = wanted.remove_disks.len() + wanted.set_disks.len() + wanted.add_disks.len();
    let nics = wanted.remove_nics.len() + wanted.set_nics.len() + wanted.add_nics.len();
    if disks + nics > DEVICE_CHANGES_MAX {
        return Err(Error::invalid(format!(
            "one request can change at most {DEVICE_CHANGES_MAX} disks and NICs"
        )));
    }
    let pc = pc_changes(&wanted)?;
    let path = |text: String| if text.is_empty() { None } else { Some(PathBuf::from(text)) };
    let devices = [
        each(wanted.remove_disks, |disk| Ok(To::RemoveDisk(disk.into())))?,
        each(wanted.set_disks, |disk| Ok(To::SetDisk(DiskSpec::try_from(disk)?)))?,
        each(wanted.add_disks, |disk| {
            let add = if disk.has_large_sectors()? { To::AddLargeDisk } else { To::AddDisk };
            Ok(add(DiskSpec::try_from(disk)?))
        })?,
        each(wanted.remove_nics, |nic| Ok(To::RemoveNic(address(&nic)?)))?,
        each(wanted.set_nics, |nic| Ok(To::SetNic(NicSpec::try_from(nic)?)))?,
        each(wanted.add_nics, |nic| Ok(To::AddNic(NicSpec::try_from(nic)?)))?,
    ];
    let others = [
        wanted.memory_mib.map(To::MemoryMib),
        wanted.vcpus.map(To::Vcpus),
        wanted.max_memory_mib.map(To::MaxMemoryMib),
        wanted.max_vcpus.map(To::MaxVcpus),
        wanted.kernel.map(|kernel| To::Kernel(path(kernel))),
        wanted.initrd.map(|initrd| To::Initrd(path(initrd))),
        wanted.cmdline.map(To::Cmdline),
        arbiter(&wanted.arbiter)?.map(To::Arbiter),
        Some(wanted.cpu).filter(|word| !word.is_empty()).map(cpu_model).transpose()?.map(To::Cpu),
        wanted.oem_strings.map(|all| To::OemStrings(all.strings)),
    ];
    let mut changes = Vec::from_iter(others.into_iter().chain(pc).flatten());
    for (name, text) in &wanted.settings {
        changes.push(To::Setting(Assignment::named(name, text)?));
    }
    changes.extend(devices.into_iter().flatten());
    Ok(changes)
}

/// The changes to the machine type, and to the settings of `pc-1`.
fn pc_changes(wanted: &v1::HardwareChanges) -> Result<[Option<HardwareChange>; 9], Error> {
    use HardwareChange as To;
    let Hardware { machine, firmware, display, boot_order, .. } =
        Hardware::try_from(v1::Hardware {
            machine: wanted.machine.clone(),
            firmware: wanted.firmware.clone(),
            display: wanted.display.clone(),
            boot_order: wanted.boot_order.clone().unwrap_or_default().devices,
            ..Default::default()
        })?;
    let machine = if wanted.machine.is_empty() { None } else { Some(machine) };
    let revision = machine_revision(wanted.machine_revision)?;
    Ok([
        machine.map(To::Machine),
        revision.map(To::Revision),
        wanted.secure_boot.map(To::SecureBoot),
        if wanted.update_firmware { Some(To::UpdateFirmware) } else { None },
        if wanted.firmware.is_empty() { None } else { Some(To::Firmware(firmware)) },
        if wanted.display.is_empty() { None } else { Some(To::Display(display)) },
        wanted.tpm.map(To::Tpm),
        wanted.hyperv.map(To::Hyperv),
        wanted.boot_order.as_ref().map(|_| To::BootOrder(boot_order)),
    ])
}

fn each<T>(
    items: Vec<T>,
    change: impl Fn(T) -> Result<HardwareChange, Error>,
) -> Result<Vec<HardwareChange>, Error> {
    items.into_iter().map(change).collect()
}

/// Parses an arbiter's name. An empty string gives `None`.
pub fn arbiter(word: &str) -> Result<Option<Arbiter>, Error> {
    if word.is_empty() {
        return Ok(None);
    }
    Arbiter::from_word(word)
        .map(Some)
        .ok_or_else(|| Error::invalid(format!("unknown arbiter `{word}`; give storage or lease")))
}

pub fn check_keeps_firmware(spec: &Spec) -> Result<(), Error> {
    if spec.is_revised() && spec.options.hardware.firmware == Firmware::Uefi {
        return Ok(());
    }
    Err(Error::refused(format!(
        "VM {} keeps no firmware, and always boots its node's; omit --update-firmware",
        spec.name
    )))
}

/// Gives managed disks the sector size that they had last, unless the request names one.
pub fn recall_sector_sizes(state: &State, disks: &mut [v1::Disk]) {
    for disk in disks.iter_mut().filter(|disk| disk.sector_bytes == 0) {
        if state.volume_at(disk.path.as_ref()).is_some_and(|it| it.has_large_sectors) {
            disk.sector_bytes = LARGE_SECTOR_BYTES as u32;
        }
    }
}

/// Refuses new options for a disk if they name another sector size than it has.
pub fn check_sector_size(spec: &Spec, disk: &v1::Disk) -> Result<(), Error> {
    if disk.sector_bytes == 0
        || disk.has_large_sectors()? == spec.has_large_sectors(disk.path.as_ref())
    {
        return Ok(());
    }
    Err(Error::refused(format!(
        "the partitions on {} depend on its sector size; to change that anyway, remove the disk and add it again with sector-size=",
        disk.path
    )))
}

/// Committing a pending change of a disk again would move it behind the other pending changes. Their order decides the
/// sector sizes, and [`check_sector_sizes_last`] takes a repeated change as none.
pub fn drop_repeated_disk_changes(vm: &Vm, wanted: &mut Vec<HardwareChange>) {
    wanted.retain(|it| !(matches!(it, HardwareChange::SetDisk(_)) && vm.changes.contains(it)));
}

/// Refuses changes that give a disk another sector size than it was attached with. `next` is the result of `wanted`.
///
/// The size is stored by slot, and the changes are applied one by one, so a disk that passes through another's slot
/// overwrites the size of that one. The replicated state machine must keep deciding that way.
pub fn check_sector_sizes_last(
    vm: &Vm,
    wanted: &[HardwareChange],
    next: &Spec,
) -> Result<(), Error> {
    let mut slots = BTreeSet::new();
    for (position, disk) in next.disks.iter().enumerate() {
        if !slots.insert(disk.slot_at(position)) {
            // Validation refuses this, and names the real cause.
            return Ok(());
        }
    }
    for disk in &next.disks {
        if next.has_large_sectors(&disk.path) != is_attached_as_large(vm, wanted, &disk.path) {
            return Err(Error::refused(format!(
                "this change of slots would alter the sector size of {}, and make its data unreadable; stop the VM, \
                 and move one disk at a time, through a free slot",
                disk.path.display()
            )));
        }
    }
    Ok(())
}

/// Whether the latest addition of a disk, be it wanted, pending or done, gave it large sectors.
fn is_attached_as_large(vm: &Vm, wanted: &[HardwareChange], path: &Path) -> bool {
    for change in vm.changes.iter().chain(wanted).rev() {
        match change {
            HardwareChange::AddDisk(disk) if disk.path == path => return false,
            HardwareChange::AddLargeDisk(disk) if disk.path == path => return true,
            _ => {}
        }
    }
    vm.spec.has_large_sectors(path)
}

#[cfg(test)]
mod tests {
    use bellwether_types::VmRules;

    use super::*;
    use crate::vms::provision::new_id;

    fn raw(path: &str) -> v1::Disk {
        v1::Disk { path: path.into(), format: "raw".into(), ..Default::default() }
    }

    /// The disk `/small` is in slot 0, and `/large` in slot 1.
    fn vm_with_both_sizes() -> Vm {
        let message = v1::VmSpec {
            name: "web".into(),
            vcpus: 1,
            memory_mib: 64,
            disks: vec![raw("/small"), raw("/large")],
            ..Default::default()
        };
        let mut spec = Spec::try_from(message).unwrap();
        spec.set_large_sectors(Path::new("/large"), true);
        Vm::new(new_id(), spec, VmRules::default(), 0)
    }

    fn moving(path: &str, slot: u8) -> HardwareChange {
        let mut disk = DiskSpec::raw(path);
        disk.options.slot = Some(slot);
        HardwareChange::SetDisk(disk)
    }

    fn is_allowed(vm: &Vm, wanted: &[HardwareChange]) -> bool {
        check_sector_sizes_last(vm, wanted, &vm.spec_with(wanted).unwrap()).is_ok()
    }

    #[test]
    fn disks_with_different_sector_sizes_cannot_swap_slots() {
        let mut vm = vm_with_both_sizes();
        assert!(!is_allowed(&vm, &[moving("/small", 1), moving("/large", 0)]));
        assert!(!is_allowed(&vm, &[moving("/large", 0), moving("/small", 1)]));
        assert!(is_allowed(&vm, &[moving("/large", 2), moving("/small", 1)]));
        // The last move replaces the first, so the pending changes become a swap.
        vm.changes = vec![moving("/large", 2), moving("/small", 1)];
        assert!(!is_allowed(&vm, &[moving("/large", 0)]));
    }

    #[test]
    fn a_repeated_move_does_not_reorder_the_pending_ones() {
        let mut vm = vm_with_both_sizes();
        vm.changes = vec![moving("/large", 2), moving("/small", 1)];
        let mut wanted = vec![moving("/large", 2), moving("/small", 3)];
        drop_repeated_disk_changes(&vm, &mut wanted);
        assert_eq!(wanted, [moving("/small", 3)]);
    }

    #[test]
    fn a_disk_that_is_attached_again_may_get_another_sector_size() {
        let mut vm = vm_with_both_sizes();
        let again = HardwareChange::AddDisk(DiskSpec::raw("/large"));
        assert!(is_allowed(&vm, &[HardwareChange::RemoveDisk("/large".into()), again.clone()]));
        vm.changes = vec![again];
        assert!(is_allowed(&vm, &[moving("/large", 3)]));
    }
}
