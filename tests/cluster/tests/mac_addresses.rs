//! No two VMs get the same MAC address.

use anyhow::{Result, ensure};
use bellwether_cluster_tests::{Cluster, Options};
use futures::future::try_join_all;

const CONFLICT: i32 = 4;

#[tokio::test]
async fn concurrent_requests_never_share_a_mac_address() -> Result<()> {
    // Without agents, nothing checks that the bridge exists.
    let cluster = Cluster::start(Options { nodes: 1, agents: false, ..Options::default() }).await?;
    let bell = cluster.bell();
    let create = async |name: &str, nic: &str| {
        bell.run(&["vm", "create", name, "--memory", "64M", "--kernel", "/k", "--nic", nic]).await
    };
    let names = ["a", "b", "c", "d"];
    let answers =
        try_join_all(names.map(|name| create(name, "bridge=br0,mac=00:15:5d:01:02:03"))).await?;
    let created: Vec<_> =
        names.iter().zip(&answers).filter(|(_, answer)| answer.code == 0).collect();
    let [(owner, _)] = created[..] else { anyhow::bail!("{answers:?}") };
    let owner = format!("belongs to VM {owner}");
    let refused = answers.iter().filter(|it| it.code == CONFLICT && it.err.contains(&owner));
    ensure!(refused.count() == 3, "{answers:?}");

    ensure!(create("other", "bridge=br0").await?.code == 0, "a generated address was refused");
    bell.refused(
        &["vm", "nic", "add", "other", "bridge=br1,mac=00:15:5D:01:02:03"],
        CONFLICT,
        &[&owner],
    )
    .await?;
    cluster.finish()
}
