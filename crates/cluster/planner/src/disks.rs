//! Compares a VM's disks with the wanted ones.

use bellwether_proto::v1;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::text::excerpt;

use crate::current::{AttachedDisk, Volume};
use crate::differences::Differences;
use crate::pairing::{pair_up, unpaired};
use crate::plan::{AddedDisk, Removal};
use crate::problem::Problem;
use crate::wanted::{DiskId, DiskOptions, MIB, Size, WantedDisk};
use crate::{Planner, Wording, unnamed_disks};

impl Planner<'_> {
    pub(crate) fn compare_disks(&mut self) {
        let Some(wanted) = &self.wanted.disks else { return };
        let attached = &self.current.disks;
        if !are_distinct(wanted) {
            self.plan.problems.push(Problem::IndistinctDisks);
        }
        let partners = pair_up(wanted, attached, &[is_named, is_in_position]);
        if let Err(problem) = unnamed_disks::check(wanted, attached, &partners) {
            self.plan.problems.push(problem);
        }
        for (position, disk) in wanted.iter().enumerate() {
            match partners[position] {
                Some(partner) => self.compare_disk(disk, &attached[partner]),
                None => self.add_disk(position, disk),
            }
        }
        for position in unpaired(&partners, attached.len()) {
            let old = &attached[position];
            let line = format!("detach disk {}, and keep its data", old.label());
            self.plan.lines.devices.0.push(line.clone());
            self.plan.disks.remove.push(Removal { id: old.disk.path.clone(), line });
        }
        self.plan.disks.partners = partners;
    }

    fn compare_disk(&mut self, wanted: &WantedDisk, old: &AttachedDisk) {
        if let Some(sector_bytes) = wanted.options.sector_bytes {
            let resized = v1::Disk { sector_bytes, ..Default::default() };
            if resized.has_large_sectors() != old.disk.has_large_sectors() {
                self.plan.problems.push(Problem::SectorSize { disk: old.label().into() });
            }
        }
        if let Some(volume) = &old.volume {
            let growth = self.compare_volume(wanted, volume);
            self.plan.disks.grow.extend(growth);
        }
        let mut lines = Differences::default();
        let disk = with_options(&old.disk, &wanted.options, &mut lines);
        self.plan.lines.devices.add_of_device(&format!("disk {}", old.label()), lines);
        if disk != old.disk {
            self.plan.disks.change.push(disk);
        }
    }

    fn add_disk(&mut self, position: usize, wanted: &WantedDisk) {
        self.plan.lines.devices.0.push(describe_addition(wanted, self.options.wording));
        self.plan.disks.add.push(AddedDisk { position, existing: wanted.existing.clone() });
        let Some(volume) = &wanted.existing else {
            // Only by its name does a repeat find a disk that was created and not yet attached.
            if wanted.id == DiskId::First && !self.current.is_new() {
                self.plan.problems.push(Problem::NoFirstDisk);
            }
            return;
        };
        if volume.is_taken {
            self.plan.problems.push(Problem::DiskIsTaken { disk: volume.name.clone() });
        }
        // In any other VM, the move that encrypts all disks includes this one.
        let needs_own_move = self.current.is_encrypted() || self.current.is_new();
        let must_encrypt = self.wanted.encrypt == Some(true) && !is_encrypted(&volume.path);
        if self.options.moves_disks && must_encrypt && needs_own_move {
            let disk = volume.name.clone();
            self.plan.disks.moves.push(v1::MoveDiskRequest {
                disk,
                encrypt: true,
                ..Default::default()
            });
        }
        let growth = self.compare_volume(wanted, volume);
        self.plan.disks.grow_added.extend(growth);
    }

    /// Compares a managed disk that exists with the entry that would have created it, and returns its growth.
    fn compare_volume(
        &mut self,
        wanted: &WantedDisk,
        volume: &Volume,
    ) -> Option<v1::ResizeVolumeRequest> {
        // The cluster records a disk's image only for display, so it is named whether it has changed or not.
        if wanted.image.is_some() {
            self.plan.ignored.insert("image");
        }
        let mut lines = Differences::default();
        let new_bytes = match wanted.size {
            Some(Size::Bytes(bytes)) => lines.of("bytes", volume.bytes, bytes),
            Some(Size::Mib(mib)) => {
                let changed = lines.of("size_mib", volume.bytes.div_ceil(MIB), mib);
                changed.map(|mib| Size::Mib(mib).bytes())
            }
            None => None,
        };
        if self.options.moves_disks {
            if let Some(storage) = lines.if_given("storage", &volume.storage, &wanted.storage) {
                let disk = volume.name.clone();
                self.plan.disks.moves.push(v1::MoveDiskRequest {
                    disk,
                    storage,
                    ..Default::default()
                });
            }
        } else if wanted.storage.as_ref().is_some_and(|storage| *storage != volume.storage) {
            self.plan.ignored.insert("storage");
        }
        self.plan.lines.devices.add_of_device(&format!("disk {}", volume.name), lines);

        let bytes = new_bytes?;
        if bytes < volume.bytes {
            self.plan
                .problems
                .push(Problem::Shrinking { disk: volume.name.clone(), bytes: volume.bytes });
        }
        Some(v1::ResizeVolumeRequest { name: volume.name.clone(), bytes })
    }
}

fn are_distinct(disks: &[WantedDisk]) -> bool {
    for (position, disk) in disks.iter().enumerate() {
        let is_distinct = match disk.id {
            DiskId::Name(_) => disks[..position].iter().all(|earlier| earlier.id != disk.id),
            DiskId::First => position == 0,
            DiskId::Path(_) | DiskId::Next => true,
        };
        if !is_distinct {
            return false;
        }
    }
    true
}

fn is_named(wanted: &WantedDisk, old: &AttachedDisk, _position: usize) -> bool {
    match &wanted.id {
        DiskId::Name(name) => old.volume.as_ref().is_some_and(|volume| volume.name == *name),
        DiskId::Path(path) => old.disk.path == *path,
        DiskId::First | DiskId::Next => false,
    }
}

fn is_in_position(wanted: &WantedDisk, old: &AttachedDisk, position: usize) -> bool {
    match wanted.id {
        DiskId::First => position == 0,
        DiskId::Next => old.volume.is_some(),
        DiskId::Name(_) | DiskId::Path(_) => false,
    }
}

fn with_options(old: &v1::Disk, wanted: &DiskOptions, lines: &mut Differences) -> v1::Disk {
    let mut disk = old.clone();
    lines.set("burst_ms", &mut disk.burst_ms, &wanted.burst_ms);
    lines.set_bus_or_model("bus", &mut disk.bus, &wanted.bus);
    lines.set("cache", &mut disk.cache, &wanted.cache);
    lines.set("discard", &mut disk.discard, &wanted.discard);
    lines.set("format", &mut disk.format, &wanted.format);
    lines.set("iops", &mut disk.iops, &wanted.iops);
    lines.set("mib_s", &mut disk.mib_s, &wanted.mib_s);
    lines.set("on_error", &mut disk.on_error, &wanted.on_error);
    lines.set("read_only", &mut disk.read_only, &wanted.read_only);
    lines.set("serial", &mut disk.serial, &wanted.serial);
    lines.set_slot(&mut disk.slot, wanted.slot);
    disk
}

fn describe_addition(disk: &WantedDisk, wording: Wording) -> String {
    if let DiskId::Path(path) = &disk.id {
        return format!("attach disk {path}");
    }
    if let Some(volume) = &disk.existing {
        return match wording {
            Wording::File => format!("attach disk {}", volume.name),
            Wording::Definition => format!("attach the existing disk {}", volume.name),
        };
    }
    match wording {
        Wording::File => match &disk.image {
            Some(image) => format!("add a disk from image {image}"),
            None => format!("add an empty disk of {} MiB", disk.size.map_or(0, Size::bytes) / MIB),
        },
        Wording::Definition => match &disk.id {
            DiskId::Name(name) => format!("create disk {}", excerpt(name)),
            _ => "create disk 0".into(),
        },
    }
}
