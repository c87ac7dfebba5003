//! Disaster recovery under faults. `cargo xtask torture dr` injects every fault at every step.

use std::fs;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::backup::SOON;
use bellwether_cluster_tests::dr::faults::{self, Fault};
use bellwether_cluster_tests::dr::{EAST, Pair, WEST, append_random, continues};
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
