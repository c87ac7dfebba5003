//! The file on a LUN that lists the NFS clients which may reclaim their locks from its next server.
//!
//! It has one sector for each record, and never grows, so it can be changed atomically while the LUN is full. A record is
//! the node's ID (8 bytes), the length of the client's name (2 bytes, both big-endian), and that name. An unused one is zeros.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bellwether_types::NodeId;

use crate::luns::error::{Context, Result};

const RECORD_BYTES: usize = 512;
const RECORDS_MAX: usize = 2048;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// 0 if it is unknown.
    pub node: NodeId,
    pub name: Vec<u8>,
}

impl Record {
    fn decode(sector: &[u8]) -> Option<Self> {
        let (node, rest) = sector.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let name = rest.get(..u16::from_be_bytes(*length).into()).filter(|it| !it.is_empty())?;
        Some(Self { node: NodeId(u64::from_be_bytes(*node)), name: name.to_vec() })
    }
}

pub struct Records {
    /// It is not kept open, because that would keep the file system mounted.
    path: PathBuf,
    slots: Vec<Option<Record>>,
}

impl Records {
    pub fn open(path: &Path) -> Result<Self> {
        let mut bytes = vec![0; RECORD_BYTES * RECORDS_MAX];
        if !path.exists() {
            bellwether_member::write_atomic(path, &bytes, 0o600)?;
        }
        let file = File::open(path).at("open", path)?;
        file.read_exact_at(&mut bytes, 0).at("read", path)?;
        Ok(Self {
            path: path.to_owned(),
            slots: bytes.chunks(RECORD_BYTES).map(Record::decode).collect(),
        })
    }

    pub fn all(&self) -> impl Iterator<Item = &Record> {
        self.slots.iter().flatten()
    }

    /// Returns once the record is durable. It replaces one with the same name.
    pub fn put(&mut self, record: Record) -> io::Result<()> {
        let same =
            self.slots.iter().position(|it| it.as_ref().is_some_and(|it| it.name == record.name));
        let slot = same.or_else(|| self.slots.iter().position(Option::is_none));
        let slot = slot.ok_or(io::ErrorKind::StorageFull)?;
        if self.slots[slot].as_ref() == Some(&record) {
            return Ok(());
        }
        let length = (record.name.len() as u16).to_be_bytes();
        let sector = [&record.node.0.to_be_bytes()[..], &length, &record.name].concat();
        if sector.len() > RECORD_BYTES {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.write(slot, sector)?;
        self.slots[slot] = Some(record);
        Ok(())
    }

    /// Returns once the other records are durably gone.
    pub fn retain(&mut self, keeps: impl Fn(&Record) -> bool) -> io::Result<()> {
        for slot in 0..self.slots.len() {
            if self.slots[slot].as_ref().is_some_and(|it| !keeps(it)) {
                self.write(slot, Vec::new())?;
                self.slots[slot] = None;
            }
        }
        Ok(())
    }

    fn write(&self, slot: usize, mut sector: Vec<u8>) -> io::Result<()> {
        sector.resize(RECORD_BYTES, 0);
        let file = File::options().write(true).open(&self.path)?;
        file.write_all_at(&sector, (slot * RECORD_BYTES) as u64)?;
        file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_outlast_their_server_in_a_file_of_fixed_size() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("clients");
        let record = |node, name: &str| Record { node: NodeId(node), name: name.into() };
        let mut records = Records::open(&path).unwrap();
        for new in [record(1, "a"), record(2, "b"), record(3, "c"), record(4, "a")] {
            records.put(new).unwrap();
        }
        records.retain(|it| it.name != b"b").unwrap();
        assert!(records.put(record(5, &"x".repeat(503))).is_err());

        let records = Records::open(&path).unwrap();
        assert_eq!(Vec::from_iter(records.all().cloned()), [record(4, "a"), record(3, "c")]);
        assert_eq!(path.metadata().unwrap().len(), 1 << 20);
    }
}
