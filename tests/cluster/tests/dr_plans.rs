//! Runs a recovery plan in each mode: test failover, drill, switchover and failover.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Subject};
use bellwether_cluster_tests::dr::{EAST, Pair, WEST};
use bellwether_cluster_tests::lines::Line;
use bellwether_cluster_tests::wan::Shape;
use bellwether_cluster_tests::{Options, wait_for};
use bellwether_proto::v1;
use bellwether_proto::v1::recovery_plans_client::RecoveryPlansClient;
use tonic::transport::Channel;

const TIERS: &str = r#"
[[tier]]
name = "data"
vms = ["db"]
gate = "heartbeat"

[[tier]]
name = "front"
vms = ["web"]
"#;

#[tokio::test]
async fn a_plan_starts_its_tiers_in_order_in_every_mode() -> Result<()> {
    let west = Options { wall_clocks: true, ..Options::patient(1) };
    let mut pair = Pair::start([Options::patient(1), west], Shape::NEAR).await?;
    let (db, web) = tokio::try_join!(pair.protected("db"), pair.protected("web"))?;
    let plan = format!("name = \"shop\"\n{TIERS}");
    pair.apply_plan(WEST, &plan).await?;

    pair.sites[WEST].bell("dr plan run shop --test").await?;
    reported(&pair, WEST, "test").await?;
    pair.tests_end(WEST).await?;
    drill(&mut pair, &plan).await?;
    tokio::try_join!(pair.runs_at(EAST, &db), pair.runs_at(EAST, &web))?;

    pair.sites[WEST].bell("dr plan run shop --switchover").await?;
    reported(&pair, WEST, "switchover").await?;
    tokio::try_join!(pair.runs_at(WEST, &db), pair.runs_at(WEST, &web))?;
    ensure!(db.watch.record().boots() + web.watch.record().boots() == 2, "a guest has rebooted");

    tokio::try_join!(pair.caught_up(EAST, "db"), pair.caught_up(EAST, "web"))?;
    pair.apply_plan(EAST, &plan).await?;
    pair.sites[WEST].cluster.power_off();
    let marks = [db.watch.mark(), web.watch.mark()];
    pair.sites[EAST].bell("dr plan run shop --failover --yes").await?;
    reported(&pair, EAST, "failover").await?;
    let gate = printed_at(&db, marks[0], Line::parse("agent open")).await?;
    ensure!(gate < printed_at(&web, marks[1], Line::Boot).await?, "the second tier did not wait");
    tokio::try_join!(pair.runs_at(EAST, &db), pair.runs_at(EAST, &web))?;
    drop((db, web));
    pair.finish()
}

async fn printed_at(vm: &Subject, mark: usize, wanted: Line) -> Result<Instant> {
    Ok(vm.watch.await_line_since(mark, "the guest's boot", SOON, |line| *line == wanted).await?.at)
}

/// Schedules a drill for the hour after the next, and moves the clock there.
async fn drill(pair: &mut Pair, plan: &str) -> Result<()> {
    let now_s = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
    let hour = now_s / 3600 + 2;
    let schedule = format!("drill = \"0 {} * * *\"\ntime_zone = \"UTC\"\n", hour % 24);
    pair.apply_plan(WEST, &format!("{schedule}{plan}")).await?;
    pair.cluster(WEST).nodes()[0].set_clock(hour * 3600 - now_s + 1)?;
    // Restart the controller, because it reads the time of day at startup and would otherwise miss the clock change.
    let node = pair.sites[WEST].cluster.node(1);
    node.kill_controller();
    node.start_controller()?;
    reported(pair, WEST, "drill").await?;
    pair.tests_end(WEST).await
}

/// Waits for the report of a run, and checks it.
async fn reported(pair: &Pair, site: usize, mode: &str) -> Result<()> {
    let list = |channel: Channel| async move {
        let request = v1::RecoveryPlanRequest { name: "shop".into() };
        RecoveryPlansClient::new(channel).list_recovery_reports(request).await
    };
    let report = wait_for(&format!("the report of the {mode}"), 2 * SOON, async || {
        let mut reports = pair.cluster(site).admin().ask_over(list).await?.reports;
        Ok(reports.pop().filter(|report| report.mode == mode && report.ended_ms > 0))
    })
    .await?;
    let rto_ms = |vm: &str| {
        let found = report.vms.iter().find(|it| it.vm == vm && it.error.is_empty());
        found.map(|it| it.rto_ms).with_context(|| format!("{vm} is not recovered: {report:?}"))
    };
    let is_ordered = (1..=rto_ms("web")?).contains(&rto_ms("db")?);
    let has_points = report.vms.iter().all(|vm| vm.point.is_some() == (mode != "switchover"));
    ensure!(report.error.is_empty() && is_ordered && has_points, "{report:?}");
    Ok(())
}
