//! Finds the devices that a guest's `/etc/fstab` names, where libguestfs cannot.
//!
//! libguestfs takes `/dev/vdc` and `/dev/sdc` alike for its third disk. But a guest counts the disks of each bus by
//! itself, in the order of their slots, and counts its cloud-init seed too. Debian 12's libguestfs also skips a line
//! with `PARTUUID=`, `PARTLABEL=` or a link in `/dev/disk`.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_proto::v1;

pub type Table = BTreeMap<String, String>;

/// The ways to name a file system by a property, and that property's name in the output of `blkid`.
const PROPERTIES: [(&str, &str); 6] = [
    ("PARTUUID=", "PART_ENTRY_UUID"),
    ("PARTLABEL=", "PART_ENTRY_NAME"),
    ("/dev/disk/by-partuuid/", "PART_ENTRY_UUID"),
    ("/dev/disk/by-partlabel/", "PART_ENTRY_NAME"),
    ("/dev/disk/by-uuid/", "UUID"),
    ("/dev/disk/by-label/", "LABEL"),
];

/// libguestfs resolves these itself, but does not know which of two lines for one mount point counts.
const PLAIN_PROPERTIES: [(&str, &str); 2] = [("UUID=", "UUID"), ("LABEL=", "LABEL")];

/// The appliance's name of a disk, by each of the guest's names for it.
#[derive(Clone, Default, Debug)]
pub struct DiskNames(Table);

impl DiskNames {
    /// `attached` has the positions in `disks` of the appliance's disks.
    pub fn new(disks: &[v1::Disk], attached: &[usize]) -> Self {
        let mut by_slot = Vec::from_iter(0..disks.len());
        by_slot.sort_by_key(|index| disks[*index].slot.map_or(*index, |slot| slot as usize));
        let (mut virtio, mut sata) = ('a'..='z', 'a'..='z');
        let mut names = Table::new();
        for index in by_slot {
            let disk = &disks[index];
            let (prefix, letter) = match disk.bus.as_str() {
                "" | "virtio" => ("/dev/vd", virtio.next()),
                "sata" => ("/dev/sd", sata.next()),
                _ => continue,
            };
            let own = attached.iter().zip('a'..='z').find(|it| *it.0 == index);
            let (Some(letter), Some((_, own))) = (letter, own) else { continue };
            names.insert(format!("{prefix}{letter}"), format!("/dev/sd{own}"));
            if prefix == "/dev/vd" && !disk.serial.is_empty() {
                names.insert(
                    format!("/dev/disk/by-id/virtio-{}", disk.serial),
                    format!("/dev/sd{own}"),
                );
            }
        }
        Self(names)
    }

    /// The appliance's name of a disk or a partition.
    fn find(&self, name: &str) -> Option<String> {
        if let Some(disk) = self.0.get(name) {
            return Some(disk.clone());
        }
        let disk = name.trim_end_matches(|it: char| it.is_ascii_digit());
        let own = self.0.get(disk.strip_suffix("-part").unwrap_or(disk))?;
        Some(format!("{own}{}", &name[disk.len()..]))
    }
}

/// Whether [`correct`] needs the properties of the file systems for this fstab.
pub fn needs_properties(fstab: &str) -> bool {
    fstab.contains("noauto") || PROPERTIES.iter().any(|(prefix, _)| fstab.contains(prefix))
}

struct Line<'a> {
    source: &'a str,
    at: String,
    /// The fields from the type on.
    rest: Vec<&'a str>,
}

impl Line<'_> {
    /// Whether the guest mounts this only on request.
    fn is_manual(&self) -> bool {
        let has = |option: &str| {
            self.rest.get(1).is_some_and(|all| all.split(',').any(|it| it == option))
        };
        has("noauto") && !has("x-systemd.automount")
    }
}

fn parse(fstab: &str) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    for line in fstab.lines() {
        let fields = Vec::from_iter(line.split_whitespace());
        let [source, at, ref rest @ ..] = fields[..] else { continue };
        if source.starts_with('#') || !at.starts_with('/') {
            continue;
        }
        let parts = Vec::from_iter(at.split('/').filter(|part| !part.is_empty()));
        lines.push(Line { source, at: format!("/{}", parts.join("/")), rest: rest.to_vec() });
    }
    lines
}

/// Corrects the file system at each mount point that libguestfs has found. `properties` has the output of `blkid` for
/// each file system.
pub fn correct(
    mounts: &mut Table,
    fstab: &str,
    disks: &DiskNames,
    properties: &BTreeMap<String, Table>,
) {
    let lines = parse(fstab);
    let mut manual_points = BTreeSet::new();
    let mut automatic_points = BTreeSet::new();
    for line in &lines {
        if line.is_manual() {
            manual_points.insert(line.at.as_str());
        } else {
            automatic_points.insert(line.at.as_str());
        }
    }
    for line in &lines {
        let (source, at) = (line.source, line.at.as_str());
        if line.is_manual() && automatic_points.contains(at) {
            continue;
        }
        let mut device =
            disks.find(source).or_else(|| find_by_property(source, &PROPERTIES, properties));
        // libguestfs may have taken the line with `noauto`, so its answer for this mount point does not count.
        let is_contested = manual_points.contains(at) && automatic_points.contains(at);
        if device.is_none() && is_contested {
            device = find_by_property(source, &PLAIN_PROPERTIES, properties)
                .or_else(|| find_logical_volume(source, properties));
        }
        if let Some(device) = device {
            mounts.insert(at.to_owned(), mountable(device, &line.rest));
        } else if is_contested {
            // Only libguestfs knows the appliance's name of a RAID device.
            let is_raid = |name: &str| name.starts_with("/dev/md");
            if !is_raid(source) || !mounts.get(at).is_some_and(|found| is_raid(found)) {
                mounts.remove(at);
            }
        } else if source.starts_with("/dev/vd") || source.starts_with("/dev/sd") {
            // The guest has no such disk, so libguestfs can only have found another one. A volume group may have a
            // name that begins in this way too.
            if source.matches('/').count() == 2 {
                mounts.remove(at);
            }
        }
    }
}

fn find_by_property(
    source: &str,
    ways: &[(&str, &str)],
    properties: &BTreeMap<String, Table>,
) -> Option<String> {
    for &(prefix, property) in ways {
        let Some(wanted) = source.strip_prefix(prefix) else { continue };
        let wanted = wanted.trim_matches(['"', '\'']);
        for (device, table) in properties {
            let Some(value) = table.get(property) else { continue };
            if value == wanted || (property.ends_with("UUID") && value.eq_ignore_ascii_case(wanted))
            {
                return Some(device.clone());
            }
        }
    }
    None
}

/// libguestfs names a logical volume `/dev/GROUP/VOLUME`. A guest may also use its link in `/dev/mapper`.
fn find_logical_volume(source: &str, properties: &BTreeMap<String, Table>) -> Option<String> {
    for device in properties.keys() {
        let parts = Vec::from_iter(device.split('/'));
        let ["", "dev", group, volume] = parts[..] else { continue };
        let link =
            format!("/dev/mapper/{}-{}", group.replace('-', "--"), volume.replace('-', "--"));
        if source == device || source == link {
            return Some(device.clone());
        }
    }
    None
}

/// Returns the name by which libguestfs mounts a device. `fields` are those of its line from the type on.
fn mountable(device: String, fields: &[&str]) -> String {
    if let ["btrfs", options, ..] = fields
        && let Some(subvolume) = options.split(',').find_map(|it| it.strip_prefix("subvol="))
    {
        return format!("btrfsvol:{device}/{}", subvolume.trim_start_matches('/'));
    }
    device
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(rows: &[(&str, &str)]) -> Table {
        rows.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn a_disk_has_the_name_that_its_bus_its_slot_and_the_seed_give_it() {
        let disk = |bus: &str, slot: u32| v1::Disk {
            bus: bus.into(),
            slot: Some(slot),
            serial: format!("disk{slot}"),
            ..v1::Disk::default()
        };
        // The second disk is the seed, and the appliance has neither that nor the NVRAM.
        let disks = [
            disk("", 0),
            disk("", 1),
            disk("nvram", 2),
            disk("virtio", 5),
            disk("virtio", 4),
            disk("sata", 3),
        ];
        let fstab = "# /dev/vda1 /comment
            /dev/vda1 / ext4 defaults
            /dev/vda2 none swap
            /dev/vdb /seed iso9660
            /dev/vdc1 //srv/ ext4
            /dev/vdd /home btrfs noatime,subvol=/@home
            /dev/sda12 /sata xfs
            /dev/sdb1 /gone ext4 nofail
            /dev/sdvg/logs /logs xfs
            /dev/disk/by-id/virtio-disk5-part2 /named ext4";
        let mut mounts = table(&[
            ("/seed", "/dev/sdb"),
            ("/srv", "/dev/sdc1"),
            ("/sata", "/dev/sda12"),
            ("/gone", "/dev/sdb1"),
            ("/logs", "/dev/sdvg/logs"),
        ]);
        correct(&mut mounts, fstab, &DiskNames::new(&disks, &[0, 4, 3, 5]), &BTreeMap::new());
        let expected = table(&[
            ("/", "/dev/sda1"),
            ("/srv", "/dev/sdb1"),
            ("/home", "btrfsvol:/dev/sdc/@home"),
            ("/sata", "/dev/sdd12"),
            ("/logs", "/dev/sdvg/logs"),
            ("/named", "/dev/sdc2"),
        ]);
        assert_eq!(mounts, expected);
    }

    #[test]
    fn a_line_with_noauto_yields_to_the_real_mount() {
        let fstab = "/dev/vda2 /srv ext4 defaults
            /dev/vda3 /srv ext4 ro,noauto
            /dev/vdz1 /srv ext4 noauto
            UUID=0a /home ext4
            /dev/vda3 /home ext4 noauto
            /dev/vda5 /boot ext4 noauto";
        assert!(needs_properties(fstab));
        let properties = BTreeMap::from([("/dev/sda4".to_owned(), table(&[("UUID", "0a")]))]);
        let mut mounts = table(&[("/srv", "/dev/sda3"), ("/home", "/dev/sda3")]);
        correct(&mut mounts, fstab, &DiskNames::new(&[v1::Disk::default()], &[0]), &properties);
        let expected = [("/srv", "/dev/sda2"), ("/home", "/dev/sda4"), ("/boot", "/dev/sda5")];
        assert_eq!(mounts, table(&expected));
    }

    #[test]
    fn a_line_with_noauto_yields_to_a_logical_volume() {
        let fstab = "/dev/my-vg/srv /srv ext4 defaults
            /dev/vda3 /srv ext4 noauto
            /dev/mapper/my--vg-home /home ext4 defaults
            /dev/my-vg/srv /home ext4 noauto
            /dev/gone/logs /logs ext4 nofail
            /dev/vda3 /logs ext4 noauto";
        let (srv, home) = ("/dev/my-vg/srv", "/dev/my-vg/home");
        let properties = BTreeMap::from([srv, home].map(|it| (it.to_owned(), Table::new())));
        let mut mounts = table(&[("/srv", "/dev/sda3"), ("/home", srv), ("/logs", "/dev/sda3")]);
        correct(&mut mounts, fstab, &DiskNames::new(&[v1::Disk::default()], &[0]), &properties);
        assert_eq!(mounts, table(&[("/srv", srv), ("/home", home)]));
    }

    #[test]
    fn a_partition_is_found_by_its_uuid_or_label() {
        let fstab =
            "PARTUUID=0A-01 / ext4\nPARTLABEL=\"data\" /srv xfs\nPARTUUID=0b-01 /gone ext4\n";
        assert!(needs_properties(fstab) && !needs_properties("UUID=0a / ext4"));
        let properties = BTreeMap::from([
            ("/dev/sda1".to_owned(), table(&[("PART_ENTRY_UUID", "0a-01")])),
            ("/dev/sdb1".to_owned(), table(&[("PART_ENTRY_NAME", "data")])),
        ]);
        let mut mounts = Table::new();
        correct(&mut mounts, fstab, &DiskNames::default(), &properties);
        assert_eq!(mounts, table(&[("/", "/dev/sda1"), ("/srv", "/dev/sdb1")]));
    }
}
