//! Disks as operators write them: with the names of managed disks, which the cluster resolves.

use bellwether_proto::v1;
use bellwether_types::DiskFormat;
use bellwether_types::text::excerpt;
use bellwether_types::vm::DiskSpec;

use super::given_keys::{DeviceChange, GivenKeys, key_of};
use super::{NameError, SizeError, disk_bytes, name};

const MANAGED_KEYS: [&str; 4] = ["name", "size", "storage", "image"];
const DISK_FORMS: &str = "give size=20G or image=NAME for a new managed disk, name=NAME for an existing one, \
    or path=PATH,format=raw for a file";
const MANAGED_USAGE: &str = "for a managed disk, write size=SIZE|name=NAME";

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum DiskError {
    /// Has the message of [`DiskSpec`]'s parser.
    #[error("{0}")]
    Invalid(String),
    #[error("a disk with a path cannot have a name, size, storage or image; {DISK_FORMS}")]
    ConflictsWithPath,
    #[error("a managed disk is always raw; leave out the format")]
    ManagedNotRaw,
    #[error("the disk's size or path is missing; {DISK_FORMS}")]
    NoSource,
    #[error("`{0}` is given twice")]
    RepeatedKey(&'static str),
    #[error("the path `{}` is not absolute; use the path at which every node sees the disk", excerpt(.0))]
    RelativePath(String),
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Size(#[from] SizeError),
}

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
    pub sector_bytes: Option<u32>,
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
    pub fn new(managed: ManagedDisk, spec: DiskSpec) -> Result<Self, DiskError> {
        if !spec.path.as_os_str().is_empty() {
            if managed != ManagedDisk::default() {
                return Err(DiskError::ConflictsWithPath);
            }
            return Ok(Self::of(DiskSource::Path, spec));
        }
        if spec.format != DiskFormat::Raw {
            return Err(DiskError::ManagedNotRaw);
        }
        let source = match managed {
            ManagedDisk { name: Some(name), bytes: None, storage: None, image: None } => {
                DiskSource::Existing(name)
            }
            ManagedDisk { bytes: None, image: None, .. } => return Err(DiskError::NoSource),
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
        Self { source, spec, sector_bytes: None, has_bus: false }
    }

    /// The name of the managed disk, if one was given.
    pub fn name(&self) -> Option<&str> {
        match &self.source {
            DiskSource::Path => None,
            DiskSource::Existing(name) => Some(name),
            DiskSource::New(new) if new.name.is_empty() => None,
            DiskSource::New(new) => Some(&new.name),
        }
    }

    /// The disk for a request, once its path is known.
    pub fn at(&self, path: String) -> v1::Disk {
        v1::Disk {
            path,
            sector_bytes: self.sector_bytes.unwrap_or(0),
            ..v1::Disk::from(&self.spec)
        }
    }
}

/// A disk from `size=20G`, `name=data` or `path=/srv/web.raw,format=raw`, with further options.
pub fn disk(text: &str) -> Result<DiskArg, DiskError> {
    let (text, are_large) = DiskSpec::take_sector_size(text).map_err(DiskError::Invalid)?;
    let sector_bytes = are_large.map(|it| if it { 4096 } else { 512 });
    let has_bus = text.split(',').any(|part| key_of(part) == "bus");
    Ok(DiskArg { sector_bytes, has_bus, ..plain_disk(&text)? })
}

fn plain_disk(text: &str) -> Result<DiskArg, DiskError> {
    let (managed, mut others): (Vec<&str>, Vec<&str>) =
        text.split(',').partition(|part| MANAGED_KEYS.contains(&key_of(part)));
    if others.iter().any(|part| key_of(part) == "path") {
        // A path may contain an escaped comma (`,,`), which the split above gets wrong. So let the full parser decide.
        return disk_at_path(text).map_err(|error| {
            if managed.is_empty() || text.contains(",,") {
                error
            } else {
                DiskError::ConflictsWithPath
            }
        });
    }
    let managed = managed_disk(&managed)?;
    if !others.iter().any(|part| key_of(part) == "format") {
        others.insert(0, "format=raw");
    }
    let spec = DiskSpec::parse_with_usage(&format!("path=,{}", others.join(",")), MANAGED_USAGE)
        .map_err(DiskError::Invalid)?;
    DiskArg::new(managed, spec)
}

fn managed_disk(parts: &[&str]) -> Result<ManagedDisk, DiskError> {
    Ok(ManagedDisk {
        name: value_of(parts, "name")?.map(name).transpose()?,
        bytes: value_of(parts, "size")?.map(disk_bytes).transpose()?,
        storage: value_of(parts, "storage")?.map(name).transpose()?,
        image: value_of(parts, "image")?.map(name).transpose()?,
    })
}

fn value_of<'a>(parts: &[&'a str], key: &'static str) -> Result<Option<&'a str>, DiskError> {
    let mut found = None;
    for &part in parts {
        let (own_key, value) = part.split_once('=').unwrap_or((part, ""));
        if own_key != key {
            continue;
        }
        if found.is_some() {
            return Err(DiskError::RepeatedKey(key));
        }
        found = Some(value);
    }
    Ok(found)
}

fn disk_at_path(text: &str) -> Result<DiskArg, DiskError> {
    let spec: DiskSpec = text.parse().map_err(DiskError::Invalid)?;
    if !spec.path.is_absolute() {
        return Err(DiskError::RelativePath(spec.path.to_string_lossy().into_owned()));
    }
    Ok(DiskArg::of(DiskSource::Path, spec))
}

pub fn disk_change(text: &str) -> Result<DeviceChange<DiskArg>, DiskError> {
    Ok(DeviceChange { device: disk(text)?, keys: GivenKeys::of(text) })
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
            let error = disk(text).unwrap_err().to_string();
            assert!(error.contains(word), "{text}: {error}");
        }
    }

    #[test]
    fn other_forms_are_advised_only_where_they_apply() {
        for text in ["size=1G,colour=red", "size=1G,colour=red,format=raw", "size=1G,burst-ms=5"] {
            let error = disk(text).unwrap_err().to_string();
            assert!(error.contains("for a managed disk") && !error.contains("path="), "{error}");
        }
        assert!(
            !disk("size=1G,bandwidth=x").unwrap_err().to_string().contains("for a managed disk")
        );
    }
}
