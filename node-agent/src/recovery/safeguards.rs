//! Records in `claims/safeguards` which VMs have automatic failover between sites, and which are being reverted. The
//! file exists only while there are such VMs.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bellwether_broker::fs::refresh_name;
use bellwether_proto::v1::RecordedSafeguards;
use prost::Message;

use super::write_shared;
use crate::storage::{StorageError, remove_state};

fn file(storage: &Path) -> PathBuf {
    storage.join("claims").join("safeguards")
}

pub fn read(storage: &Path) -> Result<RecordedSafeguards, StorageError> {
    let path = file(storage);
    refresh_name(&path);
    let decode = |bytes: Vec<u8>| RecordedSafeguards::decode(&*bytes).map_err(io::Error::other);
    match std::fs::read(&path).and_then(decode) {
        Ok(recorded) => Ok(recorded),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(RecordedSafeguards::default()),
        Err(source) => Err(StorageError::Io { operation: "read", path, source }),
    }
}

/// Replaces the records. A file that is up to date is not written.
pub fn record(
    storage: &Path,
    mut records: RecordedSafeguards,
    keeps_earlier_witnesses: bool,
) -> Result<(), StorageError> {
    let earlier = match read(storage) {
        Ok(earlier) => Some(earlier),
        Err(error) if keeps_earlier_witnesses => return Err(error),
        Err(_) => None,
    };
    if keeps_earlier_witnesses && let Some(earlier) = &earlier {
        for witness in &earlier.witnesses {
            if !records.witnesses.contains(witness) {
                records.witnesses.push(witness.clone());
            }
        }
    }
    if earlier.as_ref() == Some(&records) {
        return Ok(());
    }
    if records == RecordedSafeguards::default() {
        return remove_state(&file(storage)).map(drop);
    }
    write_shared(&file(storage), &records.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use bellwether_proto::v1::{RecordedRevert, RecordedWitness};

    use super::*;

    fn records(replications: &[&str], reverted_vms: &[&str]) -> RecordedSafeguards {
        let witness =
            |id: &&str| RecordedWitness { replication_id: (*id).into(), ..Default::default() };
        let revert = |id: &&str| RecordedRevert { vm_id: (*id).into(), ..Default::default() };
        RecordedSafeguards {
            witnesses: replications.iter().map(witness).collect(),
            reverts: reverted_vms.iter().map(revert).collect(),
        }
    }

    #[test]
    fn records_are_added_replaced_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let storage = dir.path();
        std::fs::create_dir(storage.join("claims")).unwrap();
        record(storage, records(&["old"], &["web"]), false).unwrap();
        for _ in 0..2 {
            record(storage, records(&["new"], &["db"]), true).unwrap();
            assert_eq!(read(storage).unwrap(), records(&["new", "old"], &["db"]));
        }
        record(storage, records(&["new"], &[]), false).unwrap();
        assert_eq!(read(storage).unwrap(), records(&["new"], &[]));

        std::fs::write(file(storage), [0xff]).unwrap();
        assert!(read(storage).is_err());
        record(storage, records(&[], &[]), false).unwrap();
        assert!(!file(storage).exists());
    }
}
