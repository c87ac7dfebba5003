use bellwether_proto::v1;

use crate::source_vm::{DESCRIPTION_BYTES_MAX, read_description};

const BASE: &str = r#"#!/usr/bin/vmware
.encoding = "UTF-8"
virtualHW.version = "19"
displayName = "Büro 50%25"
guestOS = "debian12-64"
MEMSIZE = 2048 # no quotes
uuid.bios = "42 01 02 03 04 05 06 07-08 09 0a 0b 0c 0d 0e 0f"
scsi0.present = "TRUE"
scsi0.virtualDev = "pvscsi"
scsi0:0.present = "true"
scsi0:0.fileName = "a.vmdk"
sched.scsi0:0.shares = "normal"
"#;
const SWAPPED: &str = "03020142-0504-0706-0809-0a0b0c0d0e0f";

/// Reads `BASE` with more lines, which are separated by `;` and may replace its own.
fn with(lines: &str) -> v1::SourceVm {
    read_description("a.VMX", format!("{BASE}{}", lines.replace(';', "\n")).as_bytes()).unwrap()
}

fn error(bytes: &[u8]) -> String {
    read_description("a.vmx", bytes).unwrap_err().to_string()
}

#[track_caller]
fn assert_says(sentences: &[String], part: &str) {
    assert!(sentences.iter().any(|it| it.contains(part)), "no `{part}` in {sentences:?}");
}

#[test]
fn a_plain_linux_vm_keeps_its_identity_and_gets_virtio() {
    let vm = with(r#"numvcpus = "4";annotation = "say |22hi|22|0D|0Aa|b |7C""#);
    assert_eq!((vm.name.as_str(), vm.vcpus, vm.memory_mib), ("Büro 50%", 4, 2048));
    assert_eq!(vm.description, "say \"hi\"\na|b |");
    assert_eq!((vm.os.as_str(), vm.has_local_clock), ("linux", false));
    assert_eq!((vm.disks[0].file.as_str(), vm.disks[0].bus.as_str()), ("a.vmdk", "virtio"));
    assert_eq!(vm.differences, ["the disks are attached by virtio, so /dev/sda becomes /dev/vda"]);
    assert!(vm.blockers.is_empty() && vm.warnings.is_empty());
}

#[test]
fn windows_keeps_its_firmware_and_gets_emulated_devices() {
    let vm = with(
        "guestOS=windows11-64;firmware=EFI;uefi.secureBoot.enabled=TRUE;vtpm.present=TRUE;encryption.keySafe=k;\
         ethernet0.present=TRUE;bios.bootOrder=ethernet0,cdrom",
    );
    let hardware = vm.hardware.unwrap();
    assert_eq!((hardware.machine.as_str(), hardware.firmware.as_str()), ("pc-1", "uefi"));
    assert!(hardware.secure_boot && hardware.tpm && hardware.hyperv && vm.has_local_clock);
    assert_eq!(hardware.boot_order, ["network", "cdrom", "disk"]);
    assert_eq!((vm.disks[0].bus.as_str(), vm.nics[0].model.as_str()), ("sata", "e1000"));
    assert_says(&vm.warnings, "empty TPM");
    assert_says(&vm.differences, "UEFI variables");
    assert!(vm.blockers.is_empty());
    assert!(!with("guestOS=winNetStandard;rtc.diffFromUTC=0").has_local_clock);
}

#[test]
fn the_distribution_that_the_tools_report_decides_the_bus() {
    let vm = with("guestOS=other5xlinux-64;guestInfo.detailed.data=\"distroName='Rocky Linux'\"");
    assert_eq!(vm.disks[0].bus, "sata");
}

#[test]
fn the_uuid_is_the_one_that_the_guest_read() {
    let unswapped = "42010203-0405-0607-0809-0a0b0c0d0e0f";
    for (lines, expected) in [
        ("", SWAPPED),
        ("virtualHW.version=11", unswapped),
        ("acpi.smbiosVersion2.7=FALSE", unswapped),
        ("virtualHW.version=11;firmware=efi", SWAPPED),
        ("virtualHW.version=11;guestOS=windows9-64", SWAPPED),
        ("uuid.bios=42", ""),
    ] {
        assert_eq!(with(lines).smbios_uuid, expected, "{lines}");
    }
}

#[test]
fn the_boot_disk_comes_first_and_the_others_in_the_order_of_their_numbers() {
    let vm = with(
        r"scsi0:10.present=TRUE;scsi0:10.fileName=D:\vms\c.vmdk;scsi0:2.present=TRUE;scsi0:2.fileName=b.vmdk
          sched.scsi0:2.throughputCap=500;scsi0:3.present=FALSE;scsi0:3.fileName=gone.vmdk
          sata0:1.present=TRUE;sata0:1.fileName=boot.vmdk;bios.hddOrder=ide0:0,SATA0:1",
    );
    let files = Vec::from_iter(vm.disks.iter().map(|disk| disk.file.as_str()));
    assert_eq!(files, ["boot.vmdk", "a.vmdk", "b.vmdk", "D:/vms/c.vmdk"]);
    assert!(vm.disks.iter().all(|disk| disk.bus == "sata"));
    assert_eq!(vm.disks[2].iops, 500);
    assert!(vm.differences.is_empty(), "{:?}", vm.differences);
}

#[test]
fn nics_keep_their_addresses_and_networks() {
    let vm = with(
        "ethernet0.present=TRUE;ethernet0.addressType=vpx;ethernet0.generatedAddress=00:50:56:AA:00:01;\
         ethernet0.address=00:50:56:00:00:09;ethernet0.networkName=10.0.0.0%2f24;ethernet0.pciSlotNumber=192;\
         ethernet1.present=TRUE;ethernet1.addressType=static;ethernet1.address=00:50:56:00:00:02;\
         ethernet1.generatedAddress=00:50:56:00:00:09;ethernet1.dvs.portgroupId=dvportgroup-7;\
         ethernet1.startConnected=FALSE;ethernet1.pciSlotNumber=1184",
    );
    let [first, second] = &vm.nics[..] else { panic!("{:?}", vm.nics) };
    assert_eq!((first.mac.as_str(), first.network.as_str()), ("00:50:56:aa:00:01", "10.0.0.0/24"));
    assert_eq!(
        (second.mac.as_str(), second.network.as_str()),
        ("00:50:56:00:00:02", "dvportgroup-7")
    );
    assert!(!first.is_down && second.is_down);
    assert_eq!(first.linux_names, ["ens192", "enp11s0", "eno16780032", "eth1"]);
    assert_eq!(second.linux_names, ["ens161", "enp4s0", "eno33555456", "eth0"]);
    let old = with("ethernet0.present=TRUE;ethernet0.pciSlotNumber=33");
    assert_eq!(old.nics[0].linux_names, ["ens33", "enp2s1", "eno16777736", "eth0"]);
}

#[test]
fn what_cannot_be_imported_is_a_blocker() {
    let nine_nics = String::from_iter((0..9).map(|index| format!("ethernet{index}.present=TRUE;")));
    for (lines, part) in [
        ("encryption.keySafe=k;memsize=", "encrypted"),
        ("checkpoint.vmState=a.vmss", "suspended"),
        ("scsi0:0.deviceType=scsi-passthru", "device of the host"),
        ("scsi0:0.sharing=multi-writer", "multi-writer"),
        ("scsi0.sharedBus=physical", "bus sharing"),
        ("scsi0:0.fileName=", "names no file"),
        ("guestOS=arm-ubuntu-64", "Arm"),
        ("numvcpus=128", "128 vCPUs"),
        (&nine_nics, "9 NICs"),
    ] {
        assert_says(&with(lines).blockers, part);
    }
}

#[test]
fn no_setting_is_dropped_silently() {
    for (lines, part) in [
        (
            "ide1:0.present=TRUE;ide1:0.deviceType=cdrom-image;ide1:0.fileName=/a/os.iso",
            "CD `os.iso`",
        ),
        ("usb_xhci:4.present=TRUE", "USB"),
        ("serial0.present=TRUE", "serial ports"),
        ("pciPassthru0.present=TRUE", "PCI passthrough"),
        ("sched.mem.min=1024", "shares are not kept: `sched.mem.min`"),
        ("cpuid.coresPerSocket=2", "2 cores"),
        ("scsi0:0.mode=independent-nonpersistent", "becomes persistent"),
        ("disk.EnableUUID=TRUE", "serial numbers"),
        ("ethernet0.present=TRUE;ethernet0.address=x", "new MAC address"),
        ("vhv.enable=TRUE;vc.uuid=1;mem.hotadd=TRUE", "not kept: `mem.hotadd`, `vhv.enable`"),
    ] {
        assert_says(&with(lines).differences, part);
    }
}

#[test]
fn every_encoding_gives_the_same_vm() {
    let text = format!("{BASE}annotation = \"5 €\"\n");
    let expected = read_description("a.vmx", text.as_bytes()).unwrap();
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes));
    let named = text.replace("UTF-8", "windows-1252");
    let legacy = Vec::from_iter(named.chars().map(|it| u8::try_from(it).unwrap_or(0x80)));
    for bytes in [windows.as_bytes(), &utf16, &legacy, named.as_bytes()] {
        assert_eq!(read_description("a.vmx", bytes).unwrap(), expected);
    }
}

#[test]
fn a_broken_file_is_an_error_that_names_the_cause() {
    assert!(error(b"").contains("no `memSize`"));
    assert!(error(b"memsize = \"4\"\nnumvcpus = \"1").contains("line 2"));
    assert!(error(b"memsize = \"4 GB\"").contains("`4 GB` for `memsize`"));
    assert!(error(b".encoding = \"GBK\"\na = \"\xd6\xd0\"").contains("encoding `gbk`"));
    assert!(error(&vec![b'\n'; DESCRIPTION_BYTES_MAX + 1]).contains("256 KiB"));
}
