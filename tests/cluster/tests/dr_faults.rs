//! Disaster recovery under faults. `cargo xtask torture dr` injects every fault at every step.

use std::fs;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::backup::{SOON, reach};
use bellwether_cluster_tests::dr::faults::{self, Fault};
use bellwether_cluster_tests::dr::{DATA_BYTES, EAST, Pair, WEST, append_random, continues};
use bellwether_cluster_tests::wan::{Cut, Shape};
use bellwether_cluster_tests::{Options, StorageKind, sites, wait_for};

#[tokio::test]
async fn an_interrupted_switchover_leaves_the_guest_at_one_site_with_its_memory() -> Result<()> {
    faults::run(&[
        ("dr.switchover.sealed", Fault::SourceLeader),
        ("dr.switchover.surrendered", Fault::Link(Cut::Reset)),
        ("dr.arrival.accepted", Fault::TargetLeader),
    ])
    .await
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn full_replica_storage_delays_replication_and_harms_neither_guest_nor_replica() -> Result<()>
{
    let small = Options { storage: StorageKind::Tmpfs { mib: 96 }, ..Options::patient(1) };
    let pair = Pair::start([Options::patient(1), small], Shape::NEAR).await?;
    let web = pair.protected("web").await?;
    let before = web.read()?;
    pair.is_replicated(EAST, "web").await?;

    let ballast = pair.cluster(WEST).storage().join("ballast");
    ensure!(append_random(&ballast, 96 << 20).is_err(), "the storage is not full");
    web.change(&pair.sites[EAST], 50).await?;
    wait_for("the owner to name the cause", SOON, async || {
        let now = sites::replication(pair.cluster(EAST), "web").await?;
        ensure!(now.state == "behind" && now.problem.to_lowercase().contains("space"), "{now:?}");
        Ok(Some(()))
    })
    .await?;
    pair.runs_at(EAST, &web).await?;
    pair.has_file(WEST, before.len(), |disk| continues(disk, &before)).await?;

    fs::remove_file(ballast)?;
    pair.is_replicated(EAST, "web").await?;
    drop(web);
    pair.finish()
}

#[tokio::test]
async fn pages_bypass_the_leaders_unless_they_are_limited_or_have_no_route() -> Result<()> {
    let options = || Options { direct_replication: true, ..Options::patient(1) };
    let mut pair = Pair::start([options(), options()], Shape::NEAR).await?;
    let web = pair.protected("web").await?;
    pair.sent_only_changes(0)?;
    ensure!(sites::replication(pair.cluster(EAST), "web").await?.direct_bytes >= DATA_BYTES);
    let is_relayed = async |pair: &Pair| {
        pair.caught_up(WEST, "web").await?;
        let before = pair.wan.bytes();
        web.change(&pair.sites[EAST], 50).await?;
        pair.is_replicated(EAST, "web").await?;
        anyhow::Ok(pair.wan.bytes() - before > DATA_BYTES / 8)
    };
    pair.sites[EAST].bell("site set west --bandwidth 100M").await?;
    ensure!(is_relayed(&pair).await?);
    pair.sites[EAST].bell("site set west --bandwidth 0").await?;
    ensure!(!is_relayed(&pair).await?);
    pair.sites[WEST].cluster.node(1).add_agent_settings("replication_ports = [7800, 7801]\n")?;
    ensure!(is_relayed(&pair).await?);
    drop(web);
    pair.finish()
}

#[tokio::test]
async fn a_switchover_that_the_replica_requests_outlasts_the_owners_leader() -> Result<()> {
    let mut pair = Pair::small().await?;
    let web = pair.protected("web").await?;
    let hold = pair.cluster(EAST).failpoints()?.hold("dr.switchover.sealed")?;
    let switchover =
        reach(&hold, pair.sites[WEST].spawn_json("dr switchover web --to west")).await?;
    pair.sites[EAST].cluster.node(1).kill_controller();
    hold.release();
    pair.sites[EAST].cluster.ensure_running()?;
    switchover.json().await?;
    pair.runs_at(WEST, &web).await?;
    drop(web);
    pair.finish()
}
