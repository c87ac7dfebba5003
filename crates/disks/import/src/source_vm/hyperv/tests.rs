use bellwether_proto::v1;
use serde_json::{Value, json};

use crate::Error;
use crate::source_vm::read_description;

/// The script's own test checks that it writes this.
const EXPORTED: &str = include_str!("../../../../../../powershell/tests/hyperv.json");

/// Reads `EXPORTED` with other values at some JSON pointers.
fn with(changes: &[(&str, Value)]) -> Result<v1::SourceVm, Error> {
    let mut inventory: Value = serde_json::from_str(EXPORTED).unwrap();
    for (pointer, value) in changes {
        *inventory.pointer_mut(pointer).unwrap() = value.clone();
    }
    read_description("a.json", inventory.to_string().as_bytes())
}

#[test]
fn what_the_script_writes_is_kept() {
    let vm = with(&[]).unwrap();
    assert_eq!((vm.name.as_str(), vm.vcpus, vm.memory_mib), ("Büro: SQL", 4, 4096));
    assert_eq!((vm.os.as_str(), vm.description.as_str()), ("windows", "first\nsecond"));
    assert_eq!(vm.smbios_uuid, "00112233-4455-6677-8899-aabbccddeeff");
    let hardware = vm.hardware.unwrap();
    assert!(hardware.firmware == "uefi" && hardware.secure_boot && hardware.tpm);
    assert!(vm.has_local_clock && vm.blockers.is_empty());
    let [boot, data] = &vm.disks[..] else { panic!("{:?}", vm.disks) };
    assert_eq!((boot.file.as_str(), boot.format.as_str()), ("C:/VMs/system.avhdx", "vhdx"));
    assert_eq!((data.label.as_str(), data.bus.as_str(), data.iops), ("SCSI0:0", "sata", 500));
    let [access, trunk] = &vm.nics[..] else { panic!("{:?}", vm.nics) };
    assert_eq!(trunk.linux_names, ["eth1"]);
    assert_eq!((access.mac.as_str(), access.vlan, access.mbit_s), ("00:15:5d:01:02:03", 20, 100));
    assert_eq!((trunk.mac.as_str(), trunk.vlan, trunk.trunk.as_str()), ("", 5, "10,20-29"));
    assert!(trunk.may_spoof && !access.may_spoof && access.network == "LAN");
    let differences = vm.differences.join("\n");
    for part in ["dynamic memory", "setup.iso", "`DHCP guard`"] {
        assert!(differences.contains(part), "{differences}");
    }
}

#[test]
fn linux_gets_virtio_disks_only_if_its_distribution_has_the_driver() {
    for (os, bus) in [("Ubuntu", "virtio"), ("Linux", "sata"), ("RHEL 9", "sata")] {
        let vm = with(&[("/guest_os", json!(os))]).unwrap();
        assert_eq!((vm.disks[0].bus.as_str(), vm.nics[0].model.as_str()), (bus, "virtio"));
    }
}

#[test]
fn linux_on_generation_1_keeps_the_uuid_that_it_read() {
    let vm = with(&[("/guest_os", json!("Debian")), ("/generation", json!(1))]).unwrap();
    assert_eq!(vm.smbios_uuid, "33221100-5544-7766-8899-aabbccddeeff");
    let hardware = vm.hardware.unwrap();
    assert!(hardware.firmware == "bios" && !hardware.secure_boot);
}

#[test]
fn what_cannot_be_imported_is_a_blocker() {
    for (pointer, value, part) in [
        ("/state", json!("Saved"), "`Saved`"),
        ("/state", json!("Paused"), "`Paused`"),
        ("/shielded", json!(true), "shielded"),
        ("/fibre_channel_adapters", json!(1), "Fibre Channel"),
        ("/disks/0/pass_through", json!(true), "physical disk"),
        ("/disks/0/shared", json!(true), "shared"),
        ("/nics/1/allowed_vlans", json!("1-5000"), "`1-5000`"),
        ("/nics/0/vlan_mode", json!("Private"), "`Private`"),
    ] {
        let blockers = with(&[(pointer, value)]).unwrap().blockers;
        assert!(blockers.len() == 1 && blockers[0].contains(part), "{blockers:?}");
    }
}

#[test]
fn a_running_vm_is_no_blocker_and_names_its_frozen_files() {
    let frozen = json!("C:\\VMs\\system.vhdx");
    let vm = with(&[("/state", json!("Running")), ("/disks/1/frozen_path", frozen)]).unwrap();
    assert!(vm.blockers.is_empty() && vm.runs.contains("shut it down"));
    assert_eq!(vm.disks[0].frozen_file, "C:/VMs/system.vhdx");
    assert!(with(&[]).unwrap().runs.is_empty());
}

#[test]
fn whatever_could_start_the_source_again_is_a_warning() {
    for (pointer, value, part) in [
        ("/automatic_start_action", json!("Start"), "with its host"),
        ("/clustered", json!(true), "cluster role"),
        ("/replication_mode", json!("Primary"), "Replica"),
    ] {
        let warnings = with(&[("/tpm", json!(false)), (pointer, value)]).unwrap().warnings;
        assert!(warnings.len() == 1 && warnings[0].contains(part), "{warnings:?}");
    }
}

#[test]
fn secure_boot_with_other_keys_is_turned_off() {
    let vm = with(&[("/secure_boot_template", json!("OpenSourceShieldedVM"))]).unwrap();
    assert!(!vm.hardware.unwrap().secure_boot);
    assert!(vm.differences[0].starts_with("Secure Boot is off"));
    assert!(vm.warnings[0].contains("-GuestOS"));
}

#[test]
fn every_unicode_encoding_of_powershell_gives_the_same_vm() {
    let text = format!("\u{feff}{}", EXPORTED.replace('\n', "\r\n"));
    let little = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    let big = Vec::from_iter(text.encode_utf16().flat_map(u16::to_be_bytes));
    for bytes in [text.as_bytes(), &little, &big] {
        assert_eq!(read_description("a.JSON", bytes).unwrap(), with(&[]).unwrap());
    }
}

#[test]
fn other_json_is_an_error() {
    for (pointer, value, part) in [
        ("/format", json!("other"), "does not describe"),
        ("/version", json!(2), "version 2"),
        ("/processor_count", json!(0), "no vCPUs"),
        ("/memory_startup_bytes", json!(4096), "no memory"),
        ("/generation", json!(3), "generation 3"),
        ("/boot_order/0", json!("tape"), "boot device `tape`"),
        ("/disks", json!(null), "does not describe"),
    ] {
        let error = with(&[(pointer, value)]).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
}
