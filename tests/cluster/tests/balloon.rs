//! A guest's balloon stays at the target that the administrator set, on whichever node it runs.

use std::time::Duration;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::{Cluster, Options, wait_for};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(60);
const REFUSED: i32 = 1;
const VM: &str = "web";

/// Waits until the guest has returned `mib` MiB through the balloon and has reported its free memory.
async fn gives(cluster: &Cluster, mib: u64) -> Result<()> {
    wait_for(&format!("a guest that gives {mib} MiB"), SOON, async || {
        let vm = cluster.bell().json(&["vm", "show", VM]).await?;
        let balloon = &vm["balloon"];
        let reported = |key: &str| balloon[key].as_u64();
        ensure!(reported("actual_bytes") == Some(mib << 20), "{balloon}");
        ensure!(reported("target_bytes") == Some(mib << 20), "{balloon}");
        ensure!(reported("free_bytes") > Some(0), "{balloon}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn balloon_target_survives_migration_save_and_restart() -> Result<()> {
    let cluster = Cluster::start(Options::patient(2)).await?;
    let cmdline = "tick_ms=5 mem_mib=16 dirty_mib_s=4 verify_mib_s=16 journal_ms=20 balloon=1";
    let guest = cluster.guest(VM)?.memory_mib(128).cmdline(cmdline);
    let watch = cluster.run(&guest).await?;
    let bell = cluster.bell();
    let set = async |size: &str| bell.json(&["vm", "set", VM, "--memory-target", size]).await;

    let vm = set("88M").await?;
    ensure!(vm["spec"]["memory_target_mib"] == 88 && vm["next_spec"] == Value::Null, "{vm}");
    gives(&cluster, 40).await?;
    let shown = bell.text(&["vm", "show", VM]).await?;
    ensure!(shown.contains("88M") && shown.contains("Ballooned"), "{shown}");
    bell.refused(&["vm", "set", VM, "--memory-target", "1G"], REFUSED, &["1 to 128 MiB"]).await?;

    cluster.migrate(VM, cluster.other_than(&[cluster.home_of(VM).await?])?).await?;
    gives(&cluster, 40).await?;
    bell.text(&["vm", "save", VM]).await?;
    // Change the target while the VM is saved, so that it differs from the one in the state file.
    set("108M").await?;
    bell.text(&["vm", "restore", VM]).await?;
    gives(&cluster, 20).await?;
    watch.verifies_again(SOON).await?;
    ensure!(watch.record().boots() == 1, "the guest booted again");
    bell.text(&["vm", "stop", VM, "--yes"]).await?;
    bell.text(&["vm", "start", VM]).await?;
    gives(&cluster, 20).await?;
    set("all").await?;
    gives(&cluster, 0).await?;
    watch.verifies_again(SOON).await?;
    watch.check()?;
    cluster.finish()
}

#[tokio::test]
async fn guest_without_a_balloon_driver_keeps_its_memory_and_is_reported() -> Result<()> {
    let cluster = Cluster::start(Options::patient(1)).await?;
    let _watch = cluster.run(&cluster.guest(VM)?).await?;
    cluster.bell().text(&["vm", "set", VM, "--memory-target", "32M"]).await?;
    wait_for("a word on the missing driver", SOON, async || {
        let shown = cluster.bell().text(&["vm", "show", VM]).await?;
        Ok(shown.contains("the guest has no balloon driver").then_some(()))
    })
    .await?;
    cluster.finish()
}
