//! What a guest notices of reboots, migrations and reverts, and what the cluster does when its VMM hangs.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::lines::Line;
use bellwether_cluster_tests::migration::ask_guest;
use bellwether_cluster_tests::{Cases, Cluster, Options, Watch, process, wait_for};

const SOON: Duration = Duration::from_secs(60);
const VM: &str = "web";

#[tokio::test]
async fn a_guest_keeps_its_generation_id_until_it_is_reverted() -> Result<()> {
    let mut options = Options::patient(2);
    options.agent.push(("kill_hung_after_ms", 1_000));
    let cluster = Cluster::start(options).await?;
    let guest = cluster.guest(VM)?.cmdline("tick_ms=20 mem_mib=1 journal_ms=0");
    let watch = cluster.run(&guest).await?;
    let first = generation(&cluster, &watch).await?;
    cluster.bell().text(&["vm", "checkpoint", "create", VM, "--name", "one"]).await?;
    cluster.bell().text(&["vm", "set", VM, "--restarts", "1/1h"]).await?;
    let mut cases = Cases::new();
    cases.run("reboots do not use up the restart limit", reboots(&cluster, &watch)).await;
    cases.run("a VMM that hangs is replaced", hang(&cluster, &watch)).await;
    cases.finish()?;
    cluster.migrate(VM, cluster.other_than(&[cluster.home_of(VM).await?])?).await?;
    ensure!(generation(&cluster, &watch).await? == first, "the generation has changed");

    let mut seen = vec![first];
    for _ in 0..2 {
        cluster.bell().text(&["vm", "checkpoint", "restore", VM, "one", "--stop", "--yes"]).await?;
        let now = generation(&cluster, &watch).await?;
        ensure!(!seen.contains(&now), "a revert brings {now} back");
        seen.push(now);
    }
    drop(watch);
    cluster.finish()
}

/// The first half of the generation ID, which the guest reads from its VMClock page.
async fn generation(cluster: &Cluster, watch: &Watch) -> Result<String> {
    let of = |line: &Line| {
        let Line::Other(text) = line else { return None };
        text.split(' ').find_map(|word| word.strip_prefix("generation=")).map(str::to_owned)
    };
    watch.ticks_on(SOON).await?;
    let answer = ask_guest(cluster, watch, "vmclock", SOON, |line| of(line).is_some()).await?;
    of(&answer).context("no generation")
}

async fn runs_again(cluster: &Cluster, watch: &Watch) -> Result<()> {
    cluster.admin().settled(VM, &["running"], SOON).await?;
    watch.ticks_on(SOON).await.map(drop)
}

async fn reboots(cluster: &Cluster, watch: &Watch) -> Result<()> {
    for _ in 0..3 {
        ask_guest(cluster, watch, "reset", SOON, |line| *line == Line::Boot).await?;
        runs_again(cluster, watch).await?;
    }
    Ok(())
}

async fn hang(cluster: &Cluster, watch: &Watch) -> Result<()> {
    let running = cluster.running_instances(watch.vm_id()).await;
    let socket = &running.first().context("no VMM runs the guest")?.socket;
    let processes = process::processes_of(socket.parent().context("no directory")?);
    let vmm = processes.iter().find(|it| it.program.ends_with("vmm")).context("no VMM")?;
    let mark = watch.mark();
    process::freeze(vmm);
    watch.await_line_since(mark, "a new boot", SOON, |line| *line == Line::Boot).await?;
    runs_again(cluster, watch).await?;
    wait_for("an event that names the hang", SOON, async || {
        let events = cluster.bell().text(&["event", "list"]).await?;
        Ok(events.contains("hung: the VMM neither answered nor ran").then_some(()))
    })
    .await
}
