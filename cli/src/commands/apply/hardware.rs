//! Compares the machine type, firmware and CD in the applied file with those of a VM.

use bellwether_proto::v1;
use bellwether_types::vm::{DiskBus, Hardware};

use super::devices::Known;
use super::step::Differences;
use crate::exit::{Exit, Failure};
use crate::spec_file::Draft;

/// Whether the VM's disk on this bus is implied by another setting in the applied file, rather than listed among the
/// disks. That is the case for a CD or an NVRAM disk that the file does not list.
pub fn is_implied(draft: &Draft, bus: &str) -> bool {
    let is_listed = draft.disks.iter().any(|disk| disk.spec.options.bus.as_str() == bus);
    [DiskBus::Cdrom.as_str(), DiskBus::Nvram.as_str()].contains(&bus) && !is_listed
}

/// The hardware changes that the applied file requires. The parameter `is` holds the VM's current specification, or
/// `None` if the VM does not exist yet.
pub fn changes(
    draft: &Draft,
    is: Option<&v1::VmSpec>,
    known: &Known<'_>,
    found: &mut Differences,
) -> Result<v1::HardwareChanges, Failure> {
    let wanted_cd = match &draft.cdrom {
        Some(cd) if !cd.image.is_empty() => known.volume("image", &cd.image)?.path.clone(),
        cd => cd.clone().unwrap_or_default().path,
    };
    let Some(is) = is else { return Ok(v1::HardwareChanges::default()) };
    let has = Hardware::try_from(is.hardware.clone().unwrap_or_default()).map_err(|error| {
        Failure::new(Exit::Conflict, error.to_string()).remedy("upgrade `bell`")
    })?;
    let wanted = &draft.spec.options.hardware;
    // The machine type cannot change, so asking for another one is a conflict. The exception is an existing `pc-1` VM
    // whose applied file names no machine type, and merely no longer has a setting that needs `pc-1`.
    if wanted.machine != has.machine && (draft.machine.is_some() || wanted.is_pc()) {
        let (old, new) = (has.machine, wanted.machine);
        let message = format!("its machine type cannot change from {old} to {new}");
        return Err(Failure::new(Exit::Conflict, message)
            .remedy("delete the VM, which keeps its disks, and name those disks in the file"));
    }
    let cd = is.disks.iter().find(|disk| disk.bus == DiskBus::Cdrom.as_str());
    let cd = cd.map(|cd| cd.path.clone()).unwrap_or_default();
    let compares_cd = is_implied(draft, DiskBus::Cdrom.as_str());
    let order = found.of_lists("boot_order", has.boot_order, wanted.boot_order.clone());
    Ok(v1::HardwareChanges {
        firmware: word(found.of("firmware", has.firmware, wanted.firmware)),
        display: word(found.of("display", has.display, wanted.display)),
        tpm: found.of("tpm", has.tpm, wanted.tpm),
        hyperv: found.of("hyperv", has.hyperv, wanted.hyperv),
        boot_order: order
            .map(|it| v1::BootOrder { devices: it.iter().map(ToString::to_string).collect() }),
        cdrom: compares_cd
            .then(|| found.of("cdrom", cd, wanted_cd))
            .flatten()
            .map(|path| v1::Cdrom { path, ..Default::default() }),
        ..Default::default()
    })
}

fn word(value: Option<impl ToString>) -> String {
    value.map(|it| it.to_string()).unwrap_or_default()
}
