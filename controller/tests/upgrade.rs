//! Tests of a cluster whose version has not risen yet, so that its leader might run release 0.2.

use bellwether_member::MemberRole;
use bellwether_proto::v1;
use bellwether_proto::v1::networks_client::NetworksClient;
use bellwether_proto::v1::replications_client::ReplicationsClient;
use bellwether_proto::v1::shutdowns_client::ShutdownsClient;
use bellwether_proto::v1::storages_client::StoragesClient;
use tonic::{Code, Status};

use crate::cluster::{Cluster, Running, wait_for};

fn assert_needs_version_3(refusal: &Status, remedy: &str) {
    assert_eq!(refusal.code(), Code::FailedPrecondition, "{refusal}");
    let text = refusal.message();
    assert!(text.contains("needs cluster version 3") && text.contains(remedy), "{text}");
}

#[tokio::test]
async fn fields_that_an_older_leader_would_drop_are_refused() {
    let cluster = Cluster::start_with("max_cluster_version = 2\n").await;
    let token = cluster.token(MemberRole::Controller).await;
    cluster.join(MemberRole::Controller, "beta", 2, token).await.unwrap();
    let _second = Running::start(&cluster.path("beta"));
    wait_for("two voters at cluster version 2", async || {
        let status = cluster.status().await?;
        let voters = status.controllers.iter().filter(|it| it.voter).count();
        (voters == 2 && status.cluster_version == 2).then_some(())
    })
    .await;
    let follower = cluster.admin_channel_to(2);
    wait_for("the follower to forward", async || {
        let mut networks = NetworksClient::new(follower.clone());
        networks.list_networks(v1::ListNetworksRequest::default()).await.ok()
    })
    .await;

    let (name, kind, bridge) = ("lan".into(), "bridge".into(), "br0".into());
    let open = v1::CreateNetworkRequest { name, kind, bridge, ..Default::default() };
    let closed = v1::CreateNetworkRequest { firewall: vec!["in,drop".into()], ..open.clone() };
    for (channel, remedy) in [
        (cluster.admin_channel(), "upgrade controller alpha"),
        (follower.clone(), "set the rules after"),
    ] {
        let created = NetworksClient::new(channel).create_network(closed.clone()).await;
        assert_needs_version_3(&created.unwrap_err(), remedy);
    }
    let created = NetworksClient::new(follower.clone()).create_network(open).await;
    assert_eq!(created.unwrap().into_inner().bridge, "br0");

    let settings = v1::ReplicationSettings { require_backups: Some(false), ..Default::default() };
    let edit = v1::EditReplicationRequest {
        name: "web".into(),
        settings: Some(settings),
        ..Default::default()
    };
    let refusal =
        ReplicationsClient::new(follower.clone()).edit_replication(edit).await.unwrap_err();
    assert!(refusal.message().contains("require backups needs cluster version 4"), "{refusal}");

    let upload = async |format: &str, checksum: &str, offset: u64| {
        let (format, checksum) = (format.into(), checksum.into());
        let header = v1::UploadHeader { format, checksum, offset, ..Default::default() };
        let frames = tokio_stream::once(v1::UploadFrame { header: Some(header), data: None });
        StoragesClient::new(follower.clone()).upload(frames).await.unwrap_err()
    };
    assert_needs_version_3(&upload("qcow2", "", 0).await, "upload a raw file");
    assert_needs_version_3(&upload("raw", "sha256:00", 0).await, "without a checksum");
    assert_needs_version_3(&upload("raw", "", 512).await, "send the whole file");
    // These uploads need no newer cluster version, so they reach the leader. It refuses them because they have no size.
    for format in ["", "raw", "auto"] {
        assert_eq!(upload(format, "", 0).await.code(), Code::InvalidArgument, "{format}");
    }
}

#[tokio::test]
async fn a_cluster_that_cannot_start_by_itself_still_shuts_down() {
    let cluster = Cluster::start_with("max_cluster_version = 3\n").await;
    wait_for("cluster version 3", async || {
        (cluster.status().await?.cluster_version == 3).then_some(())
    })
    .await;
    let request = v1::ShutDownClusterRequest { auto_start: true, ..Default::default() };
    ShutdownsClient::new(cluster.admin_channel()).shut_down_cluster(request).await.unwrap();
    assert!(!cluster.status().await.unwrap().shutdown.unwrap().auto_start);
}
