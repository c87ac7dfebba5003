//! Makes wall clocks jump by an hour, forwards and backwards: on a VM's node, on the leader, and on both. No action may
//! happen twice, and the cluster must remain usable. Another test keeps a guest saved for a day.
//!
//! The processes see a real jump: a preloaded library shifts their time of day while they run. Monotonic clocks
//! cannot jump on a real host, and do not here.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::{Cases, Cluster, Options, Watch, wait_for};

const SOON: Duration = Duration::from_secs(40);
const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;
const VM: &str = "web";
/// A wait of several lease periods. Any action that a wrong clock causes has started by then.
const LEASES: Duration = Duration::from_secs(5);

#[tokio::test]
async fn wall_clock_jump_repeats_no_action() -> Result<()> {
    let options = Options { wall_clocks: true, ..Options::default() };
    let mut cluster = Cluster::start(options).await?;
    let watch = cluster.run(&cluster.guest(VM)?).await?;
    let mut cases = Cases::new();
    for hour in [HOUR, -HOUR] {
        let home = cluster.home_of(VM).await?;
        let name = format!("the VM's node by {hour} s");
        cases.run(&name, jump(&mut cluster, &watch, home, hour)).await;
        let leader = cluster.leader().await?;
        let name = format!("the leader by {hour} s");
        cases.run(&name, jump(&mut cluster, &watch, leader, hour)).await;
    }
    cases.finish()?;
    drop(watch);
    cluster.finish()
}

/// After a restore, the guest's clock must have advanced by the day that has passed. It must not go back when the
/// hosts' clocks are set back.
#[tokio::test]
async fn guest_saved_for_a_day_resumes_with_the_correct_time() -> Result<()> {
    let options = Options { wall_clocks: true, ..Options::default() };
    let cluster = Cluster::start(options).await?;
    let watch = cluster.run(&cluster.guest(VM)?).await?;
    let day = Duration::from_secs(DAY.unsigned_abs());
    for (seconds, passed) in [(DAY, day), (0, Duration::ZERO)] {
        let mark = watch.mark();
        watch.ticks_on(SOON).await?;
        let admin = cluster.admin();
        admin.task_done(admin.save(VM).await?, SOON).await?;
        cluster.nodes().iter().try_for_each(|node| node.set_clock(seconds))?;
        admin.task_done(admin.restore(VM, "").await?, SOON).await?;
        // Wait for more output, because the first tick that the guest prints after the restore may date from before the
        // save.
        watch.verifies_again(SOON).await?;
        let gap = watch.largest_gap(mark).context("the guest never paused")?;
        ensure!((passed..passed + SOON).contains(&gap.inside), "{seconds} s: {gap:?}");
    }
    watch.check()?;
    drop(watch);
    cluster.finish()
}

async fn jump(cluster: &mut Cluster, watch: &Watch, node: usize, seconds: i64) -> Result<()> {
    let boots = watch.record().boots();
    let mark = watch.mark();
    cluster.node(node).set_clock(seconds)?;
    let ticks = LEASES.as_millis() as usize / 20;
    wait_for("the guest to keep running for several lease periods", SOON, async || {
        Ok((watch.record().ticks(mark).count() > ticks).then_some(()))
    })
    .await?;
    watch.check()?;
    ensure!(watch.record().boots() == boots, "the guest was restarted");
    moves(cluster, watch).await.context("with the wrong clock")?;
    cluster.node(node).set_clock(0)?;
    moves(cluster, watch).await.context("with the right clock again")?;
    ensure!(watch.record().boots() == boots, "the guest was restarted");
    ensure!(cluster.running_instances(watch.vm_id()).await.len() == 1);
    watch.check()
}

async fn moves(cluster: &Cluster, watch: &Watch) -> Result<()> {
    cluster.wait_whole().await?;
    let home = cluster.home_of(VM).await?;
    cluster.migrate(VM, cluster.other_than(&[home])?).await?;
    watch.ticks_on(SOON).await?;
    Ok(())
}
