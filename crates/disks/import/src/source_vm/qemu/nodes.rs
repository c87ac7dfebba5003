//! Finds the block node in which QEMU has a disk open.
//!
//! Node names differ between products and their versions, so nodes are matched by their file. The format node is the
//! one that can store a bitmap. It is below any throttle filter, so reading it does not use up the guest's I/O limits.

use std::fs::Metadata;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use bellwether_types::text::excerpt;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Monitor;
use crate::{BYTES_MAX, Error, Format, Image};

/// The drivers that read a local file as it is.
const PROTOCOLS: [&str; 2] = ["file", "host_device"];
const FILTERS: [&str; 4] = ["throttle", "copy-on-read", "copy-before-write", "zeroinit"];
const DESCRIBE_AGAIN: &str = "give the VM's present description, and its own files with --disk-dir; \
     if it has pending changes of its disks, restart it first";

/// QEMU's `BlockDeviceInfo`.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Node {
    #[serde(rename = "node-name")]
    pub name: String,
    #[serde(rename = "ro")]
    pub is_read_only: bool,
    #[serde(rename = "drv")]
    driver: String,
    /// A path, or `json:` and the node's options.
    file: String,
    image: Value,
    backing_file_depth: u32,
    #[serde(rename = "dirty-bitmaps", default)]
    bitmaps: Vec<BitmapInfo>,
}

/// QEMU's `BlockDirtyInfo`.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct BitmapInfo {
    name: Option<String>,
    pub recording: bool,
    #[serde(default)]
    pub inconsistent: bool,
}

impl Node {
    pub fn bytes(&self) -> u64 {
        self.image["virtual-size"].as_u64().unwrap_or_default()
    }

    /// An estimate. It is the disk's size for a block device, and for a file that has a backing file.
    pub fn stored_bytes(&self) -> u64 {
        match self.image["actual-size"].as_u64() {
            Some(bytes @ 1..) if self.backing_file_depth == 0 => bytes.min(self.bytes()),
            _ => self.bytes(),
        }
    }

    pub fn bitmap(&self, name: &str) -> Option<&BitmapInfo> {
        self.bitmaps.iter().find(|it| it.name.as_deref() == Some(name))
    }

    /// The rest of a sentence that begins with the disk, if it must get no bitmap.
    pub fn why_no_bitmap(&self) -> Option<&'static str> {
        let details = &self.image["format-specific"]["data"];
        if self.driver != "qcow2" {
            Some("is not a qcow2 image and cannot store a dirty bitmap")
        } else if details["compat"] == "0.10" {
            Some("has qcow2 version 2 and cannot store a dirty bitmap")
        } else if self.is_read_only {
            Some("is read-only and cannot store a dirty bitmap")
        } else if details.get("data-file").is_some() || details.get("data-file-raw").is_some() {
            Some("has an external data file, which can change without a dirty bitmap recording it")
        } else if self.image["snapshots"].as_array().is_some_and(|it| !it.is_empty()) {
            Some("has internal snapshots, and a dirty bitmap would prevent a revert to them")
        } else {
            None
        }
    }

    /// The file of this node or of the one directly below it.
    fn path(&self) -> Option<PathBuf> {
        let Some(options) = self.file.strip_prefix("json:") else {
            return Some(PathBuf::from(&self.file));
        };
        let options: Value = serde_json::from_str(options).ok()?;
        options["filename"].as_str().or(options["file"]["filename"].as_str()).map(PathBuf::from)
    }
}

/// It is equal for two paths of one file or block device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Identity {
    File { device: u64, inode: u64 },
    Device(u64),
}

impl Identity {
    pub fn of(metadata: &Metadata) -> Self {
        if metadata.file_type().is_block_device() {
            Self::Device(metadata.rdev())
        } else {
            Self::File { device: metadata.dev(), inode: metadata.ino() }
        }
    }

    pub fn of_image(image: &Image) -> Result<Self, Error> {
        match image.file.metadata() {
            Ok(metadata) => Ok(Self::of(&metadata)),
            Err(source) => Err(Error::Open { path: image.path(), source }),
        }
    }
}

pub(super) fn list(monitor: &Monitor) -> Result<Vec<Node>, Error> {
    monitor.query("query-named-block-nodes", json!({ "flat": true }))
}

/// A disk to look for.
#[derive(Debug)]
pub(super) struct Wanted {
    pub label: String,
    pub path: PathBuf,
    pub file: Identity,
    pub format: Format,
    pub is_read_only: bool,
    /// QEMU's, if it is known.
    pub working_directory: Option<PathBuf>,
}

impl Wanted {
    /// The node that shows the disk as its guest sees it.
    pub fn find(&self, nodes: &[Node]) -> Result<Node, Error> {
        let (mut protocols, mut formats) = (Vec::new(), Vec::new());
        for node in nodes {
            if FILTERS.contains(&node.driver.as_str()) || !self.is_file_of(node) {
                continue;
            }
            if PROTOCOLS.contains(&node.driver.as_str()) {
                protocols.push(node);
            } else {
                formats.push(node);
            }
        }
        // libvirt leaves out the format node of a raw disk.
        let is_bare = formats.is_empty() && self.format == Format::Raw;
        let mut candidates = if is_bare { protocols } else { formats };
        if candidates.is_empty() {
            return Err(self.refusal("is not open in the running VM"));
        }
        candidates.retain(|node| is_bare || node.driver == self.format.driver());
        candidates.sort_by_key(|node| node.is_read_only);
        match candidates.as_slice() {
            [] => Err(self.refusal(&format!("is not open as {} in the running VM", self.format))),
            [_, second, ..] if !second.is_read_only => {
                Err(self.refusal("is open twice in the running VM"))
            }
            [node, ..] if node.is_read_only && !self.is_read_only => {
                Err(self.refusal("is not the one that the running VM writes"))
            }
            [node, ..] if !(1..=BYTES_MAX).contains(&node.bytes()) => {
                Err(self.refusal("is empty, or larger than 64 TiB"))
            }
            [node, ..] => Ok((*node).clone()),
        }
    }

    fn is_file_of(&self, node: &Node) -> bool {
        let Some(path) = node.path() else { return false };
        let path = self.working_directory.as_deref().unwrap_or(Path::new("")).join(path);
        path.is_absolute() && path.metadata().is_ok_and(|it| Identity::of(&it) == self.file)
    }

    fn refusal(&self, what: &str) -> Error {
        let (path, label) = (self.path.display(), excerpt(&self.label));
        let reason = format!("the file `{path}` of the disk `{label}` {what}");
        Error::Qemu { reason, remedy: DESCRIBE_AGAIN }
    }
}
