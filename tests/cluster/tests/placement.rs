//! Affinity groups, violations, their enforcement, and the return of drained VMs.

use std::time::Duration;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::{Cases, Cluster, Options, wait_for};

const SOON: Duration = Duration::from_secs(60);
const CONFLICT: i32 = 4;

#[tokio::test]
async fn affinity_group_is_enforced_migrates_together_and_returns_after_a_drain() -> Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    let watches =
        [cluster.run(&cluster.guest("web")?).await?, cluster.run(&cluster.guest("db")?).await?];
    let mut cases = Cases::new();
    cases.run("a violation is shown", violation(&cluster)).await;
    cases.run("a contradiction is refused", contradiction(&cluster)).await;
    cases.run("the rule is enforced", enforcement(&cluster)).await;
    cases.run("the group returns", drain_and_return(&cluster)).await;
    cases.finish()?;
    for watch in &watches {
        watch.check()?;
    }
    drop(watches);
    warnings(&mut cluster).await?;
    cluster.finish()
}

async fn violation(cluster: &Cluster) -> Result<()> {
    let bell = cluster.bell();
    bell.text(&["vm", "set", "web", "--affinity", "shop"]).await?;
    let set = bell.json(&["vm", "set", "db", "--affinity", "shop:hard"]).await?;
    ensure!(set["rules"]["affinity"]["shop"] == "hard", "{set}");
    let remedy = set["violations"][0]["remedy"].as_str().unwrap_or_default();
    ensure!(remedy.contains("--enforce-rules on"), "{set}");
    let list = bell.text(&["vm", "list"]).await?;
    ensure!(list.matches("violates hard affinity group shop").count() == 2, "{list}");
    let shown = bell.text(&["vm", "show", "web"]).await?;
    ensure!(shown.contains("without VM db"), "{shown}");
    Ok(())
}

async fn contradiction(cluster: &Cluster) -> Result<()> {
    let bell = cluster.bell();
    bell.text(&["vm", "set", "web", "--apart", "tier:hard"]).await?;
    let apart = ["vm", "set", "db", "--apart", "tier:hard"];
    bell.refused(&apart, CONFLICT, &["anti-affinity group tier"]).await?;
    Ok(())
}

async fn enforcement(cluster: &Cluster) -> Result<()> {
    let set = ["cluster", "set", "--enforce-rules", "on", "--return-after-drain", "on"];
    let status = cluster.bell().json(&set).await?;
    ensure!(status["settings"]["enforce_rules"] == true, "{status}");
    wait_for("web and db to share a node", SOON, async || {
        let (web, db) = (cluster.admin().vm("web").await?, cluster.admin().vm("db").await?);
        Ok((web.node == db.node && web.task == 0 && db.task == 0).then_some(()))
    })
    .await
}

async fn drain_and_return(cluster: &Cluster) -> Result<()> {
    let (bell, home) = (cluster.bell(), cluster.admin().vm("web").await?.node);
    bell.text(&["node", "drain", &home]).await?;
    let web = cluster.admin().settled("web", &["running"], SOON).await?;
    let db = cluster.admin().settled("db", &["running"], SOON).await?;
    ensure!(web.node == db.node && web.node != home, "on {} and {}", web.node, db.node);
    let resumed = bell.text(&["node", "resume", &home]).await?;
    ensure!(resumed.contains("2 of 2 drained VMs are back"), "{resumed}");
    Ok(())
}

/// An impossible reserve and a drain that the quorum would not survive have a warning, and a start says why it waits.
async fn warnings(cluster: &mut Cluster) -> Result<()> {
    let set = cluster.bell().run(&["cluster", "set", "--reserve-nodes", "5"]).await?;
    ensure!(set.code == 0 && set.err.contains("would leave no node"), "{}", set.err);
    cluster.bell().text(&["cluster", "set", "--reserve-nodes", "0"]).await?;

    let leader = cluster.leader().await?;
    let down = cluster.other_than(&[leader])?;
    let drained = cluster.other_than(&[leader, down])?;
    let name = cluster.node(drained).name.clone();
    cluster.bell().text(&["vm", "stop", "db", "--yes"]).await?;
    let drain = cluster.bell().run(&["node", "drain", &name]).await?;
    ensure!(drain.code == 0 && !drain.err.contains("do not shut down"), "{}", drain.err);
    cluster.bell().text(&["vm", "set", "db", "--owner", &name]).await?;
    let start = cluster.bell().run(&["vm", "start", "db", "--timeout", "2s"]).await?;
    ensure!(start.err.contains("(draining or in maintenance)"), "{}", start.err);

    cluster.node(down).kill_controller();
    wait_for("the drain to warn of the quorum", SOON, async || {
        let drain = cluster.bell().run(&["node", "drain", &name]).await?;
        Ok(drain.err.contains("which is no quorum").then_some(()))
    })
    .await?;
    cluster.node(down).start_controller()
}
