//! A permanently failed host is removed from the cluster, and replaced by another with the same name.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::{Cluster, Options, wait_for};

const SOON: Duration = Duration::from_secs(40);

async fn voters(cluster: &Cluster) -> Result<Vec<u64>> {
    let status = cluster.admin().status().await?;
    let voters = status.controllers.into_iter().filter(|controller| controller.voter);
    Ok(voters.filter_map(|controller| controller.member).map(|member| member.id).collect())
}

async fn wait_for_voters(cluster: &Cluster, ids: &[u64]) -> Result<()> {
    wait_for(&format!("{ids:?} to vote"), SOON, async || {
        let now = voters(cluster).await?;
        ensure!(now == ids, "{now:?} do");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn a_dead_host_is_replaced_under_its_name() -> Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    let guest = cluster.guest("web")?;
    let watch = cluster.run(&guest).await?;
    let home = cluster.home_of("web").await?;
    let name = format!("node{home}");
    let refused = cluster.bell().text(&["node", "remove", &name]).await.unwrap_err().to_string();
    ensure!(refused.contains(&format!("bell node drain {name}")), "{refused}");

    cluster.node(home).power_off();
    cluster.admin().node_is(&name, "unknown", SOON).await?;
    cluster.admin().settled("web", &["running"], SOON).await?;
    watch.ticks_on(SOON).await?;
    cluster.bell().text(&["node", "remove", &name]).await?;
    cluster.bell().text(&["cluster", "remove-controller", &name]).await?;
    let left: Vec<u64> = (1..=3).filter(|id| *id != home as u64).collect();
    wait_for_voters(&cluster, &left).await?;

    // The host returns without knowing of its removal, and the cluster ignores it.
    let term = cluster.admin().status().await?.term;
    cluster.node(home).power_on()?;
    let log = cluster.node(home).log("agent");
    wait_for("its agent to be turned away", SOON, async || {
        let log = std::fs::read_to_string(&log).context("read the agent's log")?;
        Ok(log.contains("is not a member of this cluster").then_some(()))
    })
    .await?;
    ensure!(voters(&cluster).await? == left);
    ensure!(cluster.admin().status().await?.term == term, "it disturbs those that stayed");

    cluster.node(home).replace()?;
    cluster.rejoin(home).await?;
    cluster.wait_whole().await?;
    wait_for_voters(&cluster, &[left, vec![4]].concat()).await?;
    cluster.migrate("web", home).await?;
    watch.check()?;
    drop(watch);
    cluster.finish()
}

#[tokio::test]
async fn removed_leader_gives_up_leadership_and_exits() -> Result<()> {
    let mut cluster = Cluster::start(Options { agents: false, ..Options::default() }).await?;
    let leader = cluster.leader().await?;
    let name = format!("node{leader}");
    cluster.bell().text(&["cluster", "remove-controller", &name]).await?;
    let left: Vec<u64> = (1..=3).filter(|id| *id != leader as u64).collect();
    wait_for_voters(&cluster, &left).await?;
    wait_for("the removed controller to end", SOON, async || {
        Ok((!cluster.node(leader).has_controller()).then_some(()))
    })
    .await?;
    let log = std::fs::read_to_string(cluster.node(leader).log("controller"))?;
    ensure!(log.contains("this controller was removed from the cluster"), "{log}");

    // Both remaining controllers are needed for a quorum. So once the follower is killed, removing the leader must
    // fail.
    let silent = cluster.leader().await?;
    let other = left.iter().find(|id| **id != silent as u64).context("nobody else is left")?;
    cluster.node(usize::try_from(*other)?).kill_controller();
    let words = ["cluster", "remove-controller", &format!("node{silent}")];
    ensure!(cluster.bell().text(&words).await.is_err());
    cluster.finish()
}
