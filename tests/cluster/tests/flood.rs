//! A client sends far more requests at once than the leader can answer in a lease period.

use anyhow::{Result, ensure};
use bellwether_cluster_tests::{Cluster, Guest, Options};
use bellwether_pki::{ServerIdentity, client_config, connect_channel};
use bellwether_proto::v1;
use bellwether_proto::v1::admin_client::AdminClient;
use tokio::task::JoinSet;

const VMS: usize = 200;
const CONNECTIONS: usize = 10;
/// As many as one connection may have under way.
const REQUESTS_PER_CONNECTION: usize = 200;

#[tokio::test]
async fn a_flood_of_requests_makes_no_node_unreachable() -> Result<()> {
    let cluster = Cluster::start(Options::default()).await?;
    for number in 0..VMS {
        let guest = Guest::small(&format!("vm-{number}"), &cluster.binaries().guest);
        cluster.admin().create_vm(&guest.spec(), false).await?;
    }
    let leader = cluster.nodes()[cluster.leader().await? - 1].api();
    let tls = client_config(&cluster.admin_identity()?)?;
    let mut lists = JoinSet::new();
    for _ in 0..CONNECTIONS {
        let channel = connect_channel(leader, tls.clone(), ServerIdentity::AnyController);
        for _ in 0..REQUESTS_PER_CONNECTION {
            let mut client = AdminClient::new(channel.clone());
            lists.spawn(async move {
                let reply = client.list_vms(v1::ListVmsRequest {}).await;
                reply.map(|reply| reply.into_inner().vms.len())
            });
        }
    }
    let counts = lists.join_all().await;
    cluster.wait_whole().await?;
    let events = cluster.bell().text(&["event", "list"]).await?;
    ensure!(!events.contains("is unreachable"), "{events}");
    for count in counts {
        ensure!(count? == VMS);
    }
    cluster.finish()
}
