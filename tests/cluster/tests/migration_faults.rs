//! `kill -9` of every process at every step of a migration.
//!
//! One cluster, one VM, and a case for each failpoint and victim: the leader is held at the failpoint, the victim
//! is killed, the leader is released, and the victim is restarted as a service manager would do. Then the VM must
//! run exactly once or be saved, must never have run twice, must have lost no record, and another migration must
//! work.
// This output goes to the log of a failed run.
#![allow(clippy::print_stderr)]

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bellwether_cluster_tests::failpoints::Hold;
use bellwether_cluster_tests::journal::Journal;
use bellwether_cluster_tests::migration::{Move, Victim, runs_once};
use bellwether_cluster_tests::{Cases, Cluster, Guest, Options, Watch};

const SOON: Duration = Duration::from_secs(40);
const VM: &str = "web";

/// Every step of a migration, before its command is sent and after its result is known.
const POINTS: [&str; 10] = [
    "task.migrate.prepare.before",
    "task.migrate.prepare.after",
    "task.migrate.pre-copy.before",
    "task.migrate.pre-copy.after",
    "task.migrate.seal.before",
    "task.migrate.seal.after",
    "task.migrate.load.before",
    "task.migrate.load.after",
    "task.migrate.activate.before",
    "task.migrate.activate.after",
];

#[tokio::test]
async fn migration_is_safe_if_the_source_agent_is_killed_at_any_step() -> Result<()> {
    at_every_point(Victim::SourceAgent).await
}

#[tokio::test]
async fn migration_is_safe_if_the_destination_agent_is_killed_at_any_step() -> Result<()> {
    at_every_point(Victim::DestinationAgent).await
}

#[tokio::test]
async fn migration_is_safe_if_the_source_vmm_is_killed_at_any_step() -> Result<()> {
    at_every_point(Victim::SourceVmm).await
}

#[tokio::test]
async fn migration_is_safe_if_the_destination_vmm_is_killed_at_any_step() -> Result<()> {
    at_every_point(Victim::DestinationVmm).await
}

#[tokio::test]
async fn migration_is_safe_if_the_leader_is_killed_at_any_step() -> Result<()> {
    at_every_point(Victim::Leader).await
}

async fn at_every_point(victim: Victim) -> Result<()> {
    let mut matrix = Matrix::start().await?;
    let mut cases = Cases::new();
    for point in POINTS.into_iter().filter(|point| differs(point, victim)) {
        let started = Instant::now();
        let result = matrix.cell(point, victim).await.map(drop);
        cases.note(&format!("{victim:?} at {point}"), started, result);
    }
    cases.finish()?;
    matrix.cluster.finish()
}

/// A migration over the network has no state file. The guest must still keep its memory, unless the only VMM that holds
/// that memory is killed.
#[tokio::test]
async fn network_migration_is_safe_if_any_process_is_killed() -> Result<()> {
    use Victim::{DestinationAgent, DestinationVmm, Leader, SourceAgent, SourceVmm};
    let mut matrix = Matrix::start().await?;
    matrix.cluster.bell().text(&["cluster", "set", "--migrate-via", "network"]).await?;
    let mut cases = Cases::new();
    for (point, victim, keeps_memory) in [
        ("task.migrate.pre-copy.after", Leader, true),
        ("task.migrate.seal.before", DestinationVmm, true),
        ("task.migrate.seal.after", Leader, true),
        ("task.migrate.seal.after", SourceAgent, true),
        ("task.migrate.seal.after", DestinationAgent, true),
        ("task.migrate.seal.after", DestinationVmm, true),
        ("task.migrate.activate.before", Leader, true),
        ("task.migrate.activate.before", SourceVmm, true),
        ("task.migrate.activate.after", Leader, true),
        ("task.migrate.activate.before", DestinationVmm, false),
    ] {
        let started = Instant::now();
        let result = matrix.cell(point, victim).await.and_then(|has_booted| {
            ensure!(has_booted != keeps_memory, "the guest has booted: {has_booted}");
            Ok(())
        });
        cases.note(&format!("{victim:?} at {point}"), started, result);
    }
    cases.finish()?;
    matrix.cluster.finish()
}

/// Whether killing `victim` at the failpoint `point` tests anything new. Between one step's `.after` failpoint and the
/// next step's `.before`, only the leader acts, by committing. For any other victim those two failpoints are
/// equivalent, so only `.before` is tested.
fn differs(point: &str, victim: Victim) -> bool {
    victim == Victim::Leader || point.ends_with(".before") || Some(&point) == POINTS.last()
}

/// Uses failpoints inside the steps of the saga. At each, an agent has done work that the leader does not know of yet.
/// An agent or the leader is then killed.
#[tokio::test]
async fn migration_is_safe_if_an_agent_or_the_leader_is_killed_before_a_commands_reply()
-> Result<()> {
    let mut matrix = Matrix::start().await?;
    let mut cases = Cases::new();
    for point in [
        "agent.pre-copy.after",
        "agent.seal.after",
        "agent.load-state.after",
        "agent.activate.after",
    ] {
        for victim in [Victim::Leader, Victim::SourceAgent, Victim::DestinationAgent] {
            let started = Instant::now();
            let result = matrix.cell(point, victim).await.map(drop);
            cases.note(&format!("{victim:?} at {point}"), started, result);
        }
    }
    cases.finish()?;
    matrix.cluster.finish()
}

/// The destination is lost after the source has released the VM, and the leader cannot tell whether its command to run
/// the guest arrived. Only the claim shows that the guest has not run since it was sealed.
#[tokio::test]
async fn a_guest_keeps_its_memory_when_its_destination_is_lost_before_it_runs() -> Result<()> {
    let mut cluster = Cluster::start(Options { failpoints: true, ..Options::default() }).await?;
    let watch = cluster.run(&cluster.guest(VM)?).await?;
    let to = cluster.other_than(&[cluster.home_of(VM).await?])?;
    let hold = cluster.failpoints()?.hold("agent.activate.before")?;
    let task = cluster.admin().migrate(VM, &format!("node{to}")).await?;
    hold.wait_reached(SOON).await?;
    cluster.node(to).kill_agent();
    hold.release();
    let task = cluster.admin().task_ended(task, SOON).await?;
    ensure!(task.error.contains("was lost"), "{:?}", task.log);
    cluster.admin().settled(VM, &["running"], SOON).await?;
    ensure!(cluster.home_of(VM).await? != to);
    cluster.ensure_running()?;
    cluster.wait_whole().await?;
    watch.verifies_again(SOON).await?;
    ensure!(watch.record().boots() == 1, "the guest booted again");
    watch.check()?;
    cluster.finish()
}

struct Matrix {
    cluster: Cluster,
    guest: Guest,
}

impl Matrix {
    async fn start() -> Result<Self> {
        let options = Options { failpoints: true, ..Options::default() };
        let cluster = Cluster::start(options).await?;
        let guest = cluster.guest(VM)?;
        drop(cluster.run(&guest).await?);
        Ok(Self { cluster, guest })
    }

    /// Runs one case: kills `victim` at the failpoint `point`. Returns whether the guest has rebooted.
    async fn cell(&mut self, point: &str, victim: Victim) -> Result<bool> {
        self.recover().await.context("before the cell")?;
        let vm_id = self.cluster.admin().vm(VM).await?.id;
        let watch = Watch::start(self.cluster.runtime_dirs(), &vm_id);
        watch.ticks_on(SOON).await.context("before the cell")?;
        let boots = watch.record().boots();

        let home = self.cluster.home_of(VM).await?;
        let to = self.cluster.other_than(&[home])?;
        let hold = self.cluster.failpoints()?.hold(point)?;
        let task = self.cluster.admin().migrate(VM, &format!("node{to}")).await?;
        self.held(&hold, task).await?;
        let killed = Move { home, to, vm_id }.kill(&mut self.cluster, victim).await?;
        hold.release();
        if !killed {
            eprintln!("        nobody to kill: {victim:?} at {point}");
        }
        self.cluster.ensure_running()?;

        let vm = self.cluster.admin().settled(VM, &["running", "saved"], SOON).await?;
        if vm.state == "saved" {
            self.cluster
                .bell()
                .text(&["vm", "restore", VM])
                .await
                .context("restore what was saved")?;
        }
        self.runs_once(&watch).await?;
        self.second_attempt(&watch).await.context("the second attempt")?;
        self.no_record_lost(&watch)?;
        Ok(watch.record().boots() != boots)
    }

    /// Waits until the failpoint is reached. If the task ends first, fails with its reason.
    async fn held(&self, hold: &Hold, task: u64) -> Result<()> {
        let held = async { hold.wait_reached(SOON).await.map(|_| ()) };
        let ended = async {
            let task = self.cluster.admin().task_ended(task, SOON).await?;
            bail!(
                "the task ended without being held: {} {} {:?}",
                task.outcome,
                task.error,
                task.log
            )
        };
        tokio::select! {
            held = held => held,
            ended = ended => ended,
        }
    }

    /// Cleans up, so that an earlier case's leftovers do not affect this one.
    async fn recover(&mut self) -> Result<()> {
        self.cluster.failpoints()?.clear()?;
        self.cluster.ensure_running()?;
        self.cluster.wait_whole().await?;
        let vm = self.cluster.admin().settled(VM, &["running", "saved", "stopped"], SOON).await?;
        match vm.state.as_str() {
            "saved" => self.cluster.bell().text(&["vm", "restore", VM]).await.map(|_| ()),
            "stopped" => self.cluster.bell().text(&["vm", "start", VM]).await.map(|_| ()),
            _ => Ok(()),
        }
    }

    async fn runs_once(&self, watch: &Watch) -> Result<()> {
        watch.ticks_on(SOON).await?;
        runs_once(&self.cluster, watch, SOON).await
    }

    async fn second_attempt(&self, watch: &Watch) -> Result<()> {
        self.cluster.wait_whole().await?;
        self.cluster.admin().settled(VM, &["running"], SOON).await?;
        let home = self.cluster.home_of(VM).await?;
        let to = self.cluster.other_than(&[home])?;
        self.cluster.migrate(VM, to).await?;
        ensure!(self.cluster.home_of(VM).await? == to, "it is not on node{to}");
        self.runs_once(watch).await
    }

    fn no_record_lost(&self, watch: &Watch) -> Result<()> {
        let disk = self.guest.disk.as_ref().context("the guest has a disk")?;
        let acknowledged = watch.acknowledged();
        let journal = Journal::scan(disk)?;
        journal.check(acknowledged)
    }
}
