//! Measures REST requests for filtered pages of VMs. Each is timed from opening a TLS connection to parsing the reply.

use std::fmt::Write;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::measure::percentile;
use bellwether_cluster_tests::rest::Rest;
use bellwether_proto::v1;
use bellwether_proto::v1::machines_client::MachinesClient;
use serde_json::{Value, json};

use super::{Bench, load, milliseconds};

const NODES: usize = 50;
/// The maximum number of running VMs. With more, a small machine would be busy simulating the hosts' reports.
const RUNNING_MAX: usize = 10_000;
const POOLS: usize = 10;
/// One VM in this many has tags and a description.
const TAGGED_EVERY: usize = 10;
const REPEATS: usize = 20;
const QUERIES: [&str; 9] = [
    "page_size=100",
    "page_size=100&search=VM-0001",
    "page_size=100&search=no-such-text",
    "page_size=100&search=10.99",
    "page_size=100&tags=tier%3Dweb",
    "page_size=100&state=running",
    "page_size=100&state=paused",
    "page_size=100&pool=pool-3",
    "page_size=1000&state=stopped",
];

/// Measures how long pages of the VM list take to fetch. With `keep`, the cluster then stays up until a line is read
/// from standard input.
pub async fn measure(vms: usize, keep: bool) -> Result<Value> {
    let mut bench = Bench::start(NODES.min(vms / 50).max(1), vms).await?;
    let token = bench.cluster.token("bench", "viewer").await?;
    bench.fill_for_listing().await?;
    let leader = bench.cluster.leader().await?;
    let rest = Rest::new(&bench.cluster, leader)?.with_token(&token);
    let mut pages = Vec::new();
    for query in QUERIES {
        pages.push(page(&rest, query).await?);
    }
    if keep {
        let password = bench.cluster.user("bench", "admin").await?;
        let url = bench.cluster.node(leader).web_url();
        eprintln!(
            "console: {url}\nuser: bench\npassword: {password}\nPress Enter to stop the cluster."
        );
        tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await??;
    }
    let result = json!({ "vms": vms, "running": bench.vms, "pages": pages });
    drop(bench.fleet);
    bench.cluster.finish().map(|()| result)
}

impl Bench {
    /// Creates the VMs in pools, and starts some of them. Sets `self.vms` to the number that were started.
    async fn fill_for_listing(&mut self) -> Result<()> {
        let (admin, pool) =
            (self.cluster.admin(), |index: usize| format!("pool-{}", index % POOLS));
        for index in 0..POOLS {
            self.cluster.bell().text(&["pool", "create", &pool(index)]).await?;
        }
        self.say("creating the VMs");
        load::each(admin, self.vms, async |mut client, index| {
            // Create the VMs without disks. The leader compares each new disk with all others, which would take most of
            // the time.
            let spec = Some(v1::VmSpec { disks: Vec::new(), ..load::spec(index) });
            let request = v1::CreateVmRequest { spec, pool: pool(index), ..Default::default() };
            client.create_vm(request).await.map(drop)
        })
        .await?;
        load::each(admin, self.vms / TAGGED_EVERY, async |_, index| {
            let request = v1::EditVmRequest {
                vm: load::name(index * TAGGED_EVERY),
                set_tags: [("tier".into(), "web".into())].into(),
                description: Some(format!("Web server {index} of the online shop")),
                ..Default::default()
            };
            let edit = |channel| {
                let request = request.clone();
                async move { MachinesClient::new(channel).edit_vm(request).await }
            };
            admin.ask_over(edit).await.map(drop)
        })
        .await?;
        let running = RUNNING_MAX.min(self.vms / 2);
        load::start(admin, running).await?;
        self.vms = running;
        self.all_run().await?;
        self.all_settled().await
    }
}

async fn page(rest: &Rest, query: &str) -> Result<Value> {
    let (mut times_ms, mut total) = (Vec::new(), 0);
    for _ in 0..REPEATS {
        let begun = Instant::now();
        let reply = rest.get(&format!("/api/v1/vms?{query}")).await?;
        times_ms.push(milliseconds(begun));
        ensure!(reply.status == 200, "{query}: {}", reply.text);
        total = reply.json["total"].as_u64().context("the page has no total")?;
    }
    times_ms.sort_by(f64::total_cmp);
    let [p50_ms, max_ms] = [0.5, 1.0].map(|part| percentile(&times_ms, part));
    Ok(json!({ "query": query, "total": total, "p50_ms": p50_ms, "max_ms": max_ms }))
}

/// The result of [`measure`] as text.
pub fn table(result: &Value) -> String {
    let mut text = format!(
        "GET /api/v1/vms with {} VMs, of which {} run:\n{:<36} {:>8} {:>10} {:>10}\n",
        result["vms"], result["running"], "query", "matches", "median ms", "max ms"
    );
    for page in result["pages"].as_array().into_iter().flatten() {
        let [total, p50, max] =
            ["total", "p50_ms", "max_ms"].map(|it| page[it].as_f64().unwrap_or(0.0));
        let query = page["query"].as_str().unwrap_or_default();
        let _ = writeln!(text, "{query:<36} {total:>8.0} {p50:>10.1} {max:>10.1}");
    }
    text
}
