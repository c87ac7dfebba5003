//! The drives and NICs in a `.vmx` file.

use bellwether_proto::v1;
use bellwether_types::text::excerpt;

use super::settings::Settings;
use super::unescape_name;
use crate::Error;
use crate::guest::{Controller, Guest};
use crate::source_vm::common;

/// The kinds of controller, in the order in which their disks are listed.
const CONTROLLERS: [(&str, Controller); 4] = [
    ("ide", Controller::Other),
    ("scsi", Controller::Scsi),
    ("sata", Controller::Other),
    ("nvme", Controller::Other),
];
/// The keys of a NIC that can name its network. The first that is set counts.
const NETWORK_KEYS: [&str; 5] =
    ["dvs.portgroupid", "opaquenetwork.id", "networkname", "vnet", "connectiontype"];

pub(super) fn add_disks(
    vm: &mut v1::SourceVm,
    settings: &mut Settings<'_>,
    guest: Guest,
) -> Result<(), Error> {
    let mut controllers = Vec::new();
    for (kind, controller) in CONTROLLERS {
        for device in settings.devices(kind)? {
            if !device.contains(':') {
                check_controller(vm, settings, &device);
            } else if let Some(disk) = drive(vm, settings, &device)? {
                vm.disks.push(disk);
                controllers.push(controller);
            }
        }
    }
    let order = settings.word("bios.hddorder");
    for label in order.split(',') {
        if let Some(index) = vm.disks.iter().position(|disk| disk.label == label.trim()) {
            vm.disks[..=index].rotate_right(1);
            break;
        }
    }
    common::set_one_bus(vm, guest, &controllers);
    // The guest then saw the UUID in each VMDK, which is longer than a serial number here.
    if settings.is_on("disk.enableuuid")? {
        vm.differences.push(
            "the disks get new serial numbers, so their names in /dev/disk/by-id change".into(),
        );
    }
    Ok(())
}

fn check_controller(vm: &mut v1::SourceVm, settings: &mut Settings<'_>, controller: &str) {
    if !matches!(settings.word(&format!("{controller}.sharedbus")).as_str(), "" | "none") {
        vm.blockers.push(format!(
            "{controller} shares its disks with other VMs; turn off its bus sharing, or remove it"
        ));
    }
}

/// The hard disk in a drive, if it has one that can be imported.
fn drive(
    vm: &mut v1::SourceVm,
    settings: &mut Settings<'_>,
    label: &str,
) -> Result<Option<v1::SourceDisk>, Error> {
    let key = |name: &str| format!("{label}.{name}");
    let kind = settings.word(&key("devicetype"));
    let file = settings.take(&key("filename")).replace('\\', "/");
    let is_connected = settings.flag(&key("startconnected"))? != Some(false);
    let is_iso = file.to_ascii_lowercase().ends_with(".iso");
    if kind.contains("cdrom") || is_iso || file.starts_with("/vmfs/devices/cdrom/") {
        if is_iso && is_connected {
            let name = excerpt(file.rsplit('/').next().unwrap_or_default());
            vm.differences.push(format!("the CD `{name}` in {label} is not kept"));
        }
        settings.discard(&key(""));
        return Ok(None);
    }
    if !matches!(kind.as_str(), "" | "disk" | "scsi-harddisk" | "ata-harddisk") {
        vm.blockers.push(format!(
            "{label} is a device of the host (`{}`); move its data to a virtual disk, or remove it",
            excerpt(&kind)
        ));
        return Ok(None);
    }
    if file.is_empty() {
        vm.blockers.push(format!("{label} names no file; remove that disk at the source"));
        return Ok(None);
    }
    if settings.word(&key("sharing")) == "multi-writer" {
        vm.blockers.push(format!(
            "{label} is shared with other VMs (multi-writer); turn off its sharing, or remove it"
        ));
    }
    if settings.word(&key("mode")).contains("nonpersistent") {
        vm.differences
            .push(format!("{label} becomes persistent: a shutdown no longer discards writes"));
    }
    // `off` and -1 mean no limit.
    let iops = settings.take(&format!("sched.{label}.throughputcap")).parse().unwrap_or(0);
    Ok(Some(v1::SourceDisk {
        label: label.to_owned(),
        file,
        format: "vmdk".into(),
        iops,
        ..Default::default()
    }))
}

pub(super) fn add_nics(
    vm: &mut v1::SourceVm,
    settings: &mut Settings<'_>,
    guest: Guest,
) -> Result<(), Error> {
    let mut slots = Vec::new();
    for label in settings.devices("ethernet")? {
        let key = |name: &str| format!("{label}.{name}");
        let fixed = settings.take(&key("address"));
        let generated = settings.take(&key("generatedaddress"));
        let is_static = settings.word(&key("addresstype")) == "static";
        let address = if is_static || generated.is_empty() { fixed } else { generated };
        let networks = NETWORK_KEYS.map(|name| settings.take(&key(name)));
        let network = networks.iter().find(|name| !name.is_empty());
        settings.discard(&key("dvs."));
        settings.discard(&key("opaquenetwork."));
        let slot = settings.take(&key("pcislotnumber")).parse().ok().map(hotplug_slot);
        slots.push((slot.unwrap_or(u16::MAX), vm.nics.len()));
        let nic = v1::SourceNic {
            mac: common::mac(vm, &label, &address),
            // Workstation leaves out the default kind of connection.
            network: unescape_name(network.map_or("bridged", String::as_str)),
            model: guest.nic_model(false).to_string(),
            is_down: settings.flag(&key("startconnected"))? == Some(false),
            linux_names: slot.map(|slot| linux_names(&label, slot)).unwrap_or_default(),
            label,
            ..Default::default()
        };
        vm.nics.push(nic);
    }
    slots.sort_unstable();
    for (number, (_, index)) in slots.into_iter().enumerate() {
        vm.nics[index].linux_names.push(format!("eth{number}"));
    }
    Ok(())
}

/// The number of a NIC's hotplug slot. Above its tenth bit, VMware's slot number has the function
/// of the NIC's bridge.
fn hotplug_slot(pci_slot_number: u16) -> u16 {
    (pci_slot_number & 0x3ff) + (pci_slot_number >> 10)
}

/// The names that systemd derives from a NIC's hotplug slot, PCI path and ACPI index.
fn linux_names(label: &str, slot: u16) -> Vec<String> {
    let mut names = vec![format!("ens{slot}")];
    let (bus, device) = match u32::from(slot) {
        // Behind the PCI bridge.
        slot @ 32..64 => (2, slot - 32),
        // Behind one of four PCI Express ports, each with eight functions.
        slot @ 160..288 => (3 + (slot - 160) / 32 * 8 + slot % 32, 0),
        _ => return names,
    };
    names.push(format!("enp{bus}s{device}"));
    // Old versions of systemd took VMware's large ACPI index, as in `eno16777736`.
    if let Ok(number) = label.trim_start_matches("ethernet").parse::<u8>() {
        let index = ((u64::from(number) + 1) << 24) + u64::from((bus << 8) + (device << 3));
        names.push(format!("eno{index}"));
    }
    names
}
