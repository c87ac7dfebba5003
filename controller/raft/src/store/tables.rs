//! The tables of the database, and how they are read.

use std::ops::Range;

use bellwether_encoding::{DecodeError, pb};
use redb::{ReadTransaction, ReadableTable, Table, TableDefinition, TableError, WriteTransaction};
use xxhash_rust::xxh3::xxh3_64;

use super::error::StoreError;
use crate::codec;
use crate::messages::{Message, required};
use crate::types::{Entry, LogId, SnapshotMeta, Vote};

/// The format number of a database that contains only postcard records. The first release can open such a database.
pub(crate) const FIRST_FORMAT: u32 = 1;
/// The format number of a database that contains at least one Protocol Buffers record.
pub(crate) const FORMAT: u32 = 2;

/// Log index -> record of the entry.
pub(crate) const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
/// Name -> record. The exception is `format`, a bare `u32 LE`, so that every release can read it.
pub(crate) const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
/// (the snapshot's sequence number, the piece's index) -> one piece of that snapshot's image.
pub(crate) const SNAPSHOT: TableDefinition<(u64, u32), &[u8]> = TableDefinition::new("snapshot");

pub(crate) const KEY_FORMAT: &str = "format";
pub(crate) const KEY_NODE: &str = "node_id";
pub(crate) const KEY_VOTE: &str = "vote";
pub(crate) const KEY_COMMITTED: &str = "committed";
pub(crate) const KEY_PURGED: &str = "purged";
pub(crate) const KEY_SNAPSHOT: &str = "snapshot";

/// Identifies the rows of the `SNAPSHOT` table that hold the pieces of the current snapshot.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SnapshotRecord {
    pub generation: u64,
    pub pieces: u32,
    pub length: u64,
    pub meta: SnapshotMeta,
}

impl Message for SnapshotRecord {
    type Wire = pb::SnapshotRecord;

    fn to_wire(&self) -> pb::SnapshotRecord {
        let Self { generation, pieces, length, ref meta } = *self;
        pb::SnapshotRecord { generation, pieces, length, meta: Some(meta.to_wire()) }
    }

    fn from_wire(wire: pb::SnapshotRecord) -> Result<Self, DecodeError> {
        let pb::SnapshotRecord { generation, pieces, length, meta } = wire;
        Ok(Self { generation, pieces, length, meta: required(meta)? })
    }
}

/// The controller that a database belongs to.
pub(crate) struct Owner(pub u64);

impl Message for Owner {
    type Wire = pb::Owner;

    fn to_wire(&self) -> pb::Owner {
        pb::Owner { id: self.0 }
    }

    fn from_wire(wire: pb::Owner) -> Result<Self, DecodeError> {
        Ok(Self(wire.id))
    }
}

/// The contents that are loaded when the database is opened.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    pub snapshot: Option<SnapshotRecord>,
    pub entries: Vec<(Entry, usize)>,
}

/// Opens a table for reading. Returns `None` for a table that has never been written.
fn open_read<K: redb::Key + 'static, V: redb::Value + 'static>(
    tx: &ReadTransaction,
    table: TableDefinition<K, V>,
) -> Result<Option<redb::ReadOnlyTable<K, V>>, StoreError> {
    match tx.open_table(table) {
        Ok(table) => Ok(Some(table)),
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(StoreError::database("open a table of the raft database", error)),
    }
}

/// The format of the database, if it has one already.
pub(crate) fn read_format(tx: &ReadTransaction) -> Result<Option<u32>, StoreError> {
    let Some(meta) = open_read(tx, META)? else { return Ok(None) };
    let read = |e| StoreError::database("read the format of the raft database", e);
    let Some(value) = meta.get(KEY_FORMAT).map_err(read)? else { return Ok(None) };
    let bytes = value.value();
    let number = <[u8; 4]>::try_from(bytes).map_err(|_| StoreError::Corrupt {
        subject: KEY_FORMAT.into(),
        source: codec::CodecError::Short { found: bytes.len(), needed: 4 },
    })?;
    Ok(Some(u32::from_le_bytes(number)))
}

/// Reads one record of the `meta` table.
pub(crate) fn read_meta<T: Message>(
    tx: &ReadTransaction,
    key: &str,
) -> Result<Option<T>, StoreError> {
    let Some(meta) = open_read(tx, META)? else { return Ok(None) };
    let read = |e| StoreError::database("read metadata from the raft database", e);
    let Some(value) = meta.get(key).map_err(read)? else { return Ok(None) };
    codec::decode_record(seed(key), value.value())
        .map(Some)
        .map_err(|source| StoreError::Corrupt { subject: key.into(), source })
}

/// Reads consecutive log entries with the sizes of their records, up to `max_bytes` but at least one entry.
pub(crate) fn read_entries(
    tx: &ReadTransaction,
    range: Range<u64>,
    max_bytes: usize,
) -> Result<Vec<(Entry, usize)>, StoreError> {
    let read = |e| StoreError::database("read the raft log", e);
    let Some(log) = open_read(tx, LOG)? else { return Ok(Vec::new()) };
    let (mut entries, mut total) = (Vec::new(), 0);
    let mut expected = None;
    for row in log.range(range).map_err(read)? {
        let (key, value) = row.map_err(read)?;
        let (index, bytes) = (key.value(), value.value());
        if expected.is_some_and(|expected| expected != index) {
            return Err(StoreError::Hole { expected: expected.unwrap_or(0), found: index });
        }
        total += bytes.len();
        if total > max_bytes && !entries.is_empty() {
            break;
        }
        entries.push((decode_entry(index, bytes)?, bytes.len()));
        expected = Some(index + 1);
    }
    Ok(entries)
}

fn decode_entry(index: u64, bytes: &[u8]) -> Result<Entry, StoreError> {
    let corrupt = |source| StoreError::Corrupt { subject: format!("log entry {index}"), source };
    let entry: Entry = codec::decode_record(index, bytes).map_err(corrupt)?;
    if entry.log_id.index == index { Ok(entry) } else { Err(corrupt(codec::CodecError::Checksum)) }
}

/// Reads everything that is kept in memory. Every log record is verified now, so that a controller with an unreadable
/// log fails before it takes part in an election.
pub(crate) fn load(tx: &ReadTransaction) -> Result<Loaded, StoreError> {
    let purged: Option<LogId> = read_meta(tx, KEY_PURGED)?;
    let entries = read_entries(tx, 0..u64::MAX, usize::MAX)?;
    let expected = purged.as_ref().map_or(0, |id| id.index + 1);
    match entries.first() {
        Some((first, _)) if first.log_id.index != expected => {
            return Err(StoreError::Hole { expected, found: first.log_id.index });
        }
        _ => {}
    }
    Ok(Loaded {
        vote: read_meta(tx, KEY_VOTE)?,
        committed: read_meta(tx, KEY_COMMITTED)?,
        purged,
        snapshot: read_meta(tx, KEY_SNAPSHOT)?,
        entries,
    })
}

/// Reads the image of the current snapshot and checks it.
pub(crate) fn read_snapshot(
    tx: &ReadTransaction,
) -> Result<Option<(SnapshotRecord, Vec<u8>)>, StoreError> {
    let Some(record) = read_meta::<SnapshotRecord>(tx, KEY_SNAPSHOT)? else { return Ok(None) };
    let read = |e| StoreError::database("read the raft snapshot", e);
    let mut image = Vec::new();
    if let Some(table) = open_read(tx, SNAPSHOT)? {
        let first = (record.generation, 0);
        for row in table.range(first..(record.generation, record.pieces)).map_err(read)? {
            image.extend_from_slice(row.map_err(read)?.1.value());
        }
    }
    let corrupt = |source| StoreError::Corrupt { subject: "the snapshot".into(), source };
    let found = image.len() as u64;
    if found != record.length {
        let declared = record.length;
        return Err(corrupt(codec::CodecError::Length { declared, found }));
    }
    codec::verify_snapshot(&image).map_err(corrupt)?;
    Ok(Some((record, image)))
}

/// The tables of one write transaction.
pub(crate) struct Tables<'tx> {
    pub log: Table<'tx, u64, &'static [u8]>,
    pub meta: Table<'tx, &'static str, &'static [u8]>,
    pub snapshot: Table<'tx, (u64, u32), &'static [u8]>,
}

impl<'tx> Tables<'tx> {
    pub fn open(tx: &'tx WriteTransaction) -> Result<Self, StoreError> {
        let open = |e| StoreError::database("open a table of the raft database", e);
        Ok(Self {
            log: tx.open_table(LOG).map_err(open)?,
            meta: tx.open_table(META).map_err(open)?,
            snapshot: tx.open_table(SNAPSHOT).map_err(open)?,
        })
    }
}

/// The checksum seed of a record of the `meta` table.
pub(crate) fn seed(key: &str) -> u64 {
    xxh3_64(key.as_bytes())
}
