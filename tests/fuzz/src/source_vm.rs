//! Fuzzes the descriptions of other products' VMs. The first byte of an input picks the product.
//!
//! A VM must stay within the limits, and its sentences and errors must be bounded and printable.

use bellwether_import::source_vm::read_description;
use bellwether_types::text::needs_escape;
use bellwether_types::vm::Hardware;
use bellwether_types::{DISKS_MAX, Mac, NICS_MAX};
use uuid::Uuid;

use crate::Target;

const VMX: &str = r#".encoding = "windows-1252"
displayName = "a%2fb"
annotation = "|22c|22"
guestOS = "ubuntu-64"
memSize = "1024"
numvcpus = "2"
firmware = "efi"
uuid.bios = "42 01 02 03 04 05 06 07-08 09 0a 0b 0c 0d 0e 0f"
bios.bootOrder = "cdrom,hdd"
bios.hddOrder = "scsi0:1"
scsi0.present = "TRUE"
scsi0:1.present = "TRUE"
scsi0:1.fileName = "a.vmdk"
sata0:0.present = "TRUE"
sata0:0.fileName = "a.iso"
ethernet0.present = "TRUE"
ethernet0.address = "00:50:56:00:00:01"
ethernet0.pciSlotNumber = "192"
sched.mem.min = "512"
"#;
const PROXMOX: &str = "#notes
name: a
ostype: l26
cores: 2
memory: 1024
boot: order=scsi0;net0
scsihw: virtio-scsi-single
scsi0: local:100/vm-100-disk-0.qcow2,size=1G,serial=a
ide2: none,media=cdrom
net0: virtio=02:00:00:00:00:01,bridge=vmbr0,tag=5,trunks=10;20-29
smbios1: uuid=00112233-4455-6677-8899-aabbccddeeff
";
const LIBVIRT: &str = "<domain type='kvm'><name>a</name><uuid>00112233-4455-6677-8899-aabbccddeeff</uuid>
<memory unit='MiB'>1024</memory><vcpu>2</vcpu><os><type arch='x86_64'>hvm</type><boot dev='hd'/></os><devices>
<disk type='file' device='disk'><driver type='qcow2'/><source file='/a.qcow2'/><target dev='vda' bus='virtio'/></disk>
<interface type='bridge'><mac address='02:00:00:00:00:01'/><source bridge='br0'/><model type='virtio'/>
<vlan><tag id='5'/></vlan></interface></devices></domain>";
/// A file name for each product, with a valid description.
const PRODUCTS: [(&str, &str); 4] = [
    ("a.vmx", VMX),
    ("a.json", include_str!("../../../powershell/tests/hyperv.json")),
    ("100.conf", PROXMOX),
    ("a.xml", LIBVIRT),
];

pub struct Descriptions;

fn check_sentence(text: &str) {
    assert!(text.chars().count() <= 1000 && !text.contains(needs_escape), "{text:?}");
}

impl Target for Descriptions {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let mut seeds = Vec::new();
        for (index, (_, text)) in PRODUCTS.iter().enumerate() {
            seeds.push([&[index as u8], text.as_bytes()].concat());
        }
        seeds
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let Some((product, bytes)) = input.split_first() else { return false };
        let (file_name, _) = PRODUCTS[usize::from(*product) % PRODUCTS.len()];
        let vm = match read_description(file_name, bytes) {
            Ok(vm) => vm,
            Err(error) => {
                check_sentence(&error.to_string());
                return false;
            }
        };
        for sentences in [&vm.differences, &vm.blockers, &vm.warnings] {
            assert!(sentences.len() <= 40);
            sentences.iter().for_each(|sentence| check_sentence(sentence));
        }
        assert!(vm.disks.len() <= DISKS_MAX && vm.nics.len() <= NICS_MAX);
        assert!(vm.nics.iter().all(|nic| nic.mac.is_empty() || nic.mac.parse::<Mac>().is_ok()));
        assert!(vm.smbios_uuid.is_empty() || Uuid::try_parse(&vm.smbios_uuid).is_ok());
        Hardware::try_from(vm.hardware.unwrap()).unwrap();
        true
    }
}
