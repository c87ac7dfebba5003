//! Reads and replaces a database while no controller runs, for the recovery from a lost quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use bellwether_core::State;
use bellwether_encoding::Encoding;
use openraft::impls::leader_id_std::LeaderId;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership};
use redb::Database;

use super::snapshot::PIECE_BYTES;
use super::tables::{
    self, FORMAT, KEY_COMMITTED, KEY_FORMAT, KEY_NODE, KEY_PURGED, KEY_SNAPSHOT, KEY_VOTE, Owner,
    SnapshotRecord, Tables,
};
use super::{DATABASE_FILE, Marker, StoreError, open_error, prepare, read, sync_directory, writer};
use crate::codec::{self, CodecError};
use crate::messages::Message;
use crate::types::{ControllerNode, LogId, SnapshotMeta, StoredMembership, Vote};

/// The database of a stopped controller. No controller can open it until this is dropped.
pub struct OfflineDatabase {
    _lock: Database,
    path: PathBuf,
    /// The state after applying the whole log. Entries not known to be committed are included, because the lost
    /// controllers may have committed them.
    pub state: State,
    /// The highest term that the stopped controller has seen.
    pub term: u64,
    pub last_index: u64,
}

/// The only voter of a new group, and the log position at which the group begins.
pub struct SoleVoter {
    pub id: u64,
    pub node: ControllerNode,
    pub term: u64,
    pub index: u64,
}

impl OfflineDatabase {
    /// Fails with [`StoreError::InUse`] while the controller runs.
    pub fn open(data_dir: &Path, node_id: u64) -> Result<Self, StoreError> {
        let path = data_dir.join(DATABASE_FILE);
        let db = Database::builder().set_check_integrity_on_open(true).open(&path);
        let db = db.map_err(|error| open_error(path.clone(), error))?;
        prepare(&db, node_id)?;
        let loaded = read(&db, tables::load)?;
        let (mut state, mut last) = match read(&db, tables::read_snapshot)? {
            Some((record, image)) => {
                let corrupt =
                    |source| StoreError::Corrupt { subject: "the snapshot".into(), source };
                (codec::decode_snapshot(&image).map_err(corrupt)?, record.meta.last_log_id)
            }
            None => (State::default(), None),
        };
        for (entry, _) in loaded.entries {
            let expected = last.map_or(0, |id| id.index + 1);
            if entry.log_id.index > expected {
                return Err(StoreError::Hole { expected, found: entry.log_id.index });
            }
            if entry.log_id.index == expected {
                last = Some(entry.log_id);
                if let EntryPayload::Normal(proposal) = entry.payload {
                    state.apply(proposal.0);
                }
            }
        }
        let voted = loaded.vote.map_or(0, |vote| vote.leader_id.term);
        let term = voted.max(last.map_or(0, |id| id.committed_leader_id().term));
        Ok(Self { _lock: db, path, state, term, last_index: last.map_or(0, |id| id.index) })
    }

    /// Replaces this database with one that has a single voter, and keeps the old one at the path `kept`. After a
    /// crash, the usual file name refers to either the old or the new database.
    pub fn replace(self, state: &State, voter: &SoleVoter, kept: &Path) -> Result<(), StoreError> {
        let old = fs::metadata(&self.path).map_err(io_error("read", &self.path))?;
        let scratch = write_scratch(&self.path, state, voter)?;
        chown(&scratch, Some(old.uid()), Some(old.gid()))
            .and_then(|()| fs::set_permissions(&scratch, old.permissions()))
            .map_err(io_error("set the owner of", &scratch))?;
        fs::hard_link(&self.path, kept).map_err(io_error("keep the old database as", kept))?;
        publish(&scratch, &self.path)
    }
}

/// Creates the database of a controller that is restored from a backup.
pub fn create_database(dir: &Path, state: &State, voter: &SoleVoter) -> Result<(), StoreError> {
    let path = dir.join(DATABASE_FILE);
    publish(&write_scratch(&path, state, voter)?, &path)?;
    Marker::beside(&path).set()
}

/// Encodes a state for a backup: the encoding byte, then the body.
pub fn pack_state(state: &State) -> Vec<u8> {
    let (encoding, body) = bellwether_encoding::encode_state(state);
    [&[encoding as u8][..], &body].concat()
}

pub fn unpack_state(bytes: &[u8]) -> Result<State, CodecError> {
    let (encoding, body) = codec::split_encoding(bytes)?;
    Ok(bellwether_encoding::decode_state(encoding, body)?)
}

fn write_scratch(path: &Path, state: &State, voter: &SoleVoter) -> Result<PathBuf, StoreError> {
    let scratch = path.with_extension("redb.new");
    match fs::remove_file(&scratch) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(io_error("remove the unfinished database", &scratch)(error));
        }
        _ => {}
    }
    let db = Database::builder().create(&scratch).map_err(|e| open_error(scratch.clone(), e))?;
    writer::commit(&db, |tables| fill(tables, state, voter))?;
    db.close().map_err(|error| open_error(scratch.clone(), error))?;
    Ok(scratch)
}

/// Stores `state` as a snapshot, with an empty log. Because the log is empty, a controller that joins later is sent the
/// snapshot.
fn fill(tables: &mut Tables<'_>, state: &State, voter: &SoleVoter) -> Result<(), StoreError> {
    let SoleVoter { id, term, index, .. } = *voter;
    let last = LogId::new(LeaderId { term, voted_for: id }.to_committed(), index);
    let nodes = BTreeMap::from([(id, voter.node.clone())]);
    let membership = Membership::new(vec![BTreeSet::from([id])], nodes)
        .map_err(|error| StoreError::Failed(error.to_string()))?;
    let last_membership = StoredMembership::new(Some(last), membership);
    let image = codec::encode_snapshot(state);
    let (generation, mut pieces) = (1, 0);
    for piece in image.chunks(PIECE_BYTES) {
        let written = tables.snapshot.insert((generation, pieces), piece);
        written.map_err(|e| StoreError::database("write to the raft database", e))?;
        pieces += 1;
    }
    let meta = SnapshotMeta { last_log_id: Some(last), last_membership };
    let snapshot = SnapshotRecord { generation, pieces, length: image.len() as u64, meta };
    writer::put(tables, KEY_FORMAT, &FORMAT.to_le_bytes())?;
    put(tables, KEY_NODE, &Owner(id))?;
    put(tables, KEY_VOTE, &Vote::new(term, id))?;
    put(tables, KEY_COMMITTED, &last)?;
    put(tables, KEY_PURGED, &last)?;
    put(tables, KEY_SNAPSHOT, &snapshot)
}

fn put(tables: &mut Tables<'_>, key: &'static str, value: &impl Message) -> Result<(), StoreError> {
    let (_, record) = codec::encode_record(tables::seed(key), value, Encoding::Protobuf);
    writer::put(tables, key, &record)
}

fn publish(scratch: &Path, path: &Path) -> Result<(), StoreError> {
    fs::rename(scratch, path).map_err(io_error("rename the new database to", path))?;
    path.parent().map_or(Ok(()), sync_directory)
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    move |source| StoreError::Io { operation, path: path.to_owned(), source }
}
