//! Measures a guest's first sequential writes under a thin checkpoint, beside the storage's flushed writes.

use anyhow::{Context, Result, bail, ensure};
use bellwether_cluster_tests::Watch;
use bellwether_cluster_tests::backup::{SOON, Site};
use bellwether_cluster_tests::lines::{self, Line};
use bellwether_cluster_tests::measure::{Plain, median};
use bellwether_cluster_tests::migration::ask_guest;
use bellwether_cluster_tests::report::{Goal, Report};
use serde_json::json;

use crate::disk;

const VM: &str = "writer";
const TURNS: usize = 9;
/// Writes of 1 MiB, four at a time, for 500 ms.
const JOB: &str = "write 1048576 4 500";
const DISK_MIB: u64 = 2048;
const PLAIN_MIB: usize = 256;

pub async fn measure(site: &Site, report: &mut Report) -> Result<()> {
    let guest = site.cluster.guest(VM)?.cmdline("bench=1");
    let path = guest.disk.as_ref().context("the guest has no disk")?;
    disk::fill(path, DISK_MIB)?;
    disk::evict(path)?;
    let vm = site.cluster.admin().create_vm(&guest.spec(), true).await?.vm.context("no VM")?;
    let watch = Watch::start(site.cluster.runtime_dirs(), &vm.id);
    let is_ready = |line: &Line| matches!(line, Line::Other(text) if text == "bench ready");
    watch.await_line_since(0, "the load generator", SOON, is_ready).await?;

    let (mut first, mut plain, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..TURNS {
        site.bell(&format!("vm checkpoint create {VM} --name under --thin")).await?;
        let ours = write_mib_s(site, &watch).await?;
        site.bell(&format!("vm checkpoint delete {VM} under --yes")).await?;
        disk::evict(path)?;
        let storage = Plain::measure(site.cluster.storage(), PLAIN_MIB)?.writer_mib_s;
        first.push(ours);
        plain.push(storage);
        ratios.push(ours / storage);
    }
    let details = json!({ "first_mib_s": median(first), "flushed_mib_s": median(plain) });
    report.add("first_writes_against_flushed_writes", median(ratios), Goal::AtLeast(0.8), details);
    site.bell(&format!("vm stop {VM} --yes")).await.map(drop)
}

async fn write_mib_s(site: &Site, watch: &Watch) -> Result<f64> {
    let is_reply =
        |line: &Line| matches!(line, Line::Other(it) if it.starts_with("bench requests"));
    let Line::Other(reply) = ask_guest(&site.cluster, watch, JOB, SOON, is_reply).await? else {
        bail!("the guest gave another answer");
    };
    let number = |key: &str| {
        let text = lines::value(&reply, key);
        text.and_then(|it| it.parse::<f64>().ok()).with_context(|| format!("no {key} in `{reply}`"))
    };
    let mib = number("bytes")? / f64::from(1 << 20);
    ensure!(mib <= DISK_MIB as f64, "the guest has written some blocks twice");
    Ok(mib * 1e9 / number("ns")?)
}
