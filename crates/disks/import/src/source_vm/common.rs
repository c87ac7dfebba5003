//! Code that all readers share. `crate::guest` chooses the bus of a disk and the model of a NIC.

use bellwether_proto::v1;
use bellwether_types::spec::VCPUS_MAX;
use bellwether_types::text::{excerpt, shorten};
use bellwether_types::vm::{BootDevice, DiskBus, Display, Firmware, Hardware, NicModel};
use bellwether_types::{DISKS_MAX, Mac, NICS_MAX};
use uuid::Uuid;

use crate::Devices;
use crate::guest::{Controller, Guest};

/// The most differences, blockers or warnings of a VM.
const SENTENCES_MAX: usize = 40;
const SENTENCE_CHARS_MAX: usize = 600;
/// The most names that a sentence lists.
const LISTED_MAX: usize = 12;

/// The settings of a source that decide its `Hardware` here, besides its disks and NICs.
#[derive(Default)]
pub(super) struct Platform {
    pub is_uefi: bool,
    pub has_secure_boot: bool,
    pub has_tpm: bool,
    pub has_screen: bool,
    /// It may have repetitions. Empty means the default order.
    pub boot_order: Vec<BootDevice>,
}

/// Sets `os` and `hardware`, and notes the state of the firmware and the TPM as differences. Call it after the disks
/// and NICs are added, because their buses and models decide the machine type.
pub(super) fn set_hardware(vm: &mut v1::SourceVm, guest: Guest, platform: &Platform) {
    let mut boot_order = Vec::new();
    for device in &platform.boot_order {
        if !boot_order.contains(device) {
            boot_order.push(*device);
        }
    }
    // The default order starts with the disks too, and needs no PC.
    if boot_order.first() == Some(&BootDevice::Disk) {
        boot_order.clear();
    }
    let has_sata = vm.disks.iter().any(|disk| disk.bus == DiskBus::Sata.as_str());
    let has_e1000 = vm.nics.iter().any(|nic| nic.model == NicModel::E1000.as_str());
    let mut devices = Devices {
        hardware: Hardware {
            firmware: if platform.is_uefi { Firmware::Uefi } else { Firmware::Bios },
            tpm: platform.has_tpm,
            hyperv: guest == Guest::Windows,
            boot_order,
            ..Hardware::default()
        },
        disk_bus: if has_sata { DiskBus::Sata } else { DiskBus::Virtio },
        nic_model: if has_e1000 { NicModel::E1000 } else { NicModel::Virtio },
    };
    if platform.has_screen || devices != Devices::default() {
        devices.hardware.display = Display::Vga;
    }
    let mut hardware = v1::Hardware::from(&devices.with_machine_type().hardware);
    hardware.secure_boot = platform.is_uefi && platform.has_secure_boot;
    vm.hardware = Some(hardware);
    vm.os = match guest {
        Guest::Windows => "windows",
        Guest::Linux | Guest::HostOnlyLinux => "linux",
        Guest::Other => "other",
    }
    .into();
    if platform.is_uefi {
        vm.differences
            .push("UEFI variables, such as boot entries and enrolled keys, are not kept".into());
    }
    if platform.has_tpm {
        vm.warnings.push(
            "the VM gets a new, empty TPM; suspend BitLocker or other encryption that uses the TPM before the \
             shutdown, or have the recovery key ready"
                .into(),
        );
    }
}

/// Puts all disks on one bus, so that the guest finds them in their order. They were on `controllers`, none of which
/// was virtio.
pub(super) fn set_one_bus(vm: &mut v1::SourceVm, guest: Guest, controllers: &[Controller]) {
    let needs_sata = controllers.iter().any(|it| guest.disk_bus(*it) == DiskBus::Sata);
    let bus = if needs_sata { DiskBus::Sata } else { DiskBus::Virtio };
    for disk in &mut vm.disks {
        disk.bus = bus.to_string();
    }
    if bus == DiskBus::Virtio && !vm.disks.is_empty() {
        vm.differences
            .push("the disks are attached by virtio, so /dev/sda becomes /dev/vda".into());
    }
}

/// The MAC address for `SourceNic.mac`. It is empty if `text` is. An invalid address is noted as a difference.
pub(super) fn mac(vm: &mut v1::SourceVm, label: &str, text: &str) -> String {
    match text.parse::<Mac>() {
        Ok(mac) => return mac.to_string(),
        Err(_) if text.is_empty() => {}
        Err(_) => vm.differences.push(format!(
            "{} gets a new MAC address, because `{}` is not a valid one",
            excerpt(label),
            excerpt(text)
        )),
    }
    String::new()
}

/// Parses 32 hexadecimal digits with any hyphens, spaces and braces. A UUID that is invalid is noted as a difference.
pub(super) fn uuid(vm: &mut v1::SourceVm, text: &str) -> Option<Uuid> {
    let digits = text.replace(['-', ' ', '{', '}'], "");
    let parsed = Uuid::try_parse(&digits).ok();
    if parsed.is_none() && !text.is_empty() {
        let text = excerpt(text);
        vm.differences.push(format!("the VM gets a new UUID, because `{text}` is not a valid one"));
    }
    parsed.filter(|uuid| !uuid.is_nil())
}

/// The UUID that a guest read from these bytes of its SMBIOS table. The first three fields are little-endian, but in a
/// table older than SMBIOS 2.6 only Windows reads them so.
pub(super) fn uuid_in_guest(bytes: [u8; 16], guest: Guest, is_old_table: bool) -> String {
    if is_old_table && guest != Guest::Windows {
        return Uuid::from_bytes(bytes).to_string();
    }
    Uuid::from_bytes_le(bytes).to_string()
}

/// Notes in one sentence the settings that a reader does not know.
pub(super) fn note_unknown(vm: &mut v1::SourceVm, keys: &[String]) {
    if !keys.is_empty() {
        vm.differences.push(format!("other settings are not kept: {}", listed(keys)));
    }
}

/// The first names, each in backticks, and the number of the others.
pub(super) fn listed(names: &[String]) -> String {
    let first = names.iter().take(LISTED_MAX).map(|name| format!("`{}`", excerpt(name)));
    let mut text = Vec::from_iter(first).join(", ");
    if names.len() > LISTED_MAX {
        text += &format!(" and {} more", names.len() - LISTED_MAX);
    }
    text
}

/// Adds a blocker for each limit that the VM exceeds, and bounds its lists. `read_description` calls it.
pub(super) fn apply_limits(vm: &mut v1::SourceVm) {
    let counts = [
        ("vCPUs", vm.vcpus as usize, VCPUS_MAX as usize),
        ("disks", vm.disks.len(), DISKS_MAX),
        ("NICs", vm.nics.len(), NICS_MAX),
    ];
    for (things, count, max) in counts {
        if count > max {
            let blocker = format!(
                "the VM has {count} {things}, and at most {max} are supported; remove some at the source"
            );
            vm.blockers.insert(0, blocker);
        }
    }
    vm.disks.truncate(DISKS_MAX);
    vm.nics.truncate(NICS_MAX);
    for sentences in [&mut vm.differences, &mut vm.blockers, &mut vm.warnings] {
        if sentences.len() > SENTENCES_MAX {
            let more = sentences.split_off(SENTENCES_MAX - 1).len();
            sentences.push(format!("{more} more are not shown"));
        }
        for sentence in sentences {
            if sentence.chars().count() > SENTENCE_CHARS_MAX {
                *sentence = shorten(sentence, SENTENCE_CHARS_MAX);
            }
        }
    }
}
