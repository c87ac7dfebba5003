//! Tests upgrades from release 0.2 or 0.3, for `cargo xtask upgrade-test`. The tests keep using that release's `bell`
//! for the cluster. Those with `since_0_3` in their names need features that 0.2 lacks.

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use bellwether_cluster_tests::backup::{JOURNAL_BYTES, SOON, Site, Subject, same_bytes};
use bellwether_cluster_tests::bell::Bell;
use bellwether_cluster_tests::binaries::Binaries;
use bellwether_cluster_tests::dr::{EAST, Pair, WEST};
use bellwether_cluster_tests::torture::standby::protect;
use bellwether_cluster_tests::wan::Shape;
use bellwether_cluster_tests::{Options, sites, wait_for};
use bellwether_core::version::{BY_ID, FAULT_TOLERANCE, LATEST};
use serde_json::{Value, json};

const PLAN: &str = "name = \"shop\"\n[[tier]]\nname = \"front\"\nvms = [\"web\"]\n";

fn released(nodes: usize) -> Result<Options> {
    let directory = std::env::var_os("BELLWETHER_RELEASED_DIR");
    let directory = directory.context("run this test with `cargo xtask upgrade-test`")?;
    Ok(Options { release: Some(PathBuf::from(directory)), ..Options::patient(nodes) })
}

/// The highest cluster version of the release with which the site was started.
async fn released_version(site: &Site) -> Result<u32> {
    let printed = site.cluster.bell().text(&["--version"]).await?;
    match printed.split_whitespace().nth(1) {
        Some("0.2.0") => Ok(2),
        Some("0.3.0") => Ok(3),
        _ => bail!("these tests cannot upgrade from {printed}"),
    }
}

fn our_bell(site: &Site) -> Result<Bell> {
    Ok(Bell::new(&Binaries::find(true)?.bell, site.cluster.bell().config()))
}

async fn ours(site: &Site, line: &str) -> Result<Value> {
    our_bell(site)?.json(&Vec::from_iter(line.split(' '))).await
}

/// Waits until the cluster has this version, and each controller has the whole log.
async fn settles_at(site: &Site, version: u32) -> Result<()> {
    site.cluster.wait_whole().await?;
    wait_for(&format!("cluster version {version}"), SOON, async || {
        let status = site.cluster.admin().status().await?;
        let all_follow = status.controllers.iter().all(|it| it.matched == status.last_applied);
        ensure!(status.cluster_version == version && all_follow, "{status:?}");
        Ok(Some(()))
    })
    .await
}

/// Makes another controller the leader, and leaves this one a follower.
async fn depose(site: &mut Site, node: usize) -> Result<()> {
    site.cluster.node(node).kill_controller();
    wait_for("another leader", SOON, async || {
        Ok((site.cluster.leader().await? != node).then_some(()))
    })
    .await?;
    site.cluster.node(node).start_controller()?;
    settles_at(site, released_version(site).await?).await
}

async fn install_agent(site: &mut Site, node: usize) -> Result<()> {
    site.cluster.node(node).install_agent(&Binaries::find(true)?)?;
    wait_for("the new agent to register", SOON, async || {
        let node = site.cluster.admin().node(&format!("node{node}")).await?;
        Ok((node.version == env!("CARGO_PKG_VERSION") && node.phase == "online").then_some(()))
    })
    .await
}

/// Whether this build's output has every key of the released `bell`'s output, with the same type.
fn keeps_keys(released: &Value, ours: &Value) -> bool {
    match (released, ours) {
        (Value::Object(released), Value::Object(ours)) => {
            released.iter().all(|(key, it)| ours.get(key).is_some_and(|ours| keeps_keys(it, ours)))
        }
        (Value::Array(released), Value::Array(ours)) => {
            released.iter().all(|it| ours.iter().any(|ours| keeps_keys(it, ours)))
        }
        // An optional value may have appeared or disappeared between the two commands.
        (Value::Null, _) | (_, Value::Null) => true,
        _ => std::mem::discriminant(released) == std::mem::discriminant(ours),
    }
}

async fn prints_as_the_release(site: &Site, lines: &str) -> Result<()> {
    for line in lines.split(", ") {
        let (released, ours) = (site.bell(line).await?, ours(site, line).await?);
        ensure!(keeps_keys(&released, &ours), "bell {line} printed {released}, and now {ours}");
    }
    Ok(())
}

/// Waits until `bell protection` finds nothing wrong, and shows each of `protections` as ready for the VM `web`.
async fn is_protected(site: &Site, protections: &[&str]) -> Result<()> {
    wait_for("web to be protected", SOON, async || {
        let printed = ours(site, "protection web").await?;
        ensure!(
            protections.iter().all(|it| printed["vms"][0][it]["state"] == "ready"),
            "{printed}"
        );
        Ok(Some(()))
    })
    .await
}

/// Migrates the VM, takes an incremental backup, and restores that backup.
async fn everyday_work(site: &Site, web: &Subject, to_node: usize) -> Result<()> {
    site.cluster.migrate("web", to_node).await?;
    web.change(site, 5).await?;
    site.back_up_exactly(web).await?.expect("file-system", "tracked")?;
    site.bell("backup restore web --latest --as copy").await?;
    site.bell("vm delete copy --delete-disks --yes").await.map(drop)
}

#[tokio::test]
#[ignore = "runs in `cargo xtask upgrade-test`"]
async fn a_cluster_is_upgraded_with_one_rollback_and_no_reboot() -> Result<()> {
    let mut site = Site::start(released(3)?).await?;
    let (old, new) = (site.cluster.binaries().clone(), Binaries::find(true)?);
    let old_version = released_version(&site).await?;
    let idle = Subject::run(&site, "idle").await?;
    site.bell("vm checkpoint create idle --name before").await?;
    site.bell("vm save idle").await?;
    let web = Subject::run(&site, "web").await?;
    if site.cluster.home_of("web").await? != 1 {
        site.cluster.migrate("web", 1).await?;
    }
    site.bell("backup policy set nightly --vm web --schedule 0~0~29~2~*").await?;
    let (before, first) = (web.read()?, site.back_up_exactly(&web).await?);
    prints_as_the_release(&site, "cluster status, vm list, backup list, backup status").await?;

    // An upgraded leader must use only commands that the follower with the old release understands.
    for node in [1, 2] {
        site.cluster.node(node).install_controller(&new)?;
        settles_at(&site, old_version).await?;
    }
    depose(&mut site, 3).await?;
    everyday_work(&site, &web, 2).await?;
    site.bell("disk create data --size 1M").await?;
    if old_version < BY_ID {
        let refused = our_bell(&site)?.run(&["disk", "rename", "data", "logs"]).await?;
        ensure!(
            refused.code != 0 && refused.err.contains("upgrade controller node3"),
            "{refused:?}"
        );
    } else {
        ours(&site, "disk rename data spare").await?;
        site.bell("disk rename spare data").await?;
    }
    is_protected(&site, &["failover", "backup"]).await?;

    // Roll back: the released controller must open the database that the new one has written, and lead again.
    site.cluster.node(1).install_controller(&old)?;
    settles_at(&site, old_version).await?;
    depose(&mut site, 2).await?;
    everyday_work(&site, &web, 1).await?;

    for (node, version) in [(3, old_version), (1, LATEST)] {
        site.cluster.node(node).install_controller(&new)?;
        settles_at(&site, version).await?;
    }
    ours(&site, "disk rename data logs").await?;
    is_protected(&site, &["failover", "backup"]).await?;

    // Migrate from an old VMM to a new one and back, and then from an old VMM that a new agent has adopted.
    install_agent(&mut site, 2).await?;
    everyday_work(&site, &web, 2).await?;
    everyday_work(&site, &web, 3).await?;
    for node in [3, 1] {
        install_agent(&mut site, node).await?;
    }
    if old_version < FAULT_TOLERANCE {
        our_bell(&site)?
            .refused(&["vm", "protect", "web"], 1, &["migrate or restart the VM"])
            .await?;
    }
    everyday_work(&site, &web, 1).await?;
    ensure!(ours(&site, "vm protect web").await?["standby"]["state"] == "ready");
    ours(&site, "vm unprotect web").await?;
    web.is_in(&site, &first, &before).await?;
    what_the_release_stored_works(&site, idle).await?;
    ensure!(web.watch.record().boots() == 1, "the guest has rebooted");
    web.noticed_nothing()?;
    drop(web);
    site.finish().await
}

async fn what_the_release_stored_works(site: &Site, idle: Subject) -> Result<()> {
    site.bell("vm restore idle").await?;
    idle.watch.verifies_again(SOON).await?;
    idle.noticed_nothing()?;
    ensure!(idle.watch.record().boots() == 1, "the saved guest has rebooted");
    // Stop watching the guest. A revert turns the guest's time back, and the watch would mistake that for a second
    // runner.
    drop(idle);
    site.bell("vm checkpoint restore idle before --stop --yes").await?;
    Subject::restored(site, "idle").await?.watch.verifies_again(SOON).await?;

    site.bell("vm set web --name shop").await?;
    ensure!(site.status("shop").await?["policies"] == json!(["nightly"]));
    ensure!(site.list("shop").await?.len() == 6);
    let lines = "cluster status, node list, node show node1, vm list, vm show shop, vm checkpoint list idle, \
        disk list, storage list, storage show default, backup repo list, backup policy list, backup status, \
        backup list, task list --all, event list, role list, certificate list, audit list";
    prints_as_the_release(site, lines).await
}

#[tokio::test]
#[ignore = "runs in `cargo xtask upgrade-test`"]
async fn since_0_3_encryption_thin_checkpoints_and_standbys_work_across_releases() -> Result<()> {
    let mut site = Site::without_repository(released(3)?).await?;
    site.new_recovery_key().await?;
    let mut web = Subject::run(&site, "web").await?;
    site.bell("vm disk move web --all --encrypt").await?;
    web.disk = Subject::restored(&site, "web").await?.disk;
    let before = web.read()?;
    site.bell("vm checkpoint create web --name before --thin").await?;
    web.change(&site, 5).await?;

    let old_version = released_version(&site).await?;
    for (node, version) in [(1, old_version), (2, old_version), (3, LATEST)] {
        site.cluster.node(node).install_controller(&Binaries::find(true)?)?;
        settles_at(&site, version).await?;
    }
    for node in 1..=3 {
        install_agent(&mut site, node).await?;
    }

    // The primary is still the released VMM. Its standby is a new one, which takes over the disk and the thin copy.
    let standby = protect(&site.cluster, "web").await?;
    ensure!(site.cluster.kill_vmm(standby.home, web.watch.vm_id()) == 1);
    wait_for("the takeover", SOON, async || {
        Ok((site.cluster.home_of("web").await? == standby.to).then_some(()))
    })
    .await?;
    site.bell("vm unprotect web").await?;
    web.writes().await?;
    web.change(&site, 5).await?;
    ensure!(web.watch.record().boots() == 1, "the guest has rebooted");
    web.noticed_nothing()?;
    drop(web);

    site.bell("vm checkpoint restore web before --stop --yes").await?;
    let reverted = Subject::restored(&site, "web").await?.read()?;
    same_bytes(&reverted[JOURNAL_BYTES..], &before[JOURNAL_BYTES..])?;
    prints_as_the_release(&site, "disk keys, disk list, vm checkpoint list web").await?;
    site.finish().await
}

async fn upgrade_site(site: &mut Site) -> Result<()> {
    site.cluster.node(1).install_controller(&Binaries::find(true)?)?;
    settles_at(site, LATEST).await?;
    install_agent(site, 1).await
}

/// Changes reach the replica without a full copy, and a test copy boots from them.
async fn replicates(pair: &Pair, web: &Subject, owner: usize) -> Result<()> {
    let sent = pair.wan.bytes();
    web.change(&pair.sites[owner], 5).await?;
    pair.is_replicated(owner, "web").await?;
    pair.sent_only_changes(sent)?;
    let (test, _) = pair.test(1 - owner, "web").await?;
    pair.sites[1 - owner].bell(&format!("dr end-test {test}")).await?;
    pair.tests_end(1 - owner).await
}

#[tokio::test]
#[ignore = "runs in `cargo xtask upgrade-test`"]
async fn one_of_two_paired_sites_is_upgraded_first() -> Result<()> {
    let mut pair = Pair::start([released(1)?, released(1)?], Shape::NEAR).await?;
    let web = pair.protected("web").await?;
    pair.apply_plan(WEST, PLAN).await?;

    upgrade_site(&mut pair.sites[EAST]).await?;
    replicates(&pair, &web, EAST).await.context("from the new site to the old one")?;
    pair.sites[WEST].bell("dr plan run shop --switchover").await?;
    pair.runs_at(WEST, &web).await?;
    replicates(&pair, &web, WEST).await.context("from the old site to the new one")?;
    pair.sites[EAST].bell("dr failback web").await?;
    pair.runs_at(EAST, &web).await?;
    pair.caught_up(WEST, "web").await?;

    upgrade_site(&mut pair.sites[WEST]).await?;
    replicates(&pair, &web, EAST).await.context("after both upgrades")?;
    ensure!(web.watch.record().boots() == 1, "the guest has rebooted");
    let lines =
        "site list, site show east, replication status, replication points web, dr plan list";
    prints_as_the_release(&pair.sites[WEST], lines).await?;

    // A recovery plan that the old release has stored must still refer to a VM after that VM is renamed.
    pair.sites[EAST].bell("vm set web --name shop").await?;
    let id = sites::replication(pair.cluster(WEST), web.watch.vm_id()).await?.id;
    pair.caught_up(WEST, &id).await?;
    pair.sites[EAST].cluster.power_off();
    let mark = web.watch.mark();
    pair.sites[WEST].bell("dr plan run shop --failover --yes").await?;
    sites::recovered(&web.watch, mark, SOON).await?;
    web.noticed_nothing()?;
    drop(web);
    pair.finish()
}
