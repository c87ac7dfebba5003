//! Switchover, failover and failback.

use std::fs;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{JOURNAL_BYTES, SOON, Subject};
use bellwether_cluster_tests::dr::{DATA_BYTES, EAST, Pair, WEST, continues, start_site};
use bellwether_cluster_tests::encryption::RECOVERY_KEY;
use bellwether_cluster_tests::wan::{Cut, Shape};
use bellwether_cluster_tests::{Cluster, Options, sites, wait_for};
use bellwether_fencer::device::WatchdogFacts;
use bellwether_fencer::facts::Facts;
use bellwether_fencer::fencer::GRANT_FILE;
use bellwether_lease::LeasePage;
use bellwether_proto::v1;

use crate::recovery::restore_site;

const VM: &str = "web";

#[tokio::test]
async fn a_switchover_loses_nothing_although_the_clocks_differ_by_hours() -> Result<()> {
    let options = Options { wall_clocks: true, ..Options::patient(1) };
    let pair = Pair::start([options.clone(), options], Shape::NEAR).await?;
    let web = pair.protected(VM).await?;
    pair.cluster(EAST).nodes()[0].set_clock(-3600)?;
    pair.cluster(WEST).nodes()[0].set_clock(3600)?;

    // Each row has the site that runs the command, the command, the VM's destination, and the expected total of the
    // guest's boots afterwards.
    for (at, line, to, boots) in [
        (EAST, "dr switchover web --to west", WEST, 1),
        (EAST, "dr failback web", EAST, 1),
        (WEST, "dr switchover web --cold", WEST, 2),
        (WEST, "dr switchover web --to east --cold", EAST, 3),
    ] {
        web.change(&pair.sites[1 - to], 5).await?;
        let before = fs::read(pair.disk(1 - to, VM).await?)?;
        pair.sites[at].bell(line).await?;
        pair.runs_at(to, &web).await.context(line)?;
        ensure!(web.watch.record().boots() == boots, "after `{line}` the boots are not {boots}");
        let after = fs::read(pair.disk(to, VM).await?)?;
        ensure!(continues(&after, &before), "broken promise: `{line}` has lost data");
        let sent = pair.wan.bytes();
        pair.is_replicated(to, VM).await.context(line)?;
        pair.sent_only_changes(sent)?;
        pair.sites[1 - to].refused("vm start web", pair.cluster(to).name()).await?;
    }
    pair.sites[EAST].refused("dr failback web", "").await?;
    a_cancellation_at_the_destination_reports_whether_the_vm_moved(&pair, &web).await?;
    an_interrupted_point_does_not_abort_a_switchover(&pair, &web).await?;
    drop(web);
    pair.finish()
}

async fn an_interrupted_point_does_not_abort_a_switchover(
    pair: &Pair,
    web: &Subject,
) -> Result<()> {
    pair.is_replicated(WEST, VM).await?;
    let failpoints = pair.cluster(WEST).failpoints()?;
    let begun = failpoints.hold("dr.switchover.begun")?;
    let task = pair.sites[WEST].bell("dr switchover web --to east --detach").await?;
    begun.wait_reached(SOON).await?;
    let interrupted = failpoints.hold("point-interrupted")?;
    failpoints.fail("mover-cutting", "a disk request was outstanding for too long")?;
    begun.release();
    interrupted.wait_reached(SOON).await?;
    failpoints.clear()?;
    let id = task["task_id"].as_u64().context("no task")?;
    let ended = pair.cluster(WEST).admin().task_ended(id, SOON).await?;
    ensure!(ended.outcome == "done", "{ended:?}");
    pair.runs_at(EAST, web).await
}

async fn a_cancellation_at_the_destination_reports_whether_the_vm_moved(
    pair: &Pair,
    web: &Subject,
) -> Result<()> {
    let (west, admin) = (&pair.sites[WEST], pair.cluster(WEST).admin());
    let begin = async || {
        let begun = west.bell("dr switchover web --detach").await?;
        begun["task_id"].as_u64().context("no task")
    };
    let hold = pair.cluster(EAST).failpoints()?.hold("dr.switchover.copied")?;
    let id = begin().await?;
    hold.wait_reached(SOON).await?;
    west.bell(&format!("task cancel {id}")).await?;
    let ended = admin.task_ended(id, SOON).await?;
    ensure!(ended.cancelled, "{ended:?}");
    hold.release();
    pair.runs_at(EAST, web).await?;
    pair.is_replicated(EAST, VM).await?;

    let hold = pair.cluster(EAST).failpoints()?.hold("dr.switchover.sealed")?;
    let id = begin().await?;
    hold.wait_reached(SOON).await?;
    admin.ask(|mut it| async move { it.cancel_task(v1::TaskRequest { id }).await }).await?;
    hold.release();
    let ended = admin.task_ended(id, SOON).await?;
    ensure!(ended.outcome == "done" && !ended.cancelled, "{ended:?}");
    pair.runs_at(WEST, web).await
}

#[tokio::test]
async fn the_old_site_yields_to_a_failover_and_keeps_its_unreplicated_writes() -> Result<()> {
    let pair = Pair::small().await?;
    let web = pair.protected(VM).await?;
    let replicated = web.read()?;
    pair.is_replicated(EAST, VM).await?;
    pair.wan.cut(Cut::Reset);
    web.change(&pair.sites[EAST], 5).await?;
    let (unreplicated, sent) = (web.read()?, pair.wan.bytes());

    pair.sites[WEST].refused("dr failover web", "--yes").await?;
    pair.sites[WEST].bell("dr failover web --dry-run").await?;
    ensure!(sites::replication(pair.cluster(WEST), VM).await?.role == "replica");
    fail_over(&pair, &web).await?;
    let recovered = fs::read(pair.disk(WEST, VM).await?)?;
    ensure!(continues(&recovered, &replicated), "broken promise: replicated data is lost");
    ensure!(pair.cluster(EAST).running_instances(web.watch.vm_id()).await.len() == 1);

    pair.wan.heal();
    pair.runs_at(WEST, &web).await?;
    web.change(&pair.sites[WEST], 5).await?;
    pair.is_replicated(WEST, VM).await?;
    pair.sent_only_changes(sent)?;

    let points = sites::points(pair.cluster(EAST), VM).await?;
    let kept = points.iter().find(|point| point.kind == "unreplicated").context("none is kept")?;
    let (test, disks) = pair.test(EAST, &format!("web --point {}", kept.number)).await?;
    ensure!(continues(&disks[0], &unreplicated), "broken promise: unreplicated data is lost");
    pair.sites[EAST].bell(&format!("dr end-test {test}")).await?;

    let newest = fs::read(pair.disk(WEST, VM).await?)?;
    ensure!(newest[JOURNAL_BYTES..] != unreplicated[JOURNAL_BYTES..]);
    fail_back(&pair, &web).await?;
    ensure!(continues(&web.read()?, &newest), "broken promise: the failback has lost data");
    pair.sites[EAST].refused("replication disable web --yes", "never replicated").await?;
    pair.sites[EAST].bell(&format!("replication points web --delete {}", kept.number)).await?;
    pair.sites[EAST].bell("replication disable web --yes").await?;
    drop(web);
    pair.finish()
}

#[tokio::test]
async fn a_forced_disable_ends_the_replication_at_both_sites_if_they_are_connected() -> Result<()> {
    let pair = Pair::small().await?;
    let web = pair.protected(VM).await?;
    pair.sites[EAST].bell("replication disable web --force --yes").await?;
    wait_for("both sites to forget the replication", SOON, async || {
        for site in [EAST, WEST] {
            let listed = pair.cluster(site).bell().json(&["replication", "status"]).await?;
            ensure!(listed == serde_json::json!([]), "{listed}");
        }
        Ok(Some(()))
    })
    .await?;
    ensure!(pair.cluster(EAST).running_instances(web.watch.vm_id()).await.len() == 1);
    drop(web);
    pair.finish()
}

#[tokio::test]
async fn a_site_that_restarts_starts_its_vms_only_if_it_still_owns_them() -> Result<()> {
    let mut pair = Pair::small().await?;
    let web = pair.protected(VM).await?;
    for has_link in [true, false] {
        pair.caught_up(WEST, VM).await?;
        pair.sites[EAST].cluster.power_off();
        fail_over(&pair, &web).await?;
        let boots = web.watch.record().boots();
        if !has_link {
            pair.wan.cut(Cut::BlackHole);
        }
        pair.sites[EAST].cluster.power_on().await?;
        if !has_link {
            pair.state(EAST, VM, &["unconfirmed"]).await?;
            web.watch.verifies_again(SOON).await?;
            pair.wan.heal();
        }
        pair.is_replicated(WEST, VM).await?;
        ensure!(web.watch.record().boots() == boots, "broken promise: east has started its copy");
        fail_back(&pair, &web).await?;
    }

    // No failover has happened, but with the link cut the restarted site cannot know that. An operator must confirm.
    pair.caught_up(WEST, VM).await?;
    pair.wan.cut(Cut::Reset);
    pair.sites[EAST].cluster.power_off();
    let mark = web.watch.mark();
    pair.sites[EAST].cluster.power_on().await?;
    pair.state(EAST, VM, &["unconfirmed"]).await?;
    ensure!(pair.cluster(EAST).running_instances(web.watch.vm_id()).await.is_empty());
    pair.sites[EAST].bell("dr confirm web --yes").await?;
    web.boots(mark).await?;
    pair.runs_at(EAST, &web).await?;
    drop(web);
    pair.finish()
}

#[tokio::test]
async fn leader_restart_is_not_treated_as_a_site_outage() -> Result<()> {
    let mut pair = Pair::start([Options::patient(3), Options::patient(1)], Shape::NEAR).await?;
    pair.protected(VM).await?;
    pair.wan.cut(Cut::Reset);

    let mut is_reelected = false;
    for _ in 0..5 {
        let leader = pair.cluster(EAST).leader().await?;
        let node = pair.sites[EAST].cluster.node(leader);
        node.kill_controller();
        // With these timeouts the restarted controller calls an election before the others, and so usually wins.
        let settings = node.controller_dir().join("controller.toml");
        let raft = "[raft]\nheartbeat_ms = 100\nelection_ms_min = 500\nelection_ms_max = 600\n";
        fs::write(&settings, fs::read_to_string(&settings)? + raft)?;
        node.start_controller()?;
        // The new leader runs no task until it has decided whether its whole site was down. So wait for a task to
        // succeed, which shows that the decision has been made.
        wait_for("a stop", SOON, async || {
            pair.sites[EAST].bell("vm stop web --yes").await.map(Some)
        })
        .await?;
        pair.sites[EAST].bell("vm start web").await?;
        pair.sites[EAST].cluster.node(leader).write_controller_toml()?;
        is_reelected = pair.cluster(EAST).leader().await? == leader;
        if is_reelected {
            break;
        }
    }
    ensure!(is_reelected, "another controller has won each election");

    pair.sites[EAST].cluster.power_off();
    pair.sites[EAST].cluster.power_on().await?;
    pair.state(EAST, VM, &["unconfirmed"]).await?;
    pair.finish()
}

async fn fail_over(pair: &Pair, web: &Subject) -> Result<()> {
    let mark = web.watch.mark();
    web.watch.expect_forced_failover();
    pair.sites[WEST].bell("dr failover web --yes").await?;
    sites::recovered(&web.watch, mark, SOON).await.map(drop)
}

async fn fail_back(pair: &Pair, web: &Subject) -> Result<()> {
    let boots = web.watch.record().boots();
    pair.sites[EAST].bell("dr failback web").await?;
    pair.runs_at(EAST, web).await?;
    ensure!(web.watch.record().boots() == boots, "the guest has rebooted");
    Ok(())
}

/// No watchdog resets the host in this test. So only the expiry of the VM's lease keeps the VM from running at both
/// sites.
#[tokio::test]
async fn with_a_witness_an_isolated_site_stops_before_the_other_takes_over() -> Result<()> {
    let (pair, north) = tokio::try_join!(Pair::small(), start_site("north", Options::patient(1)))?;
    let east_north = sites::pair([pair.cluster(EAST), &north.cluster], Shape::NEAR).await?;
    let _west_north = sites::pair([pair.cluster(WEST), &north.cluster], Shape::NEAR).await?;
    let (east, web) = (&pair.sites[EAST], pair.run(&pair.guest(VM, DATA_BYTES / 12)?).await?);
    pair.enable(VM).await?;
    let set = "replication set web --witness north";
    east.refused(set, "lease").await?;

    let _grants = [imitate_fencer(pair.cluster(EAST))?, imitate_fencer(pair.cluster(WEST))?];
    let mark = web.watch.mark();
    for line in ["vm stop web --yes", "vm set web --arbiter lease", "vm start web"] {
        east.bell(line).await?;
    }
    web.boots(mark).await?;
    wait_for("the witness to be accepted", SOON, async || east.bell(set).await.map(Some)).await?;
    wait_for("west to know the witness", SOON, async || {
        Ok((sites::replication(pair.cluster(WEST), VM).await?.witness == "north").then_some(()))
    })
    .await?;
    pair.caught_up(WEST, VM).await?;

    let mark = web.watch.mark();
    pair.wan.cut(Cut::BlackHole);
    east_north.cut(Cut::BlackHole);
    sites::recovered(&web.watch, mark, 2 * SOON).await?;
    pair.runs_at(WEST, &web).await?;
    pair.wan.heal();
    east_north.heal();
    pair.is_replicated(WEST, VM).await?;
    pair.runs_at(WEST, &web).await?;
    drop(web);
    north.cluster.finish()?;
    pair.finish()
}

/// The old VMM is only paused, and would resume with its first lease from the restored controller.
#[tokio::test]
async fn an_owner_restored_from_before_the_replication_yields_to_an_automatic_failover()
-> Result<()> {
    let (mut pair, north) =
        tokio::try_join!(Pair::small(), start_site("north", Options::patient(1)))?;
    let east_north = sites::pair([pair.cluster(EAST), &north.cluster], Shape::NEAR).await?;
    let _west_north = sites::pair([pair.cluster(WEST), &north.cluster], Shape::NEAR).await?;
    let _grants = [imitate_fencer(pair.cluster(EAST))?, imitate_fencer(pair.cluster(WEST))?];
    let (east, web) = (&pair.sites[EAST], pair.run(&pair.guest(VM, DATA_BYTES / 12)?).await?);
    let mark = web.watch.mark();
    for line in ["vm stop web --yes", "vm set web --arbiter lease", "vm start web"] {
        east.bell(line).await?;
    }
    web.boots(mark).await?;
    east.new_recovery_key().await?;
    east.bell(&format!("cluster backup --to {}/before", east.cluster.root().display())).await?;
    pair.enable(VM).await?;
    let set = "replication set web --witness north";
    wait_for("the witness to be accepted", SOON, async || east.bell(set).await.map(Some)).await?;
    pair.caught_up(WEST, VM).await?;

    let mark = web.watch.mark();
    pair.wan.cut(Cut::BlackHole);
    east_north.cut(Cut::BlackHole);
    sites::recovered(&web.watch, mark, 2 * SOON).await?;
    restore_site(&mut pair.sites[EAST], "before", RECOVERY_KEY).await?;
    pair.sites[EAST].event(&["VM web", "the other site may be running it"]).await?;
    pair.cluster(EAST).admin().settled(VM, &["failed", "saved"], SOON).await?;
    pair.runs_at(WEST, &web).await?;

    pair.wan.heal();
    pair.sites[EAST].event(&["site west has replications"]).await?;
    pair.runs_at(WEST, &web).await?;
    drop(web);
    north.cluster.finish()?;
    pair.finish()
}

/// Writes east's configuration backup `before`, and moves the VM to west and back.
async fn back_up_and_switch_twice(pair: &Pair, web: &Subject) -> Result<()> {
    let east = &pair.sites[EAST];
    east.new_recovery_key().await?;
    east.bell(&format!("cluster backup --to {}/before", east.cluster.root().display())).await?;
    east.bell("dr switchover web").await?;
    pair.caught_up(EAST, VM).await?;
    fail_back(pair, web).await?;
    pair.caught_up(WEST, VM).await
}

#[tokio::test]
async fn a_disable_at_a_restored_owner_is_refused_as_soon_as_the_other_site_answers() -> Result<()>
{
    let mut pair = Pair::small().await?;
    let web = pair.protected(VM).await?;
    back_up_and_switch_twice(&pair, &web).await?;
    pair.wan.cut(Cut::Reset);
    restore_site(&mut pair.sites[EAST], "before", RECOVERY_KEY).await?;

    let disable = pair.sites[EAST].refused("replication disable web --yes", "was recovered with");
    let heal = async {
        pair.state(EAST, VM, &["disabling"]).await?;
        pair.wan.heal();
        anyhow::Ok(())
    };
    let (answer, ()) = tokio::try_join!(disable, heal)?;
    ensure!(!format!("{answer:?}").contains("still being disabled"), "it timed out: {answer:?}");

    pair.sites[WEST].bell("replication disable web --force --yes").await?;
    wait_for("east to forget the replication", SOON, async || {
        let listed = pair.cluster(EAST).bell().json(&["replication", "status"]).await?;
        Ok((listed == serde_json::json!([])).then_some(()))
    })
    .await?;
    drop(web);
    pair.finish()
}

#[tokio::test]
async fn an_owner_restored_from_before_two_switchovers_is_told_how_to_replicate_again() -> Result<()>
{
    let mut pair = Pair::small().await?;
    let web = pair.protected(VM).await?;
    back_up_and_switch_twice(&pair, &web).await?;
    restore_site(&mut pair.sites[EAST], "before", RECOVERY_KEY).await?;

    const CAUSE: &str = "was recovered with generation";
    for site in &pair.sites {
        wait_for("the status to name the cause", SOON, async || {
            let status = site.bell("replication status web").await?.to_string();
            ensure!(status.contains(CAUSE), "{status}");
            Ok(Some(()))
        })
        .await?;
    }
    pair.sites[WEST].refused("dr switchover web", CAUSE).await?;
    pair.sites[EAST].refused("replication disable web --yes", CAUSE).await?;

    for site in [WEST, EAST] {
        pair.sites[site].bell("replication disable web --force --yes").await?;
    }
    pair.enable(VM).await?;
    pair.caught_up(WEST, VM).await?;
    pair.runs_at(EAST, &web).await?;
    drop(web);
    pair.finish()
}

#[tokio::test]
async fn a_vm_that_arrived_saved_after_the_configuration_backup_resumes() -> Result<()> {
    let mut pair = Pair::small().await?;
    let web = pair.protected(VM).await?;
    let (east, west) = (&pair.sites[EAST], &pair.sites[WEST]);
    east.new_recovery_key().await?;
    east.bell("dr switchover web").await?;
    pair.caught_up(EAST, VM).await?;
    east.bell(&format!("cluster backup --to {}/before", east.cluster.root().display())).await?;
    west.bell("vm save web").await?;
    east.bell("dr failback web").await?;
    pair.caught_up(WEST, VM).await?;
    let boots = web.watch.record().boots();

    restore_site(&mut pair.sites[EAST], "before", RECOVERY_KEY).await?;
    pair.sites[EAST].bell("vm restore web").await?;
    web.watch.verifies_again(SOON).await?;
    ensure!(web.watch.record().boots() == boots, "broken promise: the guest's memory is lost");
    drop(web);
    pair.finish()
}

/// Writes the files that a fencer would write after arming a hardware watchdog.
fn imitate_fencer(cluster: &Cluster) -> Result<LeasePage> {
    let directory = cluster.nodes()[0].runtime_dir().join("fencer");
    fs::create_dir_all(&directory)?;
    let grants = LeasePage::create(&directory.join(GRANT_FILE))?;
    let watchdog = WatchdogFacts {
        device: directory.join("watchdog"),
        identity: "imitation".into(),
        firmware_version: 0,
        timeout_ms: 5_000,
        nowayout: None,
        hardware: true,
        ends_with_fencer: false,
        alarm_only: false,
    };
    let facts = Facts {
        pid: std::process::id(),
        start_ticks: 0,
        watchdog: Some(watchdog),
        pet_ms: 1_000,
        stop_ms: 1_000,
        realtime: true,
        locked: true,
        drill: None,
        untried_watchdog: true,
    };
    facts.write(&directory)?;
    Ok(grants)
}
