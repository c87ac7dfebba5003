//! Converts openraft's types to and from our own messages, so that no format depends on openraft's version.

use std::collections::BTreeMap;

use bellwether_core::Command;
use bellwether_core::command::Change;
use bellwether_encoding::{Convert, DecodeError, Stored, check_version, pb};
use openraft::EntryPayload;
use openraft::impls::leader_id_std::LeaderId;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::leader_id_std::CommittedLeaderId;

use crate::types::{
    ControllerNode, Entry, LogId, Proposal, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};

type Membership = openraft::Membership<u64, ControllerNode>;
type Decoded<T> = Result<T, DecodeError>;

/// A value that is stored or sent on its own.
pub(crate) trait Message: Sized {
    type Wire: Stored;
    fn to_wire(&self) -> Self::Wire;
    fn from_wire(wire: Self::Wire) -> Decoded<Self>;
}

/// Decodes a required field.
pub(crate) fn required<T: Message>(wire: Option<T::Wire>) -> Decoded<T> {
    T::from_wire(wire.ok_or(DecodeError::Invalid("Raft message"))?)
}

fn optional<T: Message>(wire: Option<T::Wire>) -> Decoded<Option<T>> {
    wire.map(T::from_wire).transpose()
}

fn wire_of(log_id: Option<&LogId>) -> Option<pb::LogId> {
    log_id.map(Message::to_wire)
}

impl Message for LogId {
    type Wire = pb::LogId;

    fn to_wire(&self) -> pb::LogId {
        pb::LogId { term: self.leader_id.term, index: self.index }
    }

    fn from_wire(wire: pb::LogId) -> Decoded<Self> {
        Ok(Self::new(CommittedLeaderId::new(wire.term), wire.index))
    }
}

impl Message for Vote {
    type Wire = pb::Vote;

    fn to_wire(&self) -> pb::Vote {
        let LeaderId { term, voted_for } = self.leader_id;
        pb::Vote { term, voted_for, committed: self.committed }
    }

    fn from_wire(pb::Vote { term, voted_for, committed }: pb::Vote) -> Decoded<Self> {
        Ok(Self { leader_id: LeaderId { term, voted_for }, committed })
    }
}

fn membership_to_wire(membership: &Membership) -> pb::Membership {
    let peer = |(id, node): (&u64, &ControllerNode)| pb::Peer {
        id: *id,
        name: node.name.clone(),
        address: node.address.clone(),
        api_port: node.api_port.into(),
        raft_port: node.raft_port.into(),
        join_port: node.join_port.into(),
    };
    pb::Membership {
        voters: Convert::to_wire(membership.get_joint_config()),
        peers: membership.nodes().map(peer).collect(),
    }
}

fn membership_from_wire(wire: pb::Membership) -> Decoded<Membership> {
    // A snapshot has an empty membership before the first entry, and openraft's constructor refuses that.
    if wire == pb::Membership::default() {
        return Ok(Membership::default());
    }
    let node = |peer: pb::Peer| {
        let node = ControllerNode {
            name: peer.name,
            address: peer.address,
            api_port: Convert::from_wire(peer.api_port)?,
            raft_port: Convert::from_wire(peer.raft_port)?,
            join_port: Convert::from_wire(peer.join_port)?,
        };
        Ok((peer.id, node))
    };
    let nodes: BTreeMap<_, _> = wire.peers.into_iter().map(node).collect::<Decoded<_>>()?;
    Membership::new(Convert::from_wire(wire.voters)?, nodes)
        .map_err(|_| DecodeError::Invalid("membership"))
}

impl Message for Entry {
    type Wire = pb::Entry;

    fn to_wire(&self) -> pb::Entry {
        use pb::payload::Kind;
        let kind = match &self.payload {
            EntryPayload::Blank => Kind::Blank(pb::Empty {}),
            EntryPayload::Normal(Proposal(command)) => Kind::Command(command.to_wire()),
            EntryPayload::Membership(members) => Kind::Membership(membership_to_wire(members)),
        };
        let payload = Some(pb::Payload { kind: Some(kind) });
        pb::Entry { log_id: wire_of(Some(&self.log_id)), payload }
    }

    fn from_wire(wire: pb::Entry) -> Decoded<Self> {
        use pb::payload::Kind;
        let kind = wire.payload.and_then(|payload| payload.kind);
        let payload = match kind.ok_or(DecodeError::Invalid("log entry"))? {
            Kind::Blank(_) => EntryPayload::Blank,
            Kind::Command(command) => {
                let command = Command::from_wire(command)?;
                // Fail if this controller does not support the new cluster version. Checking here is enough, because
                // every entry that needs the new version comes after this one in the log.
                if let Change::RaiseVersion { to, .. } = command.change {
                    check_version(to)?;
                }
                EntryPayload::Normal(Proposal(command))
            }
            Kind::Membership(members) => EntryPayload::Membership(membership_from_wire(members)?),
        };
        Ok(Self { log_id: required(wire.log_id)?, payload })
    }
}

impl Message for SnapshotMeta {
    type Wire = pb::SnapshotMeta;

    fn to_wire(&self) -> pb::SnapshotMeta {
        pb::SnapshotMeta {
            last_log_id: wire_of(self.last_log_id.as_ref()),
            membership_log_id: wire_of(self.last_membership.log_id().as_ref()),
            membership: Some(membership_to_wire(self.last_membership.membership())),
        }
    }

    fn from_wire(wire: pb::SnapshotMeta) -> Decoded<Self> {
        let membership = membership_from_wire(wire.membership.unwrap_or_default())?;
        let last_membership = StoredMembership::new(optional(wire.membership_log_id)?, membership);
        Ok(Self { last_log_id: optional(wire.last_log_id)?, last_membership })
    }
}

impl Message for AppendEntriesRequest<TypeConfig> {
    type Wire = pb::AppendRequest;

    fn to_wire(&self) -> pb::AppendRequest {
        pb::AppendRequest {
            vote: Some(self.vote.to_wire()),
            prev_log_id: wire_of(self.prev_log_id.as_ref()),
            entries: self.entries.iter().map(Message::to_wire).collect(),
            leader_commit: wire_of(self.leader_commit.as_ref()),
        }
    }

    fn from_wire(wire: pb::AppendRequest) -> Decoded<Self> {
        Ok(Self {
            vote: required(wire.vote)?,
            prev_log_id: optional(wire.prev_log_id)?,
            entries: wire.entries.into_iter().map(Message::from_wire).collect::<Decoded<_>>()?,
            leader_commit: optional(wire.leader_commit)?,
        })
    }
}

/// A follower's reply, as every release sends it. It means something only together with its request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum AppendReply {
    Success,
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

/// The last entry that a follower has if it accepts the whole request.
pub(crate) fn last_log_id(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

impl AppendReply {
    /// `last` is the [`last_log_id`] of the request.
    pub(crate) fn of(result: AppendResult<TypeConfig>, last: Option<LogId>) -> Self {
        match result {
            Ok(accepted) if accepted == last => Self::Success,
            Ok(accepted) => Self::PartialSuccess(accepted),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    pub(crate) fn result(
        self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Decoded<AppendResult<TypeConfig>> {
        Ok(match self {
            Self::Success => Ok(last_log_id(request)),
            Self::PartialSuccess(accepted) => Ok(accepted),
            Self::Conflict => {
                let log_id = request
                    .prev_log_id
                    .ok_or(DecodeError::Invalid("conflict at the start of the log"))?;
                Err(AppendError::Conflict { log_id, hint: None })
            }
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

impl Message for AppendReply {
    type Wire = pb::AppendReply;

    fn to_wire(&self) -> pb::AppendReply {
        use pb::append_reply::Kind;
        let kind = match self {
            Self::Success => Kind::Success(pb::Empty {}),
            Self::PartialSuccess(last) => {
                Kind::PartialSuccess(pb::OptionalLogId { value: wire_of(last.as_ref()) })
            }
            Self::Conflict => Kind::Conflict(pb::Empty {}),
            Self::HigherVote(vote) => Kind::HigherVote(vote.to_wire()),
        };
        pb::AppendReply { kind: Some(kind) }
    }

    fn from_wire(wire: pb::AppendReply) -> Decoded<Self> {
        use pb::append_reply::Kind;
        Ok(match wire.kind.ok_or(DecodeError::Invalid("reply to an append"))? {
            Kind::Success(_) => Self::Success,
            Kind::PartialSuccess(last) => Self::PartialSuccess(optional(last.value)?),
            Kind::Conflict(_) => Self::Conflict,
            Kind::HigherVote(vote) => Self::HigherVote(Message::from_wire(vote)?),
        })
    }
}

impl Message for VoteRequest<TypeConfig> {
    type Wire = pb::VoteRequest;

    fn to_wire(&self) -> pb::VoteRequest {
        let (vote, last_log_id) = (Some(self.vote.to_wire()), wire_of(self.last_log_id.as_ref()));
        pb::VoteRequest {
            vote,
            last_log_id,
            leadership_transfer: self.leadership_transfer_from.is_some(),
        }
    }

    fn from_wire(wire: pb::VoteRequest) -> Decoded<Self> {
        let (vote, last_log_id) = (required(wire.vote)?, optional(wire.last_log_id)?);
        // The message does not say which leader has handed over. The server fills that in.
        Ok(Self {
            vote,
            last_log_id,
            leadership_transfer_from: wire.leadership_transfer.then_some(vote),
        })
    }
}

impl Message for VoteResponse<TypeConfig> {
    type Wire = pb::VoteReply;

    fn to_wire(&self) -> pb::VoteReply {
        let (vote, last_log_id) = (Some(self.vote.to_wire()), wire_of(self.last_log_id.as_ref()));
        pb::VoteReply { vote, vote_granted: self.vote_granted, last_log_id }
    }

    fn from_wire(wire: pb::VoteReply) -> Decoded<Self> {
        let (vote, last_log_id) = (required(wire.vote)?, optional(wire.last_log_id)?);
        Ok(Self { vote, vote_granted: wire.vote_granted, last_log_id })
    }
}

impl Message for TransferLeaderRequest<TypeConfig> {
    type Wire = pb::TransferRequest;

    fn to_wire(&self) -> pb::TransferRequest {
        let (from, to) = (Some(self.from_leader().to_wire()), *self.to_node_id());
        pb::TransferRequest { from, to, last_log_id: wire_of(self.last_log_id()) }
    }

    fn from_wire(wire: pb::TransferRequest) -> Decoded<Self> {
        Ok(Self::new(required(wire.from)?, wire.to, optional(wire.last_log_id)?))
    }
}

impl Message for TransferLeaderResponse<TypeConfig> {
    type Wire = pb::TransferReply;

    fn to_wire(&self) -> pb::TransferReply {
        use pb::transfer_refusal::{Kind as Why, LogNotFlushed, VoteChanged};
        use pb::transfer_reply::Kind;
        let refusal = |why| Kind::Err(pb::TransferRefusal { kind: Some(why) });
        let kind = match self {
            Ok(()) => Kind::Ok(pb::Empty {}),
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                let (expected, actual) = (Some(expected.to_wire()), Some(actual.to_wire()));
                refusal(Why::VoteChanged(VoteChanged { expected, actual }))
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                let (expected, actual) = (wire_of(expected.as_ref()), wire_of(actual.as_ref()));
                refusal(Why::LogNotFlushed(LogNotFlushed { expected, actual }))
            }
        };
        pb::TransferReply { kind: Some(kind) }
    }

    fn from_wire(wire: pb::TransferReply) -> Decoded<Self> {
        use pb::transfer_refusal::Kind as Why;
        use pb::transfer_reply::Kind;
        let why = match wire.kind {
            Some(Kind::Ok(_)) => return Ok(Ok(())),
            Some(Kind::Err(refusal)) => refusal.kind,
            None => None,
        };
        Ok(Err(match why.ok_or(DecodeError::Invalid("reply to a transfer"))? {
            Why::VoteChanged(it) => TransferLeaderError::VoteChanged {
                expected: required(it.expected)?,
                actual: required(it.actual)?,
            },
            Why::LogNotFlushed(it) => TransferLeaderError::LogNotFlushed {
                expected: optional(it.expected)?,
                actual: optional(it.actual)?,
            },
        }))
    }
}

impl Message for SnapshotResponse<TypeConfig> {
    type Wire = pb::SnapshotReply;

    fn to_wire(&self) -> pb::SnapshotReply {
        pb::SnapshotReply { vote: Some(self.vote.to_wire()) }
    }

    fn from_wire(wire: pb::SnapshotReply) -> Decoded<Self> {
        Ok(Self::new(required(wire.vote)?))
    }
}
