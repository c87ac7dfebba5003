//! The names of a repository's objects: `FOLDER/ID`, with the ID in hexadecimal digits.

use std::collections::BTreeSet;
use std::marker::PhantomData;

use bytes::Bytes;

use crate::{Result, Store};

/// The names of the two copies of the config record, without which nothing can be decrypted.
pub const CONFIGS: [&str; 2] = ["config", "config.copy"];
/// The folder in which a directory repository keeps objects while they are written, as `RANDOM.FOLDER.ID`.
pub const TEMPORARY: &str = "tmp";

pub const BACKUPS: Folder<BackupId> = Folder::new("backups");
pub const PACKS: Folder<PackId> = Folder::new("packs");
pub const INDEX: Folder<u128> = Folder::new("index");
pub const WRITERS: Folder<BackupId> = Folder::new("writers");
pub const HEARTBEATS: Folder<BackupId> = Folder::new("heartbeats");
pub const FENCED: Folder<BackupId> = Folder::new("fenced");
pub const ABORTED: Folder<BackupId> = Folder::new("aborted");
pub const CONDEMNED: Folder<PackId> = Folder::new("condemned");
pub const PENDING: Folder<u128> = Folder::new("pending");
/// Each ID is that of a backup, followed by 64 random bits.
pub const DELETING: Folder<u128> = Folder::new("deleting");
/// The folder of pins, whose names are `BACKUP.CLUSTER`.
pub const PINS: &str = "pins";

/// Identifies a backup. The writer that creates the backup has the same ID, except in a locked repository.
pub type BackupId = u64;
/// The ID of the pack's writer, followed by 64 random bits.
pub type PackId = u128;

pub fn writer_of(pack: PackId) -> BackupId {
    (pack >> 64) as u64
}

pub struct Folder<T> {
    pub name: &'static str,
    id: PhantomData<T>,
}

impl<T: Copy + Ord + Into<u128> + TryFrom<u128>> Folder<T> {
    const DIGITS: usize = 2 * size_of::<T>();

    const fn new(name: &'static str) -> Self {
        Self { name, id: PhantomData }
    }

    pub fn object(&self, id: T) -> String {
        format!("{}/{:02$x}", self.name, id.into(), Self::DIGITS)
    }

    pub fn parse(&self, text: &str) -> Option<T> {
        let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        if text.len() != Self::DIGITS || !text.bytes().all(is_digit) {
            return None;
        }
        u128::from_str_radix(text, 16).ok()?.try_into().ok()
    }

    /// Lists the IDs of the objects in this folder, ignoring files with other names.
    pub fn list(&self, store: &dyn Store) -> Result<BTreeSet<T>> {
        Ok(store.list(self.name)?.iter().filter_map(|object| self.parse(&object.name)).collect())
    }

    /// Writes an empty object. It has no contents to damage, and needs no block on a full disk.
    pub fn mark(&self, store: &dyn Store, id: T) -> Result<()> {
        store.put(&self.object(id), Bytes::new())
    }

    pub fn delete(&self, store: &dyn Store, id: T) -> Result<()> {
        store.delete(&self.object(id))
    }
}
