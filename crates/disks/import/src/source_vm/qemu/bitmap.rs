//! The name and the watermark of a dirty bitmap.
//!
//! A bitmap has no identity but its name, and libvirt creates bitmaps of the same name by itself. So a new bitmap gets
//! some bits set, at offsets that derive from its name and the disk's size. A cleared or recreated one lacks them.

use std::ops::Range;

use bellwether_nbd::Client;
use ring::digest::{SHA256, digest};
use serde_json::json;
use uuid::Uuid;

use super::TopFile;
use super::nodes::{Identity, Node};
use super::server::{EXPORT, NULL_NODE, Server, nbd_failed};
use crate::Error;

const PREFIX: &str = "bellwether-";
const RANDOM_BITS: u32 = 32;

/// A bitmap named `bellwether-RANDOM-INODE`, both in hexadecimal.
pub(super) struct Bitmap {
    pub name: String,
    /// That of the file to which it was added; 0 for a block device, whose number can change at a reboot.
    inode: u64,
}

impl Bitmap {
    pub fn new(disk: &TopFile) -> Result<Self, Error> {
        let (random, inode) = (Uuid::new_v4().as_u64_pair().1, inode(disk)?);
        Ok(Self { name: format!("{PREFIX}{random:016x}-{inode:x}"), inode })
    }

    /// `None` if the name is empty, or not one of ours.
    pub fn parse(name: &str) -> Option<Self> {
        let (random, inode) = name.strip_prefix(PREFIX)?.split_once('-')?;
        u64::from_str_radix(random, 16).ok()?;
        Some(Self { name: name.to_owned(), inode: u64::from_str_radix(inode, 16).ok()? })
    }

    /// Whether it was added to this file. libvirt also copies bitmaps to other files.
    pub fn is_for(&self, disk: &TopFile) -> Result<bool, Error> {
        Ok(self.inode == inode(disk)?)
    }

    /// Adds the bitmap with its watermark. Only a write sets a bit, so this writes to a node that discards all data, and
    /// merges that node's bitmap.
    pub fn add(&self, server: &Server<'_>, node: &Node) -> Result<(), Error> {
        const STEP: &str = "marking the dirty bitmap";
        let (monitor, name, bytes) = (server.monitor, &self.name, node.bytes());
        let granularity = granularity(bytes);
        let connection = server.export_null_node(bytes)?;
        let temporary = json!({ "node": NULL_NODE, "name": name, "granularity": granularity });
        monitor.execute("block-dirty-bitmap-add", temporary)?;
        let mut client = Client::connect(connection.stream(), EXPORT).map_err(nbd_failed(STEP))?;
        for offset in self.watermark(bytes) {
            client.write(offset, &[0; 512]).map_err(nbd_failed(STEP))?;
        }
        client.disconnect().map_err(nbd_failed(STEP))?;
        let persistent = json!({ "node": node.name, "name": name, "granularity": granularity, "persistent": true });
        monitor.execute("block-dirty-bitmap-add", persistent)?;
        let source = json!({ "node": NULL_NODE, "name": name });
        let merge = json!({ "node": node.name, "target": name, "bitmaps": [source] });
        monitor.execute("block-dirty-bitmap-merge", merge).map(drop)
    }

    /// `dirty` must ascend.
    pub fn has_watermark(&self, bytes: u64, dirty: &[Range<u64>]) -> bool {
        self.watermark(bytes).iter().all(|offset| {
            let next = dirty.partition_point(|range| range.end <= *offset);
            dirty.get(next).is_some_and(|range| range.contains(offset))
        })
    }

    /// The offsets of the bits that are set on a disk of this size.
    fn watermark(&self, bytes: u64) -> Vec<u64> {
        let granularity = granularity(bytes);
        let bits = bytes.div_ceil(granularity).max(1);
        let mut offsets = Vec::new();
        for index in 0..RANDOM_BITS {
            let hash = digest(&SHA256, format!("{} {bytes} {index}", self.name).as_bytes());
            let number = hash.as_ref()[..8].iter().fold(0, |all, byte| all << 8 | u64::from(*byte));
            offsets.push(number % bits * granularity);
        }
        // Shrinking a disk and growing it again zeroes its end, and clears the bits there. One bit would not show
        // that, because the guest then writes its partition table to the last sectors.
        let mut from_end = 1;
        while from_end <= bits {
            offsets.push((bits - from_end) * granularity);
            from_end *= 2;
        }
        offsets
    }
}

/// The bytes for each bit. It is less on a small disk, of which the watermark would otherwise cover too much.
fn granularity(bytes: u64) -> u64 {
    (bytes >> 14).next_power_of_two().clamp(4 << 10, 64 << 10)
}

fn inode(disk: &TopFile) -> Result<u64, Error> {
    match Identity::of_image(&disk.image)? {
        Identity::File { inode, .. } => Ok(inode),
        Identity::Device(_) => Ok(0),
    }
}
