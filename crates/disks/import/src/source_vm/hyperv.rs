//! Reads a Hyper-V VM. Hyper-V's own `.vmcx` file is undocumented, so a script describes the VM instead.

mod inventory;
#[cfg(test)]
mod tests;

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::vm::BootDevice;

use self::inventory::{Inventory, Nic};
use super::common::{self, Platform};
use super::vlans;
use crate::Error;
use crate::guest::{Controller, Guest};

const WINDOWS_TEMPLATE: &str = "MicrosoftWindows";
/// The Secure Boot templates whose keys the firmware has here.
const TEMPLATES: [&str; 2] = [WINDOWS_TEMPLATE, "MicrosoftUEFICertificateAuthority"];
/// The dynamic MAC address of a NIC that has never run.
const NO_MAC: &str = "000000000000";

pub(super) fn resembles(text: &str) -> bool {
    text.contains(inventory::FORMAT)
}

pub(super) fn read(file_name: &str, text: &str) -> Result<v1::SourceVm, Error> {
    let source = Inventory::parse(file_name, text)?;
    let mut vm = v1::SourceVm {
        product: "hyperv".into(),
        name: source.name.clone(),
        description: source.notes.replace("\r\n", "\n"),
        vcpus: source.processor_count,
        memory_mib: source.memory_startup_bytes >> 20,
        ..Default::default()
    };
    let guest = guest(&mut vm, &source);
    vm.has_local_clock = guest == Guest::Windows;
    if let Some(uuid) = common::uuid(&mut vm, &source.bios_guid) {
        // The BIOS of generation 1 has SMBIOS 2.3.
        let is_old_table = source.generation == 1 && guest.is_linux();
        vm.smbios_uuid = common::uuid_in_guest(uuid.to_bytes_le(), guest, is_old_table);
    }
    check_source(&mut vm, &source);
    add_disks(&mut vm, &source, guest);
    for (index, nic) in source.nics.iter().enumerate() {
        add_nic(&mut vm, format!("NIC {}", index + 1), nic, guest);
    }
    let platform = platform(&mut vm, &source);
    common::set_hardware(&mut vm, guest, &platform);
    note_losses(&mut vm, &source);
    Ok(vm)
}

/// Hyper-V does not record what a VM runs.
fn guest(vm: &mut v1::SourceVm, source: &Inventory) -> Guest {
    if source.guest_os.eq_ignore_ascii_case("linux") {
        // It could be any distribution.
        return Guest::HostOnlyLinux;
    }
    if !source.guest_os.is_empty() {
        return Guest::named(&source.guest_os);
    }
    if source.secure_boot && source.secure_boot_template == WINDOWS_TEMPLATE {
        return Guest::Windows;
    }
    vm.warnings.push(
        "the guest's operating system is unknown, so it gets emulated devices and a clock in UTC; name it with \
         -GuestOS of Export-BellwetherVm.ps1"
            .into(),
    );
    Guest::Other
}

fn check_source(vm: &mut v1::SourceVm, source: &Inventory) {
    if source.state == "Running" {
        vm.runs = "the VM was running; shut it down, and run Export-BellwetherVm.ps1 again".into();
    } else if source.state != "Off" {
        vm.blockers.push(format!(
            "the VM's state was `{}`; shut it down, and run Export-BellwetherVm.ps1 again",
            excerpt(&source.state)
        ));
    }
    if source.shielded {
        vm.blockers.push("the VM is shielded; turn off shielding, and decrypt its disks".into());
    }
    if source.fibre_channel_adapters > 0 {
        vm.blockers.push(
            "the VM has Fibre Channel adapters; move their data to virtual disks, and remove them"
                .into(),
        );
    }
    // `StartIfRunning` leaves a VM alone that is off.
    if source.automatic_start_action == "Start" {
        vm.warnings.push(
            "Hyper-V starts the VM with its host; run `Set-VM -AutomaticStartAction Nothing`"
                .into(),
        );
    }
    if source.clustered {
        vm.warnings
            .push("a failover cluster can start the VM again; remove its cluster role".into());
    }
    if !matches!(source.replication_mode.as_str(), "" | "None") {
        vm.warnings
            .push("Hyper-V Replica has another copy of the VM; run `Remove-VMReplication`".into());
    }
}

fn add_disks(vm: &mut v1::SourceVm, source: &Inventory, guest: Guest) {
    for disk in &source.disks {
        let label = excerpt(&disk.label);
        let lower_path = disk.path.to_ascii_lowercase();
        if disk.pass_through {
            vm.blockers.push(format!(
                "{label} is a physical disk of the host; move its data to a virtual disk, or remove it"
            ));
        } else if disk.shared || lower_path.ends_with(".vhds") {
            vm.blockers.push(format!(
                "{label} is shared with other VMs; move its data to a disk of its own, or remove it"
            ));
        } else if !disk.path.is_empty() {
            let is_vhd = lower_path.ends_with(".vhd") || lower_path.ends_with(".avhd");
            if is_vhd && !disk.frozen_path.is_empty() {
                vm.warnings.push(format!(
                    "{label} is a VHD, whose checkpoints cannot be read; delete them after the shutdown, and cut over \
                     with --compare"
                ));
            }
            let found = v1::SourceDisk {
                label,
                file: disk.path.replace('\\', "/"),
                frozen_file: disk.frozen_path.replace('\\', "/"),
                format: if is_vhd { "vhd" } else { "vhdx" }.into(),
                iops: disk.maximum_iops,
                ..Default::default()
            };
            let index = if disk.label == source.boot_disk { 0 } else { vm.disks.len() };
            vm.disks.insert(index, found);
        }
    }
    // Generation 1 boots only from IDE, and generation 2 has only SCSI.
    let controller = if source.generation == 1 { Controller::Other } else { Controller::Scsi };
    common::set_one_bus(vm, guest, &[controller]);
}

fn add_nic(vm: &mut v1::SourceVm, label: String, source: &Nic, guest: Guest) {
    let mbit_s = source.maximum_bits_per_second.div_ceil(1_000_000);
    let mut nic = v1::SourceNic {
        network: source.switch.clone(),
        model: guest.nic_model(false).to_string(),
        is_down: source.switch.is_empty(),
        may_spoof: source.mac_spoofing,
        mbit_s: mbit_s.try_into().unwrap_or(u32::MAX),
        // A synthetic NIC has no PCI address, so it keeps the kernel's name.
        linux_names: vec![format!("eth{}", vm.nics.len())],
        ..Default::default()
    };
    if source.mac != NO_MAC {
        nic.mac = common::mac(vm, &label, &source.mac);
    }
    match source.vlan_mode.as_str() {
        "" | "Untagged" => {}
        "Access" => nic.vlan = source.access_vlan.into(),
        "Trunk" => {
            nic.vlan = source.native_vlan.into();
            nic.trunk = vlans::trunk(vm, &label, source.allowed_vlans.split(','), source.native_vlan);
        }
        other => vm.blockers.push(format!(
            "{label} has the VLAN mode `{}`, which is not supported; give it an access or trunk VLAN",
            excerpt(other)
        )),
    }
    vm.nics.push(v1::SourceNic { label, ..nic });
}

fn platform(vm: &mut v1::SourceVm, source: &Inventory) -> Platform {
    // Hyper-V had no templates before Windows Server 2016.
    let template = source.secure_boot_template.as_str();
    let has_keys = template.is_empty() || TEMPLATES.contains(&template);
    if source.secure_boot && !has_keys {
        vm.differences.push(format!(
            "Secure Boot is off, because the keys of the template `{}` are not available",
            excerpt(template)
        ));
    }
    Platform {
        is_uefi: source.generation == 2,
        has_secure_boot: source.secure_boot && has_keys,
        has_tpm: source.tpm,
        has_screen: true,
        boot_order: source.boot_order.iter().filter_map(|it| BootDevice::from_word(it)).collect(),
    }
}

fn note_losses(vm: &mut v1::SourceVm, source: &Inventory) {
    if source.dynamic_memory {
        vm.differences.push(format!(
            "dynamic memory is not kept: the VM gets its startup memory of {} MiB",
            vm.memory_mib
        ));
    }
    for path in &source.cds {
        vm.differences.push(format!("the CD `{}` is not kept", excerpt(path)));
    }
    common::note_unknown(vm, &source.other_settings);
}
