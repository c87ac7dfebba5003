//! The drives of a Proxmox VE VM, and the files of their volumes.

use bellwether_proto::v1;
use bellwether_types::text::excerpt;

use super::Reader;
use super::config::{Properties, decode};
use crate::Error;
use crate::source_vm::common::listed;
use crate::source_vm::kvm::{self, Attachment, Limit};

/// In the order in which Proxmox VE looks for a boot disk.
const BUSES: [&str; 4] = ["ide", "scsi", "virtio", "sata"];
/// Bookkeeping, and values that ask for nothing or for what every disk has here.
const HARMLESS: [&str; 9] = [
    "media",
    "size",
    "shared",
    "backup=1",
    "cache=none",
    "discard=on",
    "iothread=0",
    "snapshot=0",
    "ssd=0",
];
const MIB: f64 = 1_048_576.0;

impl Reader<'_> {
    /// Adds the hard disks. Returns whether the VM has a cloud-init drive.
    pub(super) fn read_disks(&mut self) -> Result<bool, Error> {
        let scsi = match self.settings.take("scsihw") {
            Some("virtio-scsi-pci" | "virtio-scsi-single") => Attachment::VirtioScsi,
            _ => Attachment::EmulatedScsi,
        };
        let mut has_cloud_init = false;
        let mut on_new_bus = Vec::new();
        for bus in BUSES {
            let attachment = match bus {
                "virtio" => Attachment::VirtioBlk,
                "scsi" => scsi,
                _ => Attachment::Other,
            };
            for key in self.settings.numbered(bus) {
                let Some(mut drive) = self.settings.take_options(&key, "file") else { continue };
                let Some(volume) = drive.take("file").or(drive.take("volume")) else {
                    return Err(drive.invalid(&format!("`{}` without a volume", excerpt(&key))));
                };
                if is_cloud_init(volume) {
                    has_cloud_init = true;
                } else if drive.get("media") == Some("cdrom") || volume.ends_with(".iso") {
                    self.note_cd(&key, volume);
                } else if volume != "none" {
                    self.add_disk(drive, volume, attachment)?;
                    if matches!(bus, "ide" | "scsi") {
                        on_new_bus.push(key);
                    }
                }
            }
        }
        kvm::note_new_buses(&mut self.vm, &on_new_bus);
        self.note_unused_disks();
        Ok(has_cloud_init)
    }

    fn note_cd(&mut self, key: &str, volume: &str) {
        if volume != "none" {
            let (key, volume) = (excerpt(key), excerpt(volume));
            self.vm.differences.push(format!("the CD `{volume}` in {key} is not kept"));
        }
    }

    fn note_unused_disks(&mut self) {
        let mut volumes = Vec::new();
        for key in self.settings.numbered("unused") {
            volumes.extend(self.settings.take(&key).map(String::from));
        }
        if !volumes.is_empty() {
            self.vm.differences.push(format!("unused disks are not kept: {}", listed(&volumes)));
        }
    }

    fn add_disk(
        &mut self,
        mut drive: Properties<'_>,
        volume: &str,
        attachment: Attachment,
    ) -> Result<(), Error> {
        let label = excerpt(drive.key);
        let file = file_of(volume);
        // Each storage numbers its volumes by itself, and the file does not say where a storage is.
        if let Some(other) = self.vm.disks.iter().find(|disk| disk.file == file) {
            self.vm.blockers.push(format!(
                "the volumes of {} and {label} are both named `{}`; move one to the other's storage, which renames it",
                other.label,
                excerpt(&file)
            ));
        }
        if volume.starts_with("/dev/") {
            self.vm.differences.push(format!("{label} becomes a copy of the host's device"));
        }
        let format = format_of(volume, drive.take("format"));
        let throughput = take_throughput(&mut drive)?;
        let iops = take_limit(&mut drive, "iops", 1.0)?;
        let disk = v1::SourceDisk {
            file,
            format: kvm::format(&mut self.vm, &label, format),
            bus: attachment.bus(self.guest).as_str().into(),
            serial: decode(drive.take("serial").unwrap_or_default()),
            read_only: drive.take_flag("ro") == Some(true),
            sector_bytes: 0,
            frozen_file: String::new(),
            mib_s: throughput.merge(&mut self.vm, &format!("the throughput of {label}")),
            iops: iops.merge(&mut self.vm, &format!("the request rate of {label}")),
            label,
        };
        self.vm.disks.push(disk);
        self.unknown.extend(drive.rest(&HARMLESS));
        Ok(())
    }
}

fn is_cloud_init(volume: &str) -> bool {
    let name = volume.rsplit([':', '/']).next().unwrap_or(volume);
    let stem = name.split('.').next().unwrap_or(name);
    stem == "cloudinit" || (stem.starts_with("vm-") && stem.ends_with("-cloudinit"))
}

/// The file of a volume, relative to its storage.
///
/// | storage        | volume                        | linked clone                                    |
/// |----------------|-------------------------------|-------------------------------------------------|
/// | directory, NFS | `local:7/vm-7-disk-0.qcow2`   | `local:9/base-9-disk-0.raw/7/vm-7-disk-0.qcow2` |
/// | LVM, ZFS, RBD  | `tank:vm-7-disk-0`            | `tank:base-9-disk-0/vm-7-disk-0`                |
fn file_of(volume: &str) -> String {
    if volume.starts_with('/') {
        return volume.into();
    }
    let name = volume.split_once(':').map_or(volume, |(_storage, name)| name);
    let mut components = name.rsplit('/');
    let last = components.next().unwrap_or(name);
    match components.next() {
        Some(owner) if owner.parse::<u32>().is_ok() => format!("images/{owner}/{last}"),
        _ => last.into(),
    }
}

/// The format in which Proxmox VE opens a volume. It never probes, because a guest can write any header to a raw disk.
fn format_of<'a>(volume: &'a str, option: Option<&'a str>) -> &'a str {
    if !volume.starts_with('/')
        && let Some((_, extension @ ("raw" | "qcow2" | "vmdk"))) = volume.rsplit_once('.')
    {
        return extension;
    }
    option.unwrap_or("raw")
}

/// Proxmox VE's `mbps` is in MiB/s. Older configurations have `bps`.
fn take_throughput(drive: &mut Properties<'_>) -> Result<Limit, Error> {
    if ["bps", "bps_rd", "bps_wr"].iter().any(|name| drive.get(name).is_some()) {
        return take_limit(drive, "bps", MIB);
    }
    take_limit(drive, "mbps", 1.0)
}

fn take_limit(drive: &mut Properties<'_>, name: &str, unit: f64) -> Result<Limit, Error> {
    let mut take = |suffix: &str| -> Result<u32, Error> {
        let rate = drive.take_parsed(&format!("{name}{suffix}"), |text| kvm::rate(text, unit))?;
        Ok(rate.unwrap_or(0))
    };
    Ok(Limit { total: take("")?, each_direction: [take("_rd")?, take("_wr")?] })
}
