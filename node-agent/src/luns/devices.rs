//! Finds the host's SAN LUNs and their paths in sysfs. It sends no command to a device, and so cannot block.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bellwether_claim::StorageLun;
use bellwether_proto::v1;
use bellwether_types::lun::parse_wwid;

use super::error::{LunError, Result};

const BLOCK: &str = "/sys/block";

/// One path to a LUN.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LunPath {
    /// Its resolved directory, which differs between SCSI sessions even if the kernel reuses a name such as `sda`.
    pub sysfs: PathBuf,
    pub is_up: bool,
}

impl LunPath {
    pub fn name(&self) -> String {
        name_of(&self.sysfs)
    }
}

#[derive(PartialEq, Eq, Debug)]
pub struct PartitionMap {
    pub name: String,
    pub device: PathBuf,
}

#[derive(Clone, Default, Debug)]
pub struct HostLun {
    pub paths: Vec<LunPath>,
    /// The directory of its multipath device.
    pub map: Option<PathBuf>,
}

impl HostLun {
    /// The LUNs by WWID.
    pub fn all() -> BTreeMap<String, Self> {
        Self::all_in(BLOCK.as_ref())
    }

    fn all_in(block: &Path) -> BTreeMap<String, Self> {
        let mut luns = BTreeMap::<String, Self>::new();
        for entry in entries(block) {
            if name_of(&entry).starts_with("sd")
                && let Some(wwid) = parse_wwid(&attribute(&entry, "device/wwid"))
                && let Ok(sysfs) = entry.canonicalize()
            {
                let lun = luns.entry(wwid).or_default();
                let is_map = |it: &PathBuf| attribute(it, "dm/uuid").starts_with("mpath-");
                let map = entries(&sysfs.join("holders")).into_iter().find(is_map);
                lun.map = lun.map.take().or(map.and_then(|it| it.canonicalize().ok()));
                lun.paths.push(LunPath { is_up: is_running(&sysfs), sysfs });
            }
        }
        luns
    }

    pub fn find(wwid: &str) -> Result<Self> {
        Self::all().remove(wwid).ok_or(LunError::NotVisible)
    }

    pub fn paths_up(&self) -> Vec<PathBuf> {
        self.paths.iter().filter(|it| it.is_up).map(|it| it.sysfs.clone()).collect()
    }

    /// The directory of the device to mount.
    fn top(&self) -> &Path {
        let first = self.paths.first().map(|it| &it.sysfs);
        self.map.as_ref().or(first).map_or(Path::new(""), PathBuf::as_path)
    }

    /// The device to mount.
    pub fn device(&self) -> PathBuf {
        Path::new("/dev").join(name_of(self.top()))
    }

    pub fn map_name(&self) -> Option<String> {
        self.map.as_ref().map(|it| attribute(it, "dm/name"))
    }

    /// The devices that kpartx has made of the partitions of the multipath device. They keep it busy even if nothing
    /// uses them.
    pub fn partition_maps(&self) -> Vec<PartitionMap> {
        let Some(map) = &self.map else { return Vec::new() };
        let mut partitions = Vec::new();
        for holder in entries(&map.join("holders")) {
            let uuid = attribute(&holder, "dm/uuid");
            if uuid.starts_with("part") && uuid.contains("-mpath-") {
                let device = Path::new("/dev").join(name_of(&holder));
                partitions.push(PartitionMap { name: attribute(&holder, "dm/name"), device });
            }
        }
        partitions
    }

    /// How many devices are built on the multipath device.
    pub fn holder_count(&self) -> usize {
        self.map.as_ref().map_or(0, |map| entries(&map.join("holders")).len())
    }

    pub fn bytes(&self) -> u64 {
        bytes_of(self.top())
    }

    pub fn is_read_only(&self) -> bool {
        attribute(self.top(), "ro") == "1"
    }

    pub fn model(&self) -> String {
        let Some(path) = self.paths.first() else { return String::new() };
        ["device/vendor", "device/model"]
            .map(|it| attribute(&path.sysfs, it))
            .join(" ")
            .trim()
            .into()
    }

    /// Checks that a server can use the LUN. At a boot, its first path can appear before its multipath device.
    pub fn check_reachable(&self, needs_multipath: bool) -> Result<()> {
        if self.paths_up().is_empty() {
            return Err(LunError::NoPath);
        }
        if self.map.is_none() && (needs_multipath || self.paths.len() > 1) {
            return Err(LunError::NoMultipath);
        }
        Ok(())
    }

    /// Opens the paths that are up, for reservation commands.
    pub fn open(&self) -> StorageLun {
        StorageLun::open(&self.paths_up(), self.map.is_some())
    }

    pub fn describe(&self, node: &str) -> v1::LunNode {
        let device = self.map_name().map(|it| Path::new("/dev/mapper").join(it));
        v1::LunNode {
            node: node.to_owned(),
            device: device.unwrap_or_else(|| self.device()).display().to_string(),
            paths: self
                .paths
                .iter()
                .map(|it| v1::LunPath { device: it.name(), is_up: it.is_up })
                .collect(),
        }
    }
}

pub fn is_running(path: &Path) -> bool {
    attribute(path, "device/state") == "running"
}

pub fn bytes_of(device: &Path) -> u64 {
    attribute(device, "size").parse().unwrap_or(0) * 512
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn attribute(device: &Path, name: &str) -> String {
    fs::read_to_string(device.join(name)).unwrap_or_default().trim().to_owned()
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let mut all =
        Vec::from_iter(fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path()));
    all.sort();
    all
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn paths_are_grouped_by_their_wwid_and_need_a_multipath_device() {
        let block = tempfile::tempdir().unwrap();
        let put = |path: &str, text: &str| {
            let path = block.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        for (name, state) in [("sda", "running"), ("sdb", "transport-offline")] {
            put(&format!("{name}/device/wwid"), "naa.6001405000000001\n");
            put(&format!("{name}/device/state"), state);
        }
        let find = || HostLun::all_in(block.path()).remove("36001405000000001").unwrap();
        assert!(matches!(find().check_reachable(false), Err(LunError::NoMultipath)));

        put("dm-3/dm/uuid", "mpath-36001405000000001");
        put("dm-3/dm/name", "mpatha");
        fs::create_dir(block.path().join("sdb/holders")).unwrap();
        symlink("../../dm-3", block.path().join("sdb/holders/dm-3")).unwrap();
        let lun = find();
        lun.check_reachable(true).unwrap();
        assert_eq!((lun.device(), lun.paths_up().len()), ("/dev/dm-3".into(), 1));
        assert_eq!(lun.describe("n1").device, "/dev/mapper/mpatha");

        put("dm-3/holders/dm-4/dm/uuid", "part1-mpath-36001405000000001");
        put("dm-3/holders/dm-4/dm/name", "mpatha-part1");
        put("dm-3/holders/dm-5/dm/uuid", "LVM-part1-mpath-");
        let partition = PartitionMap { name: "mpatha-part1".into(), device: "/dev/dm-4".into() };
        assert_eq!(lun.partition_maps(), [partition]);
        assert_eq!(lun.holder_count(), 2);

        put("sda/device/state", "blocked");
        assert!(matches!(find().check_reachable(true), Err(LunError::NoPath)));
    }
}
