//! Reading and writing OVAs.

use std::fs::File;

use bellwether_import::{Appliance, Devices, Error, Export, Format, Image, Machine, describe};
use bellwether_types::vm::{
    BootDevice, DiskBus, Display, Firmware, Hardware, MachineType, NicModel,
};

use crate::{Bench, assert_refused};

/// Creates the files of an OVA. Its disk is a VMDK that consists of a gzip-compressed descriptor and one flat extent
/// file.
fn members(bench: &Bench) {
    std::fs::write(bench.path("a.ovf"), include_str!("appliance.ovf")).unwrap();
    bench.sh("qemu-img convert -f raw -O vmdk -o subformat=monolithicFlat disk.raw disk.vmdk; gzip -f disk.vmdk
        sha1sum --tag disk.vmdk.gz > a.mf; sha256sum --tag disk-flat.vmdk >> a.mf");
}

const PACK: &str = "tar -cf x a.ovf a.mf disk.vmdk.gz disk-flat.vmdk";

/// A PC with UEFI, a screen and emulated devices.
fn pc() -> Devices {
    let (machine, firmware, display) = (MachineType::Pc1, Firmware::Uefi, Display::Vga);
    let hardware = Hardware { machine, firmware, display, ..Hardware::default() };
    Devices { hardware, disk_bus: DiskBus::Sata, nic_model: NicModel::E1000 }
}

fn open(bench: &Bench) -> Result<Appliance, Error> {
    Appliance::open(&bench.job, Image::open(&bench.path("x"))?, None)
}

#[test]
fn an_appliance_gives_its_hardware_and_its_disks_in_controller_order() {
    let bench = Bench::new();
    members(&bench);
    for format in ["ustar", "gnu", "pax"] {
        bench.sh(&format!("{PACK} -H {format}"));
        let appliance = open(&bench).unwrap();
        let (name, networks) = ("Wiki 1.0".into(), vec!["VM Network".into()]);
        assert_eq!(
            appliance.machine,
            Machine {
                name,
                vcpus: 2,
                memory_mib: 1024,
                networks,
                devices: pc(),
                cloud_init: false
            }
        );
        let [root, empty] = [0, 1].map(|index| appliance.disk(&bench.job, index).unwrap());
        assert!(bench.contents(&root.0) == bench.disk);
        assert_eq!(
            (appliance.disk_count(), root.1, empty.0.bytes(), empty.1),
            (2, 3 << 20, 0, 2 << 30)
        );
    }
}

/// Writes the OVF descriptor with these text replacements, into the directory of the appliance's other files.
fn rewrite(bench: &Bench, replacements: &[(&str, &str)]) {
    let text =
        replacements.iter().fold(include_str!("appliance.ovf").to_owned(), |text, (old, new)| {
            assert!(text.contains(old), "{old}");
            text.replace(old, new)
        });
    std::fs::write(bench.path("a.ovf"), text).unwrap();
}

fn item(attributes: &str, fields: &[(&str, &str)]) -> String {
    let fields = fields.iter().map(|(name, value)| format!("<r:{name}>{value}</r:{name}>"));
    format!("<Item {attributes}>{}</Item>", fields.collect::<String>())
}

#[test]
fn a_configuration_overrides_the_general_items_and_properties() {
    let bench = Bench::new();
    members(&bench);
    let small = r#"ovf:configuration="tiny small""#;
    let more = [
        item(small, &[("InstanceID", "2"), ("ResourceType", "4"), ("VirtualQuantity", "3")]),
        item("", &[("InstanceID", "9"), ("ResourceType", "10"), ("Connection", "a")]),
        item(small, &[("InstanceID", "9"), ("ResourceType", "10"), ("Connection", "b")]),
        "</VirtualHardwareSection><ProductSection ovf:class='org.wiki'>
         <Property ovf:key='gb' ovf:value='5'><Value ovf:configuration='large' ovf:value='50'/></Property>
         </ProductSection>"
            .to_owned(),
    ];
    rewrite(
        &bench,
        &[
            ("<r:AllocationUnits>", "<r:InstanceID>2</r:InstanceID><r:AllocationUnits>"),
            ("</VirtualHardwareSection>", &more.concat()),
            (r#"capacity="2""#, r#"capacity="${org.wiki.gb}""#),
        ],
    );
    bench.sh(PACK);
    let open = |id| Appliance::open(&bench.job, Image::open(&bench.path("x")).unwrap(), id);
    for (id, expected) in
        [(None, (2, 3072, "b", 5 << 30)), (Some("large"), (8, 1024, "a", 50 << 30))]
    {
        let appliance = open(id).unwrap();
        let Machine { vcpus, memory_mib, networks, .. } = &appliance.machine;
        let bytes = appliance.disk(&bench.job, 1).unwrap().1;
        assert_eq!((*vcpus, *memory_mib, networks[1..].concat().as_str(), bytes), expected);
    }
    assert_refused(open(Some("huge")), "choose one of `large`, `small`");
}

#[test]
fn the_dialects_of_other_exporters_are_imported() {
    let bench = Bench::new();
    members(&bench);
    bench.sh("qemu-img convert -f raw -O qcow2 disk.raw 'a disk'; echo attributes | tee ._a.ovf > ._a.mf");
    let vmdk = r#"ovf:format="http://www.vmware.com/specifications/vmdk.html#sparse" ovf:fileRef"#;
    for replacements in [
        &[("ovf:fileRef", r#"ovf:parentRef="" ovf:fileRef"#)][..],
        &[("/disk/root", "ovf:/file/f")],
        &[("disk.vmdk.gz", "./a%20disk"), ("ovf:fileRef", vmdk)],
    ] {
        rewrite(&bench, replacements);
        bench.sh(&format!("{PACK} ._a.ovf ._a.mf 'a disk'"));
        let appliance = open(&bench).unwrap();
        assert!(bench.contents(&appliance.disk(&bench.job, 0).unwrap().0) == bench.disk);
        assert!(appliance.warnings.is_empty(), "{:?}", appliance.warnings);
    }
}

/// A descriptor with the disks `data` and `disk.raw`, in this order. `mark` holds further attributes of `disk.raw`.
fn two_disks(bench: &Bench, resource_type: &str, mark: &str, hardware: &str, system: &str) {
    let drive = |id: &str, address: &str| {
        let disk = format!("ovf:/disk/{id}");
        let fields = [
            ("InstanceID", id),
            ("AddressOnParent", address),
            ("HostResource", disk.as_str()),
            ("ResourceType", resource_type),
        ];
        item("", &fields)
    };
    let memory = item("", &[("ResourceType", "4"), ("VirtualQuantity", "512")]);
    let (data, root) = (drive("data", "0"), drive("root", "1"));
    let text = format!(
        "<Envelope xmlns:r='urn:r'>
           <References><File id='a' href='data'/><File id='b' href='disk.raw'/></References>
           <DiskSection><Disk diskId='data' fileRef='a'/><Disk diskId='root' fileRef='b' {mark}/></DiskSection>
           <VirtualSystem id='vm'>
             <VirtualHardwareSection>{memory}{data}{root}{hardware}</VirtualHardwareSection>{system}
           </VirtualSystem>
         </Envelope>"
    );
    std::fs::write(bench.path("a.ovf"), text).unwrap();
    // oVirt puts a member `pad` before each disk.
    bench.sh("head -c 4096 disk.raw > data; head -c 1024 /dev/zero > pad
        tar -cf x a.ovf pad data; tar -rf x pad disk.raw");
}

fn xen(name: &str, value: &str) -> String {
    let element = "VirtualSystemOtherConfigurationData";
    format!("<{element} Name='{name}'><Value>{value}</Value></{element}>")
}

#[test]
fn each_exporter_gives_uefi_the_tpm_secure_boot_and_the_boot_disk() {
    let bench = Bench::new();
    let xencenter = xen("HVM_boot_params", "order=cd;firmware=uefi")
        + &xen("platform", "nx=true;secureboot=true;vtpm=true");
    let ovirt = "<Item><r:ResourceType>0</r:ResourceType><Device>tpm</Device></Item>";
    let vmware = "<Config key='firmware' value='efi'/><Config key='bootOptions.efiSecureBootEnabled' value='true'/>
        <Item><r:ResourceType>1</r:ResourceType><r:ResourceSubType>vmware.vtpm</r:ResourceSubType></Item>";
    for (resource_type, mark, hardware, system) in [
        ("19", "isBootable='true'", xencenter.as_str(), ""),
        ("17", "boot='true'", ovirt, "<BiosType>3</BiosType>"),
        ("17", "", vmware, "<BootOrderSection instanceId='root' type='disk'/>"),
    ] {
        two_disks(&bench, resource_type, mark, hardware, system);
        let appliance = open(&bench).unwrap();
        let chosen = &appliance.machine.devices.hardware;
        assert_eq!((chosen.firmware, chosen.tpm), (Firmware::Uefi, true), "{hardware}");
        assert_eq!(appliance.disk_count(), 2);
        assert!(bench.contents(&appliance.disk(&bench.job, 0).unwrap().0) == bench.disk);
        let [warning] = &appliance.warnings[..] else { panic!("{:?}", appliance.warnings) };
        assert!(warning.contains("--secure-boot=on"), "{warning}");
        let image = Image::open(&bench.path("x")).unwrap();
        assert_eq!(describe(&bench.job, &image, None).unwrap().warnings, appliance.warnings);
    }
    for (bios_type, firmware) in [(1, Firmware::Bios), (2, Firmware::Uefi)] {
        two_disks(&bench, "17", "boot='false'", "", &format!("<BiosType>{bios_type}</BiosType>"));
        let appliance = open(&bench).unwrap();
        assert_eq!(appliance.machine.devices.hardware.firmware, firmware);
        assert_eq!(appliance.disk(&bench.job, 0).unwrap().1, 4096);
        assert!(appliance.warnings.is_empty(), "{:?}", appliance.warnings);
    }
}

#[test]
fn boot_settings_that_are_not_imported_are_named() {
    let bench = Bench::new();
    let variables = xen("HVM_boot_params", "firmware=uefi") + &xen("NVRAM", "EFI-variables=AA==");
    let from_network = "--boot-order network,disk";
    for (hardware, expected) in [
        (variables.as_str(), "UEFI variables"),
        ("<Firmware type='EFI32'/>", "32-bit"),
        ("<System><VirtualSystemType>xen-3.0-x64</VirtualSystemType></System>", "paravirtual"),
        (xen("HVM_boot_params", "order=nc").as_str(), from_network),
        ("<Boot><Order device='Floppy'/><Order device='Network'/></Boot>", from_network),
        ("<Item><r:ResourceType>10</r:ResourceType><BootOrder>1</BootOrder></Item>", from_network),
    ] {
        two_disks(&bench, "17", "", hardware, "");
        let warnings = open(&bench).unwrap().warnings;
        assert!(warnings.len() == 1 && warnings[0].contains(expected), "{warnings:?}");
    }
    two_disks(&bench, "19", "", "", "<SecuritySection><EncryptedData/></SecuritySection>");
    assert_refused(open(&bench), "without encryption");
}

#[test]
fn a_size_may_be_only_in_a_pax_header_and_a_manifest_may_list_itself() {
    let bench = Bench::new();
    rewrite(&bench, &[("disk.vmdk.gz", "disk.raw")]);
    bench
        .sh("sha256sum --tag a.ovf disk.raw > a.mf; sha256sum --tag a.mf > line; cat line >> a.mf");
    let mut tar = tar::Builder::new(File::create(bench.path("x")).unwrap());
    for name in ["disk.raw", "a.ovf", "a.mf"] {
        let data = std::fs::read(bench.path(name)).unwrap();
        tar.append_pax_extensions([("size", data.len().to_string().as_bytes())]).unwrap();
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(0);
        tar.append_data(&mut header, name, &data[..]).unwrap();
    }
    tar.into_inner().unwrap();
    assert!(bench.contents(&open(&bench).unwrap().disk(&bench.job, 0).unwrap().0) == bench.disk);
    let image = Image::open(&bench.path("x")).unwrap();
    assert_eq!(describe(&bench.job, &image, None).unwrap().disk_count, 2);
}

#[test]
fn one_iso_is_kept_and_other_media_are_reported() {
    let bench = Bench::new();
    members(&bench);
    let iso = [&[0; 32 << 10][..], b"\0BEA01", &[7; 2042]].concat();
    std::fs::write(bench.path("setup.iso"), &iso).unwrap();
    bench.sh("cp setup.iso tools.iso");
    let files = "<File ovf:id='t' ovf:href='tools.iso'/><File ovf:id='s' ovf:href='setup.iso'/>
        <File ovf:id='a' ovf:href='a.flp'/></References>";
    let drives = [
        item("", &[("ResourceType", "15"), ("HostResource", "/dev/sr0")]),
        item(
            "",
            &[
                ("ResourceType", "15"),
                ("HostResource", "ovf:/file/t"),
                ("AutomaticAllocation", "false"),
            ],
        ),
        item("", &[("ResourceType", "16"), ("HostResource", "/disk/iso1")]),
        item("", &[("ResourceType", "14"), ("HostResource", "ovf:/file/a")]),
        "</VirtualHardwareSection>".to_owned(),
    ];
    rewrite(
        &bench,
        &[
            ("</References>", files),
            ("</DiskSection>", "<Disk ovf:diskId='iso1' ovf:fileRef='s'/></DiskSection>"),
            ("</VirtualHardwareSection>", &drives.concat()),
        ],
    );
    bench.sh(&format!("{PACK} tools.iso setup.iso"));
    let appliance = open(&bench).unwrap();
    assert!(bench.contents(&appliance.cd(&bench.job).unwrap().unwrap()) == iso);
    let [floppy, second] = &appliance.warnings[..] else { panic!("{:?}", appliance.warnings) };
    assert!(floppy.contains("`a.flp` is left out") && second.contains("`tools.iso` is left out"));
    bench.sh(&format!(": > setup.iso; {PACK} tools.iso setup.iso"));
    let appliance = open(&bench).unwrap();
    assert!(appliance.has_cd() && appliance.warnings[1].contains("not an ISO image"));
}

#[test]
fn an_unpacked_ovf_can_refer_only_to_files_in_its_directory() {
    let bench = Bench::new();
    let open = || Appliance::open(&bench.job, Image::open(&bench.path("a.ovf"))?, None);
    rewrite(&bench, &[("disk.vmdk.gz", "disk.raw")]);
    bench.sh("sha256sum --tag a.ovf disk.raw > a.mf");
    assert!(bench.contents(&open().unwrap().disk(&bench.job, 0).unwrap().0) == bench.disk);
    bench.sh("echo >> disk.raw; ln -s disk.raw link");
    assert_refused(open(), "checksum of `disk.raw`");
    let absolute = bench.path("disk.raw").display().to_string();
    for (href, refusal) in [
        ("link", "links are not followed"),
        ("gone", "must be beside"),
        (&absolute, "must be beside"),
    ] {
        rewrite(&bench, &[("disk.vmdk.gz", href)]);
        assert_refused(open(), refusal);
    }
}

#[test]
fn a_damaged_or_unsafe_appliance_is_refused() {
    let bench = Bench::new();
    let edit = |script: &str| format!("sed -i '{script}' a.ovf; {PACK}");
    for (make, refusal) in [
        (format!("echo >> disk-flat.vmdk; {PACK}"), "checksum of `disk-flat.vmdk`"),
        (format!("echo nonsense >> a.mf; {PACK}"), "invalid line"),
        (format!("{PACK}; truncate -s 1M x"), "incomplete"),
        (format!("ln -s disk.raw link; {PACK} link"), "not a regular file"),
        (format!("mkdir sub; touch sub/file; {PACK} sub/file"), "at the top level"),
        (format!("{PACK} -P --transform s,a.mf,../a.mf,"), "at the top level"),
        (format!("{PACK}; tar -rf x a.mf"), "twice"),
        ("tar -cf x a.ovf a.mf disk.vmdk.gz".into(), "`disk-flat.vmdk`, which is not in the OVA"),
        ("tar -cf x a.ovf disk.vmdk.gz".into(), "extent `disk-flat.vmdk`, which is not in the OVA"),
        ("tar -cf x disk.raw".into(), "0 .ovf files"),
        ("cp disk.raw x".into(), "is not an OVA"),
        (edit(&format!("s,disk.vmdk.gz,{},", bench.path("disk.raw").display())), "not in the OVA"),
        (edit("s,ovf:compression,ovf:chunkSize,"), "chunks"),
        (edit("s,GigaBytes,furlongs,"), "unknown unit `furlongs`"),
        (edit("s,2^30,2^60,"), "invalid capacity"),
        (edit("s,</Envelope>,<VirtualSystem/>&,"), "2 VMs"),
        (
            edit(
                "s,<VirtualSystem,<Content type=\"ovf:VirtualSystem_Type\",; s,/VirtualSystem,/Content,",
            ),
            "OVF 0.9",
        ),
        (edit("s,ovf:capacity=\"2\",ovf:capacity=\"${gb}\","), "the property `gb`"),
        (edit("s,ovf:fileRef,ovf:parentRef=\"empty\" &,"), "based on another"),
        (
            format!(
                "sed -i 's,disk.vmdk.gz\",disk.raw\" ovf:size=\"4194304\",' a.ovf; {PACK} disk.raw"
            ),
            "is incomplete",
        ),
        (edit("s,</Envelope>,,"), "not valid XML"),
    ] {
        members(&bench);
        bench.sh(&make);
        assert_refused(open(&bench).and_then(|it| it.disk(&bench.job, 0)), refusal);
    }
}

#[test]
fn an_export_is_read_by_other_programs_and_by_the_import() {
    let bench = Bench::new();
    bench.sh("qemu-img convert -f raw -O qcow2 disk.raw disk.qcow2");
    let networks = vec!["a&b <\"c\">".into(), "lan".into()];
    let mut devices = Devices { disk_bus: DiskBus::Virtio, ..pc() };
    (devices.hardware.tpm, devices.hardware.boot_order) = (true, vec![BootDevice::Network]);
    let machine = Machine {
        name: "web".into(),
        vcpus: 3,
        memory_mib: 770,
        networks,
        devices,
        cloud_init: true,
    };
    let mut export = Export::new(&bench.job, machine.clone()).unwrap();
    for (name, format) in [("disk.raw", Format::Raw), ("disk.qcow2", Format::Qcow2)] {
        export.add_disk(&bench.job, Image::open(&bench.path(name)).unwrap(), format).unwrap();
    }
    export.write(&bench.job, &File::create(bench.path("x")).unwrap()).unwrap();
    assert_eq!(bench.sh("tar -xvf x"), "web.ovf\nweb.mf\nweb-disk1.vmdk\nweb-disk2.vmdk\n");
    bench.sh("sha256sum --strict -c web.mf; qemu-img info web-disk1.vmdk | grep streamOptimized
        qemu-img compare -f raw -F vmdk disk.raw web-disk1.vmdk");
    let appliance = open(&bench).unwrap();
    assert_eq!(appliance.machine, machine);
    for index in 0..2 {
        assert!(bench.contents(&appliance.disk(&bench.job, index).unwrap().0) == bench.disk);
    }
}
