//! Follows one VM through all its incarnations: what its guest printed, and when each VMM ran.
//!
//! ```text
//! agents' runtime directories ──a new `vms/<vm>.<epoch>`──> one follower per incarnation
//!     console: lines with the host's time of arrival   ┐
//!     status:  when its vCPUs were seen running        ├─> Record ──> queries, `check`
//! ```
//!
//! It queries the VMMs directly, because it checks the agents and controllers and so must not rely on their reports.

mod follow;
mod record;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinHandle;

use crate::lines::Line;
use crate::wait::wait_for;
pub use record::{Gap, GuestLine, NODES_PER_SITE, Pause, Record, Tick};

type Shared = Arc<Mutex<Record>>;

/// All observations of one VM. Dropping it stops the watch.
#[derive(Debug)]
pub struct Watch {
    vm_id: String,
    record: Shared,
    task: JoinHandle<()>,
}

impl Watch {
    pub fn start(runtime_dirs: Vec<(usize, PathBuf)>, vm_id: &str) -> Self {
        let record = Shared::default();
        let task = tokio::spawn(follow::follow(runtime_dirs, vm_id.to_owned(), record.clone()));
        Self { vm_id: vm_id.to_owned(), record, task }
    }

    pub fn vm_id(&self) -> &str {
        &self.vm_id
    }

    /// Locks the record. Hold the guard only briefly.
    pub fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }

    /// The number of guest output lines recorded so far. Pass it to a query as `mark`, to consider only later lines.
    pub fn mark(&self) -> usize {
        self.record().lines.len()
    }

    /// Waits for a matching line of guest output, ignoring the first `mark` lines. A line that has already arrived
    /// counts too.
    pub async fn await_line_since(
        &self,
        mark: usize,
        what: &str,
        timeout: Duration,
        wanted: impl Fn(&Line) -> bool,
    ) -> Result<GuestLine> {
        let seen = wait_for(what, timeout, async || {
            let record = self.record();
            Ok(record.lines[mark..].iter().find(|entry| wanted(&entry.line)).cloned())
        });
        seen.await.with_context(|| format!("the last lines: {}", self.record().tail(5)))
    }

    /// Waits until the guest has printed one more tick.
    pub async fn ticks_on(&self, timeout: Duration) -> Result<GuestLine> {
        let is_tick = |line: &Line| matches!(line, Line::Tick { .. });
        self.await_line_since(self.mark(), "the guest's next tick", timeout, is_tick).await
    }

    /// Waits until the guest has verified all its memory once more, from beginning to end.
    pub async fn verifies_again(&self, timeout: Duration) -> Result<()> {
        let mark = self.mark();
        wait_for("the guest to verify its memory", timeout, async || {
            let record = self.record();
            let is_pass = |entry: &&GuestLine| matches!(entry.line, Line::Pattern { .. });
            // Wait for two reports, because the first may be for a pass that began before this call.
            Ok((record.lines[mark..].iter().filter(is_pass).count() >= 2).then_some(()))
        })
        .await
        .with_context(|| format!("the last lines: {}", self.record().tail(5)))
    }

    /// The newest journal record that the guest has reported as durable.
    pub fn acknowledged(&self) -> u64 {
        self.record().acknowledged()
    }

    /// Fails if the guest found anything wrong, or if the VM ever ran twice.
    pub fn check(&self) -> Result<()> {
        self.record().check()
    }

    /// Tells the checks that the current VMMs may run at the same time as VMMs of another site. A forced failover
    /// permits that.
    pub fn expect_forced_failover(&self) {
        self.record().expect_forced_failover();
    }

    /// The longest gap between two of the guest's ticks, measured by both the guest's clock and the host's. Only output
    /// after `mark`, a result of [`Self::mark`], counts.
    pub fn largest_gap(&self, mark: usize) -> Option<Gap> {
        self.record().largest_gap(mark)
    }

    /// Waits for the first `tick` line of the guest that arrives after `time`. Skips the first `mark` lines of its
    /// output.
    pub async fn tick_after(
        &self,
        time: Instant,
        mark: usize,
        timeout: Duration,
    ) -> Result<GuestLine> {
        wait_for("the guest's next tick", timeout, async || {
            let record = self.record();
            let is_it =
                |entry: &&GuestLine| entry.at > time && matches!(entry.line, Line::Tick { .. });
            Ok(record.lines[mark..].iter().find(is_it).cloned())
        })
        .await
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
        // Print any safety violation, even if the test passed. `cargo xtask test` looks for this line, and fails the
        // run even if a retry of the test passes.
        if let Err(error) = self.check() {
            eprintln!("broken promise: VM {}: {error:#}", self.vm_id);
        }
    }
}
