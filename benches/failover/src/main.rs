//! Measures the loss of a host that has the leader, the leading monitor, an OSD and the active MDS, with managed Ceph
//! and with Ceph's stock settings.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a benchmark prints its results")]

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::ceph_hosts::{CEPH, Hosts, STORAGE, eventually, writes};
use bellwether_cluster_tests::lines::Line;
use bellwether_cluster_tests::{Watch, vmm};
use clap::Parser;
use serde_json::{Value, json};

#[derive(Parser)]
struct Args {
    #[arg(long)]
    json: bool,
    #[arg(long, default_value_t = 15)]
    load_minutes: u64,
    /// Measure only these rows
    #[arg(long, value_delimiter = ',', value_parser = ROWS.map(|it| it.0))]
    only: Vec<String>,
}

/// Each row's name, its number of VMs, and the size of all their disks except one.
const ROWS: [(&str, usize, &str); 4] =
    [("managed_30", 30, "1G"), ("managed_1_tib", 2, "1T"), ("stock", 1, ""), ("managed", 1, "")];

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    let mut result = json!({});
    let is_wanted = |name| args.only.is_empty() || args.only.iter().any(|it| it == name);
    for (name, count, size) in ROWS.into_iter().filter(|it| is_wanted(it.0)) {
        let hosts = Hosts::boot(if name == "stock" { "ceph_fast_failover = false" } else { "" })?;
        hosts.form().await?;
        if name == "stock" {
            hosts.on(1, &format!("{CEPH} fs set bellwether allow_standby_replay false"))?;
        }
        result[name] = lose_first_host(&hosts, count, size).await?;
        if name == "managed" {
            result["load"] = under_load(&hosts, args.load_minutes).await?;
        }
        hosts.finish()?;
    }
    if args.json {
        println!("{result}")
    } else {
        println!("{result:#}")
    }
    Ok(())
}

/// The longest time between two records that a guest has flushed.
fn longest_stall_ms(guest: &Watch, since: Instant) -> Option<u128> {
    let record = guest.record();
    let times = Vec::from_iter(
        record.lines.iter().filter(|it| matches!(it.line, Line::Journal(_))).map(|it| it.at),
    );
    times.windows(2).filter(|it| it[1] > since).map(|it| (it[1] - it[0]).as_millis()).max()
}

/// Asks the VMMs one after another, because a watch on each of many VMs would load the machine.
async fn run_elsewhere(hosts: &Hosts, vms: &[String]) {
    let mut pace = tokio::time::interval(Duration::from_millis(50));
    'vms: for vm in vms {
        loop {
            for it in vmm::incarnations(&hosts.runtime_dirs()[1..], vm) {
                if vmm::status(&it.socket).await.is_ok_and(|it| it.state == "running") {
                    continue 'vms;
                }
            }
            pace.tick().await;
        }
    }
}

/// In a new cluster, the first host has every leading role. All its VMs except one have a disk of `size`, and write little.
async fn lose_first_host(hosts: &Hosts, count: usize, size: &str) -> Result<Value> {
    let quiet = (1..count).map(|it| {
        hosts.start_vm(&format!("vm{it}"), 1, size, "journal_ms=2000 journal_sectors=256")
    });
    let mut vms = quiet.collect::<Result<Vec<_>>>()?;
    let (lost, other) = (hosts.guest("lost", 1).await?, hosts.guest("other", 3).await?);
    vms.push(lost.vm_id().into());
    writes(&lost, Instant::now() + Duration::from_secs(10), |_| true).await?;
    let roles = format!(
        "bell cluster status | grep 'n1 .*leader' && {CEPH} mon stat | grep 'leader 0 bw1' && {CEPH} mds stat | grep bw1=up:active"
    );
    eventually("the first host to lead", || hosts.on(1, &roles)).await?;

    let since = Instant::now();
    hosts.act("off", 1)?;
    tokio::time::timeout(Duration::from_secs(300), run_elsewhere(hosts, &vms))
        .await
        .context("a VM has not failed over")?;
    let runs_ms = since.elapsed().as_millis();
    let writes_ms = (writes(&lost, since, |it| it != 1).await?.0 - since).as_millis();
    writes(&other, Instant::now() + Duration::from_secs(5), |_| true).await?;
    let result = json!({"runs_ms": runs_ms, "writes_ms": writes_ms, "stall_ms": longest_stall_ms(&other, since)});
    eprintln!("{count} VMs: {result}");
    hosts.act("boot", 1)?;
    hosts.whole(3).await?;
    [lost, other].iter().try_for_each(|it| hosts.check_journal(it))?;
    Ok(result)
}

/// Each host runs a guest and a busy loop, and rewrites a file as fast as it can.
async fn under_load(hosts: &Hosts, minutes: u64) -> Result<Value> {
    let losses =
        || anyhow::Ok(hosts.bell("event list")?.to_string().matches("is unreachable").count());
    let mut guests = Vec::new();
    for host in 1..=3 {
        guests.push(hosts.guest(&format!("load{host}"), host).await?);
    }
    let (since, evictions, lost) = (Instant::now(), hosts.evictions()?, losses()?);
    for host in 1..=3 {
        let rewrite =
            format!("dd if=/dev/urandom of={STORAGE}/fill{host} bs=4M count=16 conv=notrunc,fsync");
        hosts.on(host, &format!("for it in : '{rewrite}'; do setsid -f sh -c \"while $it; do :; done\" >/dev/null 2>&1; done"))?;
    }
    for minute in 0..=minutes {
        for guest in &guests {
            writes(guest, since + Duration::from_secs(minute * 60), |_| true).await?;
        }
    }
    for host in 1..=3 {
        hosts.on(host, "pkill --full '^sh -c while '")?;
    }
    ensure!(hosts.on(1, &format!("test -s {STORAGE}/fill1")).is_ok(), "the disk load did not run");
    guests.iter().try_for_each(|it| hosts.check_journal(it))?;
    Ok(json!({
        "minutes": minutes,
        "failovers": guests.iter().map(|it| it.record().boots() - 1).sum::<usize>(),
        "evictions": hosts.evictions()? - evictions,
        "nodes_unreachable": losses()? - lost,
        "stall_ms": guests.iter().filter_map(|it| longest_stall_ms(it, since)).max(),
    }))
}
