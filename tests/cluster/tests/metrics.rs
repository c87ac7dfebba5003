//! Tests the metrics, charts and overview with a real guest. Also runs the shipped alert rules and dashboard queries in
//! a real Prometheus.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::{Cluster, Options, tool, wait_for};
use bellwether_proto::v1;
use bellwether_proto::v1::monitoring_client::MonitoringClient;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const SOON: Duration = Duration::from_secs(60);
const RULES: &str = include_str!("../../../deploy/prometheus/bellwether.rules.yml");
const SCRAPE: &str = include_str!("../../../deploy/prometheus/prometheus.yml");
const DASHBOARD: &str = include_str!("../../../deploy/grafana/bellwether.json");
const REFERENCE: &str = include_str!("../../../docs/reference/metrics.md");
const WRITTEN: &str = "bellwether_vm_disk_written_bytes_total";
const ENDED: &str = "the stream has ended";
/// The metrics for which queries return no data, because the test has no backups, sites or notifications.
const WITHOUT_DATA: [&str; 3] =
    ["vm_backup_age", "replication_rpo_seconds", "notifications_pending"];

/// The value of the first series of the metric `name` that has the text `label` in its labels.
fn value(text: &str, name: &str, label: &str) -> Option<f64> {
    let mut series = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{'));
    series.find(|rest| rest.contains(label))?.rsplit_once(' ')?.1.parse().ok()
}

/// The metric names that occur in a text, without the suffixes that mark individual series.
fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
    let metrics = words.filter(|word| word.starts_with("bellwether_"));
    metrics.map(|name| name.trim_end_matches("_total").trim_end_matches("_bucket")).collect()
}

/// Waits for a scrape in which a series exceeds a value.
async fn exceeds(rest: &Rest, name: &str, label: &str, least: f64) -> Result<String> {
    wait_for(&format!("{name} above {least}"), SOON, async || {
        let text = rest.get("/metrics").await?.text;
        Ok(value(&text, name, label).is_some_and(|it| it > least).then_some(text))
    })
    .await
}

async fn attention(rest: &Rest, words: &str) -> Result<Value> {
    wait_for(words, SOON, async || {
        let overview = rest.get("/api/v1/overview").await?.json;
        ensure!(overview["attention"].to_string().contains(words), "{overview}");
        Ok(Some(overview))
    })
    .await
}

/// The revision in `WatchCluster` must change only when the cluster does. Lease renewals and audit entries for refused
/// requests must not change it.
async fn revision_follows_changes_only(cluster: &Cluster, rest: &Rest, token: &str) -> Result<()> {
    let mut request = tonic::Request::new(v1::WatchClusterRequest { after: 0 });
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse()?);
    let mut stream =
        MonitoringClient::new(rest.channel()).watch_cluster(request).await?.into_inner();
    let mut last = stream.message().await?.context(ENDED)?;
    ensure!(!last.events.is_empty() && last.tasks[0].kind == "migrate", "{last:?}");
    wait_for("two messages with one revision", SOON, async || {
        ensure!(rest.post("/api/v1/vms/web/stop", json!({})).await?.status == 403);
        let before = std::mem::replace(&mut last, stream.message().await?.context(ENDED)?);
        Ok((before.revision == last.revision).then_some(()))
    })
    .await?;
    let spare = format!("node{}", cluster.other_than(&[cluster.home_of("web").await?])?);
    cluster.bell().text(&["node", "drain", &spare]).await?;
    wait_for("a new revision with an event", SOON, async || {
        let change = stream.message().await?.context(ENDED)?;
        Ok((change.revision != last.revision && !change.events.is_empty()).then_some(()))
    })
    .await
}

#[tokio::test]
async fn metrics_charts_and_the_overview_follow_a_guest_across_a_migration() -> Result<()> {
    let cluster = Cluster::start(Options::patient(2)).await?;
    let watch = cluster.run(&cluster.guest("web")?).await?;
    let token = cluster.token("prometheus", "viewer").await?;
    let rest = Rest::new(&cluster, 2)?.with_token(&token);
    let web = r#"vm="web""#;

    let before = exceeds(&rest, WRITTEN, web, 0.0).await?;
    for name in ["cpu_seconds_total", "disk_writes_total", "resident_memory_bytes"] {
        ensure!(
            value(&before, &format!("bellwether_vm_{name}"), web) > Some(0.0),
            "{name}: {before}"
        );
    }
    ensure!(value(&before, "bellwether_node_cpu_seconds_total", "") > Some(0.0), "{before}");
    ensure!(value(&before, "bellwether_vm_down", web) == Some(0.0), "{before}");
    let types = before.lines().filter(|line| line.starts_with("# TYPE "));
    let defined: BTreeSet<_> = types.flat_map(names).collect();
    ensure!(defined == names(REFERENCE), "the reference page differs from {defined:?}");
    for name in names(RULES).union(&names(DASHBOARD)) {
        ensure!(defined.contains(name), "the rules or the dashboard use the unknown {name}");
    }

    let moved =
        cluster.migrate("web", cluster.other_than(&[cluster.home_of("web").await?])?).await?;
    let after = exceeds(&rest, "bellwether_migrations_total", "done", 0.0).await?;
    ensure!(value(&after, "bellwether_migration_downtime_seconds_sum", "") > Some(0.0), "{after}");
    let written = value(&after, WRITTEN, web).context("no counter after the migration")?;
    ensure!(Some(written) >= value(&before, WRITTEN, web), "the counter has fallen");
    wait_for("a chart with writes on both nodes", SOON, async || {
        let usage = rest.get("/api/v1/vms/web/usage").await?.json;
        let samples = usage["samples"].as_array().context("no samples")?;
        let writing = samples.iter().filter(|it| it["disk_write_bytes_per_s"].as_u64() > Some(0));
        let are_later = writing.map(|it| it["at_ms"].as_u64() > Some(moved.ended_at_ms));
        Ok((BTreeSet::from_iter(are_later).len() == 2).then_some(()))
    })
    .await?;
    exceeds(&rest, WRITTEN, web, written).await?;
    let usage = rest.get("/api/v1/nodes/node1/usage").await?.json;
    ensure!(usage["samples"][0]["memory_bytes"].as_u64() > Some(0), "{usage}");
    ensure!(rest.get("/api/v1/nodes/n9/usage").await?.status == 404);

    let overview = attention(&rest, "cannot tolerate the failure of a controller").await?;
    ensure!(overview["vms_failover_ready"] == 0 && overview["nodes_online"] == 2, "{overview}");
    ensure!(value(&after, "bellwether_vm_failover_ready", web) == Some(0.0), "{after}");
    // This check also drains the other node, which leaves the VM without a failover target.
    revision_follows_changes_only(&cluster, &rest, &token).await?;
    let overview = attention(&rest, "VM web would not fail over").await?;
    ensure!(overview["vms_failover_ready"] == 0 && overview["vms_wanted"] == 1, "{overview}");
    watch.check()?;
    drop(watch);
    cluster.finish()
}

async fn promtool(arguments: &[&str]) -> Result<String> {
    let mut command = tokio::process::Command::new(tool("promtool")?);
    let output = command.args(arguments).kill_on_drop(true).output().await?;
    let (text, errors) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    ensure!(output.status.success(), "promtool {arguments:?}: {text}{errors}");
    Ok(text)
}

/// The series that a query returns now.
async fn query(prometheus: SocketAddr, expression: &str) -> Result<Vec<Value>> {
    let url = format!("http://{prometheus}");
    Ok(serde_json::from_str(
        &promtool(&["query", "instant", "-o", "json", &url, expression]).await?,
    )?)
}

/// Waits until a query returns exactly one series, with this value.
async fn returns(prometheus: SocketAddr, expression: &str, value: &str) -> Result<()> {
    wait_for(expression, SOON, async || {
        let series = query(prometheus, expression).await?;
        ensure!(series.len() == 1 && series[0]["value"][1] == value, "{series:?}");
        Ok(Some(()))
    })
    .await
}

/// Writes the Prometheus configuration and alert rules that Bellwether ships, with this cluster's addresses, and with
/// shorter intervals and alert delays.
fn configure(cluster: &Cluster, dir: &Path, token: &str) -> Result<()> {
    let mut scrape = SCRAPE.replace("15s", "2s");
    for (number, node) in (1..).zip(cluster.nodes()) {
        let address = node.web_url().replace("https://", "");
        scrape = scrape.replace(&format!("10.0.0.{number}:7443"), &address);
    }
    fs::create_dir(dir)?;
    fs::write(dir.join("prometheus.yml"), scrape)?;
    fs::write(dir.join("bellwether.rules.yml"), RULES.replace("for: 30s", "for: 2s"))?;
    fs::write(dir.join("bellwether.token"), token)?;
    fs::copy(cluster.ca_file(), dir.join("bellwether-ca.pem"))?;
    Ok(())
}

/// Returns each query of the dashboard as Grafana would send it, paired with its panel's title.
fn dashboard_queries(cluster: &str) -> Result<Vec<(String, String)>> {
    let dashboard = DASHBOARD.replace("$cluster", cluster).replace("$__rate_interval", "1m");
    let (dashboard, mut queries) = (serde_json::from_str::<Value>(&dashboard)?, Vec::new());
    for panel in dashboard["panels"].as_array().context("no panels")? {
        let title = panel["title"].as_str().context("no title")?;
        for target in panel["targets"].as_array().into_iter().flatten() {
            queries.push((title.into(), target["expr"].as_str().context("no query")?.into()));
        }
    }
    Ok(queries)
}

#[tokio::test]
async fn with_servers_prometheus_evaluates_the_dashboard_and_fires_the_node_down_alert()
-> Result<()> {
    let mut cluster = Cluster::start(Options::patient(3)).await?;
    let watch = cluster.run(&cluster.guest("web")?).await?;
    let (dir, address) = (cluster.root().join("prometheus"), cluster.spare_address(9090));
    let token = cluster.token("prometheus", "viewer").await?;
    configure(&cluster, &dir, &token)?;
    let config = dir.join("prometheus.yml").display().to_string();
    promtool(&["check", "config", &config]).await?;
    let mut command = Command::new(tool("prometheus")?);
    command.arg(format!("--config.file={config}")).arg(format!("--web.listen-address={address}"));
    command.arg("--storage.tsdb.path").arg(dir.join("data"));
    let server = cluster.spawn_server("prometheus", command)?;
    returns(address, "count(bellwether_cluster_has_quorum)", "3").await?;
    returns(address, "sum(bellwether_controller_leader)", "1").await?;
    ensure!(query(address, r#"ALERTS{severity="critical"}"#).await?.is_empty());

    exceeds(&Rest::new(&cluster, 1)?.with_token(&token), WRITTEN, "web", 0.0).await?;
    let (leader, home) = (cluster.leader().await?, cluster.home_of("web").await?);
    let lost = cluster.other_than(&[leader, home])?;
    cluster.migrate("web", lost).await?;
    drop(watch);
    cluster.node(lost).power_off();
    let alert = format!(
        r#"ALERTS{{alertname="BellwetherNodeDown", alertstate="firing", node="node{lost}"}}"#
    );
    returns(address, &alert, "1").await?;
    returns(address, r#"ALERTS{alertname="BellwetherNodeDown"}"#, "1").await?;
    returns(address, r#"max(bellwether_failovers_total{outcome="done"})"#, "1").await?;

    for (title, expression) in dashboard_queries(cluster.name())? {
        match title.as_str() {
            // Two controllers report each of these values, and the query must not count them twice.
            "Nodes down" | "VMs running" | "Controllers unreachable" => {
                returns(address, &expression, "1").await?
            }
            _ if WITHOUT_DATA.iter().any(|name| expression.contains(name)) => {
                ensure!(query(address, &expression).await?.is_empty(), "{title}");
            }
            _ => {
                wait_for(&title, SOON, async || Ok(query(address, &expression).await?.pop()))
                    .await?;
            }
        }
    }
    let rules = own_metrics(address).await?;
    ensure!(
        value(&rules, "prometheus_rule_evaluations_total", "bellwether") > Some(0.0),
        "{rules}"
    );
    ensure!(
        value(&rules, "prometheus_rule_evaluation_failures_total", "bellwether") == Some(0.0),
        "{rules}"
    );
    drop(server);
    cluster.finish()
}

/// Prometheus's metrics about itself.
async fn own_metrics(prometheus: SocketAddr) -> Result<String> {
    let (mut stream, mut text) = (TcpStream::connect(prometheus).await?, String::new());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    stream.read_to_string(&mut text).await?;
    Ok(text)
}
