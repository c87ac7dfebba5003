use bellwether_proto::v1;

use super::read;

const LINUX: &str = "\
#Shop%3A caf%C3%A9
#second line
agent: 1
boot: order=ide2;scsi10;net0
cores: 3
ide2: none,media=cdrom
memory: 2048
meta: creation-qemu=9.0.2,ctime=1730000000
name: shop
net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,tag=30
numa: 0
ostype: l26
scsi10: local:7/vm-7-disk-0.qcow2,discard=on,size=8G
scsi2: tank:vm-7-disk-1,serial=a%2Db,ro=1,mbps=10.5,iops=300
scsihw: virtio-scsi-single
smbios1: uuid=0a1b2c3d-0000-4000-8000-00000000abcd
sockets: 1
tags: prod;web
vmgenid: 11111111-0000-4000-8000-000000000000
";

fn with(lines: &str) -> v1::SourceVm {
    read("7.conf", &format!("boot: c\n{lines}\n")).unwrap()
}

#[track_caller]
fn assert_says(sentences: &[String], part: &str) {
    assert!(sentences.iter().any(|it| it.contains(part)), "no `{part}` in {sentences:#?}");
}

#[test]
fn an_ordinary_vm_is_kept_with_one_difference() {
    let vm = read("7.conf", &LINUX.replace('\n', "\r\n")).unwrap();
    assert_eq!((vm.name.as_str(), vm.vcpus, vm.memory_mib), ("shop", 3, 2048));
    assert_eq!(vm.description, "Shop: café\nsecond line");
    assert_eq!(vm.smbios_uuid, "0a1b2c3d-0000-4000-8000-00000000abcd");
    assert!(vm.tags.len() == 2 && vm.tags.contains_key("web"));
    assert_eq!((vm.os.as_str(), vm.has_local_clock), ("linux", false));
    assert_eq!(vm.disks[0].file, "images/7/vm-7-disk-0.qcow2");
    let data = v1::SourceDisk {
        label: "scsi2".into(),
        file: "vm-7-disk-1".into(),
        format: "raw".into(),
        bus: "virtio".into(),
        serial: "a-b".into(),
        read_only: true,
        sector_bytes: 0,
        mib_s: 11,
        iops: 300,
        frozen_file: String::new(),
    };
    assert_eq!(vm.disks[1], data);
    assert_eq!((vm.nics[0].mac.as_str(), vm.nics[0].vlan), ("bc:24:11:00:00:01", 30));
    assert_eq!(vm.differences.len(), 1, "{:#?}", vm.differences);
    assert_says(&vm.differences, "/dev/vda");
    assert_eq!(vm.warnings.len(), 1, "{:#?}", vm.warnings);
    assert!(vm.blockers.is_empty());
}

#[test]
fn only_the_current_section_counts() {
    let sections = "[PENDING]\nmemory: 64\ndelete: net0\n[special:cloudinit]\nname: x\n\
                    [before]\n#old\nmemory: 32\nvmstate: local:7/state.raw\nsata0: tank:vm-7-disk-9\n";
    let vm = read("7.conf", &format!("{LINUX}{sections}")).unwrap();
    assert_eq!((vm.name.as_str(), vm.memory_mib, vm.disks.len()), ("shop", 2048, 2));
    assert!(vm.blockers.is_empty() && !vm.description.contains("old"));
    assert_says(&vm.differences, "snapshots `before`");
    assert_says(&vm.differences, "pending changes are not kept: `memory`, `net0`");
}

#[test]
fn sizes_have_defaults_and_several_notations() {
    let vm = with("");
    assert_eq!((vm.name.as_str(), vm.vcpus, vm.memory_mib), ("vm-7", 1, 512));
    assert_eq!(with("sockets: 2\ncores: 4").vcpus, 8);
    assert_eq!(with("sockets: 2\ncores: 4\nvcpus: 3").vcpus, 3);
    assert_eq!(with("memory: current=4096").memory_mib, 4096);
}

#[test]
fn volumes_become_files_whose_format_is_never_probed() {
    for (volume, file, format) in [
        ("nfs:9/base-9-disk-0.raw/7/vm-7-disk-0.qcow2", "images/7/vm-7-disk-0.qcow2", "qcow2"),
        ("file=nfs:7/vm-7-disk-0.raw", "images/7/vm-7-disk-0.raw", "raw"),
        ("size=1G,volume=tank:base-9-disk-0/vm-7-disk-0", "vm-7-disk-0", "raw"),
        ("san:vm-7-disk-0.qcow2", "vm-7-disk-0.qcow2", "qcow2"),
        ("/srv/a:b.qcow2", "/srv/a:b.qcow2", "raw"),
        ("/srv/a.img,format=vmdk", "/srv/a.img", "vmdk"),
    ] {
        let disk = &with(&format!("virtio0: {volume}")).disks[0];
        assert_eq!((disk.file.as_str(), disk.format.as_str()), (file, format));
    }
}

#[test]
fn windows_boots_on_sata_unless_it_had_virtio_blk() {
    let vm = with(
        "ostype: win11\nbios: ovmf\nscsihw: virtio-scsi-pci\nscsi0: a:vm-7-disk-1\nvirtio0: a:vm-7-disk-3\n\
         efidisk0: a:vm-7-disk-0,efitype=4m,pre-enrolled-keys=1\ntpmstate0: a:vm-7-disk-2,version=v2.0\n\
         net0: e1000e=BC:24:11:00:00:02,bridge=vmbr0",
    );
    assert_eq!(
        [&vm.disks[0].bus, &vm.disks[1].bus, &vm.nics[0].model],
        ["sata", "virtio", "e1000"]
    );
    let hardware = vm.hardware.unwrap();
    assert!(hardware.firmware == "uefi" && hardware.secure_boot && hardware.tpm);
    assert!(vm.has_local_clock && !with("ostype: win11\nlocaltime: 0").has_local_clock);
    assert!(!with("bios: ovmf\nefidisk0: a:b,efitype=4m").hardware.unwrap().secure_boot);
}

#[test]
fn both_notations_of_the_boot_order_are_read() {
    let devices = "ide0: a:one\nsata1: a:two\nnet0: virtio,bridge=vmbr0";
    for boot in ["boot: ndc\nbootdisk: sata1", "boot: order=net0;sata1;ide0\nbootdisk: ide0"] {
        let vm = with(&format!("{boot}\n{devices}"));
        assert_eq!(vm.disks[0].label, "sata1");
        assert_eq!(vm.hardware.unwrap().boot_order, ["network", "disk"]);
    }
}

#[test]
fn nics_keep_their_vlans_link_and_rate() {
    let vm = with(
        "ostype: l26\nmachine: q35\nnet0: virtio,bridge=vmbr0\n\
         net1: model=virtio,macaddr=BC:24:11:00:00:03,bridge=b,tag=22,trunks=20-25;10,link_down=1,rate=10,firewall=1",
    );
    let nic = &vm.nics[1];
    assert_eq!((nic.vlan, nic.trunk.as_str(), nic.mbit_s), (22, "10,20-21,23-25", 84));
    assert!(nic.is_down && !nic.may_spoof && vm.nics[0].may_spoof);
    assert_says(&vm.differences, "VLAN-aware bridge passed to `net0`,");
    assert_says(&vm.differences, "firewall rules for `net1`");
    assert_eq!(nic.linux_names, ["enp6s19", "ens19", "eth1"]);
    assert_eq!(with("net1: virtio").nics[0].linux_names, ["ens19", "enp0s19", "eth0"]);
    assert_eq!(with("net6: virtio").nics[0].linux_names, ["ens1", "enp1s1", "eth0"]);
}

#[test]
fn what_is_not_kept_is_named_without_secrets() {
    let vm = with(
        "ide0: a:vm-7-cloudinit,media=cdrom\ncipassword: hunter2\nipconfig0: ip=10.0.0.5/24\nargs: -x hunter2\n\
         cdrom: a:iso/x.iso\nunused0: a:vm-7-disk-4\nhostpci0: 01:00\nsmbios1: serial=eA==,base64=1\nonboot: 1\n\
         virtio0: a:vm-7-disk-0,cache=unsafe,mbps_rd=5,iops_rd=5,iops_wr=9\nnovel: 1",
    );
    for part in [
        "cloud-init.disabled",
        "10.0.0.5/24",
        "x.iso",
        "vm-7-disk-4",
        "hostpci0",
        "smbios1.serial",
        "throughput of virtio0 in one direction",
        "`args`, `novel`, `virtio0.cache`",
    ] {
        assert_says(&vm.differences, part);
    }
    assert_eq!((vm.disks.len(), vm.disks[0].mib_s, vm.disks[0].iops), (1, 0, 9));
    assert_says(&vm.warnings, "--onboot 0");
    assert!(!format!("{vm:?}").contains("hunter2"));
}

#[test]
fn locks_saved_states_and_ambiguous_volumes_block() {
    assert_says(&with("lock: backup").blockers, "`backup`");
    assert_says(&with("vmstate: a:vm-7-state").blockers, "hibernated");
    assert_says(&with("arch: aarch64").blockers, "aarch64");
    assert_says(&with("scsi0: a:vm-7-disk-0\nscsi1: b:vm-7-disk-0").blockers, "both named");
}

#[test]
fn other_and_damaged_files_are_errors() {
    for (text, part) in [
        ("ostype: debian\nrootfs: a:subvol-7-disk-0\nlxc.cap.drop:", "container"),
        ("password = hunter2", "line 1 is no setting"),
        ("", "usual settings"),
        ("cores: many", "`many` as `cores`"),
        ("cores: 1\nnet0: virtio,tag=4095", "`net0.tag`"),
        ("cores: 1\nsata0: size=1G", "without a volume"),
    ] {
        let error = read("7.conf", text).unwrap_err().to_string();
        assert!(error.contains(part) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn a_trunk_that_no_nic_can_have_blocks() {
    assert_says(&with("net1: virtio,trunks=9-2").blockers, "VLANs of net1 cannot be kept: `9-2`");
    let list = Vec::from_iter((1..=17).map(|id| (2 * id).to_string())).join(";");
    assert_says(&with(&format!("net1: virtio,trunks={list}")).blockers, "at most 16");
    assert!(with(&format!("net1: virtio,tag=2,trunks={list}")).blockers.is_empty());
}

#[test]
fn the_lack_of_locks_is_a_warning() {
    assert!(with("").takes_no_locks);
}
