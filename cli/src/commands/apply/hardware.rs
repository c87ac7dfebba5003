//! Compares the machine type, firmware and CD in the applied file with those of a VM.

use bellwether_proto::v1;
use bellwether_schema::compare::Differences;
use bellwether_types::vm::{DiskBus, Hardware, SECOND_CD_SERIAL};

use super::devices::Known;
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
    let [first, second] = draft.cdroms.each_ref().map(|cd| match cd {
        Some(cd) if !cd.image.is_empty() => {
            known.volume("image", &cd.image).map(|it| it.path.clone())
        }
        cd => Ok(cd.clone().unwrap_or_default().path),
    });
    let wanted_cds = [("cdrom", first?, false), ("cdrom2", second?, true)];
    let Some(is) = is else { return Ok(v1::HardwareChanges::default()) };
    let has = Hardware::try_from(is.hardware.clone().unwrap_or_default()).map_err(|error| {
        Failure::new(Exit::Conflict, error.to_string()).remedy("upgrade `bell`")
    })?;
    let wanted = &draft.spec.options.hardware;
    // A VM keeps its machine type and revision, unless the file names others or has a setting that needs more.
    let (ext, revision) = (&draft.spec.ext, is.machine_revision.max(1));
    let machine =
        if draft.machine.is_some() || wanted.is_pc() { wanted.machine } else { has.machine };
    let machine = found.of("machine", has.machine, machine);
    let new_revision = draft.revision.map_or(revision.max(ext.revision.number()), |it| it.number());
    let new_revision =
        found.of("machine_revision", revision, new_revision).or(machine.map(|_| revision));
    let compares_cd = is_implied(draft, DiskBus::Cdrom.as_str());
    let [cdrom, second_cdrom] = wanted_cds.map(|(key, wanted, is_second)| {
        let mut cds = is.disks.iter().filter(|disk| disk.bus == DiskBus::Cdrom.as_str());
        let cd =
            cds.find(|cd| (cd.serial == SECOND_CD_SERIAL) == is_second).map(|cd| cd.path.clone());
        let path = compares_cd.then(|| found.of(key, cd.unwrap_or_default(), wanted))??;
        Some(v1::Cdrom { path, ..Default::default() })
    });
    let order = found.of_lists("boot_order", has.boot_order, wanted.boot_order.clone());
    Ok(v1::HardwareChanges {
        boot_order: order
            .map(|it| v1::BootOrder { devices: it.iter().map(ToString::to_string).collect() }),
        cdrom,
        second_cdrom,
        machine: word(machine),
        machine_revision: new_revision.unwrap_or(0),
        ..Default::default()
    })
}

fn word(value: Option<impl ToString>) -> String {
    value.map(|it| it.to_string()).unwrap_or_default()
}
