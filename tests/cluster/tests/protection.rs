//! Checks that `bell protection`, the what-if forecast, the overview, the metrics, the validation and the events all
//! agree. A real failover must then match their prediction.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::{Cluster, Guest, Options, wait_for};
use serde_json::Value;

use crate::validate::{validate, verdict_of};

const SOON: Duration = Duration::from_secs(60);
const MISSING: &str = "is its storage mounted on this node?";

/// Runs a command in the mount namespace of a node's agent.
fn on_node(cluster: &Cluster, node: usize, command: &[&str], path: &Path) -> Result<()> {
    let agent = cluster.nodes()[node - 1].agent_pid().context("the node has no agent")?;
    let mut nsenter = Command::new("nsenter");
    nsenter.args(["--mount", "--target", &agent.to_string()]).args(command).arg(path);
    ensure!(nsenter.status()?.success(), "{nsenter:?} failed");
    Ok(())
}

/// Returns the failover state and detail that `bell protection` shows for the VM `web`. Also checks that the exit code
/// matches that state.
async fn failover(cluster: &Cluster) -> Result<(String, String)> {
    let answer = cluster.bell().run(&["-o", "json", "protection"]).await?;
    let all: Value = serde_json::from_str(&answer.out).with_context(|| answer.err.clone())?;
    let text = |key: &str| all["vms"][0]["failover"][key].as_str().unwrap_or_default().to_owned();
    let is_ready = text("state") == "ready";
    ensure!(all["ok"] == is_ready && answer.code == i32::from(!is_ready), "{all}");
    ensure!(is_ready || answer.err.contains(&text("detail")), "{}", answer.err);
    Ok((text("state"), text("detail")))
}

async fn all_say_not_ready(cluster: &Cluster, rest: &Rest, home: usize, cause: &str) -> Result<()> {
    let (state, detail) = failover(cluster).await?;
    ensure!(state == "not_ready" && detail.contains(cause), "{state}: {detail}");
    let forecast = cluster.bell().json(&["what-if", "node-down", &format!("node{home}")]).await?;
    ensure!(forecast["moves"][0].is_null() && forecast["stuck"][0]["vm"] == "web", "{forecast}");
    let overview = rest.get("/api/v1/overview").await?.json;
    ensure!(overview["vms_failover_ready"] == 0, "{overview}");
    ensure!(overview["attention"].to_string().contains(cause), "{overview}");
    ensure!(ready_metric(rest).await? == "0.0");
    Ok(())
}

async fn ready_metric(rest: &Rest) -> Result<String> {
    let metrics = rest.get("/metrics").await?.text;
    let series = metrics.lines().find(|it| it.starts_with("bellwether_vm_failover_ready{"));
    Ok(series.and_then(|it| it.rsplit(' ').next()).context("no such metric")?.to_owned())
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_vm_is_ready_exactly_if_it_would_fail_over() -> Result<()> {
    let agent_wrapper = ["unshare", "--mount"].map(String::from).into();
    let timing = vec![("suspect_after_ms", 3_000)];
    let mut cluster =
        Cluster::start(Options { agent_wrapper, timing, ..Options::default() }).await?;
    let share = cluster.root().join("share");
    std::fs::create_dir(&share)?;
    let guest = Guest::small("web", &cluster.binaries().guest).with_disk(&share)?;
    let watch = cluster.run(&guest).await?;
    let home = cluster.home_of("web").await?;
    let first = cluster.other_than(&[home])?;
    let second = cluster.other_than(&[home, first])?;
    let rest = Rest::new(&cluster, first)?.with_token(&cluster.token("viewer", "viewer").await?);
    ensure!(failover(&cluster).await? == ("ready".into(), format!("on node{first}")));
    ensure!(rest.get("/api/v1/overview").await?.json["vms_failover_ready"] == 1);
    ensure!(ready_metric(&rest).await? == "1.0");
    cluster.bell().refused(&["protection", "nope"], 3, &["there is no VM `nope`"]).await?;

    cluster.bell().text(&["cluster", "ha", "off", "--for", "5m"]).await?;
    all_say_not_ready(&cluster, &rest, home, "suspended").await?;
    cluster.bell().text(&["cluster", "ha", "on"]).await?;

    for node in [first, second] {
        on_node(&cluster, node, &["mount", "-t", "tmpfs", "none"], &share)?;
    }
    all_say_not_ready(&cluster, &rest, home, MISSING).await?;
    ensure!(verdict_of(&validate(&cluster).await?.1, "", "protection")? == "warning");
    wait_for("an event about it", SOON, async || {
        let events = cluster.bell().text(&["event", "list"]).await?;
        Ok(events.contains("VM web is not ready to fail over").then_some(()))
    })
    .await?;

    on_node(&cluster, second, &["umount"], &share)?;
    ensure!(failover(&cluster).await? == ("ready".into(), format!("on node{second}")));
    drop(watch);
    cluster.node(home).power_off();
    wait_for("the VM to run again", SOON, async || {
        let vm = cluster.admin().vm("web").await?;
        Ok((vm.state == "running" && vm.node == format!("node{second}")).then_some(()))
    })
    .await?;
    let placed = cluster.bell().json(&["explain", "vm", "web"]).await?["placed"].take();
    let task = cluster.admin().task(placed["task"].as_u64().context("no task")?).await?;
    let is_tried = |line: &String| line.contains(&format!("node{first} is chosen"));
    ensure!(!task.log.iter().any(|line| is_tried(&line.text)), "{task:?}");

    on_node(&cluster, first, &["umount"], &share)?;
    wait_for("the loss of a controller to count", SOON, async || {
        all_say_not_ready(&cluster, &rest, second, "1 of 3 controllers would remain")
            .await
            .map(Some)
    })
    .await?;
    cluster.finish()
}

#[tokio::test]
async fn readiness_change_shows_within_a_minute_with_a_hundred_vms() -> Result<()> {
    // The product's default interval. That of the other tests would keep two slow processors busy with polls.
    let options = Options { memory_mib: 16_384, status_interval_ms: 250, ..Options::patient(3) };
    let cluster = Cluster::start(options).await?;
    let kernel = |number: usize| cluster.root().join(format!("kernel-{number}"));
    for number in 0..100 {
        std::fs::copy(&cluster.binaries().guest, kernel(number))?;
        let (name, kernel) = (format!("vm{number}"), kernel(number).display().to_string());
        let idle = "tick_ms=1000 mem_mib=1 dirty_mib_s=0 verify_mib_s=0";
        let boot =
            ["--kernel", &kernel, "--cmdline", idle, "--memory", "32M", "--no-nic", "--start"];
        cluster.bell().text(&[&["vm", "create", &name], &boot[..]].concat()).await?;
    }
    // Unlike `bell protection`, neither the overview nor the event list triggers a readiness test.
    let rest = Rest::new(&cluster, 1)?.with_token(&cluster.token("viewer", "viewer").await?);
    let shows = async |count: usize, event: &str| {
        let ready = rest.get("/api/v1/overview").await?.json["vms_failover_ready"].take();
        let events = cluster.bell().text(&["event", "list"]).await?;
        Ok((ready == count && events.contains(event)).then_some(()))
    };
    wait_for("all VMs to be ready", SOON, async || shows(100, "").await).await?;
    let hidden = cluster.root().join("hidden");
    std::fs::rename(kernel(99), &hidden)?;
    wait_for("the loss", SOON, async || shows(99, "VM vm99 is not ready to fail over").await)
        .await?;
    std::fs::rename(&hidden, kernel(99))?;
    wait_for("the repair", SOON, async || shows(100, "VM vm99 is ready to fail over again").await)
        .await?;
    cluster.finish()
}
