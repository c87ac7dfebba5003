//! Tests that `bell cluster balance` spreads real guests over the nodes, and that `bell cluster ha off` keeps a guest
//! on its node when that node is isolated.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::{Cases, Cluster, Options, Watch, wait_for};

const SOON: Duration = Duration::from_secs(60);
const VMS: [&str; 2] = ["web", "db"];

#[tokio::test]
async fn load_is_balanced_and_failover_is_suspended() -> Result<()> {
    let agent = vec![("handover_after_ms", 1_000)];
    let options = Options { failpoints: true, memory_mib: 128, agent, ..Options::default() };
    let cluster = Cluster::start(options).await?;
    let mut watches = Vec::new();
    for name in VMS {
        watches.push(cluster.run(&cluster.guest(name)?).await?);
    }
    let mut cases = Cases::new();
    cases.run("balance", balance(&cluster)).await;
    cases.run("one VM, and bad input", one_vm(&cluster)).await;
    cases.run("an isolated node", isolated(&cluster, &watches[0])).await;
    cases.finish()?;
    for watch in &watches {
        watch.check()?;
        ensure!(watch.record().boots() == 1, "a guest has rebooted");
    }
    cluster.finish()
}

async fn balance(cluster: &Cluster) -> Result<()> {
    let (bell, home) = (cluster.bell(), cluster.home_of(VMS[0]).await?);
    if cluster.home_of(VMS[1]).await? != home {
        cluster.migrate(VMS[1], home).await?;
    }
    bell.text(&["cluster", "set", "--balance-threshold", "15"]).await?;
    let plan = wait_for("a plan", SOON, async || {
        let plan = bell.json(&["cluster", "balance", "--dry-run"]).await?;
        Ok(plan["moves"][0].is_object().then_some(plan))
    })
    .await?;
    ensure!(plan["moves"][0]["task"] == 0 && cluster.home_of(VMS[1]).await? == home, "{plan}");
    let shown = bell.text(&["cluster", "balance"]).await?;
    ensure!(shown.contains("load goes from") && shown.contains("completed: 1."), "{shown}");
    ensure!(cluster.home_of(VMS[0]).await? != cluster.home_of(VMS[1]).await?, "{shown}");
    let again = bell.json(&["cluster", "balance"]).await?;
    ensure!(again["migrations"] == serde_json::json!([]), "{again}");
    Ok(())
}

async fn one_vm(cluster: &Cluster) -> Result<()> {
    let bell = cluster.bell();
    bell.refused(&["cluster", "ha", "off", "--for", "2d"], 1, &["24 h"]).await?;
    let missing = bell.run(&["cluster", "ha", "off", "--for", "1h", "--vm", "nobody"]).await?;
    ensure!(missing.code != 0 && missing.err.contains("nobody"), "{missing:?}");
    bell.text(&["cluster", "ha", "off", "--for", "1h", "--vm", "db"]).await?;
    let list = bell.text(&["vm", "list"]).await?;
    ensure!(list.matches("failover suspended").count() == 1, "{list}");
    let shown = bell.text(&["vm", "show", "db"]).await?;
    ensure!(shown.contains("SUSPENDED until"), "{shown}");
    let ended = bell.json(&["cluster", "ha", "on", "--vm", "db"]).await?;
    ensure!(ended["changed"] == true && ended["suspensions"][0].is_null(), "{ended}");
    Ok(())
}

/// Suspends failover for longer than a node needs to detect its isolation. Checks that the VM stays on the isolated
/// node during that time.
async fn isolated(cluster: &Cluster, watch: &Watch) -> Result<()> {
    let (bell, home) = (cluster.bell(), cluster.home_of(VMS[0]).await?);
    let reply = bell.json(&["cluster", "ha", "off", "--for", "10s"]).await?;
    let until_ms = reply["suspensions"][0]["until_ms"].as_u64().context("there is no end")?;
    let cut = cluster.failpoints()?.hold(&format!("agent.renew.node{home}"))?;
    let status = bell.text(&["cluster", "status"]).await?;
    ensure!(status.starts_with("FAILOVER AND FENCING ARE SUSPENDED until"), "{status}");
    bell.refused(&["cluster", "balance"], 4, &["failover is suspended"]).await?;
    wait_for("the guest to leave", SOON, async || {
        let on = cluster.admin().vm(VMS[0]).await?.node;
        let stays = on == format!("node{home}")
            && cluster.running_instances(watch.vm_id()).await.len() == 1;
        Ok((!stays).then_some(()))
    })
    .await?;
    let left_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
    ensure!(left_ms + 200 >= until_ms.into(), "the guest left at {left_ms}, before {until_ms}");
    wait_for("the handover", SOON, async || {
        let vm = cluster.admin().vm(VMS[0]).await?;
        Ok((vm.state == "running" && vm.task == 0 && vm.node != format!("node{home}"))
            .then_some(()))
    })
    .await?;
    cut.release();
    watch.ticks_on(SOON).await.map(drop)
}
