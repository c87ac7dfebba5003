//! openraft's network layer, over the generated tonic client.

mod link;
mod snapshot;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bellwether_proto::v1::RaftEnvelope;
use bellwether_proto::v1::raft_client::RaftClient;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use tonic::transport::Channel;
use tonic::{Code, Status};

pub use self::link::{Connect, ConnectError};
use self::link::{Lease, Link};
use crate::codec;
use crate::config::{Limits, Timers};
use crate::messages::{AppendReply, Message};
use crate::status::MetricsReceiver;
use crate::succession::Succession;
use crate::types::{ControllerNode, Snapshot, TypeConfig, Vote};
use crate::versions::Versions;

/// A generous upper bound on the overhead, in bytes, of protobuf and HTTP/2 for one payload.
const FRAME_BYTES: usize = 4096;
/// A round trip is the shortest of this many probes, because one may include connecting or a busy moment.
const ROUND_TRIP_PROBES: usize = 3;

/// A class of traffic to a peer. Each lane has its own TCP connection, so that entries never wait behind a snapshot,
/// and heartbeats never wait behind either.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Lane {
    Replication,
    Heartbeat,
    Snapshot,
}

/// This controller's Raft metrics, which hold the members' addresses. Set once Raft is running.
pub(crate) type Directory = Arc<OnceLock<MetricsReceiver>>;

/// The connections of one controller.
struct Links {
    connector: Arc<dyn Connect>,
    connect_timeout: Duration,
    directory: Directory,
    succession: Arc<Succession>,
    versions: Arc<Versions>,
    links: Mutex<HashMap<(u64, Lane), Arc<Link>>>,
}

impl Links {
    /// Returns the connection to a controller. openraft does not recreate its clients when a member's address changes,
    /// so each call looks up the address in the current membership.
    fn link(&self, target: u64, known: &ControllerNode, lane: Lane) -> Arc<Link> {
        let metrics = self.directory.get().map(WatchReceiver::borrow_watched);
        let membership = metrics.as_ref().map(|metrics| metrics.membership_config.membership());
        let node = membership.and_then(|members| members.get_node(&target)).unwrap_or(known);
        let mut links = self.links.lock();
        let fresh = || {
            let connector = Arc::clone(&self.connector);
            Arc::new(Link::new(target, node.clone(), connector, self.connect_timeout))
        };
        let link = links.entry((target, lane)).or_insert_with(fresh);
        if link.node != *node {
            *link = fresh();
        }
        Arc::clone(link)
    }
}

/// Creates the network clients for openraft. The clients share their connections.
#[derive(Clone)]
pub(crate) struct NetworkFactory {
    id: u64,
    links: Arc<Links>,
    timers: Timers,
    limits: Limits,
}

impl NetworkFactory {
    pub fn new(
        id: u64,
        connector: Arc<dyn Connect>,
        timers: Timers,
        limits: Limits,
        versions: Arc<Versions>,
    ) -> Self {
        let links = Links {
            connector,
            connect_timeout: timers.connect_timeout,
            directory: Directory::default(),
            succession: Arc::default(),
            versions,
            links: Mutex::default(),
        };
        Self { id, links: Arc::new(links), timers, limits }
    }

    /// The `OnceLock` in which the caller must store Raft's metrics once Raft is running. The network reads the
    /// members' current addresses from them.
    pub fn directory(&self) -> Directory {
        Arc::clone(&self.links.directory)
    }

    pub fn succession(&self) -> Arc<Succession> {
        Arc::clone(&self.links.succession)
    }

    /// Measures the round trip to a controller; `None` if it does not answer. The probe is a pre-vote for term 0, which
    /// every release refuses without changing anything or writing to its disk.
    pub async fn round_trip(&self, target: u64, node: &ControllerNode) -> Option<Duration> {
        let network = self.network(target, node, Lane::Replication);
        let probe = VoteRequest::<TypeConfig>::new(Vote::new(0, self.id), None);
        let mut times = Vec::new();
        for _ in 0..ROUND_TRIP_PROBES {
            let sent = tokio::time::Instant::now();
            let (payload, ttl) = (network.encode(&probe), self.timers.append_timeout);
            if network
                .call::<VoteResponse<TypeConfig>>(Method::PreVote, payload, ttl)
                .await
                .is_err()
            {
                break;
            }
            times.push(sent.elapsed());
        }
        times.into_iter().min()
    }

    fn network(&self, target: u64, node: &ControllerNode, lane: Lane) -> Network {
        Network {
            id: self.id,
            target,
            node: node.clone(),
            lane,
            links: Arc::clone(&self.links),
            timers: self.timers.clone(),
            limits: self.limits.clone(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, node: &ControllerNode) -> Network {
        self.network(target, node, Lane::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &ControllerNode) -> Network {
        self.network(target, node, Lane::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &ControllerNode) -> Network {
        self.network(target, node, Lane::Snapshot)
    }
}

/// The client for one controller.
pub(crate) struct Network {
    id: u64,
    target: u64,
    /// The controller's address when openraft created this client.
    node: ControllerNode,
    lane: Lane,
    links: Arc<Links>,
    timers: Timers,
    limits: Limits,
}

/// The unary RPCs.
#[derive(Clone, Copy)]
enum Method {
    AppendEntries,
    Vote,
    PreVote,
    TransferLeader,
}

impl Method {
    fn action(self) -> RPCTypes {
        match self {
            Self::AppendEntries => RPCTypes::AppendEntries,
            Self::Vote | Self::PreVote => RPCTypes::Vote,
            Self::TransferLeader => RPCTypes::TransferLeader,
        }
    }
}

impl Network {
    fn link(&self) -> Arc<Link> {
        self.links.link(self.target, &self.node, self.lane)
    }

    fn client(&self, lease: &Lease) -> RaftClient<Channel> {
        RaftClient::new(lease.channel.clone())
            .max_decoding_message_size(self.limits.message_bytes)
            .max_encoding_message_size(self.limits.message_bytes)
    }

    /// Sends one message and waits for its answer, all within `ttl`.
    async fn call<R: Message>(
        &self,
        method: Method,
        payload: Vec<u8>,
        ttl: Duration,
    ) -> Result<R, RPCError<TypeConfig>> {
        let link = self.link();
        self.call_on(&link, method, payload, ttl).await.inspect_err(|error| link.failed(error))
    }

    async fn call_on<R: Message>(
        &self,
        link: &Link,
        method: Method,
        payload: Vec<u8>,
        ttl: Duration,
    ) -> Result<R, RPCError<TypeConfig>> {
        let asked_at = tokio::time::Instant::now();
        let deadline = asked_at + ttl;
        let timed_out = || self.timeout(method.action(), ttl).into();
        let lease = match tokio::time::timeout_at(deadline, link.lease()).await {
            Ok(lease) => lease.map_err(|error| Unreachable::from_string(error.to_string()))?,
            Err(_) => return Err(timed_out()),
        };
        let sent = self.send(method, &lease, RaftEnvelope { payload, ..RaftEnvelope::default() });
        match tokio::time::timeout_at(deadline, sent).await {
            Ok(Ok(answer)) => {
                link.succeeded();
                self.links.succession.note_reply(self.target, &answer);
                self.links.versions.note_peer(self.target, asked_at, &answer);
                Ok(decode(&answer)?)
            }
            Ok(Err(status)) => Err(refused(link, &lease, &status)),
            Err(_) => {
                link.timed_out(&lease);
                Err(timed_out())
            }
        }
    }

    async fn send(
        &self,
        method: Method,
        lease: &Lease,
        message: RaftEnvelope,
    ) -> Result<RaftEnvelope, Status> {
        let mut client = self.client(lease);
        let answer = match method {
            Method::AppendEntries => client.append_entries(message).await,
            Method::Vote => client.vote(message).await,
            Method::PreVote => client.pre_vote(message).await,
            Method::TransferLeader => client.transfer_leader(message).await,
        };
        Ok(answer?.into_inner())
    }

    fn encode(&self, value: &impl Message) -> Vec<u8> {
        codec::encode_envelope(value, self.links.versions.encoding())
    }

    fn timeout(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
        Timeout { action, id: self.id, target: self.target, timeout }
    }

    /// Encodes a request. If it is too large for one message, some of its entries are left out.
    fn fit(
        &self,
        request: &mut AppendEntriesRequest<TypeConfig>,
    ) -> Result<Vec<u8>, RPCError<TypeConfig>> {
        let room = self.limits.message_bytes.saturating_sub(FRAME_BYTES);
        loop {
            let payload = self.encode(request);
            if payload.len() <= room {
                return Ok(payload);
            }
            if request.entries.len() <= 1 {
                let text = format!(
                    "one log entry of {} bytes exceeds the message size limit",
                    payload.len()
                );
                return Err(NetworkError::from_string(text).into());
            }
            request.entries.truncate(request.entries.len() / 2);
        }
    }
}

/// Converts a transport error or an error reply to openraft's error.
fn refused(link: &Link, lease: &Lease, status: &Status) -> RPCError<TypeConfig> {
    let (id, node, code) = (link.id, &link.node, status.code());
    let text = format!("raft call to {id} {node}: {code:?}: {}", status.message());
    match code {
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal => {
            link.broken(lease);
            Unreachable::from_string(text).into()
        }
        _ => NetworkError::from_string(text).into(),
    }
}

fn decode<T: Message>(answer: &RaftEnvelope) -> Result<T, NetworkError<TypeConfig>> {
    let decoded = codec::decode_envelope(&answer.payload);
    decoded.map(|(_, value)| value).map_err(|error| NetworkError::new(&error))
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let payload = self.fit(&mut request)?;
        // Allow more time for replication: openraft's timeout is one heartbeat period, and the peer's disk write alone
        // may take that long. Also, a request that arrives but times out is repeated even while heartbeats are paused,
        // which would keep the peer from voting.
        let is_heartbeat = self.lane == Lane::Heartbeat;
        let ttl = if is_heartbeat { option.soft_ttl() } else { self.timers.append_timeout };
        let reply: AppendReply = self.call(Method::AppendEntries, payload, ttl).await?;
        // If the request was shortened, openraft sends the rest next.
        Ok(reply.result(&request).map_err(|error| NetworkError::new(&error))?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Method::Vote, self.encode(&request), option.soft_ttl()).await
    }

    // Overridden because openraft's default implementation grants every pre-vote without asking the peer.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Method::PreVote, self.encode(&request), option.soft_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.send_snapshot(vote, snapshot, cancel).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Method::TransferLeader, self.encode(&request), option.soft_ttl()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::normal;

    fn network(message_bytes: usize) -> Network {
        let nowhere = |_: u64, _: ControllerNode| async {
            Err::<Channel, ConnectError>("nobody is connected to".into())
        };
        let limits = Limits { message_bytes, ..Limits::default() };
        let factory =
            NetworkFactory::new(1, Arc::new(nowhere), Timers::default(), limits, Arc::default());
        factory.network(2, &ControllerNode::default(), Lane::Replication)
    }

    fn request(entries: u64) -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: (0..entries).map(|index| normal(1, index)).collect(),
            leader_commit: None,
        }
    }

    #[test]
    fn a_batch_of_entries_is_truncated_to_fit_the_message_size_limit() {
        let mut all = request(1000);
        let whole = network(1 << 20).fit(&mut all).unwrap();
        assert_eq!(all.entries.len(), 1000);
        let mut some = request(1000);
        let part = network(FRAME_BYTES + whole.len() / 3).fit(&mut some).unwrap();
        assert_eq!(some.entries.len(), 250);
        assert!(part.len() <= whole.len() / 3);
        let error = network(FRAME_BYTES + 10).fit(&mut request(2)).unwrap_err();
        assert!(error.to_string().contains("one log entry of"), "{error}");
    }

    #[tokio::test]
    async fn a_controller_that_cannot_be_reached_grants_no_pre_vote() {
        let rpc = VoteRequest::new(Vote::new(2, 1), None);
        let option = RPCOption::new(Duration::from_secs(1));
        let error = network(1 << 20).pre_vote(rpc, option).await.unwrap_err();
        assert!(error.to_string().contains("nobody is connected to"), "{error}");
    }
}
