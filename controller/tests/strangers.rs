//! Tests the join port's limits on unauthenticated clients.

use bellwether_member::MemberRole;
use bellwether_proto::v1;
use bellwether_proto::v1::audit_client::AuditClient;
use bellwether_proto::v1::join_client::JoinClient;
use futures::{poll, stream};
use http::uri::PathAndQuery;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::cluster::{Cluster, wait_for};

/// Sends an invalid join request with a certificate request of `len` bytes, and returns the error.
async fn refusal(channel: Channel, len: usize) -> Status {
    let request = v1::JoinRequest { certificate_request: "x".repeat(len), ..Default::default() };
    JoinClient::new(channel).join(request).await.unwrap_err()
}

#[tokio::test]
async fn unauthenticated_clients_cannot_exhaust_memory() {
    let cluster = Cluster::start().await;
    let channel = cluster.stranger();
    let refused = refusal(channel.clone(), 1 << 20).await;
    assert_eq!(refused.code(), Code::OutOfRange, "it was read: {refused}");

    // While one request is being read, another one on the same connection has to wait.
    let mut endless = Grpc::new(channel.clone());
    endless.ready().await.unwrap();
    let codec = ProstCodec::<v1::JoinRequest, v1::JoinReply>::default();
    let path = PathAndQuery::from_static("/bellwether.v1.Join/Join");
    let request = Request::new(stream::pending());
    let mut first = Box::pin(endless.client_streaming(request, path, codec));
    assert!(poll!(&mut first).is_pending());
    let mut second = Box::pin(refusal(channel, 1));
    assert!(poll!(&mut second).is_pending());
    assert_eq!(refusal(cluster.stranger(), 1).await.code(), Code::InvalidArgument);
    assert!(poll!(&mut second).is_pending(), "both were read at once");
    drop(first);
    assert_eq!(second.await.code(), Code::InvalidArgument);
}

/// The index of the last entry in the cluster's log, after the queued audit entries have been committed.
async fn last_entry(cluster: &Cluster) -> u64 {
    let mut audit = AuditClient::new(cluster.admin_channel());
    let flush = async || audit.list_audit(v1::ListAuditRequest::default()).await.ok();
    wait_for("the audit log", flush).await;
    cluster.status().await.unwrap().controllers[0].matched
}

/// Joins one host, and then makes two more join requests that are refused. Returns how many entries the log gained
/// during the refused requests.
async fn entries_during_refusals(cluster: &Cluster, round: u8) -> u64 {
    let (member, newcomer) = (format!("member{round}"), format!("newcomer{round}"));
    let number = 2 + 2 * round;
    let join =
        |name, number, token: &String| cluster.join(MemberRole::Agent, name, number, token.clone());
    let (used, good) =
        (cluster.token(MemberRole::Agent).await, cluster.token(MemberRole::Agent).await);
    join(&member, number, &used).await.unwrap();
    let before = last_entry(cluster).await;

    let refused = join(&newcomer, number + 1, &used).await.unwrap_err();
    assert!(refused.to_string().contains(&format!("already used by {member}")), "{refused}");
    std::fs::remove_dir_all(cluster.path(&member)).unwrap();
    let refused = join(&member, number + 1, &good).await.unwrap_err();
    assert!(refused.to_string().contains(&format!("already named {member}")), "{refused}");
    let after = last_entry(cluster).await;

    join(&newcomer, number + 1, &good).await.unwrap();
    assert!(last_entry(cluster).await > after);
    after - before
}

/// Refused join requests must add no entry to the Raft log. A new leader adds a few entries of its own, such as its
/// console's URL, so the test repeats until it sees a round without new entries. If a refusal did write to the log, it
/// would do so in every round, because no round repeats a name or a token.
#[tokio::test]
async fn a_refused_join_adds_no_raft_log_entry() {
    const ROUNDS_MAX: u8 = 10;
    let cluster = Cluster::start().await;
    let mut gained = Vec::new();
    for round in 0..ROUNDS_MAX {
        match entries_during_refusals(&cluster, round).await {
            0 => return,
            entries => gained.push(entries),
        }
    }
    panic!("the log grew in every round, by {gained:?} entries");
}
