//! The settings that decide whether an appliance boots. OVF has no standard for them, so each exporter has its own
//! notation.
//!
//! | setting     | VMware                             | VirtualBox              | oVirt              | XenCenter         |
//! |-------------|------------------------------------|-------------------------|--------------------|-------------------|
//! | UEFI        | `firmware`                         | `Firmware`              | `BiosType` 2 and 3 | `HVM_boot_params` |
//! | Secure Boot | `bootOptions.efiSecureBootEnabled` | among the variables     | `BiosType` 3       | `platform`        |
//! | TPM         | an item                            | `TrustedPlatformModule` | an item            | `platform`        |
//! | boot disk   | `BootOrderSection`                 | the first               | `boot`             | `isBootable`      |
//! | boot order  | `BootOrderSection`                 | `Order`                 | `BootOrder`        | `HVM_boot_params` |

use bellwether_types::vm::BootDevice;
use roxmltree::Node;

use super::items::Item;
use super::ovf::{CD_DRIVE, DVD_DRIVE, NIC, all, attribute, field};

/// Values of oVirt's `BiosType`.
const OVIRT_UEFI: &str = "2";
const OVIRT_SECURE_BOOT: &str = "3";

pub(super) fn has_uefi(system: Node<'_, '_>) -> bool {
    let names = [
        vmware_setting(system, "firmware"),
        virtualbox_firmware(system),
        xen_value(system, "HVM_boot_params", "firmware"),
    ];
    names.into_iter().flatten().any(|name| name.to_ascii_lowercase().contains("efi"))
        || matches!(field(system, "BiosType"), Some(OVIRT_UEFI | OVIRT_SECURE_BOOT))
}

fn has_secure_boot(system: Node<'_, '_>) -> bool {
    let xen = xen_value(system, "platform", "secureboot");
    is_true(vmware_setting(system, "bootOptions.efiSecureBootEnabled"))
        || is_true(vmware_setting(system, "uefi.secureBoot.enabled"))
        || field(system, "BiosType") == Some(OVIRT_SECURE_BOOT)
        || is_true(xen)
        || xen == Some("auto")
}

pub(super) fn has_tpm(system: Node<'_, '_>, items: &[Item<'_>]) -> bool {
    let mut virtualbox =
        all(system, "TrustedPlatformModule").filter_map(|it| attribute(it, "type"));
    virtualbox.any(|name| name != "None")
        || items.iter().any(|it| it.has_subtype("vtpm") || it.field("Device") == Some("tpm"))
        || is_true(xen_value(system, "platform", "vtpm"))
}

/// Whether the descriptor marks this drive as the one to boot from.
pub(super) fn is_boot_drive(system: Node<'_, '_>, drive: &Item<'_>) -> bool {
    if let Some(disk) = drive.medium(system.document().root())
        && (is_true(attribute(disk, "boot")) || is_true(attribute(disk, "isBootable")))
    {
        return true;
    }
    let first = all(system, "BootOrderSection").find(|it| attribute(*it, "type") == Some("disk"));
    let id = first.and_then(|it| attribute(it, "instanceId"));
    id.is_some() && id == drive.field("InstanceID")
}

/// One warning for each boot setting that the imported VM does not get.
pub(super) fn warnings(system: Node<'_, '_>, items: &[Item<'_>], has_cd: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    if has_uefi(system) && has_secure_boot(system) {
        // The appliance's own keys are lost with its variables, so a guest that Secure Boot checks may not start.
        warnings.push(
            "The appliance has Secure Boot, but the VM does not; turn it on with `bell vm set VM --secure-boot=on`",
        );
    }
    if has_uefi(system) && has_variables(system) {
        warnings.push(
            "The appliance's UEFI variables are left out: a guest without EFI/BOOT/BOOTX64.EFI needs a new boot entry",
        );
    }
    if virtualbox_firmware(system) == Some("EFI32") {
        warnings.push("The appliance has a 32-bit UEFI, but the VM needs a 64-bit boot loader");
    }
    if is_paravirtual(system) {
        warnings.push(
            "The appliance is a paravirtual Xen guest: it boots only if its disk has a boot loader and a kernel for PCs",
        );
    }
    match first_boot_device(system, items) {
        Some(BootDevice::Network) => warnings.push(
            "The appliance boots from the network first; the VM does so only with `--boot-order network,disk`",
        ),
        Some(BootDevice::Cdrom) if has_cd => warnings.push(
            "The appliance boots from its CD first; the VM does so only with `--boot-order cdrom,disk`",
        ),
        _ => {}
    }
    warnings.into_iter().map(str::to_owned).collect()
}

fn has_variables(system: Node<'_, '_>) -> bool {
    let mut files = all(system.document().root(), "File").filter_map(|it| attribute(it, "href"));
    files.any(|name| name.ends_with(".nvram") || name == "nvram.dat")
        || xen_setting(system, "NVRAM").is_some()
}

/// Whether Xen itself loaded the guest's kernel. Other Xen guests have a type that begins with `hvm`.
fn is_paravirtual(system: Node<'_, '_>) -> bool {
    let mut types = all(system, "VirtualSystemType").filter_map(|it| it.text());
    types.any(|name| name.starts_with("xen-"))
}

fn first_boot_device(system: Node<'_, '_>, items: &[Item<'_>]) -> Option<BootDevice> {
    let mut names = Vec::new();
    names.extend(all(system, "BootOrderSection").filter_map(|it| attribute(it, "type")));
    names.extend(all(system, "Order").filter_map(|it| attribute(it, "device")));
    names.extend(xen_value(system, "HVM_boot_params", "order").and_then(|it| it.get(..1)));
    for name in names {
        match name {
            "disk" | "HardDisk" | "c" => return Some(BootDevice::Disk),
            "cdrom" | "DVD" | "d" => return Some(BootDevice::Cdrom),
            "net" | "Network" | "n" => return Some(BootDevice::Network),
            _ => {}
        }
    }
    let ovirt = items.iter().find(|it| it.number("BootOrder") == Some(1))?;
    Some(match ovirt.resource_type()? {
        NIC => BootDevice::Network,
        CD_DRIVE | DVD_DRIVE => BootDevice::Cdrom,
        _ => BootDevice::Disk,
    })
}

fn is_true(value: Option<&str>) -> bool {
    value.is_some_and(|it| it == "1" || it.eq_ignore_ascii_case("true"))
}

fn vmware_setting<'a>(system: Node<'a, 'a>, key: &str) -> Option<&'a str> {
    let mut settings = all(system, "Config").chain(all(system, "ExtraConfig"));
    let has_key =
        |it: &Node<'_, '_>| attribute(*it, "key").is_some_and(|it| it.eq_ignore_ascii_case(key));
    attribute(settings.find(has_key)?, "value")
}

fn virtualbox_firmware<'a>(system: Node<'a, 'a>) -> Option<&'a str> {
    all(system, "Firmware").find_map(|it| attribute(it, "type"))
}

fn xen_setting<'a>(system: Node<'a, 'a>, name: &str) -> Option<&'a str> {
    let mut settings = all(system, "VirtualSystemOtherConfigurationData");
    field(settings.find(|it| attribute(*it, "Name") == Some(name))?, "Value")
}

/// One value of a setting such as `firmware=uefi;order=cd`.
fn xen_value<'a>(system: Node<'a, 'a>, name: &str, key: &str) -> Option<&'a str> {
    for pair in xen_setting(system, name)?.split(';') {
        if let Some((found, value)) = pair.split_once('=')
            && found.trim() == key
        {
            return Some(value.trim());
        }
    }
    None
}
