//! Measures the loss of a host that has the leader, the leading monitor, an OSD and the active MDS, with managed Ceph
//! and with Ceph's stock settings. Processes that lock and write files stand for the VMs.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a benchmark prints its results")]

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::ceph_hosts::{CEPH, Hosts, STORAGE, eventually, now_ms};
use clap::Parser;
use serde_json::{Value, json};

#[derive(Parser)]
struct Args {
    #[arg(long)]
    json: bool,
    #[arg(long, default_value_t = 15)]
    load_minutes: u64,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    let hosts = Hosts::boot("ceph_fast_failover = false")?;
    hosts.form().await?;
    hosts.on(1, &format!("{CEPH} fs set bellwether allow_standby_replay false"))?;
    let stock = lose_first_host(&hosts, 1).await?;
    hosts.finish()?;

    let hosts = Hosts::boot("")?;
    hosts.form().await?;
    let managed = lose_first_host(&hosts, 1).await?;
    hosts.finish()?;

    let hosts = Hosts::boot("")?;
    hosts.form().await?;
    let thirty = lose_first_host(&hosts, 30).await?;
    hosts.act("boot", 1)?;
    hosts.whole(3).await?;
    let load = under_load(&hosts, args.load_minutes).await?;
    hosts.finish()?;

    let result = json!({"stock": stock, "managed": managed, "managed_30": thirty, "load": load});
    if args.json {
        println!("{result}")
    } else {
        println!("{result:#}")
    }
    Ok(())
}

fn longest_stall_ms(hosts: &Hosts, journal: &str, since_ms: u64) -> Option<u64> {
    hosts
        .records(journal)
        .windows(2)
        .filter(|it| it[1].0 > since_ms)
        .map(|it| it[1].0.saturating_sub(it[0].0))
        .max()
}

/// In a new cluster, the first host has every leading role.
async fn lose_first_host(hosts: &Hosts, writers: usize) -> Result<Value> {
    let journals = Vec::from_iter((0..writers).map(|it| format!("vm{it}")));
    hosts.write(1, &journals.join(" "))?;
    hosts.write(3, "other")?;
    let warm_ms = now_ms() + 10_000;
    for journal in &journals {
        hosts.written(1, journal, warm_ms).await?;
    }
    eventually("the first host to lead", || hosts.on(1, &format!("bell cluster status | grep 'n1 .*leader' && {CEPH} mon stat | grep 'leader 0 bw1' && {CEPH} mds stat | grep bw1=up:active"))).await?;
    let lost_ms = now_ms();
    hosts.act("off", 1)?;
    hosts.write(2, &journals.join(" "))?;
    let mut last_ms = lost_ms;
    for journal in &journals {
        last_ms = last_ms.max(hosts.written(2, journal, lost_ms).await?);
    }
    hosts.written(3, "other", last_ms + 5_000).await?;
    (2..=3).try_for_each(|it| hosts.on(it, "kill $(pidof bellwether-lock-writer)").map(drop))?;
    let result = json!({"takeover_ms": last_ms - lost_ms, "stall_ms": longest_stall_ms(hosts, "other", lost_ms)});
    eprintln!("{writers} writers: {result}");
    Ok(result)
}

/// Each host runs a busy loop, and rewrites a file as fast as it can.
async fn under_load(hosts: &Hosts, minutes: u64) -> Result<Value> {
    let losses =
        || anyhow::Ok(hosts.bell("event list")?.to_string().matches("is unreachable").count());
    let (since_ms, evictions, lost) = (now_ms(), hosts.evictions()?, losses()?);
    for host in 1..=3 {
        hosts.write(host, &format!("load{host}"))?;
        let rewrite =
            format!("dd if=/dev/urandom of={STORAGE}/fill{host} bs=4M count=16 conv=notrunc,fsync");
        hosts.on(host, &format!("for it in : '{rewrite}'; do setsid -f sh -c \"while $it; do :; done\" >/dev/null 2>&1; done"))?;
    }
    for (minute, host) in (0..=minutes).flat_map(|minute| (1..=3).map(move |host| (minute, host))) {
        hosts
            .written(host, &format!("load{host}"), since_ms + minute * 60_000)
            .await
            .context("a writer has lost its file")?;
    }
    ensure!(hosts.on(1, &format!("test -s {STORAGE}/fill1")).is_ok(), "the disk load did not run");
    let stall_ms =
        (1..=3).filter_map(|it| longest_stall_ms(hosts, &format!("load{it}"), since_ms)).max();
    Ok(
        json!({"minutes": minutes, "evictions": hosts.evictions()? - evictions, "nodes_unreachable": losses()? - lost, "stall_ms": stall_ms}),
    )
}
