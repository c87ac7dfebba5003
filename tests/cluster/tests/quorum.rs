//! The followers stall for several lease periods, so the leader cannot confirm any lease renewal. The leader must not
//! report any node as unreachable, and must start no failover when the followers return.

use std::time::Duration;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::process::{freeze, processes_of, thaw};
use bellwether_cluster_tests::{Cluster, Options, wait_for};

const SOON: Duration = Duration::from_secs(40);
/// The number of the guest's ticks in 5 s, which spans several lease periods.
const TICKS: usize = 5_000 / 10;

#[tokio::test]
async fn leader_without_a_quorum_reports_nothing_about_its_nodes() -> Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    let watch = cluster.run(&cluster.guest("web")?).await?;
    let (leader, boots) = (cluster.leader().await?, watch.record().boots());
    let mut followers = Vec::new();
    for number in (1..=3).filter(|number| *number != leader) {
        let found = processes_of(cluster.node(number).dir());
        followers.extend(found.into_iter().filter(|it| it.program == "bellwether-controller"));
    }
    ensure!(followers.len() == 2, "{followers:?}");
    followers.iter().for_each(freeze);
    let mark = watch.mark();
    wait_for("some leases to pass", SOON, async || {
        Ok((watch.record().ticks(mark).count() > TICKS).then_some(()))
    })
    .await?;
    followers.iter().for_each(thaw);
    cluster.wait_whole().await?;
    let events = cluster.bell().text(&["event", "list"]).await?;
    ensure!(!events.contains("is unreachable"), "{events}");
    ensure!(!events.contains("failover"), "{events}");
    ensure!(watch.record().boots() == boots, "the guest was restarted");
    watch.check()?;
    drop(watch);
    cluster.finish()
}
