//! The demo of disaster recovery: two clusters with separate storages, and a slow link between them.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bellwether_demo::wan::{Shape, Wan};
use bellwether_demo::{Cluster, Options, Watch, sites, wait_for};
use bellwether_proto::v1;
use bellwether_proto::v1::recovery_plans_client::RecoveryPlansClient;
use tonic::transport::Channel;

use crate::backup;
use crate::report::Report;
use crate::steps::VM;

const CMDLINE: &str = "tick_ms=5 mem_mib=16 dirty_mib_s=2 verify_mib_s=32 journal_ms=20 agent=1";
const TIMEOUT: Duration = Duration::from_secs(60);
const RPO: Duration = Duration::from_secs(5);
const EAST: usize = 0;
const WEST: usize = 1;

/// Runs all steps, and returns the two sites. `keep` means that the sites keep running afterwards. A last step then
/// connects them directly, because the simulated link ends with this process.
pub async fn all(report: &mut Report, options: Options, keep: bool) -> Result<[Cluster; 2]> {
    let mut demo = Demo::create(report, options).await?;
    demo.replicate(report).await?;
    demo.test(report).await?;
    report.step("Switch the running VM over to west, and back");
    demo.switch(&["dr", "switchover", VM, "--to", "west"], WEST, report).await?;
    demo.switch(&["dr", "switchover", VM, "--to", "east"], EAST, report).await?;
    demo.disaster(report).await?;
    let Demo { sites, watch, wan } = demo;
    watch.check()?;
    report.check("the guest found no corruption and never ran at both sites at once", true)?;
    drop((watch, wan));
    if keep {
        report.step("Connect the sites directly, without the slow link");
        for (site, other) in [(&sites[EAST], &sites[WEST]), (&sites[WEST], &sites[EAST])] {
            let address = other.nodes()[0].join_port().to_string();
            site.bell().text(&["site", "set", other.name(), "--address", &address]).await?;
        }
        sites::caught_up(&sites[WEST], VM, TIMEOUT).await?;
        report.check("replication continues", true)?;
    }
    Ok(sites)
}

struct Demo {
    watch: Watch,
    wan: Wan,
    sites: [Cluster; 2],
}

impl Demo {
    async fn create(report: &mut Report, options: Options) -> Result<Self> {
        report.step(
            "Start the clusters east and west, and pair them over 100 Mbit/s with 50 ms round trip",
        );
        let Options { nodes, timing, .. } = Options::patient(1);
        let site = Options { nodes, timing, ..options };
        let start = |name| Cluster::start(Options { name, ..site.clone() });
        let (east, west) = tokio::try_join!(start("east"), start("west"))?;
        let wan = sites::pair([&east, &west], Shape::DISTANT).await?;
        report.check("each has its own controller, certificate authority and storage", true)?;

        report.step("Create a VM at east");
        let guest = east.guest(VM)?.cmdline(CMDLINE);
        backup::add_data(guest.disk.as_deref().context("the guest has no disk")?)?;
        let vm = east.admin().create_vm(&guest.spec(), true).await?.vm;
        let watch = sites::watch([&east, &west], &vm.context("the reply has no VM")?.id);
        watch.verifies_again(TIMEOUT).await?;
        report.check(
            "the guest verifies its memory, and flushes 50 journal records a second",
            true,
        )?;
        Ok(Self { watch, wan, sites: [east, west] })
    }

    async fn replicate(&self, report: &mut Report) -> Result<()> {
        report.step("Replicate the VM to west with an RPO of 5 s");
        let ([east, west], started) = (&self.sites, Instant::now());
        let enable = ["replication", "enable", VM, "--to", "west", "--rpo", "5s", "--wait"];
        east.bell().text(&enable).await?;
        let (seconds, kib) = (started.elapsed().as_secs_f64(), self.wan.bytes() >> 10);
        report.row("first copy", format!("{seconds:.1} s, {kib} KiB on the link for 32 MiB"));
        sites::caught_up(west, VM, TIMEOUT).await?;
        report.check("west receives new recovery points", true)
    }

    async fn test(&self, report: &mut Report) -> Result<()> {
        report.step("Test a failover: start an isolated copy at west while replication continues");
        let (west, acknowledged) = (&self.sites[WEST], self.watch.acknowledged());
        sites::caught_up(west, VM, TIMEOUT).await?;
        west.bell().text(&["dr", "test", VM, "--keep", "1h"]).await?;
        let list = |channel: Channel| async move {
            let request = v1::ListRecoveryTestsRequest {};
            RecoveryPlansClient::new(channel).list_recovery_tests(request).await
        };
        let test = west.admin().ask_over(list).await?.tests.pop().context("no test is listed")?;
        let copy = west.admin().vm(test.vms.first().context("the test has no VM")?).await?;
        let watch = Watch::start(west.runtime_dirs(), &copy.id);
        let last = sites::recovered(&watch, 0, TIMEOUT).await?;
        let claim = format!("the copy boots, and finds {last} intact journal records");
        report.promise(&claim, last >= acknowledged)?;
        sites::caught_up(west, VM, TIMEOUT).await?;
        report.check("the VM keeps running at east", self.runs_only_at(EAST).await)?;
        west.bell().text(&["dr", "end-test", &test.name]).await?;
        let is_gone = async || Ok(west.admin().vm(&copy.id).await.err().map(drop));
        wait_for("the copy to be removed", TIMEOUT, is_gone).await?;
        report.check("the copy is removed", true)
    }

    /// Runs a switchover command at the site that the VM leaves.
    async fn switch(&self, command: &[&str], to: usize, report: &mut Report) -> Result<()> {
        let (from, name) = (&self.sites[1 - to], self.sites[to].name());
        let (mark, boots) = (self.watch.mark(), self.watch.record().boots());
        self.watch.ticks_on(TIMEOUT).await?;
        from.bell().text(command).await?;
        self.watch.verifies_again(TIMEOUT).await?;
        self.watch.check()?;
        let is_warm = self.watch.record().boots() == boots && self.runs_only_at(to).await;
        report
            .check(&format!("the VM runs at {name} with its memory, without a reboot"), is_warm)?;
        let gap = self.watch.record().gap_at_move(mark).context("the guest did not move")?;
        let downtime_ms = gap.outside.as_secs_f64() * 1e3;
        let what = format!("{} to {name}", command[1]);
        report.row(&what, format!("{downtime_ms:.0} ms between two guest ticks"));
        report.switchover_downtime_ms.get_or_insert(downtime_ms);
        sites::caught_up(from, VM, TIMEOUT).await?;
        report.check(&format!("replication has reversed: {} is the replica", from.name()), true)
    }

    async fn disaster(&mut self, report: &mut Report) -> Result<()> {
        report.step("Lose east with its storage, and fail over to west");
        self.watch.verifies_again(TIMEOUT).await?;
        let storage = self.sites[EAST].storage().to_owned();
        let unreachable = storage.with_extension("lost");
        self.sites[EAST].power_off();
        fs::rename(&storage, &unreachable).context("take the storage away")?;
        self.fail_over(report).await?;

        report.step("Bring east back, and fail back");
        let sent = self.wan.bytes();
        fs::rename(&unreachable, &storage).context("bring the storage back")?;
        self.sites[EAST].power_on().await?;
        sites::caught_up(&self.sites[EAST], VM, TIMEOUT).await?;
        report.promise("east does not start its outdated copy", self.runs_only_at(WEST).await)?;
        let kib = (self.wan.bytes() - sent) >> 10;
        report.row("resynchronisation", format!("{kib} KiB on the link"));
        let points = sites::points(&self.sites[EAST], VM).await?;
        let is_kept = points.iter().any(|point| point.kind == "unreplicated");
        report.promise("east keeps its unreplicated writes as a recovery point", is_kept)?;
        self.switch(&["dr", "failback", VM], EAST, report).await
    }

    async fn fail_over(&self, report: &mut Report) -> Result<()> {
        let (mark, started) = (self.watch.mark(), Instant::now());
        self.sites[WEST].bell().text(&["dr", "failover", VM, "--yes"]).await?;
        let last = sites::recovered(&self.watch, mark, TIMEOUT).await?;
        let seconds = started.elapsed().as_secs_f64();
        report
            .check("the VM boots at west with an intact journal", self.runs_only_at(WEST).await)?;
        report.row("failover", format!("{seconds:.2} s from the command to the guest's boot"));
        let lost = sites::lost_time(&self.watch, mark, last).context("the journal is empty")?;
        let lost_s = lost.as_secs_f64();
        report.row("lost", format!("the last {lost_s:.2} s of the guest's journal"));
        (report.failover_s, report.lost_s) = (Some(seconds), Some(lost_s));
        report.check("the loss is within the RPO", lost <= RPO)
    }

    async fn runs_only_at(&self, site: usize) -> bool {
        let id = self.watch.vm_id();
        self.sites[site].running_instances(id).await.len() == 1
            && self.sites[1 - site].running_instances(id).await.is_empty()
    }
}
