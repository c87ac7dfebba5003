//! `bell cluster validate`: a healthy cluster passes and nothing is left on its storage; each problem is reported
//! with its node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::{Cluster, Options, wait_for};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(30);

#[tokio::test]
async fn validation_tests_failover_prerequisites_and_names_faults() -> Result<()> {
    let options = Options { wall_clocks: true, ..Options::default() };
    let mut cluster = Cluster::start(options).await?;
    for node in ["node1", "node2", "node3"] {
        wait_for("the storage check of a node that has registered", SOON, async || {
            let shown = cluster.bell().run(&["node", "show", node]).await?;
            let expected = ["check passed: ", "owner-fencing", "storage default: locks"];
            Ok(expected.iter().all(|text| shown.out.contains(text)).then_some(()))
        })
        .await?;
    }
    let (code, found) = validate(&cluster).await?;
    ensure!(code == 0 && found["ok"] == true, "{found}");
    for node in ["node1", "node2", "node3"] {
        let selftest = [("kvm", "ok"), ("guest", "ok")];
        let others = [("storage", "ok"), ("clock", "ok"), ("watchdog", "off"), ("power", "off")];
        ensure!(verdict_of(&found, node, "ownership")? == "off", "{found}");
        ensure!(verdict_of(&found, node, "direct-io")? != "failed", "{found}");
        for (check, verdict) in selftest.into_iter().chain(others) {
            ensure!(verdict_of(&found, node, check)? == verdict, "{node} {check}: {found}");
        }
    }
    for check in ["leader", "certificate", "mac", "disk", "placement"] {
        ensure!(verdict_of(&found, "", check)? == "ok", "{found}");
    }
    for directory in ["claims", "state"] {
        let left: Vec<_> = std::fs::read_dir(cluster.storage().join(directory))?.collect();
        ensure!(left.is_empty(), "left on the storage: {left:?}");
    }

    cluster.node(2).set_clock(-3600)?;
    let (code, found) = validate(&cluster).await?;
    ensure!(code == 1 && found["ok"] == false, "{code} {found}");
    ensure!(verdict_of(&found, "node2", "clock")? == "failed", "{found}");
    ensure!(verdict_of(&found, "node1", "clock")? == "ok", "{found}");
    cluster.node(2).set_clock(0)?;

    cluster.node(3).kill_agent();
    wait_for("node3 to be missed", SOON, async || {
        let (code, found) = validate(&cluster).await?;
        Ok((code == 1 && verdict_of(&found, "node3", "agent").is_ok()).then_some(()))
    })
    .await?;
    cluster.node(3).start_agent()?;
    cluster.wait_whole().await?;

    let follower = if cluster.leader().await? == 3 { 2 } else { 3 };
    let name = format!("node{follower}");
    ensure!(verdict_of(&found, &name, "controller")? == "ok", "{found}");
    cluster.node(follower).kill_controller();
    wait_for("a dead controller to be missed", SOON, async || {
        let (code, found) = validate(&cluster).await?;
        Ok((code == 1 && verdict_of(&found, &name, "controller")? == "failed").then_some(()))
    })
    .await?;
    let status = cluster.bell().text(&["cluster", "status"]).await?;
    ensure!(status.lines().any(|it| it.contains(&name) && it.contains("unreachable")), "{status}");
    cluster.node(follower).start_controller()?;
    cluster.wait_whole().await?;
    cluster.finish()
}

pub async fn validate(cluster: &Cluster) -> Result<(i32, Value)> {
    let answer = cluster.bell().run(&["-o", "json", "cluster", "validate"]).await?;
    let found = serde_json::from_str(&answer.out)
        .with_context(|| format!("no JSON: {} {}", answer.out, answer.err))?;
    Ok((answer.code, found))
}

pub fn verdict_of(found: &Value, node: &str, check: &str) -> Result<String> {
    let findings = found["findings"].as_array().context("no findings")?;
    let finding = findings.iter().find(|it| it["node"] == node && it["check"] == check);
    let finding = finding.with_context(|| format!("{check} of {node} was not tried"))?;
    Ok(finding["verdict"].as_str().unwrap_or_default().to_owned())
}
