//! Writes an OVA with streamOptimized VMDK disks, which VMware, VirtualBox and Proxmox import.

use std::fs::File;

use bellwether_types::text::escape;
use ring::digest::SHA256;

use super::hardware::NAMESPACE;
use super::{Machine, archive};
use crate::checksum::hex_digest;
use crate::job::length;
use crate::qemu::Qemu;
use crate::{Companions, Error, Format, Image, Job, Source};

const STREAM_OPTIMIZED: &str =
    "http://www.vmware.com/interfaces/specifications/vmdk.html#streamOptimized";
const CIM: &str = "http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2";
/// The `InstanceID` of the disk controller. The disks and NICs follow it.
const CONTROLLER_ID: usize = 3;
const WRITING: &str = "writing the OVA";

/// An OVA that is being built.
pub struct Export {
    machine: Machine,
    disks: Vec<Disk>,
}

struct Disk {
    vmdk: Image,
    file_bytes: u64,
    virtual_bytes: u64,
}

impl Export {
    /// Fails early if `qemu-img` is missing. The files in the OVA are named after the machine.
    pub fn new(job: &Job, machine: Machine) -> Result<Self, Error> {
        Qemu::new(job)?;
        Ok(Self { machine, disks: Vec::new() })
    }

    /// Converts the next disk. The format is never probed, because a guest could make its raw disk look like another
    /// format.
    pub fn add_disk(&mut self, job: &Job, disk: Image, format: Format) -> Result<(), Error> {
        let converted = match format {
            Format::Raw => None,
            _ => Some(disk.to_raw(job, Some(format), &Companions::default())?),
        };
        let raw = match &converted {
            Some(Source::Raw { file, .. }) => file,
            _ => &disk.file,
        };
        let step = format!("compressing {}", disk.name);
        let virtual_bytes = length(raw).map_err(Error::during(&step))?;
        let mut qemu = Qemu::new(job)?;
        let path = qemu.share(raw, &disk.name)?;
        let options = ["-O", "vmdk", "-o", "subformat=streamOptimized,adapter_type=lsilogic"];
        let file = qemu.convert(&step, Format::Raw, &path, virtual_bytes, &options)?;
        let file_bytes = length(&file).map_err(Error::during(&step))?;
        let name = format!("{}-disk{}.vmdk", self.machine.name, self.disks.len() + 1);
        self.disks.push(Disk { vmdk: Image::unnamed(file, name), file_bytes, virtual_bytes });
        Ok(())
    }

    /// Writes the descriptor, the manifest and the disks into an empty file, in the order that the standard requires.
    pub fn write(&self, job: &Job, target: &File) -> Result<(), Error> {
        let text = |extension, text: String| {
            let file = job.store(WRITING, text.as_bytes())?;
            Ok::<_, Error>(Image::unnamed(file, format!("{}.{extension}", self.machine.name)))
        };
        let descriptor = text("ovf", self.descriptor())?;
        let disks = || self.disks.iter().map(|disk| &disk.vmdk);
        let mut lines = String::new();
        for Image { file, name, .. } in std::iter::once(&descriptor).chain(disks()) {
            let hex = hex_digest(job, &format!("hashing {name}"), &SHA256, file)?;
            lines += &format!("SHA256({name})= {hex}\n");
        }
        let manifest = text("mf", lines)?;
        archive::write(job, [&descriptor, &manifest].into_iter().chain(disks()), target)
    }

    fn descriptor(&self) -> String {
        let (mut files, mut disks) = (String::new(), String::new());
        for (number, Disk { vmdk, file_bytes, virtual_bytes }) in (1..).zip(&self.disks) {
            let href = xml(&vmdk.name);
            files += &format!(
                "    <File ovf:id=\"file{number}\" ovf:href=\"{href}\" ovf:size=\"{file_bytes}\"/>\n"
            );
            disks += &format!(
                "    <Disk ovf:diskId=\"disk{number}\" ovf:fileRef=\"file{number}\" \
                 ovf:capacity=\"{virtual_bytes}\" ovf:format=\"{STREAM_OPTIMIZED}\"/>\n"
            );
        }
        let names: std::collections::BTreeSet<_> = self.machine.networks.iter().collect();
        let networks: String = names
            .iter()
            .map(|name| format!("    <Network ovf:name=\"{}\"/>\n", xml(name)))
            .collect();
        let mut items = self.hardware() + &self.machine.devices.elements();
        if self.machine.cloud_init {
            items +=
                &format!("      <bw:CloudInit xmlns:bw=\"{NAMESPACE}\" ovf:required=\"false\"/>\n");
        }
        format!(
            include_str!("template.ovf"),
            cim = CIM,
            name = xml(&self.machine.name),
            files = files,
            disks = disks,
            networks = networks,
            items = items,
        )
    }

    /// The descriptor's hardware section. Other hypervisors lack virtio, so it lists devices that all of them emulate.
    fn hardware(&self) -> String {
        let Machine { vcpus, memory_mib, networks, .. } = &self.machine;
        let mut items = vec![
            ("vCPUs".to_owned(), 3, vec![("VirtualQuantity", vcpus.to_string())]),
            (
                "Memory".to_owned(),
                4,
                vec![
                    ("AllocationUnits", "byte * 2^20".into()),
                    ("VirtualQuantity", memory_mib.to_string()),
                ],
            ),
            (
                "SATA controller".to_owned(),
                20,
                vec![("Address", "0".into()), ("ResourceSubType", "vmware.sata.ahci".into())],
            ),
        ];
        items.extend((1..=self.disks.len()).map(|number| {
            (
                format!("Disk {number}"),
                17,
                vec![
                    ("AddressOnParent", (number - 1).to_string()),
                    ("HostResource", format!("ovf:/disk/disk{number}")),
                    ("Parent", CONTROLLER_ID.to_string()),
                ],
            )
        }));
        items.extend((1..).zip(networks).map(|(number, network)| {
            (
                format!("NIC {number}"),
                10,
                vec![
                    ("AutomaticAllocation", "true".into()),
                    ("Connection", network.clone()),
                    ("ResourceSubType", "E1000".into()),
                ],
            )
        }));
        (1..).zip(items).map(|(id, (name, kind, fields))| item(id, name, kind, fields)).collect()
    }
}

fn item(id: usize, name: String, resource_type: u8, mut fields: Vec<(&str, String)>) -> String {
    fields.push(("ElementName", name));
    fields.push(("InstanceID", id.to_string()));
    fields.push(("ResourceType", resource_type.to_string()));
    // The schema requires alphabetical order.
    fields.sort();
    let element = |(key, value): &(&str, String)| {
        format!("        <rasd:{key}>{}</rasd:{key}>\n", xml(value))
    };
    format!("      <Item>\n{}      </Item>\n", fields.iter().map(element).collect::<String>())
}

fn xml(text: &str) -> String {
    escape(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}
