//! Tests compatibility with the data that the released version wrote, for every command and variant
//! (`tests/golden/README.md`).

use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};

use bellwether_core::{State, version};
use bellwether_encoding::Encoding;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::storage::RaftLogStorage;
use openraft::{EntryPayload, RaftLogReader};

use crate::DATABASE_FILE;
use crate::codec::{decode_envelope, decode_snapshot, encode_envelope, encode_snapshot};
use crate::messages::Message;
use crate::store::Store;
use crate::testing::{log_id, store_options};
use crate::types::{Entry, Proposal, Snapshot, SnapshotMeta, TypeConfig, Vote};

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden").join(name)
}

fn released(name: &str) -> Vec<u8> {
    fs::read(golden("9f4eb5a/variants").join(name)).unwrap()
}

/// Reads the snapshot and the log from the golden Raft database, which an earlier release wrote.
async fn released_database() -> (Snapshot, Vec<Entry>) {
    let copy = tempfile::tempdir().unwrap();
    fs::write(copy.path().join(DATABASE_FILE), released(DATABASE_FILE)).unwrap();
    let mut store = Store::open(copy.path(), store_options(2)).unwrap();
    let snapshot = store.read_snapshot().await.unwrap().unwrap();
    let entries = store.try_get_log_entries(10..).await.unwrap();
    assert_eq!((snapshot.meta.last_log_id, entries.len()), (Some(log_id(3, 9)), 419));
    assert_eq!(store.read_vote().await.unwrap(), Some(Vote::new_committed(4, 3)));
    assert_eq!(store.read_committed().await.unwrap(), Some(log_id(4, 428)));
    store.close().await.unwrap();
    (snapshot, entries)
}

/// Formats a state as lines, leaving out human-readable messages, whose wording may change. Messages are recognised as
/// the only strings that contain a space.
fn without_messages(state: &State) -> Vec<String> {
    let is_message = |line: &&str| line.split_once('"').is_some_and(|(_, text)| text.contains(' '));
    format!("{state:#?}").lines().filter(|line| !is_message(line)).map(String::from).collect()
}

#[tokio::test]
async fn replaying_the_released_log_reproduces_the_released_state() {
    let (snapshot, entries) = released_database().await;
    let mut state = decode_snapshot(&snapshot.snapshot).unwrap();
    assert_eq!((state.version, state.nodes.len(), state.vms.len()), (version::FIRST, 24, 56));
    for entry in entries {
        if let EntryPayload::Normal(Proposal(command)) = entry.payload {
            state.apply(command);
        }
    }
    assert_eq!(state.invariants(), Ok(()));
    let reached = decode_snapshot(&released("replayed.snapshot")).unwrap();
    let (ours, theirs) = (without_messages(&state), without_messages(&reached));
    assert_eq!(ours.iter().zip(&theirs).enumerate().find(|(_, (a, b))| a != b), None);
    assert_eq!(ours.len(), theirs.len());
}

#[tokio::test]
async fn the_released_snapshots_are_written_again_byte_for_byte() {
    for image in [released_database().await.0.snapshot, released("replayed.snapshot")] {
        assert!(encode_snapshot(&decode_snapshot(&image).unwrap()) == image);
    }
}

#[tokio::test]
async fn every_released_entry_survives_both_encodings() {
    for entry in released_database().await.1 {
        for encoding in [Encoding::Postcard, Encoding::Protobuf] {
            let read = decode_envelope::<Entry>(&encode_envelope(&entry, encoding)).unwrap();
            assert_eq!(read, (encoding, entry.clone()));
        }
    }
}

/// Fails if a Protocol Buffers field number changes, or if postcard or Protocol Buffers data is decoded into the wrong
/// field.
#[tokio::test]
async fn stored_protobuf_data_decodes_to_the_released_state() {
    let (snapshot, entries) = released_database().await;
    let state =
        State { version: version::PROTOBUF, ..decode_snapshot(&snapshot.snapshot).unwrap() };
    let stored = |name| fs::read(golden("cluster-version-2").join(name)).unwrap();
    assert!(decode_snapshot(&stored("snapshot")).unwrap() == state);
    let (encoding, request): (_, AppendEntriesRequest<TypeConfig>) =
        decode_envelope(&stored("append-request")).unwrap();
    assert!(encoding == Encoding::Protobuf && request.entries == entries);
}

/// Checks `expected` against the message `name` as the released version encoded it. Our postcard encoding must give the
/// same bytes, and both postcard and Protocol Buffers must decode to `expected`.
fn assert_message<T: Message + Debug>(name: &str, expected: &T) {
    let bytes = released(&format!("messages/{name}"));
    assert_eq!(encode_envelope(expected, Encoding::Postcard), bytes, "{name}");
    for bytes in [bytes, encode_envelope(expected, Encoding::Protobuf)] {
        let (_, read) = decode_envelope::<T>(&bytes).unwrap();
        assert_eq!(format!("{read:?}"), format!("{expected:?}"), "{name}");
    }
}

#[tokio::test]
async fn raft_messages_are_read_and_sent_as_the_release_does() {
    type Append = crate::messages::AppendReply;
    type Transfer = TransferLeaderResponse<TypeConfig>;
    let (snapshot, mut entries) = released_database().await;
    let (vote, higher) = (Vote::new_committed(4, 3), Vote::new(6, 1));
    let id = |term, index| Some(log_id(term, index));
    entries.truncate(5);

    let (prev_log_id, leader_commit) = (id(3, 9), id(2, 8));
    let append = AppendEntriesRequest::<TypeConfig> { vote, prev_log_id, entries, leader_commit };
    assert_message("append-request", &append);
    assert_message("append-reply.conflict", &Append::Conflict);
    assert_message("append-reply.higher-vote", &Append::HigherVote(higher));
    assert_message("append-reply.partial", &Append::PartialSuccess(id(4, 11)));
    assert_message("append-reply.success", &Append::Success);

    assert_message::<SnapshotMeta>("snapshot-meta", &snapshot.meta);
    assert_message("snapshot-reply", &SnapshotResponse::<TypeConfig>::new(vote));

    let not_flushed = TransferLeaderError::LogNotFlushed { expected: id(4, 12), actual: None };
    let changed = TransferLeaderError::VoteChanged { expected: vote, actual: higher };
    let transfer = TransferLeaderRequest::<TypeConfig>::new(vote, 2, id(4, 13));
    assert_message("transfer-request", &transfer);
    assert_message("transfer-reply.ok", &Transfer::Ok(()));
    assert_message("transfer-reply.not-flushed", &Transfer::Err(not_flushed));
    assert_message("transfer-reply.vote-changed", &Transfer::Err(changed));

    let request = VoteRequest::<TypeConfig> {
        vote: higher,
        last_log_id: id(4, 15),
        leadership_transfer_from: Some(higher),
    };
    assert_message("vote-request", &request);
    assert_message("vote-reply", &VoteResponse::<TypeConfig>::new(higher, id(4, 14), true));
}
