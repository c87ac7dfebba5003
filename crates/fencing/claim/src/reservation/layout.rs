//! Determines from sysfs how a block device maps to LUNs.
//!
//! A reservation always covers a whole LUN, but the kernel does not reliably refuse to reserve a device that is only
//! part of a LUN. Linux 5.10 and 6.1 forward the command from a partition to the LUN, and device-mapper forwards it
//! from any map with a single target.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// How many device-mapper devices may be stacked on a LUN.
const DEPTH_MAX: usize = 8;

/// Whether a block device is a whole LUN, and how it is reached. File paths in this type are directories of block
/// devices in sysfs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Layout {
    /// A whole LUN behind a multipath device of multipath-tools. The field is the multipath device's directory in
    /// sysfs.
    Whole,
    /// A whole LUN behind a multipath device of multipath-tools. The path is that device's directory.
    Multipath(PathBuf),
    /// The block device is not exactly one whole LUN; for example, it is a partition. The text says what the device is,
    /// for an error message.
    Part(&'static str),
}

impl Layout {
    /// Finds out whether a block device is a whole device, a multipath device or neither. `device` is its directory in
    /// sysfs.
    pub fn of(device: &Path) -> io::Result<Self> {
        let mut device = device.to_owned();
        for _ in 0..DEPTH_MAX {
            if device.join("partition").exists() {
                return Ok(Self::Part("a partition"));
            }
            if attribute(&device, "dm/uuid").is_ok_and(|uuid| uuid.starts_with("mpath-")) {
                return Ok(Self::Multipath(device));
            }
            let sectors = attribute(&device, "size")?;
            match &members(&device)?[..] {
                [] => return Ok(Self::Whole),
                [lower] if attribute(lower, "size")? == sectors => device.clone_from(lower),
                [_] => return Ok(Self::Part("a logical volume or a mapped partition")),
                _ => return Ok(Self::Part("a volume that spans several devices")),
            }
        }
        Ok(Self::Part("a stack of too many mapped devices"))
    }
}

/// The SAN paths of a multipath device that are up. Blocked paths are left out, because a command to one would wait for
/// the transport's timeout.
pub fn running_paths(map: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let is_running =
        |path: &PathBuf| attribute(path, "device/state").is_ok_and(|state| state == "running");
    Ok(members(map)?.into_iter().filter(is_running).collect())
}

/// The sysfs directories of the devices directly below this one. The resolved directories differ between SCSI sessions,
/// even where the kernel reuses a name such as `sda`.
fn members(device: &Path) -> io::Result<Vec<PathBuf>> {
    let mut members = vec![];
    for entry in fs::read_dir(device.join("slaves"))? {
        match entry?.path().canonicalize() {
            Ok(member) => members.push(member),
            // The device was removed since the directory was read.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(members)
}

pub fn attribute(device: &Path, name: &str) -> io::Result<String> {
    Ok(fs::read_to_string(device.join(name))?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a block device to a fake sysfs.
    fn add(sysfs: &Path, name: &str, members: &[&str], attributes: &[(&str, &str)]) -> PathBuf {
        let device = sysfs.canonicalize().unwrap().join(name);
        fs::create_dir_all(device.join("slaves")).unwrap();
        for member in members {
            std::os::unix::fs::symlink(sysfs.join(member), device.join("slaves").join(member))
                .unwrap();
        }
        for (name, value) in attributes {
            fs::create_dir_all(device.join(name).parent().unwrap()).unwrap();
            fs::write(device.join(name), format!("{value}\n")).unwrap();
        }
        device
    }

    #[test]
    fn whole_luns_and_multipath_maps_are_distinguished_from_partitions_and_volumes() {
        let sysfs = tempfile::tempdir().unwrap();
        let layout = |name: &str, members: &[&str], attributes: &[(&str, &str)]| {
            Layout::of(&add(sysfs.path(), name, members, attributes)).unwrap()
        };
        let (full, half) = (("size", "2048"), ("size", "1024"));
        assert_eq!(layout("sda", &[], &[full]), Layout::Whole);
        assert_eq!(layout("sdb", &[], &[full]), Layout::Whole);
        assert_eq!(layout("alias", &["sda"], &[full, ("dm/uuid", "")]), Layout::Whole);
        let map = layout("map", &["sda", "sdb"], &[full, ("dm/uuid", "mpath-36001405")]);
        assert!(matches!(&map, Layout::Multipath(map) if map.ends_with("map")));
        assert_eq!(layout("alias-of-map", &["map"], &[full]), map);
        for part in [
            layout("sda1", &[], &[half, ("partition", "1")]),
            layout("alias-of-sda1", &["sda1"], &[half]),
            layout("kpartx", &["map"], &[half, ("dm/uuid", "part1-mpath-36001405")]),
            layout("volume", &["sda"], &[half, ("dm/uuid", "LVM-abc")]),
            layout("mirror", &["sda", "sdb"], &[full, ("dm/uuid", "LVM-def")]),
            layout("cycle", &["cycle"], &[full]),
        ] {
            assert!(matches!(part, Layout::Part(_)), "{part:?}");
        }
    }

    #[test]
    fn paths_that_are_down_are_left_out() {
        let sysfs = tempfile::tempdir().unwrap();
        let up = add(sysfs.path(), "sda", &[], &[("device/state", "running")]);
        add(sysfs.path(), "sdb", &[], &[("device/state", "blocked")]);
        add(sysfs.path(), "sdc", &[], &[("device/state", "transport-offline")]);
        let map = add(sysfs.path(), "map", &["sda", "sdb", "sdc", "removed"], &[]);
        assert_eq!(running_paths(&map).unwrap(), BTreeSet::from([up]));
    }
}
