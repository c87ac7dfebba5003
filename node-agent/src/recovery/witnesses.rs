//! Records in `claims/witnesses` which VMs have automatic failover between sites. The file exists only while some do.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bellwether_broker::fs::refresh_name;
use bellwether_proto::v1;
use prost::Message;

use super::write_shared;
use crate::storage::{StorageError, remove_state};

fn file(storage: &Path) -> PathBuf {
    storage.join("claims").join("witnesses")
}

pub fn read(storage: &Path) -> Result<Vec<v1::RecordedWitness>, StorageError> {
    let path = file(storage);
    refresh_name(&path);
    let decode = |bytes: Vec<u8>| v1::RecordedWitnesses::decode(&*bytes).map_err(io::Error::other);
    match std::fs::read(&path).and_then(decode) {
        Ok(recorded) => Ok(recorded.witnesses),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(source) => Err(StorageError::Io { operation: "read", path, source }),
    }
}

/// Replaces the records, or adds to them if `keeps_earlier` is set. A file that is up to date is not written.
pub fn record(
    storage: &Path,
    mut witnesses: Vec<v1::RecordedWitness>,
    keeps_earlier: bool,
) -> Result<(), StorageError> {
    let earlier = match read(storage) {
        Ok(earlier) => Some(earlier),
        Err(error) if keeps_earlier => return Err(error),
        Err(_) => None,
    };
    if keeps_earlier {
        for record in earlier.iter().flatten() {
            if !witnesses.contains(record) {
                witnesses.push(record.clone());
            }
        }
    }
    if earlier.as_ref() == Some(&witnesses) {
        return Ok(());
    }
    if witnesses.is_empty() {
        return remove_state(&file(storage)).map(drop);
    }
    write_shared(&file(storage), &v1::RecordedWitnesses { witnesses }.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn witness_records_are_added_replaced_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let storage = dir.path();
        std::fs::create_dir(storage.join("claims")).unwrap();
        let [old, new] = ["old", "new"]
            .map(|id| v1::RecordedWitness { replication_id: id.into(), ..Default::default() });
        record(storage, vec![old.clone()], false).unwrap();
        for _ in 0..2 {
            record(storage, vec![new.clone()], true).unwrap();
            assert_eq!(read(storage).unwrap(), [new.clone(), old.clone()]);
        }
        record(storage, vec![new.clone()], false).unwrap();
        assert_eq!(read(storage).unwrap(), [new]);

        std::fs::write(file(storage), [0xff]).unwrap();
        assert!(read(storage).is_err());
        record(storage, Vec::new(), false).unwrap();
        assert!(!file(storage).exists());
    }
}
