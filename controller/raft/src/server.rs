//! The Raft service that other controllers call. The TLS handshake has already authorised the caller.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bellwether_encoding::Encoding;
use bellwether_proto::v1::raft_server::{Raft as RaftApi, RaftServer};
use bellwether_proto::v1::{RaftEnvelope, SnapshotChunk};
use futures::Stream;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use tokio::sync::Semaphore;
use tokio_stream::StreamExt;
use tonic::{Request, Response, Status, Streaming};

use crate::codec;
use crate::config::Limits;
use crate::machine::StateMachine;
use crate::messages::{AppendReply, Message, last_log_id};
use crate::succession::Succession;
use crate::types::{LogId, Snapshot, SnapshotMeta, TypeConfig, Vote};
use crate::versions::Release;

type Raft = openraft::Raft<TypeConfig, StateMachine>;
type Answer = Result<Response<RaftEnvelope>, Status>;

/// Decodes what peers send, hands it to openraft, and encodes what openraft answers.
#[derive(Clone)]
pub struct RaftService {
    raft: Raft,
    limits: Limits,
    idle_timeout: Duration,
    release: Release,
    succession: Arc<Succession>,
    /// Allows only one incoming snapshot at a time, because a snapshot may use a large part of the host's memory.
    receiving: Arc<Semaphore>,
}

impl RaftService {
    pub(crate) fn new(
        raft: Raft,
        limits: Limits,
        idle_timeout: Duration,
        release: Release,
        succession: Arc<Succession>,
    ) -> Self {
        Self {
            raft,
            limits,
            idle_timeout,
            release,
            succession,
            receiving: Arc::new(Semaphore::new(1)),
        }
    }

    /// The tonic service, with bounded messages.
    pub fn into_server(self) -> RaftServer<Self> {
        let bytes = self.limits.message_bytes;
        RaftServer::new(self).max_decoding_message_size(bytes).max_encoding_message_size(bytes)
    }

    /// Encodes openraft's reply in the request's encoding. An error means that Raft has stopped.
    fn answer<E: Display>(
        &self,
        what: &str,
        encoding: Encoding,
        result: Result<impl Message, E>,
    ) -> Answer {
        let value = result.map_err(|error| Status::unavailable(format!("{what}: {error}")))?;
        Ok(Response::new(self.release.reply(codec::encode_envelope(&value, encoding))))
    }
}

fn decode<T: Message>(what: &str, payload: &[u8]) -> Result<(Encoding, T), Status> {
    codec::decode_envelope(payload)
        .map_err(|error| Status::invalid_argument(format!("decode {what}: {error}")))
}

/// Refuses a request whose entries are not consecutive. openraft does not check this, and would leave a gap in the log.
fn check_consecutive(request: &AppendEntriesRequest<TypeConfig>) -> Result<(), Status> {
    let mut previous: Option<LogId> = request.prev_log_id;
    for entry in &request.entries {
        let expected = previous.map_or(0, |id| id.index + 1);
        let found = entry.log_id.index;
        if found != expected {
            let text = format!("append entries: got entry {found}, expected {expected}");
            return Err(Status::invalid_argument(text));
        }
        previous = Some(entry.log_id);
    }
    Ok(())
}

#[tonic::async_trait]
impl RaftApi for RaftService {
    async fn append_entries(&self, request: Request<RaftEnvelope>) -> Answer {
        let payload = request.into_inner().payload;
        let (encoding, request) = decode("append entries", &payload)?;
        check_consecutive(&request)?;
        let leader = request.vote.leader_id;
        self.succession.note_support(leader.term, leader.voted_for);
        let last = last_log_id(&request);
        let result = self.raft.append_entries(request).await;
        let reply =
            self.answer("append entries", encoding, result.map(|it| AppendReply::of(it, last)))?;
        Ok(reply.map(|it| RaftEnvelope {
            term: leader.term,
            quiet_ms: self.succession.quiet_ms(leader.term),
            ..it
        }))
    }

    async fn vote(&self, request: Request<RaftEnvelope>) -> Answer {
        let (encoding, mut request) =
            decode::<VoteRequest<TypeConfig>>("vote", &request.into_inner().payload)?;
        // Any transfer may end the present leader's lease, because no read relies on that lease.
        if request.leadership_transfer_from.is_some() {
            request.leadership_transfer_from =
                self.raft.with_raft_state(|it| *it.vote_ref()).await.ok();
        }
        self.answer("vote", encoding, self.raft.vote(request).await)
    }

    async fn pre_vote(&self, request: Request<RaftEnvelope>) -> Answer {
        let (encoding, request) = decode("pre-vote", &request.into_inner().payload)?;
        self.answer("pre-vote", encoding, self.raft.pre_vote(request).await)
    }

    async fn transfer_leader(&self, request: Request<RaftEnvelope>) -> Answer {
        let payload = request.into_inner().payload;
        let (encoding, request) = decode("transfer leader", &payload)?;
        self.answer("transfer leader", encoding, self.raft.handle_transfer_leader(request).await)
    }

    async fn install_snapshot(&self, request: Request<Streaming<SnapshotChunk>>) -> Answer {
        let Ok(_turn) = self.receiving.try_acquire() else {
            return Err(Status::resource_exhausted("another snapshot is being received"));
        };
        let max = self.limits.snapshot_bytes;
        let (encoding, vote, snapshot) =
            receive(request.into_inner(), max, self.idle_timeout).await?;
        self.succession.note_support(vote.leader_id.term, vote.leader_id.voted_for);
        codec::verify_snapshot(&snapshot.snapshot)
            .map_err(|error| Status::invalid_argument(format!("snapshot: {error}")))?;
        self.answer(
            "install snapshot",
            encoding,
            self.raft.install_full_snapshot(vote, snapshot).await,
        )
    }
}

/// Receives a snapshot, with limits on its size and on how long the stream may stall.
async fn receive(
    stream: impl Stream<Item = Result<SnapshotChunk, Status>>,
    max_bytes: usize,
    idle: Duration,
) -> Result<(Encoding, Vote, Snapshot), Status> {
    let mut stream = std::pin::pin!(stream);
    let mut head: Option<(Encoding, Vote, SnapshotMeta)> = None;
    let mut image = Vec::new();
    loop {
        let next = tokio::time::timeout(idle, stream.next()).await;
        let next = next.map_err(|_| Status::deadline_exceeded("the snapshot transfer stalled"))?;
        let Some(chunk) = next.transpose()? else { break };
        if head.is_none() {
            let (encoding, vote) = decode("the snapshot's vote", &chunk.vote)?;
            head = Some((encoding, vote, decode("the snapshot's metadata", &chunk.meta)?.1));
        }
        if image.len() + chunk.data.len() > max_bytes {
            let text = format!("the snapshot has more than {max_bytes} bytes");
            return Err(Status::resource_exhausted(text));
        }
        image.extend_from_slice(&chunk.data);
    }
    let Some((encoding, vote, meta)) = head else {
        return Err(Status::invalid_argument("the snapshot is empty"));
    };
    Ok((encoding, vote, Snapshot { meta, snapshot: image }))
}
