//! Tests the load in lists, and that the history outlasts a leader, the loss of files, and a power cut.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::{Cluster, Options, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);

/// Waits until the answer of a route passes a test.
async fn get_when(rest: &Rest, path: &str, passes: impl Fn(&Value) -> bool) -> Result<Value> {
    wait_for(path, SOON, async || {
        let reply = rest.get(&format!("/api/v1/{path}")).await?;
        ensure!(reply.status == 200 && passes(&reply.json), "{reply:?}");
        Ok(Some(reply.json))
    })
    .await
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Whether a history has the samples and the marks of an earlier one.
fn continues(later: &Value, earlier: &Value) -> bool {
    let has_all = |key: &str| items(&earlier[key]).iter().all(|it| items(&later[key]).contains(it));
    has_all("samples") && has_all("marks")
}

/// Waits until `bell vm list --wide` has a measurement from after a time. Returns when the VM was started.
async fn started_ms(cluster: &Cluster, after_ms: u64) -> Result<u64> {
    wait_for("the VM's load", SOON, async || {
        let load = cluster.bell().json(&["vm", "list", "--wide"]).await?[0]["load"].take();
        let at_ms = load["usage"]["at_ms"].as_u64().context("no usage")?;
        ensure!(at_ms > after_ms && load["usage"]["memory_bytes"].as_u64() > Some(0), "{load}");
        Ok(load["uptime_s"].as_u64().map(|uptime_s| at_ms - uptime_s * 1_000))
    })
    .await
}

fn usage_files(cluster: &Cluster, node: usize) -> Result<BTreeMap<String, u64>> {
    let mut lengths = BTreeMap::new();
    for file in fs::read_dir(cluster.nodes()[node - 1].controller_dir().join("usage"))? {
        let file = file?;
        lengths.insert(file.file_name().display().to_string(), file.metadata()?.len());
    }
    Ok(lengths)
}

/// Waits until every controller has what this one has now.
async fn copied_from(cluster: &Cluster, node: usize) -> Result<()> {
    let wanted = usage_files(cluster, node)?;
    wait_for("copies of the history", SOON, async || {
        for other in 1..=cluster.nodes().len() {
            let found = usage_files(cluster, other)?;
            let has_all = wanted.iter().all(|(name, bytes)| found.get(name) >= Some(bytes));
            ensure!(has_all, "node{other} has {found:?} of {wanted:?}");
        }
        Ok(Some(()))
    })
    .await
}

async fn check_node_list(cluster: &Cluster, home: usize) -> Result<()> {
    wait_for("a node whose VM would fail over", SOON, async || {
        let nodes = cluster.bell().json(&["node", "list", "--wide"]).await?;
        let load = &nodes[home - 1]["load"];
        ensure!(load["vms_protected"] == 1 && load["vms_failover_ready"] == 1, "{load}");
        let used = load["usage"]["memory_bytes"].as_u64();
        ensure!(used > Some(0) && used < load["memory_total_bytes"].as_u64(), "{load}");
        Ok(Some(()))
    })
    .await?;
    let table = cluster.bell().text(&["node", "list", "--wide"]).await?;
    ensure!(
        table.contains("UPTIME") && table.contains('%') && table.contains("/1 ready"),
        "{table}"
    );
    Ok(())
}

#[tokio::test]
async fn the_history_and_the_uptime_outlast_the_leader_and_a_power_cut() -> Result<()> {
    let mut cluster = Cluster::start(Options::patient(3)).await?;
    drop(cluster.run(&cluster.guest("web")?).await?);
    let token = cluster.token("charts", "viewer").await?;
    let leader = cluster.leader().await?;
    let home = cluster.other_than(&[leader, cluster.home_of("web").await?])?;
    let rest = Rest::new(&cluster, cluster.other_than(&[leader, home])?)?.with_token(&token);
    started_ms(&cluster, 0).await?;
    let moved = cluster.migrate("web", home).await?;
    let before = get_when(&rest, "vms/web/history", |it| items(&it["marks"]).len() == 1).await?;
    let migration = json!({
        "at_ms": moved.ended_at_ms, "kind": "migrate", "task": moved.id, "has_task": true, "vm": "web",
        "source": moved.source, "destination": moved.destination,
    });
    ensure!(before["marks"][0] == migration && !items(&before["samples"]).is_empty(), "{before}");
    check_node_list(&cluster, home).await?;
    copied_from(&cluster, leader).await?;

    // The leader dies, and returns without its files.
    cluster.node(leader).kill_controller();
    fs::remove_dir_all(cluster.node(leader).controller_dir().join("usage"))?;
    let after = get_when(&rest, "vms/web/history", |_| true).await?;
    ensure!(continues(&after, &before), "{after}");
    cluster.node(leader).start_controller()?;
    let now_ms = after["to_ms"].as_u64().context("no time")?;
    ensure!(started_ms(&cluster, now_ms).await? < moved.created_at_ms, "the uptime was reset");
    copied_from(&cluster, home).await?;

    cluster.node(home).power_off();
    let has_failover = |it: &Value| it["marks"][1]["kind"] == "failover";
    let before = get_when(&rest, "vms/web/history", has_failover).await?;
    let failed_over_ms = before["marks"][1]["at_ms"].as_u64().context("no time")?;
    ensure!(started_ms(&cluster, failed_over_ms).await? > now_ms, "the uptime was not reset");
    get_when(&rest, "storages", |it| it["storages"][0]["growth_bytes_per_day"].is_u64()).await?;
    cluster.node(home).power_on()?;
    for node in 1..=3 {
        copied_from(&cluster, node).await?;
    }

    cluster.power_off();
    cluster.power_on().await?;
    get_when(&rest, "vms/web/usage", |it| continues(it, &before)).await?;
    for (range, step_ms) in [("day", 300_000), ("month", 7_200_000)] {
        let path = format!("nodes/node{home}/history?range={range}");
        let of_node =
            get_when(&rest, &path, |it| continues(it, &json!({ "marks": before["marks"] })));
        let of_node = of_node.await?;
        ensure!(of_node["step_ms"] == step_ms, "{of_node}");
        ensure!(of_node["samples"][0]["memory_bytes"].as_u64() > Some(0), "{of_node}");
    }
    let refused = rest.get("/api/v1/vms/web/history?range=year").await?;
    ensure!(refused.status == 400 && refused.text.contains("hour, day or month"), "{refused:?}");
    cluster.remove("web").await?;
    get_when(&rest, &format!("nodes/node{home}/history"), |it| it["marks"] == json!([])).await?;
    cluster.finish()
}
