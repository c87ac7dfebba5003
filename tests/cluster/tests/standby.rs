//! Fault tolerance together with other operations. `torture.rs` has the faults.

use std::time::Duration;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::backup::{Site, Subject};
use bellwether_cluster_tests::migration::{runs_once, verifies_all};
use bellwether_cluster_tests::torture::standby::protect;
use bellwether_cluster_tests::{Cases, Cluster, Options, Watch, wait_for};

const SOON: Duration = Duration::from_secs(60);
const VM: &str = "web";

async fn bell(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.bell().text(&Vec::from_iter(line.split(' '))).await
}

async fn has_event(cluster: &Cluster, text: &str) -> Result<()> {
    wait_for(text, SOON, async || {
        Ok(bell(cluster, "event list").await?.contains(text).then_some(()))
    })
    .await
}

/// Waits until the cluster has made a standby by itself, and returns its node.
async fn standby(cluster: &Cluster) -> Result<usize> {
    wait_for("a ready standby", SOON, async || {
        let standby = cluster.admin().vm(VM).await?.standby.unwrap_or_default();
        ensure!(!standby.node.is_empty(), "{standby:?}");
        cluster.number_of(&standby.node).map(Some)
    })
    .await
}

/// Kills the primary, and checks that the standby takes over.
async fn take_over(cluster: &Cluster, vm_id: &str, state: &str) -> Result<()> {
    let (to, home) = (standby(cluster).await?, cluster.home_of(VM).await?);
    ensure!(cluster.kill_vmm(home, vm_id) == 1);
    wait_for("the takeover", SOON, async || Ok((cluster.home_of(VM).await? == to).then_some(())))
        .await?;
    cluster.admin().settled(VM, &[state], SOON).await.map(drop)
}

#[tokio::test]
async fn a_standby_is_kept_through_other_operations() -> Result<()> {
    let cluster = Cluster::start(Options::patient(3)).await?;
    let guest = cluster
        .guest(VM)?
        .memory_mib(32)
        .cmdline("tick_ms=10 mem_mib=12 dirty_mib_s=4 verify_mib_s=96 journal_ms=50 fill=100");
    let watch = cluster.run(&guest).await?;
    let mut cases = Cases::new();
    cases.run("it is planned, made and shown", made(&cluster)).await;
    cases.run("it takes over, and is replaced", replaced(&cluster, &watch)).await;
    cases.run("operations suspend it", suspended(&cluster, &watch)).await;
    cases.run("a paused guest stays paused", paused(&cluster, &watch)).await;
    cases.run("its node is drained", drained(&cluster)).await;
    cases.run("failover is suspended", blocked(&cluster)).await;
    cases.run("no node can take it", impossible(&cluster)).await;
    cases.run("it is turned off", turned_off(&cluster, &watch)).await;
    cases.finish()?;
    runs_once(&cluster, &watch, SOON).await?;
    ensure!(watch.record().boots() == 1, "the guest has booted again");
    drop(watch);
    cluster.finish()
}

async fn made(cluster: &Cluster) -> Result<()> {
    let plan = cluster.bell().json(&["vm", "protect", VM, "--dry-run"]).await?;
    ensure!(plan["cost"]["bytes_per_s"].as_u64() > Some(0), "{plan}");
    ensure!(cluster.admin().vm(VM).await?.standby.is_none(), "the dry run has changed the VM");
    let (first, epoch) = (protect(cluster, VM).await?, cluster.admin().vm(VM).await?.epoch);
    let node = format!("node{}", first.to);
    ensure!(first.to != first.home && plan["node"] == node, "{plan}");
    ensure!(protect(cluster, VM).await?.to == first.to);
    ensure!(cluster.admin().vm(VM).await?.epoch == epoch, "the repeat has made another standby");
    ensure!(bell(cluster, "vm show web").await?.contains(&format!("ready on {node}")));
    let is_measured = async || {
        Ok(bell(cluster, "protection").await?.contains(&format!("on {node}, adds")).then_some(()))
    };
    wait_for("the latency to be measured", SOON, is_measured).await?;
    let never = ["vm", "set", VM, "--restart", "never"];
    cluster.bell().refused(&never, 4, &["bell vm unprotect web"]).await?;
    let forecast = bell(cluster, &format!("what-if node-down node{}", first.home)).await?;
    ensure!(forecast.contains("standby"), "{forecast}");
    Ok(())
}

async fn replaced(cluster: &Cluster, watch: &Watch) -> Result<()> {
    for _ in 0..2 {
        take_over(cluster, watch.vm_id(), "running").await?;
        verifies_all(cluster, watch, SOON).await?;
    }
    let lost = standby(cluster).await?;
    ensure!(cluster.kill_vmm(lost, watch.vm_id()) == 1);
    has_event(cluster, "VM web has lost its standby").await?;
    watch.ticks_on(SOON).await?;
    standby(cluster).await.map(drop)
}

async fn suspended(cluster: &Cluster, watch: &Watch) -> Result<()> {
    for lines in [
        &["vm migrate web"][..],
        &["vm migrate web --via network"],
        &["vm checkpoint create web --name before"],
        &["vm disk add web size=1M"],
        &["vm save web", "vm restore web"],
        &["vm set web --name shop", "vm set shop --name web"],
    ] {
        standby(cluster).await?;
        for line in lines {
            bell(cluster, line).await?;
        }
        take_over(cluster, watch.vm_id(), "running").await?;
        verifies_all(cluster, watch, SOON).await?;
    }
    has_event(cluster, "the fault tolerance of VM web is suspended for the migration").await
}

async fn paused(cluster: &Cluster, watch: &Watch) -> Result<()> {
    bell(cluster, "vm pause web").await?;
    take_over(cluster, watch.vm_id(), "paused").await?;
    standby(cluster).await?;
    bell(cluster, "vm resume web").await?;
    verifies_all(cluster, watch, SOON).await
}

async fn drained(cluster: &Cluster) -> Result<()> {
    let old = standby(cluster).await?;
    bell(cluster, &format!("node drain node{old}")).await?;
    ensure!(standby(cluster).await? != old);
    bell(cluster, &format!("node resume node{old}")).await.map(drop)
}

async fn blocked(cluster: &Cluster) -> Result<()> {
    bell(cluster, "cluster ha off --for 1h --vm web").await?;
    let shown = bell(cluster, "vm show web").await?;
    bell(cluster, "cluster ha on --vm web").await?;
    ensure!(shown.contains("blocked on node"), "{shown}");
    Ok(())
}

async fn impossible(cluster: &Cluster) -> Result<()> {
    bell(cluster, &format!("vm set web --owner node{}", cluster.home_of(VM).await?)).await?;
    cluster.bell().refused(&["vm", "protect", VM], 1, &["no node is eligible"]).await?;
    cluster.bell().refused(&["protection"], 1, &["standby of web"]).await?;
    bell(cluster, "vm set web --owner none").await?;
    standby(cluster).await.map(drop)
}

async fn turned_off(cluster: &Cluster, watch: &Watch) -> Result<()> {
    bell(cluster, "vm unprotect web").await?;
    let is_alone = async || Ok((cluster.incarnations(watch.vm_id()).len() == 1).then_some(()));
    wait_for("the standby to end", SOON, is_alone).await?;
    verifies_all(cluster, watch, SOON).await
}

#[tokio::test]
async fn backups_stay_exact_across_a_takeover() -> Result<()> {
    let site = Site::start(Options::patient(2)).await?;
    let subject = Subject::run(&site, VM).await?;
    let at = protect(&site.cluster, VM).await?;
    let epoch = site.cluster.admin().vm(VM).await?.epoch;
    site.back_up_exactly(&subject).await?;
    ensure!(site.cluster.admin().vm(VM).await?.epoch == epoch, "the backup has cost the standby");
    take_over(&site.cluster, &at.vm_id, "running").await?;
    subject.writes().await?;
    site.back_up_exactly(&subject).await?;
    subject.noticed_nothing()?;
    drop(subject);
    site.finish().await
}
