//! Disks and NICs as operators write them: with the names of managed disks and networks, which the cluster resolves.

use std::collections::BTreeSet;

use bellwether_proto::v1;
use bellwether_types::DiskFormat;
use bellwether_types::text::excerpt;
use bellwether_types::vm::{DiskSpec, NicSpec};

use super::{disk_bytes, name};

const MANAGED_KEYS: [&str; 4] = ["name", "size", "storage", "image"];
const DISK_FORMS: &str = "give size=20G or image=NAME for a new managed disk, name=NAME for an existing one, \
    or path=PATH,format=raw for a file";
const MANAGED_USAGE: &str = "for a managed disk, write size=SIZE|name=NAME";
const PATH_ALONE: &str = "a disk with a path cannot have a name, size, storage or image";

/// Where the file of a disk comes from.
#[derive(Clone, PartialEq, Debug)]
pub enum DiskSource {
    /// The file at the path that the disk's specification gives.
    Path,
    /// The managed disk of this name.
    Existing(String),
    New(v1::NewDisk),
}

#[derive(Clone, PartialEq, Debug)]
pub struct DiskArg {
    pub source: DiskSource,
    /// The disk's specification. Its path is empty for a managed disk.
    pub spec: DiskSpec,
    /// 0 if it was not given.
    pub sector_bytes: u32,
    /// Whether the bus was given. Otherwise `--os` decides it.
    pub has_bus: bool,
}

/// The properties that only a managed disk has.
#[derive(PartialEq, Default)]
pub struct ManagedDisk {
    pub name: Option<String>,
    pub bytes: Option<u64>,
    pub storage: Option<String>,
    pub image: Option<String>,
}

impl DiskArg {
    pub fn new(managed: ManagedDisk, spec: DiskSpec) -> Result<Self, String> {
        let has_path = !spec.path.as_os_str().is_empty();
        let source = match managed {
            _ if has_path && managed == ManagedDisk::default() => DiskSource::Path,
            _ if has_path => return Err(format!("{PATH_ALONE}; {DISK_FORMS}")),
            _ if spec.format != DiskFormat::Raw => {
                return Err("a managed disk is always raw; leave out the format".into());
            }
            ManagedDisk { name: Some(name), bytes: None, storage: None, image: None } => {
                DiskSource::Existing(name)
            }
            ManagedDisk { bytes: None, image: None, .. } => {
                return Err(format!("the disk's size or path is missing; {DISK_FORMS}"));
            }
            ManagedDisk { name, bytes, storage, image } => DiskSource::New(v1::NewDisk {
                name: name.unwrap_or_default(),
                storage: storage.unwrap_or_default(),
                bytes: bytes.unwrap_or(0),
                image: image.unwrap_or_default(),
                ..Default::default()
            }),
        };
        Ok(Self::of(source, spec))
    }

    pub fn of(source: DiskSource, spec: DiskSpec) -> Self {
        Self { source, spec, sector_bytes: 0, has_bus: false }
    }

    /// The name of the managed disk, if one was given.
    pub fn name(&self) -> Option<&str> {
        match &self.source {
            DiskSource::Path => None,
            DiskSource::Existing(name) => Some(name),
            DiskSource::New(new) => Some(new.name.as_str()).filter(|name| !name.is_empty()),
        }
    }

    /// The disk for a request, once its path is known.
    pub fn at(&self, path: String) -> v1::Disk {
        v1::Disk { path, sector_bytes: self.sector_bytes, ..v1::Disk::from(&self.spec) }
    }
}

/// A disk from `size=20G`, `name=data` or `path=/srv/web.raw,format=raw`, with further options.
pub fn disk(text: &str) -> Result<DiskArg, String> {
    let (text, are_large) = DiskSpec::take_sector_size(text)?;
    let sector_bytes = are_large.map_or(0, |it| if it { 4096 } else { 512 });
    let has_bus = text.split(',').any(|part| key_of(part) == "bus");
    Ok(DiskArg { sector_bytes, has_bus, ..plain_disk(&text)? })
}

fn plain_disk(text: &str) -> Result<DiskArg, String> {
    let (managed, mut others): (Vec<&str>, Vec<&str>) =
        text.split(',').partition(|part| MANAGED_KEYS.contains(&key_of(part)));
    if others.iter().any(|part| key_of(part) == "path") {
        // A path may contain an escaped comma (`,,`), which the split above gets wrong. So let the full parser decide.
        return disk_at_path(text).map_err(|error| {
            if managed.is_empty() || text.contains(",,") {
                error
            } else {
                format!("{PATH_ALONE}; {DISK_FORMS}")
            }
        });
    }
    let managed = managed_disk(&managed)?;
    if !others.iter().any(|part| key_of(part) == "format") {
        others.insert(0, "format=raw");
    }
    let spec = DiskSpec::parse_with_usage(&format!("path=,{}", others.join(",")), MANAGED_USAGE)?;
    DiskArg::new(managed, spec)
}

fn key_of(part: &str) -> &str {
    part.split_once('=').map_or(part, |(key, _)| key)
}

fn managed_disk(parts: &[&str]) -> Result<ManagedDisk, String> {
    let value = |key: &str| {
        let mut given = parts.iter().filter(|part| key_of(part) == key);
        match (given.next(), given.next()) {
            (_, Some(_)) => Err(format!("`{key}` is given twice")),
            (part, None) => {
                Ok(part.map(|part| part.split_once('=').map_or("", |(_, value)| value)))
            }
        }
    };
    Ok(ManagedDisk {
        name: value("name")?.map(name).transpose()?,
        bytes: value("size")?.map(disk_bytes).transpose()?,
        storage: value("storage")?.map(name).transpose()?,
        image: value("image")?.map(name).transpose()?,
    })
}

fn disk_at_path(text: &str) -> Result<DiskArg, String> {
    let spec: DiskSpec = text.parse()?;
    if spec.path.is_absolute() {
        Ok(DiskArg::of(DiskSource::Path, spec))
    } else {
        Err(format!(
            "the path `{}` is not absolute; use the path at which every node sees the disk",
            excerpt(&spec.path.to_string_lossy())
        ))
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct NicArg {
    /// The named network that decides the bridge and VLAN.
    pub network: Option<String>,
    pub spec: NicSpec,
    /// Whether the model was given. Otherwise `--os` decides it.
    pub has_model: bool,
}

impl NicArg {
    /// The placeholder for a NIC's bridge until its network has been looked up.
    pub const UNRESOLVED_BRIDGE: &str = "unresolved";
    pub const NETWORK_ALONE: &str =
        "a NIC has one network, which decides its bridge and VLAN; leave out bridge, tap and vlan";
}

/// A NIC from `network=NAME`, `bridge=NAME` or `tap=NAME`, with further options.
pub fn nic(text: &str) -> Result<NicArg, String> {
    let mut parts: Vec<&str> = text.split(',').collect();
    let has_model = parts.iter().any(|part| key_of(part) == "model");
    let Some(index) = parts.iter().position(|part| part.starts_with("network=")) else {
        let is_connected = parts.iter().any(|part| ["bridge", "tap"].contains(&key_of(part)));
        let advice = if is_connected { "" } else { "; for a named network, write network=NAME" };
        let spec = text.parse().map_err(|error| format!("{error}{advice}"))?;
        return Ok(NicArg { has_model, network: None, spec });
    };
    let network = name(&parts.remove(index)["network=".len()..])?;
    if parts.iter().any(|part| ["network", "bridge", "tap", "vlan"].contains(&key_of(part))) {
        return Err(NicArg::NETWORK_ALONE.into());
    }
    let bridge = format!("bridge={}", NicArg::UNRESOLVED_BRIDGE);
    parts.push(&bridge);
    Ok(NicArg { has_model, network: Some(network), spec: parts.join(",").parse()? })
}

/// The keys of the options that a command gives for a device.
#[derive(Clone, Debug)]
pub struct GivenKeys(BTreeSet<String>);

impl GivenKeys {
    fn of(text: &str) -> Self {
        let mut keys = BTreeSet::new();
        // Two commas are part of a path.
        for part in text.replace(",,", "_").split(',') {
            keys.insert(match key_of(part) {
                "mib-s" | "mbit-s" => "bandwidth".to_owned(),
                key => key.to_owned(),
            });
        }
        Self(keys)
    }

    pub fn contains(&self, key: &str) -> bool {
        self.0.contains(key)
    }

    /// Whether the options say what a NIC is connected to.
    pub fn has_connection(&self) -> bool {
        self.contains("network") || self.contains("bridge") || self.contains("tap")
    }
}

/// New options for a device that exists. In `device`, those that were not given have their defaults.
#[derive(Clone, Debug)]
pub struct DeviceChange<T> {
    pub device: T,
    pub keys: GivenKeys,
}

pub fn disk_change(text: &str) -> Result<DeviceChange<DiskArg>, String> {
    Ok(DeviceChange { device: disk(text)?, keys: GivenKeys::of(text) })
}

/// Unlike a new NIC, this one need not say what it is connected to.
pub fn nic_change(text: &str) -> Result<DeviceChange<NicArg>, String> {
    let keys = GivenKeys::of(text);
    let device = if keys.has_connection() {
        nic(text)?
    } else {
        nic(&format!("{text},bridge={}", NicArg::UNRESOLVED_BRIDGE))?
    };
    Ok(DeviceChange { device, keys })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_a_file_a_new_managed_disk_or_an_existing_one() {
        let file = disk("path=/a,,size=1,format=raw").unwrap();
        assert_eq!((file.source, file.spec), (DiskSource::Path, DiskSpec::raw("/a,size=1")));
        let new = disk("iops=5,size=2G,name=data,storage=fast").unwrap();
        let expected = v1::NewDisk {
            name: "data".into(),
            storage: "fast".into(),
            bytes: 2 << 30,
            ..Default::default()
        };
        assert_eq!((new.source, new.spec.options.limits.iops), (DiskSource::New(expected), 5));
        let old = disk("name=data,format=raw,readonly").unwrap();
        assert_eq!((old.source, old.spec.read_only), (DiskSource::Existing("data".into()), true));
    }

    #[test]
    fn invalid_disk_option_is_explained() {
        for (text, word) in [
            ("path=d,format=raw", "not absolute"),
            ("path=/d,format=raw,size=1G", "cannot have"),
            ("name=a,storage=fast", "size or path is missing"),
            ("readonly", "size or path is missing"),
            ("size=1G,size=2G", "twice"),
            ("size=1GB", "binary"),
            ("size=1G,storage=", "not a name"),
            ("size=1G,format=qcow2,readonly", "always raw"),
            ("size=1G,colour=red", "`colour` is not a property"),
        ] {
            let error = disk(text).unwrap_err();
            assert!(error.contains(word), "{text}: {error}");
        }
    }

    #[test]
    fn other_forms_are_advised_only_where_they_apply() {
        for text in ["size=1G,colour=red", "size=1G,colour=red,format=raw", "size=1G,burst-ms=5"] {
            let error = disk(text).unwrap_err();
            assert!(error.contains("for a managed disk") && !error.contains("path="), "{error}");
        }
        assert!(!disk("size=1G,bandwidth=x").unwrap_err().contains("for a managed disk"));
        assert!(nic("lan").unwrap_err().contains("network=NAME"));
        assert!(!nic("bridge=br0,bandwidth=x").unwrap_err().contains("network=NAME"));
    }

    #[test]
    fn the_nic_option_network_conflicts_with_bridge_and_vlan() {
        let named = nic("mbit-s=10,network=lan").unwrap();
        assert_eq!((named.network.as_deref(), named.spec.options.mbit_s), (Some("lan"), 10));
        assert_eq!(
            nic("bridge=br0"),
            Ok(NicArg { has_model: false, network: None, spec: NicSpec::on("br0") })
        );
        for bad in ["network=a,vlan=7", "network=a,bridge=br0", "network=a,network=b", "network="] {
            assert!(nic(bad).is_err(), "{bad}");
        }
    }
}
