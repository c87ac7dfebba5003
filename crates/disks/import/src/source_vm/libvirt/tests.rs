use bellwether_proto::v1;

use super::read;

const LINUX: &str = "<domain type='kvm'>
  <name>shop</name><title>Shop</title><description>a &amp; b</description>
  <uuid>0a1b2c3d00004000800000000000abcd</uuid>
  <metadata><o:libosinfo xmlns:o='urn:o'><o:os id='http://debian.org/debian/12'/></o:libosinfo></metadata>
  <memory unit='GiB'>2</memory><currentMemory>2097152</currentMemory>
  <vcpu placement='static' current='3'>8</vcpu>
  <os><type arch='x86_64'>hvm</type><boot dev='hd'/></os>
  <features><acpi/></features><on_reboot>restart</on_reboot>
  <devices>
    <disk type='block'>
      <source dev='/dev/vg/data'/><target dev='vdb' bus='virtio'/><serial>s1</serial><readonly/>
      <blockio logical_block_size='4096'/>
      <iotune><total_bytes_sec>1048577</total_bytes_sec><total_iops_sec>300</total_iops_sec></iotune>
    </disk>
    <disk type='volume'><driver type='qcow2'/><source pool='p' volume='root'/><target dev='vda'/></disk>
    <disk device='cdrom'><target dev='sda' bus='sata'/></disk>
    <interface type='network'>
      <mac address='52:54:00:00:00:01'/><source network='default'/><model type='virtio'/>
      <address type='pci' bus='0x01' slot='0x00'/>
    </interface>
    <serial type='pty'/><memballoon model='virtio'/>
  </devices>
</domain>";

fn domain(elements: &str) -> String {
    format!("<domain>{elements}<name>a</name><memory>1024</memory></domain>")
}

fn with(elements: &str) -> v1::SourceVm {
    read("a.xml", &domain(elements)).unwrap()
}

fn with_devices(devices: &str) -> v1::SourceVm {
    with(&format!("<devices>{devices}</devices>"))
}

#[track_caller]
fn assert_says(sentences: &[String], part: &str) {
    assert!(sentences.iter().any(|it| it.contains(part)), "no `{part}` in {sentences:#?}");
}

#[test]
fn an_ordinary_domain_is_kept_without_differences() {
    let vm = read("shop.xml", LINUX).unwrap();
    assert_eq!((vm.name.as_str(), vm.vcpus, vm.memory_mib), ("shop", 3, 2048));
    assert_eq!((vm.description.as_str(), vm.os.as_str()), ("Shop\n\na & b", "linux"));
    assert_eq!(vm.smbios_uuid, "0a1b2c3d-0000-4000-8000-00000000abcd");
    assert_eq!([&vm.disks[0].file, &vm.disks[0].format], ["root", "qcow2"]);
    let data = v1::SourceDisk {
        label: "vdb".into(),
        file: "/dev/vg/data".into(),
        format: "raw".into(),
        bus: "virtio".into(),
        serial: "s1".into(),
        read_only: true,
        sector_bytes: 4096,
        mib_s: 2,
        iops: 300,
        frozen_file: String::new(),
    };
    assert_eq!(vm.disks[1..], [data]);
    assert_eq!([&vm.nics[0].mac, &vm.nics[0].network], ["52:54:00:00:00:01", "default"]);
    assert!(vm.differences.is_empty() && vm.blockers.is_empty(), "{vm:#?}");
    assert_eq!(vm.nics[0].linux_names, ["enp1s0", "eth0"]);
    assert_says(&vm.warnings, "autostart");
    let live = read("shop.xml", &LINUX.replace("type='kvm'", "id='4'")).unwrap();
    assert_eq!(live.warnings.len(), vm.warnings.len() + 1);
    assert_says(&live.warnings, "was running");
}

#[test]
fn memory_has_units_and_a_current_size() {
    assert_eq!(with("<memory unit='GB'>1</memory>").memory_mib, 954);
    assert_eq!(with("<memory unit='g'>1</memory>").memory_mib, 1024);
    assert_eq!(with("<memory unit='bytes'>3145728</memory>").memory_mib, 3);
    let vm = with("<memory unit='M'>512</memory><currentMemory unit='M'>256</currentMemory>");
    assert_eq!(vm.memory_mib, 256);
    assert_says(&vm.differences, "maximum of 512 MiB");
}

#[test]
fn secure_boot_needs_enrolled_keys() {
    let no_keys = "<firmware><feature name='enrolled-keys' enabled='no'/></firmware>";
    for (os, has_secure_boot) in [
        ("<os firmware='efi'/>".to_owned(), false),
        ("<os firmware='efi'><loader secure='yes'/></os>".into(), true),
        (format!("<os firmware='efi'>{no_keys}<loader secure='yes'/></os>"), false),
        (format!("<os firmware='efi'>{}</os>", no_keys.replace("'no'", "'yes'")), true),
        ("<os><loader type='pflash' secure='yes'/><nvram template='V.fd'/></os>".into(), false),
        ("<os><loader type='pflash'/><nvram template='V.ms.fd'/></os>".into(), true),
    ] {
        let hardware = with(&os).hardware.unwrap();
        assert_eq!(hardware.firmware, "uefi", "{os}");
        assert_eq!(hardware.secure_boot, has_secure_boot, "{os}");
    }
}

#[test]
fn windows_on_virtio_scsi_gets_sata_and_linux_gets_virtio() {
    let devices = "<devices><controller type='scsi' model='virtio-scsi'/><tpm/>
        <disk><source file='/a'/><target dev='sda' bus='scsi'/></disk></devices>";
    let vm = with(&format!("<features><hyperv/></features><clock offset='localtime'/>{devices}"));
    assert_eq!([&vm.os, &vm.disks[0].bus], ["windows", "sata"]);
    assert!(vm.has_local_clock && vm.hardware.unwrap().tpm);
    let os = "<metadata><libosinfo><os id='http://redhat.com/rhel/9.4'/></libosinfo></metadata>";
    assert_eq!(with(&format!("{os}{devices}")).disks[0].bus, "virtio");
}

#[test]
fn devices_have_their_own_boot_order() {
    let vm = with_devices(
        "<disk><source file='/a'/><target dev='vda'/></disk>
         <disk><source file='/b'/><target dev='vdb'/><boot order='3'/></disk>
         <disk device='cdrom'><source file='/x.iso'/><target dev='hda'/><boot order='1'/></disk>
         <interface type='bridge'><boot order='2'/></interface>",
    );
    assert_eq!([&vm.disks[0].label, &vm.disks[1].label], ["vdb", "vda"]);
    assert_says(&vm.differences, "/x.iso");
    assert_eq!(vm.hardware.unwrap().boot_order, ["network", "disk"]);
}

#[test]
fn linux_names_follow_the_buses_as_the_guest_numbers_them() {
    let vm = with(
        "<os><type machine='pc-q35-7.2'>hvm</type></os><devices>
           <controller type='pci' index='1'><address bus='0' slot='2' function='0'/></controller>
           <controller type='pci' index='2'><address bus='0' slot='2' function='1'/></controller>
           <controller type='pci' index='3'><address bus='1' slot='0'/></controller>
           <interface><address bus='0' slot='5' function='1'/></interface>
           <interface><address bus='2' slot='0'/><acpi index='7'/></interface>
           <interface><address bus='3' slot='1'/></interface>
         </devices>",
    );
    let names = Vec::from_iter(vm.nics.iter().map(|nic| nic.linux_names.join(" ")));
    assert_eq!(names, ["enp0s5f1 ens5f1 eth0", "eno7 enp3s0 eth1", "ens1 enp2s1 eth2"]);
    let vm = with_devices("<interface><address bus='0x00' slot='0x03'/></interface>");
    assert_eq!(vm.nics[0].linux_names, ["ens3", "enp0s3", "eth0"]);
}

#[test]
fn nics_keep_their_order_vlans_link_and_bandwidth() {
    let vm = with_devices(
        "<interface type='direct'><source dev='eno1'/><vlan><tag id='5'/></vlan><link state='down'/>
           <address bus='0' slot='0x0a'/></interface>
         <interface type='bridge'><source bridge='br0'/><address bus='0' slot='0x03'/>
           <vlan><tag id='11'/><tag id='7' nativeMode='untagged'/><tag id='10'/></vlan>
           <bandwidth><inbound average='1000'/><outbound average='1000'/></bandwidth></interface>
         <interface type='bridge'><vlan trunk='yes'><tag id='4094'/></vlan><filterref filter='f'/></interface>",
    );
    let [bridge, direct, filtered] = &vm.nics[..] else { panic!("{vm:#?}") };
    assert_eq!((bridge.vlan, bridge.trunk.as_str(), bridge.mbit_s), (7, "10-11", 8));
    assert_eq!((direct.network.as_str(), direct.vlan, direct.trunk.as_str()), ("eno1", 5, ""));
    assert_eq!((filtered.vlan, filtered.trunk.as_str()), (0, "4094"));
    assert!(direct.is_down && bridge.may_spoof && !filtered.may_spoof);
}

#[test]
fn disks_that_a_copy_cannot_replace_block() {
    for (disk, part) in [
        ("<disk type='network'><source name='a'/></disk>", "`network`"),
        ("<disk device='lun'/>", "LUN"),
        ("<disk><shareable/></disk>", "shared"),
        ("<disk><source file='/a'><encryption/></source></disk>", "encrypted"),
        ("<disk><mirror/></disk>", "block job"),
        ("<disk><source file='/a'/><driver type='qed'/></disk>", "`qed`"),
        ("<disk><source file='/a'/><blockio logical_block_size='4096'/></disk>", "sectors"),
    ] {
        assert_says(&with_devices(disk).blockers, part);
    }
}

#[test]
fn what_is_not_kept_is_named() {
    let vm = with(
        "<os><kernel>/k</kernel></os><cputune/><on_reboot>destroy</on_reboot>
         <sysinfo><system><entry name='uuid'>00000000-0000-4000-8000-000000000001</entry>
           <entry name='serial'>1</entry></system></sysinfo>
         <devices><hostdev/><sound/><sound/><graphics type='spice' passwd='hunter2'/>
           <disk><source file='/a'/><target dev='vda'/><driver cache='unsafe'/></disk></devices>",
    );
    let others = "`cputune`, `on_reboot`, `sound`, `graphics`, `vda.cache`";
    for part in ["kernel", "SMBIOS", "`hostdev`", others] {
        assert_says(&vm.differences, part);
    }
    assert_eq!(vm.smbios_uuid, "00000000-0000-4000-8000-000000000001");
    assert!(!format!("{vm:?}").contains("hunter2"));
}

#[test]
fn other_and_damaged_files_are_errors() {
    for (text, part) in [
        ("<network/>".to_owned(), "its root is `network`"),
        ("<domain>".into(), "as XML"),
        (format!("<!DOCTYPE domain [<!ENTITY a 'b'>]>{}", domain("")), "DTD"),
        (domain(&"<a>".repeat(30_000)), "too many"),
        (domain("<os><type>exe</type></os>"), "container"),
        (domain("<memory unit='EiB'>99</memory>"), "`99 EiB` as `memory`"),
        (domain("<vcpu>0</vcpu>"), "`vcpu`"),
        (domain("<devices><disk/></devices>"), "no `source`"),
    ] {
        let error = read("a.xml", &text).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
}
