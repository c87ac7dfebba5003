//! Two VMs repeatedly swap nodes by concurrent migrations; then a node with eight VMs is drained.
// This output goes to the log of a failed run.
#![allow(clippy::unwrap_used, clippy::print_stderr)]

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::journal::Journal;
use bellwether_cluster_tests::lines::Line;
use bellwether_cluster_tests::migration::nothing_left;
use bellwether_cluster_tests::{Cluster, Options, Watch};
use bellwether_proto::v1;
use bellwether_test_support::own_network;
use futures::future::try_join_all;

const SOON: Duration = Duration::from_secs(60);
const SWAPS: usize = 10;
/// The name with which the test reruns itself in its own network namespace. The test needs that namespace because its
/// VMs have NICs on a bridge.
const TEST: &str = "vms_swap_nodes_concurrently_and_a_node_is_drained";

#[test]
fn vms_swap_nodes_concurrently_and_a_node_is_drained() {
    own_network::in_a_network_of_its_own(TEST, || {
        own_network::run(Command::new("ip").args(["link", "set", "lo", "up"]));
        tokio::runtime::Runtime::new().unwrap().block_on(all()).unwrap();
    });
}

async fn all() -> Result<()> {
    let cluster = Cluster::start(Options::patient(2)).await?;
    let pair = [
        TestVm::start(&cluster, "alpha", 1, 0).await?,
        TestVm::start(&cluster, "beta", 2, 1).await?,
    ];
    for number in 0..SWAPS {
        let begun = Instant::now();
        change_places(&cluster, &pair).await.with_context(|| format!("swap {number}"))?;
        eprintln!("swap {number}: {:?}", begun.elapsed());
    }
    nothing_left(&cluster, SOON).await?;
    let begun = Instant::now();
    empty_a_node(&cluster).await.context("empty a node")?;
    eprintln!("a node emptied: {:?}", begun.elapsed());
    for traveller in &pair {
        traveller.arrives_whole(&cluster).await.with_context(|| traveller.name.to_owned())?;
    }
    cluster.finish()
}

/// A VM with two disks and two NICs.
struct TestVm {
    name: &'static str,
    watch: Watch,
    journal: PathBuf,
    /// The disk that the guest does not use. Nothing may write to it.
    other: PathBuf,
}

impl TestVm {
    /// `device` is the index of the disk and of the NIC that the guest uses.
    async fn start(
        cluster: &Cluster,
        name: &'static str,
        node: usize,
        device: usize,
    ) -> Result<Self> {
        let guest = cluster.guest(name)?.memory_mib(32);
        let guest = guest.cmdline(format!(
            "tick_ms=20 mem_mib=4 dirty_mib_s=4 verify_mib_s=16 journal_ms=20 net=1 device={device}"
        ));
        let other = cluster.storage().join(format!("{name}-2.raw"));
        std::fs::write(&other, pattern(name))?;
        let mut spec = guest.spec();
        let disk = v1::Disk { path: other.display().to_string(), ..spec.disks[0].clone() };
        spec.disks.insert(1 - device, disk);
        spec.nics = vec![v1::Nic { bridge: "br0".into(), ..v1::Nic::default() }; 2];
        let watch = start_on(cluster, &spec, &format!("node{node}")).await?;
        let journal = guest.disk.context("a small guest has a disk")?;
        Ok(Self { name, watch, journal, other })
    }

    /// Migrates the VM. At the destination, the NIC must ask the guest to announce its MAC address, and the disk must
    /// accept new journal records.
    async fn travel(&self, cluster: &Cluster, to: usize) -> Result<()> {
        let mark = self.watch.mark();
        cluster.migrate(self.name, to).await?;
        let announces = |line: &Line| *line == Line::Other("net announce".into());
        self.watch.await_line_since(mark, "the guest to announce itself", SOON, announces).await?;
        let is_record = |line: &Line| matches!(line, Line::Journal(_));
        self.watch.await_line_since(self.watch.mark(), "a record", SOON, is_record).await?;
        goes_on(&self.watch).await.context(self.name)
    }

    async fn arrives_whole(&self, cluster: &Cluster) -> Result<()> {
        goes_on(&self.watch).await?;
        let acknowledged = self.watch.acknowledged();
        let task = cluster.admin().stop(self.name).await?;
        cluster.admin().task_done(task, SOON).await?;
        let journal = Journal::scan(&self.journal)?;
        ensure!(
            (journal.lost(acknowledged), journal.bad) == (0, 0),
            "broken promise: its journal has holes"
        );
        ensure!(
            std::fs::read(&self.other)? == pattern(self.name),
            "broken promise: its other disk has changed"
        );
        Ok(())
    }
}

async fn start_on(cluster: &Cluster, spec: &v1::VmSpec, node: &str) -> Result<Watch> {
    let vm = cluster.admin().create_vm(spec, false).await?.vm.context("no VM")?;
    let watch = Watch::start(cluster.runtime_dirs(), &vm.id);
    let task = cluster.admin().start(&spec.name, node).await?;
    cluster.admin().task_done(task, SOON).await?;
    watch.verifies_again(SOON).await?;
    Ok(watch)
}

/// Checks that the guest keeps running with its memory intact, and has booted only once.
async fn goes_on(watch: &Watch) -> Result<()> {
    watch.verifies_again(SOON).await?;
    ensure!(watch.record().boots() == 1, "VM {} booted again", watch.vm_id());
    watch.check()
}

fn pattern(name: &str) -> Vec<u8> {
    name.bytes().cycle().take(1 << 20).collect()
}

async fn change_places(cluster: &Cluster, pair: &[TestVm; 2]) -> Result<()> {
    cluster.wait_whole().await?;
    let [one, other] = [cluster.home_of(pair[0].name).await?, cluster.home_of(pair[1].name).await?];
    ensure!(one != other, "both are on node{one}");
    tokio::try_join!(pair[0].travel(cluster, other), pair[1].travel(cluster, one))?;
    ensure!(cluster.home_of(pair[0].name).await? == other);
    Ok(())
}

/// A client that waits for the drain sees its progress and the remaining time.
async fn empty_a_node(cluster: &Cluster) -> Result<()> {
    let home = cluster.home_of("alpha").await?;
    let (node, to) = (format!("node{home}"), format!("node{}", cluster.other_than(&[home])?));
    let start = async |name: String| -> Result<Watch> {
        let guest = cluster.guest(&name)?.memory_mib(32).cmdline("tick_ms=100 mem_mib=4");
        start_on(cluster, &guest.spec(), &node).await
    };
    let (_, others) = tokio::try_join!(
        cluster.migrate("beta", home),
        try_join_all((0..6).map(|number| start(format!("more-{number}"))))
    )?;
    let drain = cluster.bell().run(&["node", "drain", &node]).await?;
    ensure!(drain.code == 0 && drain.out.contains("maintenance"), "{drain:?}");
    let is_course = |line: &str| line.contains("of 8 VMs migrated, about");
    ensure!(drain.err.lines().any(is_course), "no word on how long it takes: {}", drain.err);
    let vms = cluster.admin().node(&to).await?.vms;
    ensure!(vms.len() == 8, "{to} has {vms:?}");
    try_join_all(others.iter().map(goes_on)).await?;
    nothing_left(cluster, SOON).await
}
