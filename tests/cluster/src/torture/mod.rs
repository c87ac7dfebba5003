//! Migrates a VM (through the storage and over the network) and saves it, repeatedly for a given time, injecting faults
//! at random moments of each step.
//!
//! ```text
//!   start a migration or a save ── into one step ───> fault ── a random delay ──> heal
//!        └── the task succeeds or fails ── check ── a retry succeeds ──────────────┘── nothing is left
//! ```
//!
//! Each round injects one fault into one step of the task, and ends by checking that a new migration succeeds and
//! leaves no state file.
//!
//! The seed determines the faults and their timing, but not how the processes react. After each round exactly one VMM
//! runs the guest, its memory is intact, its journal has lost nothing, and it has not rebooted unless the VMM that held
//! its memory was killed.

mod fault;
mod faulty;
mod plan;
mod rng;
pub mod standby;

use std::convert::identity;
use std::num::NonZero;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

pub use fault::Fault;
use fault::InjectedFault;
use faulty::FaultyDir;
use plan::{Plan, Round, Verb};
pub use rng::Rng;

use crate::journal::Journal;
use crate::lines::Line;
use crate::migration::{Move, nothing_left, runs_once, verifies_all};
use crate::storage::Storage;
use crate::{Cluster, Guest, Options, StorageKind, Watch};

const VM: &str = "tortured";
const MEMORY_MIB: u64 = 32;
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// The timeout for the deletion of a state file, which happens once its last page is loaded.
const REMOVED: Duration = Duration::from_secs(10);
/// The storage's size: enough for two copies of the guest's memory, and for the pages that a pre-copy writes again.
const STORAGE_MIB: u64 = 768;

/// A cluster with one busy VM.
struct Torture {
    /// The FUSE directory for state files, or `None` if it cannot be mounted. Dropping it ends any injected I/O stall.
    /// It is dropped first, so that nothing stalls while the cluster shuts down.
    files: Option<FaultyDir>,
    cluster: Cluster,
    guest: Guest,
    watch: Watch,
}

impl Torture {
    async fn start() -> Result<Self> {
        let storage = if Storage::can_mount() {
            StorageKind::Tmpfs { mib: STORAGE_MIB }
        } else {
            StorageKind::Directory
        };
        let options = Options { storage, failpoints: true, ..Options::default() };
        let cluster = Cluster::start(options).await?;
        let files = if FaultyDir::can_mount() {
            Some(FaultyDir::put_before(&cluster.storage().join("state"))?)
        } else {
            None
        };
        // Slow enough for a fault to hit the pre-copy rounds, and fast enough for many runs.
        let limit = ["cluster", "set", "--pre-copy-mib-s", "256"];
        cluster.bell().text(&limit).await?;
        let (guest, watch) = start_guest(&cluster, identity).await?;
        Ok(Self { files, cluster, guest, watch })
    }

    /// Runs one round, and returns the outcome of its task.
    async fn round(&mut self, round: &Round) -> Result<String> {
        self.cluster.wait_whole().await?;
        self.cluster.admin().settled(VM, &["running"], STEP_TIMEOUT).await?;
        let boots = self.watch.record().boots();
        let (task, struck) = self.begin_and_strike(round).await?;
        tokio::time::sleep(round.lasts).await;
        struck.heal(&mut self.cluster, self.files.as_ref()).await?;
        let task = self.cluster.admin().task_ended(task, STEP_TIMEOUT).await?;
        self.comes_back().await?;
        let has_booted = self.watch.record().boots() != boots;
        ensure!(
            !has_booted || round.may_lose_memory(),
            "the guest rebooted: {:?} {:?}",
            task.error,
            task.log
        );
        self.new_attempt().await?;
        if has_booted {
            // Replace the VM: after repeated crashes it waits up to a minute for its restart, and a new one does not.
            self.cluster.remove(VM).await?;
            (self.guest, self.watch) = start_guest(&self.cluster, identity).await?;
        }
        Ok(format!("{} {}", task.outcome, task.error))
    }

    /// Starts the round's task and injects its fault. Returns the task's ID, and the fault to heal.
    async fn begin_and_strike(&mut self, round: &Round) -> Result<(u64, InjectedFault)> {
        let home = self.cluster.home_of(VM).await?;
        let to = self.cluster.other_than(&[home])?;
        let hold = self.cluster.failpoints()?.hold(round.step.point)?;
        let task = match round.step.verb {
            Verb::Save => self.cluster.admin().save(VM).await?,
            Verb::Migrate => self.cluster.admin().migrate(VM, &format!("node{to}")).await?,
            Verb::Direct => {
                self.cluster.admin().migrate_via(VM, &format!("node{to}"), "network").await?
            }
        };
        hold.wait_reached(STEP_TIMEOUT).await?;
        if let Some(after) = round.after {
            hold.release();
            tokio::time::sleep(after).await;
        }
        let at = Move { home, to, vm_id: self.watch.vm_id().to_owned() };
        Ok((task, round.fault.strike(&mut self.cluster, &at, self.files.as_ref()).await?))
    }

    /// Checks that, whatever the task's outcome, the VM runs exactly once or is saved and can be restored.
    async fn comes_back(&self) -> Result<()> {
        let admin = self.cluster.admin();
        let vm = admin.settled(VM, &["running", "saved"], STEP_TIMEOUT).await?;
        if vm.state == "saved" {
            let task = admin.restore(VM, "").await?;
            admin.task_done(task, STEP_TIMEOUT).await.context("restore what was saved")?;
        }
        self.watch.ticks_on(STEP_TIMEOUT).await?;
        self.is_well().await
    }

    async fn is_well(&self) -> Result<()> {
        runs_once(&self.cluster, &self.watch, STEP_TIMEOUT).await?;
        verifies_all(&self.cluster, &self.watch, STEP_TIMEOUT).await?;
        let disk = self.guest.disk.as_ref().context("the guest has a disk")?;
        let acknowledged = self.watch.acknowledged();
        Journal::scan(disk)?.check(acknowledged)
    }

    /// Checks that a migration succeeds and leaves no state file. A second migration may be needed: files that could
    /// not be removed during the storage fault are cleaned up only after the VM's next start.
    async fn new_attempt(&self) -> Result<()> {
        for attempt in 1..=2 {
            self.cluster.wait_whole().await?;
            self.cluster.admin().settled(VM, &["running"], STEP_TIMEOUT).await?;
            let to = self.cluster.other_than(&[self.cluster.home_of(VM).await?])?;
            self.cluster.migrate(VM, to).await.context("retry the migration")?;
            self.is_well().await.context("after the retry")?;
            match nothing_left(&self.cluster, REMOVED).await {
                Err(_) if attempt == 1 => {}
                outcome => return outcome,
            }
        }
        Ok(())
    }

    fn finish(self) -> Result<()> {
        drop(self.watch);
        self.cluster.finish()
    }
}

async fn start_guest(cluster: &Cluster, adapt: fn(Guest) -> Guest) -> Result<(Guest, Watch)> {
    let guest = cluster
        .guest(VM)?
        .memory_mib(MEMORY_MIB)
        .cmdline("tick_ms=10 mem_mib=12 dirty_mib_s=16 verify_mib_s=96 journal_ms=20 fill=100");
    let guest = adapt(guest);
    let watch = cluster.run(&guest).await?;
    let is_filled = |line: &Line| *line == Line::Filled;
    watch.await_line_since(0, "the guest to fill its memory", STEP_TIMEOUT, is_filled).await?;
    Ok((guest, watch))
}

/// The state that all clusters of one run share. Together the clusters try each fault at each step before any
/// combination is repeated.
struct Run {
    seed: u64,
    until: Instant,
    plan: Mutex<Plan>,
    has_failed: AtomicBool,
}

impl Run {
    /// The next round with its number, or `None` if the time is over or a round has failed.
    fn draw(&self) -> Option<(usize, Round)> {
        let goes_on = Instant::now() < self.until && !self.has_failed.load(Ordering::Relaxed);
        goes_on.then(|| self.plan.lock().draw())
    }

    /// Runs one cluster on its own runtime, because some faults block the thread that injects them.
    fn torture_one(&self) -> Result<()> {
        let runtime = tokio::runtime::Runtime::new().context("start a runtime");
        let outcome = runtime.and_then(|runtime| runtime.block_on(self.rounds()));
        outcome.inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))
    }

    async fn rounds(&self) -> Result<()> {
        let mut torture = Torture::start().await?;
        while let Some((number, round)) = self.draw() {
            let started = Instant::now();
            let outcome = torture.round(&round).await;
            let outcome = outcome
                .with_context(|| format!("round {number} of seed {}: {round}", self.seed))?;
            eprintln!("{number:4}  {round}: {outcome} ({:.1} s)", started.elapsed().as_secs_f64());
        }
        torture.finish()
    }
}

/// Runs rounds on `clusters` clusters in parallel until the time is over, and returns the number of rounds. Each round
/// prints a line on standard error, and a failure includes what is needed to reproduce it.
pub fn run(seed: u64, time: Duration, clusters: NonZero<usize>) -> Result<usize> {
    eprintln!("seed {seed}");
    if !FaultyDir::can_mount() {
        eprintln!("skipping I/O errors and stalls of state files: they need root and /dev/fuse");
    }
    let begun = Instant::now();
    let plan = Mutex::new(Plan::new(seed, &Fault::menu(FaultyDir::can_mount())));
    let run = Run { seed, until: begun + time, plan, has_failed: AtomicBool::new(false) };
    thread::scope(|scope| {
        let all: Vec<_> = (0..clusters.get()).map(|_| scope.spawn(|| run.torture_one())).collect();
        all.into_iter().try_for_each(|one| one.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })?;
    let plan = run.plan.into_inner();
    let (rounds, per_pass) = (plan.drawn(), plan.rounds_per_pass());
    eprintln!(
        "{rounds} rounds passed in {:.0} s. Complete passes, of each fault at each step: {}; \
         one pass takes {per_pass} rounds",
        begun.elapsed().as_secs_f64(),
        rounds / per_pass,
    );
    Ok(rounds)
}
