//! Raft's log entries, metadata and RPC messages, laid out as openraft 0.10.0-alpha.37 serialised its own types.

use serde::{Deserialize, Serialize};

use super::command::Command;
use crate::{Convert, DecodeError, pb};

pub(super) type TransferReply = Result<(), TransferRefusal>;

frozen_struct!(LogId { term: u64, index: u64 });
frozen_struct!(Vote { term: u64, voted_for: Always, committed: bool });
frozen_struct!(Peer {
    id: u64,
    name: String,
    address: String,
    api_port: u16,
    raft_port: u16,
    join_port: u16
});
frozen_struct!(Membership { voters: Vec<Vec<u64>>, peers: Vec<Peer> });
frozen_enum!(Payload in payload { Blank, Command(command: Command), Membership(membership: Membership) });
frozen_struct!(Entry { log_id: LogId, payload: Payload });
frozen_struct!(SnapshotRecord { generation: u64, pieces: u32, length: u64, meta: SnapshotMeta });
frozen_struct!(Owner { id: u64 });
frozen_struct!(AppendRequest {
    vote: Vote, prev_log_id: Option<LogId>, entries: Vec<Entry>, leader_commit: Option<LogId>,
});
frozen_enum!(AppendReply in append_reply {
    Success, PartialSuccess(matching: Option<LogId>), Conflict, HigherVote(vote: Vote),
});
frozen_struct!(VoteRequest { vote: Vote, last_log_id: Option<LogId>, leadership_transfer: bool });
frozen_struct!(VoteReply { vote: Vote, vote_granted: bool, last_log_id: Option<LogId> });
frozen_struct!(TransferRequest { from: Vote, to: u64, last_log_id: Option<LogId> });
frozen_enum!(TransferRefusal in transfer_refusal {
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
});
oneof!(TransferReply => TransferReply in transfer_reply { Ok(unit), Err(refusal) });
frozen_struct!(SnapshotReply { vote: Vote });

/// A number that is encoded as an `Option`, but is always `Some`.
#[derive(Serialize, Deserialize)]
pub(super) struct Always(Option<u64>);

impl Convert<u64> for Always {
    fn to_wire(&self) -> u64 {
        self.0.unwrap_or_default()
    }

    fn from_wire(wire: u64) -> Result<Self, DecodeError> {
        Ok(Self(Some(wire)))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotMeta {
    last_log_id: Option<LogId>,
    membership_log_id: Option<LogId>,
    membership: Membership,
    /// Always empty.
    snapshot_id: String,
}

impl Convert<pb::SnapshotMeta> for SnapshotMeta {
    fn to_wire(&self) -> pb::SnapshotMeta {
        pb::SnapshotMeta {
            last_log_id: self.last_log_id.to_wire(),
            membership_log_id: self.membership_log_id.to_wire(),
            membership: self.membership.to_wire(),
            ..Default::default()
        }
    }

    fn from_wire(wire: pb::SnapshotMeta) -> Result<Self, DecodeError> {
        Ok(Self {
            last_log_id: Convert::from_wire(wire.last_log_id)?,
            membership_log_id: Convert::from_wire(wire.membership_log_id)?,
            membership: Convert::from_wire(wire.membership)?,
            snapshot_id: String::new(),
        })
    }
}

required!(SnapshotMeta => pb::SnapshotMeta);
