//! Measures switchovers and failovers.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::SOON;
use bellwether_cluster_tests::dr::{EAST, WEST};
use bellwether_cluster_tests::report::{Goal, Report};
use bellwether_cluster_tests::wait_for;
use serde_json::json;

use crate::start_pair;

const BUSY: &str = "agent=1 tick_ms=5 mem_mib=512 dirty_mib_s=2 verify_mib_s=128 journal_ms=100";
const IDLE: &str = "tick_ms=1000 mem_mib=1 dirty_mib_s=0 verify_mib_s=0 journal_ms=1000";
const PLAN_VMS: usize = 20;

/// Switches a VM over three times, and reports the longest downtime by the guest's clock. The guest has 1 GiB of
/// memory, and uses half of it.
pub async fn switchover(report: &mut Report) -> Result<()> {
    let pair = start_pair(1).await?;
    let vm = pair.run(&pair.guest("large", 0)?.memory_mib(1024).cmdline(BUSY)).await?;
    vm.watch.verifies_again(SOON).await?;
    pair.sites[EAST].bell("replication enable large --to west --wait").await?;
    let (mut guest_ms, mut host_ms, mut total_s) = (Vec::new(), Vec::new(), Vec::new());
    for to in [WEST, EAST, WEST] {
        pair.caught_up(to, "large").await?;
        let (mark, started) = (vm.watch.mark(), Instant::now());
        pair.sites[1 - to].bell("dr switchover large").await?;
        total_s.push(started.elapsed().as_secs_f64());
        pair.runs_at(to, &vm).await?;
        let gap = vm.watch.record().gap_at_move(mark).context("the guest did not move")?;
        guest_ms.push(gap.inside.as_secs_f64() * 1e3);
        host_ms.push(gap.outside.as_secs_f64() * 1e3);
    }
    ensure!(vm.watch.record().boots() == 1, "the guest has rebooted");
    let longest = guest_ms.iter().copied().fold(0.0, f64::max);
    let details = json!({ "guest_ms": guest_ms, "host_ms": host_ms, "total_s": total_s });
    report.add("switchover_downtime_ms", longest, Goal::AtMost(500.0), details);
    drop(vm);
    pair.finish()
}

/// Measures the failover of a recovery plan, from the start of the command until every VMM at the recovery site runs.
pub async fn plan(report: &mut Report) -> Result<()> {
    let mut pair = start_pair(1).await?;
    let names: Vec<String> = (1..=PLAN_VMS).map(|number| format!("vm-{number}")).collect();
    let mut ids = Vec::new();
    for name in &names {
        let spec = pair.guest(name, 0)?.cmdline(IDLE).spec();
        let vm = pair.cluster(EAST).admin().create_vm(&spec, true).await?.vm;
        ids.push(vm.context("the reply has no VM")?.id);
        pair.cluster(EAST).admin().settled(name, &["running"], SOON).await?;
        pair.sites[EAST].bell(&format!("replication enable {name} --to west --wait")).await?;
    }
    let plan = format!("name = \"all\"\n[[tier]]\nname = \"all\"\nvms = {names:?}\n");
    pair.apply_plan(WEST, &plan).await?;
    pair.sites[EAST].cluster.power_off();

    let started = Instant::now();
    let all_run = async {
        for id in &ids {
            let runs = async || Ok(pair.cluster(WEST).running_instances(id).await.pop());
            wait_for("the VM to run at west", SOON, runs).await?;
        }
        anyhow::Ok(started.elapsed().as_secs_f64())
    };
    let command = pair.sites[WEST].bell("dr plan run all --failover --yes");
    let (_, seconds) = tokio::try_join!(command, all_run)?;
    let details = json!({ "vms": PLAN_VMS, "command_s": started.elapsed().as_secs_f64() });
    report.add("plan_failover_s", seconds, Goal::AtMost(5.0), details);
    pair.finish()
}
