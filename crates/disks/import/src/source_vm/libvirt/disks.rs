//! The disks of a libvirt domain.

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::vm::DiskBus;

use super::Reader;
use super::xml::{self, Element, all, attribute, find, text};
use crate::Error;
use crate::source_vm::kvm::{self, Attachment, Limit};

const MIB: f64 = 1_048_576.0;
/// Children of `disk` that are read, or are bookkeeping. An image names its backing file itself.
const KNOWN: [&str; 15] = [
    "address",
    "alias",
    "auth",
    "backingStore",
    "blockio",
    "boot",
    "driver",
    "encryption",
    "iotune",
    "mirror",
    "readonly",
    "serial",
    "shareable",
    "source",
    "target",
];
const KNOWN_LIMITS: [&str; 6] = [
    "total_bytes_sec",
    "read_bytes_sec",
    "write_bytes_sec",
    "total_iops_sec",
    "read_iops_sec",
    "write_iops_sec",
];
/// Children of `disk` that block an import, each with the rest of a sentence that begins with the disk.
const BLOCKERS: [(&str, &str); 5] = [
    ("shareable", "is shared with other VMs, which a copy would not be; detach it at the source"),
    ("encryption", ENCRYPTED),
    ("source/encryption", ENCRYPTED),
    ("source/slices", "is a part of a file; copy it to a file of its own with `virsh blockcopy`"),
    ("mirror", "has a block job; finish that with `virsh blockjob`, and dump the XML again"),
];
const ENCRYPTED: &str = "is encrypted by the host; copy it to a plain file with `virsh blockcopy`";

pub(super) fn is_hard_disk(disk: Element<'_>) -> bool {
    !matches!(disk.attribute("device"), Some("cdrom" | "floppy"))
}

impl Reader<'_> {
    pub(super) fn read_disks(&mut self) -> Result<(), Error> {
        let mut on_new_bus = Vec::new();
        for element in ordered_disks(self.domain) {
            let label = excerpt(target(element));
            if !is_hard_disk(element) {
                if let Some(medium) = source(element) {
                    let medium = excerpt(medium);
                    self.vm
                        .differences
                        .push(format!("the CD or floppy `{medium}` in {label} is not kept"));
                }
            } else if let Some(reason) = blocker(element) {
                self.vm.blockers.push(format!("{label} {reason}"));
            } else {
                let disk = self.read_disk(element, label)?;
                if bus(element) != disk.bus {
                    on_new_bus.push(disk.label.clone());
                }
                self.note_disk_rest(element, &disk.label);
                self.vm.disks.push(disk);
            }
        }
        kvm::note_new_buses(&mut self.vm, &on_new_bus);
        Ok(())
    }

    fn read_disk(&mut self, disk: Element<'_>, label: String) -> Result<v1::SourceDisk, Error> {
        let Some(file) = source(disk) else {
            return Err(self.invalid(&format!("no `source` for the disk `{label}`")));
        };
        let format = match attribute(disk, "driver", "type") {
            Some(driver) => kvm::format(&mut self.vm, &label, driver),
            // Only its pool knows the format of a volume. Everything else is raw, whatever header the guest wrote.
            None if disk.attribute("type") == Some("volume") => String::new(),
            None => "raw".into(),
        };
        let bus = self.attachment(disk).bus(self.guest);
        let sector_bytes = match attribute(disk, "blockio", "logical_block_size") {
            None | Some("512") => 0,
            Some("4096") if bus == DiskBus::Virtio => 4096,
            Some(other) => {
                self.vm.blockers.push(format!(
                    "{label} has sectors of `{}` bytes, and only 512, or 4096 on virtio, are supported; move its \
                     data to such a disk",
                    excerpt(other)
                ));
                0
            }
        };
        let throughput = self.disk_limit(disk, "bytes", MIB)?;
        let iops = self.disk_limit(disk, "iops", 1.0)?;
        Ok(v1::SourceDisk {
            file: file.into(),
            format,
            bus: bus.as_str().into(),
            serial: text(disk, "serial").unwrap_or_default().into(),
            read_only: find(disk, "readonly").is_some(),
            sector_bytes,
            frozen_file: String::new(),
            mib_s: throughput.merge(&mut self.vm, &format!("the throughput of {label}")),
            iops: iops.merge(&mut self.vm, &format!("the request rate of {label}")),
            label,
        })
    }

    fn disk_limit(&self, disk: Element<'_>, counted: &str, unit: f64) -> Result<Limit, Error> {
        let rate = |direction: &str| {
            let path = format!("iotune/{direction}_{counted}_sec");
            self.rate(&path, text(disk, &path), unit)
        };
        Ok(Limit { total: rate("total")?, each_direction: [rate("read")?, rate("write")?] })
    }

    fn attachment(&self, disk: Element<'_>) -> Attachment {
        match bus(disk) {
            "virtio" => return Attachment::VirtioBlk,
            "scsi" => {}
            _ => return Attachment::Other,
        }
        let index = attribute(disk, "address", "controller").unwrap_or("0");
        for controller in all(self.domain, "devices/controller") {
            if controller.attribute("type") == Some("scsi")
                && controller.attribute("index").unwrap_or("0") == index
                && controller.attribute("model").is_some_and(|model| model.starts_with("virtio"))
            {
                return Attachment::VirtioScsi;
            }
        }
        Attachment::EmulatedScsi
    }

    fn note_disk_rest(&mut self, disk: Element<'_>, label: &str) {
        self.note_children(Some(disk), label, &KNOWN);
        self.note_children(find(disk, "iotune"), label, &KNOWN_LIMITS);
        let known = ["name", "type", "cache=none", "discard=unmap"];
        self.note_attributes(find(disk, "driver"), label, &known);
        self.note_attributes(find(disk, "target"), label, &["dev", "bus"]);
        self.note_attributes(find(disk, "blockio"), label, &["logical_block_size"]);
    }
}

/// The boot disk, and then the others: the buses in the order of their first disks, and each bus by target.
fn ordered_disks(domain: Element<'_>) -> Vec<Element<'_>> {
    let mut disks = all(domain, "devices/disk");
    let buses = Vec::from_iter(disks.iter().map(|disk| bus(*disk)));
    disks.sort_by_cached_key(|disk| {
        let own_bus = bus(*disk);
        let bus_rank = buses.iter().position(|other| *other == own_bus);
        // `vdz` precedes `vdaa`.
        (bus_rank, target(*disk).len(), target(*disk))
    });
    let hard_disks = disks.iter().filter(|disk| is_hard_disk(**disk));
    if let Some(first) = hard_disks.filter_map(|disk| xml::boot_order(*disk)).min() {
        disks.sort_by_key(|disk| xml::boot_order(*disk) != Some(first));
    }
    disks
}

fn target(disk: Element<'_>) -> &str {
    attribute(disk, "target", "dev").unwrap_or("a disk")
}

/// Without the attribute, the bus follows from the name of the target.
fn bus(disk: Element<'_>) -> &str {
    attribute(disk, "target", "bus").unwrap_or(match target(disk).get(..2) {
        Some("vd") => "virtio",
        Some("sd") => "scsi",
        _ => "ide",
    })
}

fn source(disk: Element<'_>) -> Option<&str> {
    let source = find(disk, "source")?;
    let found = ["file", "dev", "volume", "name"].iter().find_map(|name| source.attribute(*name));
    found.filter(|path| !path.is_empty())
}

/// Why the disk cannot be imported: the rest of a sentence that begins with it.
fn blocker(disk: Element<'_>) -> Option<String> {
    if disk.attribute("device") == Some("lun") {
        return Some("passes a LUN through; attach it as `device='disk'`, or detach it".into());
    }
    let kind = disk.attribute("type").unwrap_or("file");
    if !matches!(kind, "file" | "block" | "volume") {
        let kind = excerpt(kind);
        return Some(format!("has the type `{kind}`; copy it to a file with `virsh blockcopy`"));
    }
    let (_, reason) = BLOCKERS.iter().find(|(path, _)| find(disk, path).is_some())?;
    Some((*reason).into())
}
