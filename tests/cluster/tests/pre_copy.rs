//! Migrations and saves with pre-copy: the effect on the guest, and what is left when a process dies during the
//! rounds.
// This output goes to the log of a failed run.
#![allow(clippy::print_stderr)]

use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use bellwether_cluster_tests::failpoints::Hold;
use bellwether_cluster_tests::lines::Line;
use bellwether_cluster_tests::migration::{Move, Victim, ask_guest, nothing_left, runs_once};
use bellwether_cluster_tests::{Cases, Cluster, Guest, Options, Watch, wait_for};
use bellwether_proto::v1;

const SOON: Duration = Duration::from_secs(60);
const VM: &str = "busy";
const MEMORY_MIB: u64 = 128;
/// The least that pre-copy round 0 must write. It covers all memory that the guest has filled, but a few of the guest's
/// own pages are zeros.
const ROUND_0_BYTES_MIN: u64 = (MEMORY_MIB << 20) / 10 * 9;

/// Starts a guest that fills all its memory, and continuously rewrites and verifies a quarter of it.
async fn busy(cluster: &Cluster, dirty_mib_s: u64) -> Result<(Guest, Watch)> {
    let guest = cluster.guest(VM)?.memory_mib(MEMORY_MIB).cmdline(format!(
        "tick_ms=5 mem_mib=32 dirty_mib_s={dirty_mib_s} verify_mib_s=32 journal_ms=20 fill=100"
    ));
    let watch = cluster.run(&guest).await?;
    let is_filled = |line: &Line| *line == Line::Filled;
    watch.await_line_since(0, "the guest to fill its memory", SOON, is_filled).await?;
    Ok((guest, watch))
}

fn measure(task: &v1::Task, name: &str) -> Result<u64> {
    let found = task.measures.get(name).copied();
    found.with_context(|| format!("no measure {name}: {:?} {:?}", task.measures, task.log))
}

#[tokio::test]
async fn busy_guest_migrates_back_and_forth_and_is_saved() -> Result<()> {
    let cluster = Cluster::start(Options::patient(2)).await?;
    let (_guest, watch) = busy(&cluster, 16).await?;
    for number in 0..4 {
        let to = cluster.other_than(&[cluster.home_of(VM).await?])?;
        let plan = cluster.bell().json(&["vm", "migrate", VM, "--dry-run"]).await?;
        ensure!(plan["destination"] == format!("node{to}"), "{plan}");
        ensure!(plan["refusals"] == serde_json::json!([]), "{plan}");
        ensure!(plan["effort"]["rounds"].as_u64() > Some(0), "{plan}");
        ensure!(plan["effort"]["bandwidth_assumed"] == (number == 0), "{plan}");
        // Check the dirty-rate sample only before the first migration. After a migration, no sample is taken while the
        // memory is still loading.
        if number == 0 {
            ensure!(plan["effort"]["sampled"]["bytes_per_s"].as_u64() > Some(0), "{plan}");
            ensure!(plan["effort"]["dirtying"].is_null(), "a sample was kept: {plan}");
        }
        let task = cluster.migrate(VM, to).await.with_context(|| format!("move {number}"))?;
        ensure!(measure(&task, "precopy_rounds")? > 0);
        ensure!(measure(&task, "precopy_bytes")? >= ROUND_0_BYTES_MIN, "{:?}", task.measures);
        ensure!(measure(&task, "pieces_left_out")? == 0, "{:?}", task.measures);
        ensure!(task.log.iter().any(|line| line.text.contains("pre-copy wrote")));
        watch.verifies_again(SOON).await?;
        eprintln!("move {number}: {:?}", task.measures);
    }
    let task = cluster.admin().save(VM).await?;
    let task = cluster.admin().task_done(task, SOON).await?;
    ensure!(measure(&task, "precopy_bytes")? >= ROUND_0_BYTES_MIN, "{:?}", task.measures);
    let task = cluster.admin().restore(VM, "").await?;
    cluster.admin().task_done(task, SOON).await?;
    watch.verifies_again(SOON).await?;
    ensure!(watch.record().boots() == 1, "the guest booted again");
    watch.check()?;
    nothing_left(&cluster, SOON).await?;
    cluster.finish()
}

#[tokio::test]
async fn pre_copy_setting_selects_give_up_finish_slow_down_or_never() -> Result<()> {
    let cluster = Cluster::start(Options::patient(2)).await?;
    let (_guest, watch) = busy(&cluster, 64).await?;
    let home = cluster.home_of(VM).await?;
    let to = cluster.other_than(&[home])?;

    // These dry runs must not sample the dirty rate. Check that before the first migration. After a migration, the VMM
    // refuses to sample while the memory is still loading, so the check could pass for the wrong reason.
    for (rule, node) in [("finish", home), ("never", to)] {
        cluster.bell().text(&["vm", "set", VM, "--pre-copy", rule]).await?;
        let name = format!("node{node}");
        let plan = cluster.bell().json(&["vm", "migrate", VM, "--to", &name, "--dry-run"]).await?;
        ensure!(plan["refusals"][0].is_string() == (node == home), "{plan}");
        ensure!(plan["effort"].is_object(), "{plan}");
        ensure!(plan["effort"]["sampled"].is_null(), "the guest was slowed for nothing: {plan}");
    }

    // On a busy machine the guest may dirty very little memory. Use a downtime target of 1 ms, which no pre-copy round
    // can meet even then.
    cluster.bell().text(&["cluster", "set", "--pre-copy-mib-s", "64"]).await?;
    cluster.bell().text(&["vm", "set", VM, "--pre-copy", "give-up", "--downtime-ms", "1"]).await?;
    let task = cluster.admin().migrate(VM, &format!("node{to}")).await?;
    let task = cluster.admin().task_ended(task, SOON).await?;
    ensure!(task.outcome == "failed", "{:?}", task.log);
    ensure!(task.error.contains("cannot converge"), "the reason is: {}", task.error);
    ensure!(cluster.home_of(VM).await? == home);
    nothing_left(&cluster, SOON).await?;

    cluster.bell().text(&["vm", "set", VM, "--pre-copy", "finish"]).await?;
    let task = cluster.migrate(VM, to).await?;
    ensure!(measure(&task, "predicted_outage_us")? > 0);

    cluster.bell().text(&["vm", "set", VM, "--pre-copy", "slow-down"]).await?;
    let task = cluster.admin().migrate(VM, &format!("node{home}")).await?;
    wait_for("the guest to be slowed down", SOON, async || {
        Ok(cluster.admin().task(task).await?.measures.get("slowed_percent").copied())
    })
    .await?;
    // The VMM's own tests cover how far a guest is slowed down. Here the guest stops dirtying memory, so that the
    // migration ends soon. If it has converged already, the source is sealed and the guest never gets the command.
    let admin = cluster.admin();
    let calm = ask_guest(&cluster, &watch, "rate dirty_mib_s=0", SOON, |line| *line == Line::Rate);
    tokio::select! {
        Ok(_) = calm => admin.task_done(task, SOON).await?,
        done = admin.task_done(task, SOON) => done?,
    };

    cluster.bell().text(&["vm", "set", VM, "--pre-copy", "never"]).await?;
    let task = cluster.migrate(VM, to).await?;
    ensure!(!task.measures.contains_key("precopy_bytes"), "{:?}", task.measures);

    watch.verifies_again(SOON).await?;
    ensure!(watch.record().boots() == 1, "the guest booted again");
    watch.check()?;
    cluster.finish()
}

#[tokio::test]
async fn source_waits_for_prefetch_and_keeps_running_if_the_destination_cannot_read() -> Result<()>
{
    let cluster = Cluster::start(Options { failpoints: true, ..Options::patient(2) }).await?;
    let (_guest, watch) = busy(&cluster, 4).await?;
    cluster.bell().text(&["cluster", "set", "--pre-copy-mib-s", "256"]).await?;
    let (task, destination) = held_back(&cluster).await?;
    for file in std::fs::read_dir(cluster.storage().join("state"))? {
        let file = std::fs::File::options().write(true).open(file?.path())?;
        file.write_all_at(&vec![0; 48 << 20], 8 << 20)?;
    }
    destination.release();
    let task = cluster.admin().task_ended(task, SOON).await?;
    ensure!(task.error.contains("could not read"), "{:?}", task.log);
    nothing_left(&cluster, SOON).await?;

    let (task, destination) = held_back(&cluster).await?;
    destination.release();
    cluster.admin().task_done(task, SOON).await?;
    watch.verifies_again(SOON).await?;
    ensure!(watch.record().boots() == 1, "the guest booted again");
    cluster.finish()
}

/// Starts a migration whose destination reads nothing. Returns once the source is waiting for the destination in
/// pre-copy round 0.
async fn held_back(cluster: &Cluster) -> Result<(u64, Hold)> {
    let to = cluster.other_than(&[cluster.home_of(VM).await?])?;
    // When the source reaches this failpoint, the destination has already reported that it can prefetch.
    let source = cluster.failpoints()?.hold("agent.pre-copy.before")?;
    let task = cluster.admin().migrate(VM, &format!("node{to}")).await?;
    source.wait_reached(SOON).await?;
    let destination = cluster.failpoints()?.hold("agent.load-ahead.before")?;
    source.release();
    let held = wait_for("the source to be held back", SOON, async || {
        let task = cluster.admin().task(task).await?;
        Ok((measure(&task, "held_back_us")? > 300_000).then_some(task))
    });
    ensure!(measure(&held.await?, "precopy_rounds")? == 1, "the source has run ahead");
    Ok((task, destination))
}

/// The agent refuses the command to seal, so the VMM never receives it. The pre-copy must still end promptly, and not
/// only at the VMM's own timeout of a minute.
#[tokio::test]
async fn a_save_that_fails_ends_its_pre_copy() -> Result<()> {
    let cluster = Cluster::start(Options { failpoints: true, ..Options::patient(2) }).await?;
    let (_guest, watch) = busy(&cluster, 16).await?;
    let hold = cluster.failpoints()?.hold("task.save.seal.before")?;
    let task = cluster.admin().save(VM).await?;
    hold.wait_reached(SOON).await?;
    let (mark, away) = (cluster.storage().join("cluster.id"), cluster.storage().join("away"));
    std::fs::rename(&mark, &away)?;
    hold.release();
    let task = cluster.admin().task_ended(task, SOON).await?;
    std::fs::rename(&away, &mark)?;
    ensure!(task.outcome == "failed", "{:?}", task.log);
    nothing_left(&cluster, SOON / 2).await?;
    watch.verifies_again(SOON).await?;
    watch.check()?;
    cluster.finish()
}

/// Kills each process in the middle of the pre-copy rounds, without a failpoint. The rate limit makes the rounds long
/// enough for the kill to land in one.
#[tokio::test]
async fn migration_is_safe_if_any_process_is_killed_during_pre_copy() -> Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    let (guest, watch) = busy(&cluster, 4).await?;
    cluster.bell().text(&["cluster", "set", "--pre-copy-mib-s", "64"]).await?;
    let mut cases = Cases::new();
    use Victim::{DestinationAgent, DestinationVmm, Leader, SourceAgent, SourceVmm};
    for victim in [SourceAgent, DestinationAgent, Leader, DestinationVmm, SourceVmm] {
        let started = Instant::now();
        let result = in_the_rounds(&mut cluster, &watch, victim).await;
        cases.note(&format!("{victim:?}"), started, result);
    }
    cases.finish()?;
    watch.check()?;
    drop(guest);
    cluster.finish()
}

async fn in_the_rounds(cluster: &mut Cluster, watch: &Watch, victim: Victim) -> Result<()> {
    cluster.wait_whole().await?;
    let vm = cluster.admin().settled(VM, &["running"], SOON).await?;
    let home = cluster.home_of(VM).await?;
    let to = cluster.other_than(&[home])?;
    let boots = watch.record().boots();
    let task = cluster.admin().migrate(VM, &format!("node{to}")).await?;
    wait_for("the rounds to begin", SOON, async || {
        let task = cluster.admin().task(task).await?;
        match task.measures.get("precopy_bytes") {
            Some(_) if task.step == "pre-copy" => Ok(Some(())),
            _ => Err(anyhow!("{} {} {:?}", task.step, task.outcome, task.measures)),
        }
    })
    .await?;
    ensure!(Move { home, to, vm_id: vm.id }.kill(cluster, victim).await?, "nobody to kill");
    cluster.ensure_running()?;
    let task = cluster.admin().task_ended(task, SOON).await?;
    eprintln!("{victim:?}: {} {}", task.outcome, task.error);
    let moved = task.outcome == "done";
    let vm = cluster.admin().settled(VM, &["running"], SOON).await?;
    watch.ticks_on(SOON).await?;
    match victim {
        Victim::SourceVmm => ensure!(watch.record().boots() == boots + 1, "no failover"),
        // With any other victim, the guest notices at most a migration.
        _ => ensure!(watch.record().boots() == boots, "the guest booted again"),
    }
    if victim == Victim::DestinationVmm {
        ensure!(!moved && cluster.number_of(&vm.node)? == home, "{}", task.error);
    }
    runs_once(cluster, watch, SOON).await?;
    second_attempt(cluster, watch).await.context("a new attempt")?;
    nothing_left(cluster, SOON).await
}

async fn second_attempt(cluster: &Cluster, watch: &Watch) -> Result<()> {
    cluster.wait_whole().await?;
    cluster.admin().settled(VM, &["running"], SOON).await?;
    let to = cluster.other_than(&[cluster.home_of(VM).await?])?;
    cluster.migrate(VM, to).await?;
    watch.verifies_again(SOON).await?;
    runs_once(cluster, watch, SOON).await
}
