//! The index, which maps each blob to the packs that hold it.
//!
//! The listing of `packs/` is authoritative. Index objects only cache the packs' tables. If no index object covers a
//! pack, the table is read from the pack itself. Index entries for deleted packs are ignored. So losing an index object
//! loses no data.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::keys::{random, take};
use crate::names::{CONDEMNED, INDEX, PACKS, PackId};
use crate::pack::{Blob, BlobId, ROW_BYTES, Table};
use crate::repository::Found;
use crate::threads::{REQUESTS, for_each};
use crate::{Repository, Result};

const OBJECT_BYTES: usize = 1 << 20;

pub struct Index {
    /// Sorted by ID.
    pub packs: Vec<Pack>,
    /// The packs that are marked for deletion, including those that are already deleted.
    pub condemned: BTreeSet<PackId>,
    /// The IDs of the index objects that the repository contained when this index was loaded.
    pub objects: BTreeSet<u128>,
    pub damaged_objects: usize,
    /// Whether the index objects describe some pack twice, or describe packs that are gone.
    pub has_surplus: bool,
    /// Sorted by blob ID, and then by pack.
    entries: Vec<Entry>,
}

pub struct Pack {
    pub id: PackId,
    pub bytes: u64,
    pub source: Source,
    /// Whether a new backup may rely on this pack: it is not marked for deletion, and its size matches its table.
    pub is_usable: bool,
}

/// Where the table of a pack's blobs was found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Index,
    Pack,
    Nowhere,
}

struct Entry {
    id: BlobId,
    pack: u32,
    offset: u32,
    length: u32,
}

impl Index {
    pub fn load(repository: &Repository) -> Result<Self> {
        let store = &*repository.store;
        // A collector deletes a pack first, and then the pack's deletion mark. So list the marks before the packs, or a
        // pack that has just been deleted could be listed without its mark.
        let condemned = CONDEMNED.list(store)?;
        let mut packs = Vec::new();
        for object in store.list(PACKS.name)? {
            if let Some(id) = PACKS.parse(&object.name) {
                packs.push(Pack {
                    id,
                    bytes: object.bytes,
                    source: Source::Nowhere,
                    is_usable: false,
                });
            }
        }
        packs.sort_unstable_by_key(|pack| pack.id);
        packs.dedup_by_key(|pack| pack.id);
        let objects = INDEX.list(store)?;

        let index = Self {
            packs,
            condemned,
            objects: objects.clone(),
            damaged_objects: 0,
            has_surplus: false,
            entries: Vec::new(),
        };

        let index = Mutex::new(index);
        for_each(REQUESTS, objects, |id| {
            match repository.get_sealed(&INDEX.object(id))?.and_then(|data| parse(&data)) {
                Found::Intact(tables) => {
                    for table in &tables {
                        index.lock().add(table, Source::Index);
                    }
                }
                Found::Absent => {}
                Found::Damaged => index.lock().damaged_objects += 1,
            }
            Ok::<_, crate::Error>(())
        })?;
        let uncovered = index.lock().packs_from(Source::Nowhere);
        for_each(REQUESTS, uncovered, |(pack, bytes)| {
            if let Found::Intact(table) = Table::read(repository, pack, bytes)? {
                index.lock().add(&table, Source::Pack);
            }
            Ok::<_, crate::Error>(())
        })?;
        let mut index = index.into_inner();
        index.entries.sort_unstable_by_key(|entry| (entry.id, entry.pack));
        Ok(index)
    }

    fn add(&mut self, table: &Table, source: Source) {
        let position = match self.packs.binary_search_by_key(&table.pack, |pack| pack.id) {
            Ok(position) if self.packs[position].source == Source::Nowhere => position,
            _ => {
                self.has_surplus = true;
                return;
            }
        };
        let pack = &mut self.packs[position];
        pack.source = source;
        pack.is_usable = pack.bytes == table.pack_bytes() && !self.condemned.contains(&pack.id);
        for Blob { id, offset, length, .. } in table.blobs() {
            self.entries.push(Entry { id, pack: position as u32, offset, length });
        }
    }

    /// The IDs and sizes of the packs whose table of contents was found in `source`.
    pub fn packs_from(&self, source: Source) -> Vec<(PackId, u64)> {
        self.packs.iter().filter(|it| it.source == source).map(|it| (it.id, it.bytes)).collect()
    }

    pub fn pack(&self, id: PackId) -> Option<&Pack> {
        self.packs.binary_search_by_key(&id, |pack| pack.id).ok().map(|it| &self.packs[it])
    }

    /// All blobs, sorted by ID.
    pub fn blobs(&self) -> impl Iterator<Item = Blob> {
        self.entries.iter().map(|entry| self.blob(entry))
    }

    /// All copies of a blob, also those in packs that are not usable.
    pub fn copies(&self, id: BlobId) -> impl Iterator<Item = Blob> {
        self.entries_of(id).map(|entry| self.blob(entry))
    }

    /// The first copy of a blob that is in a usable pack, so that a new backup may rely on it.
    pub fn usable(&self, id: BlobId) -> Option<Blob> {
        let entry = self.entries_of(id).find(|entry| self.packs[entry.pack as usize].is_usable)?;
        Some(self.blob(entry))
    }

    /// The tables of the packs that `is_wanted` selects.
    pub fn tables(&self, is_wanted: impl Fn(&Pack) -> bool) -> Vec<Table> {
        let wanted: Vec<bool> = self.packs.iter().map(is_wanted).collect();
        let mut entries: Vec<&Entry> =
            self.entries.iter().filter(|entry| wanted[entry.pack as usize]).collect();
        entries.sort_unstable_by_key(|entry| (entry.pack, entry.offset));
        let mut tables = Vec::new();
        for of_pack in entries.chunk_by(|a, b| a.pack == b.pack) {
            let mut table = Table { pack: self.blob(of_pack[0]).pack, rows: Vec::new() };
            for entry in of_pack {
                table.push(entry.id, entry.length);
            }
            tables.push(table);
        }
        tables
    }

    /// Whether the index objects are damaged, outdated or needlessly many.
    pub fn needs_rewrite(&self) -> bool {
        let needed = (self.entries.len() * ROW_BYTES).div_ceil(OBJECT_BYTES);
        self.damaged_objects > 0
            || self.has_surplus
            || self.objects.len() > 2 * needed + REQUESTS
            || self.packs.iter().any(|pack| pack.source == Source::Pack)
    }

    fn entries_of(&self, id: BlobId) -> impl Iterator<Item = &Entry> {
        let first = self.entries.partition_point(|entry| entry.id < id);
        self.entries[first..].iter().take_while(move |entry| entry.id == id)
    }

    fn blob(&self, entry: &Entry) -> Blob {
        let Entry { id, pack, offset, length } = *entry;
        Blob { pack: self.packs[pack as usize].id, offset, length, id }
    }
}

/// Writes index objects for these packs.
pub fn write(repository: &Repository, tables: &[Table]) -> Result<()> {
    let mut data = Vec::new();
    for (position, table) in tables.iter().enumerate() {
        data.extend(table.pack.to_le_bytes());
        data.extend((table.count() as u32).to_le_bytes());
        data.extend_from_slice(&table.rows);
        if data.len() >= OBJECT_BYTES || position + 1 == tables.len() {
            repository.put_sealed(&INDEX.object(u128::from_le_bytes(random()?)), &data)?;
            data.clear();
        }
    }
    Ok(())
}

fn parse(mut data: &[u8]) -> Option<Vec<Table>> {
    let mut tables = Vec::new();
    while !data.is_empty() {
        let pack = u128::from_le_bytes(take(&mut data)?);
        let count = u32::from_le_bytes(take(&mut data)?) as usize;
        tables.push(Table { pack, rows: data.split_off(..count * ROW_BYTES)?.to_vec() });
    }
    Some(tables)
}
