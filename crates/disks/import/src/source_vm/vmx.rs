//! Reads the `.vmx` file of a VM of VMware vSphere, Workstation or Fusion.

mod devices;
mod losses;
mod settings;
#[cfg(test)]
mod tests;

use std::path::Path;

use bellwether_proto::v1;
use bellwether_types::vm::BootDevice;
use percent_encoding::percent_decode_str;

use self::settings::Settings;
use super::common::{self, Platform};
use crate::Error;
use crate::guest::Guest;

/// The first hardware version whose BIOS has SMBIOS 2.7 instead of 2.4. UEFI always has it.
const SMBIOS_2_7_VERSION: u32 = 12;

pub(super) fn read(file_name: &str, text: &str) -> Result<v1::SourceVm, Error> {
    let mut settings = Settings::parse(file_name, text)?;
    let mut vm = v1::SourceVm {
        product: "vmware".into(),
        name: unescape_name(&settings.take("displayname")),
        description: settings.take("annotation").replace("\r\n", "\n"),
        vcpus: settings.count("numvcpus")?.unwrap_or(1),
        memory_mib: settings.count("memsize")?.unwrap_or(0).into(),
        ..Default::default()
    };
    if vm.name.is_empty() {
        vm.name = Path::new(file_name).file_stem().unwrap_or_default().display().to_string();
    }
    let platform = platform(&mut settings)?;
    // A vTPM needs a key even if no disk is encrypted. Workstation's full encryption hides the vTPM and the memory.
    if !settings.take("encryption.keysafe").is_empty() && !platform.has_tpm {
        vm.blockers.push("the VM is encrypted; decrypt it at the source".into());
    } else if vm.memory_mib == 0 {
        let reason = "has no `memSize`; check that it is the complete .vmx file of a VM";
        return Err(Error::invalid(file_name, reason));
    }
    check_state(&mut vm, &mut settings)?;

    let guest = guest(&mut vm, &mut settings);
    set_uuid(&mut vm, &mut settings, guest, platform.is_uefi)?;
    vm.has_local_clock = settings.take("rtc.difffromutc") != "0" && guest == Guest::Windows;
    devices::add_disks(&mut vm, &mut settings, guest)?;
    devices::add_nics(&mut vm, &mut settings, guest)?;
    common::set_hardware(&mut vm, guest, &platform);
    losses::note(&mut vm, settings)?;
    Ok(vm)
}

/// vSphere writes `%`, `/` and `\` in the names of VMs and networks as in a URL.
fn unescape_name(name: &str) -> String {
    percent_decode_str(name).decode_utf8().map_or_else(|_| name.to_owned(), String::from)
}

fn platform(settings: &mut Settings<'_>) -> Result<Platform, Error> {
    let mut boot_order = Vec::new();
    for device in settings.word("bios.bootorder").split(',') {
        match device.trim() {
            "hdd" => boot_order.push(BootDevice::Disk),
            "cdrom" => boot_order.push(BootDevice::Cdrom),
            other if other.starts_with("ethernet") => boot_order.push(BootDevice::Network),
            _ => {}
        }
    }
    // Tools leave an order of only the CD behind after an installation.
    if !boot_order.is_empty() {
        boot_order.push(BootDevice::Disk);
    }
    Ok(Platform {
        is_uefi: settings.word("firmware") == "efi",
        has_secure_boot: settings.is_on("uefi.secureboot.enabled")?,
        has_tpm: settings.is_on("vtpm.present")?,
        has_screen: settings.flag("svga.present")? != Some(false),
        boot_order,
    })
}

fn check_state(vm: &mut v1::SourceVm, settings: &mut Settings<'_>) -> Result<(), Error> {
    let is_clean = settings.flag("cleanshutdown")? != Some(false);
    if !settings.take("checkpoint.vmstate").is_empty() {
        vm.blockers.push("the VM is suspended; resume it, and shut it down".into());
    } else if !is_clean {
        vm.warnings
            .push("the VM is running, or was not shut down cleanly; shut it down first".into());
    }
    Ok(())
}

fn guest(vm: &mut v1::SourceVm, settings: &mut Settings<'_>) -> Guest {
    let configured = settings.word("guestos");
    if configured.starts_with("arm-") {
        vm.blockers.push("the guest is for Arm processors; install it again for x86-64".into());
    }
    // VMware Tools report the distribution, which the configured type often lacks.
    let reported =
        settings.take("guestinfo.detailed.data") + &settings.take("guestos.detailed.data");
    Guest::named(&format!("{configured} {reported}"))
}

/// `uuid.bios` has the bytes in the order of the SMBIOS table.
fn set_uuid(
    vm: &mut v1::SourceVm,
    settings: &mut Settings<'_>,
    guest: Guest,
    is_uefi: bool,
) -> Result<(), Error> {
    let version = settings.count("virtualhw.version")?.unwrap_or(0);
    let has_2_7 =
        settings.flag("acpi.smbiosversion2.7")?.unwrap_or(is_uefi || version >= SMBIOS_2_7_VERSION);
    if let Some(uuid) = common::uuid(vm, &settings.take("uuid.bios")) {
        vm.smbios_uuid = common::uuid_in_guest(uuid.into_bytes(), guest, !has_2_7);
    }
    Ok(())
}
