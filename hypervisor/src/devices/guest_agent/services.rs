//! The state of the services that rely on a VM's guest agent. It is shared by the VMM's API, the background requests to
//! the guest agent (the *poller*), and the heartbeat check.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::client::{AgentInfo, GuestAgent};
use super::facts::Facts;
use super::freeze::Freeze;
use super::heartbeat::{Health, Heartbeat, Sample};
use super::monitor::Application;
use super::pipe::Pipe;
use super::poller::Poller;
use super::values::{self, InvalidValue, Values};
use super::wire::AgentError;

/// The interval of the heartbeat check. Each check counts at most this much silence, so a stall of the host is not
/// blamed on the guest.
const STEP: Duration = Duration::from_secs(1);
/// When a guest resumes from a state file that is older than this, its clock is set.
const RESTORE_GAP_MAX: Duration = Duration::from_secs(1);
/// The guest's clock is set after a pause longer than this. The clock keeps running during a pause, but the guest's
/// time daemon cannot correct its drift.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How many times `guest-set-time` is sent to an agent that does not reply to it.
const CLOCK_ATTEMPTS: u8 = 3;

/// The interface to the VM that the services need.
pub trait Vm: Sync {
    /// For how long the guest has been running without a pause or throttling; `None` while it is paused.
    fn running_for(&self) -> Option<Duration>;
    /// Terminates the VM as failed, unless it has just been paused. Returns whether it did.
    fn end(&self) -> bool;
    /// The host's time, in nanoseconds since 1970.
    fn wall_ns(&self) -> u64;
}

/// The cluster's settings for the services that use the guest agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub values: Values,
    /// Terminate the VM once the guest agent has been silent for this long. A value below 15 s counts as 15 s.
    pub restart_after: Option<Duration>,
}

/// The guest's current status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub health: Health,
    pub facts: Facts,
    /// The guest may still be frozen after a backup, and its agent does not thaw it.
    pub is_thaw_overdue: bool,
}

#[derive(Default)]
pub(crate) struct State {
    /// The host's key-value pairs, as the text to write to their file in the guest. `None` until this VMM has received
    /// its settings, so that the new VMM after a migration does not empty that file.
    pub host_file: Option<String>,
    /// The remaining attempts to set the guest's clock; 0 if it need not be set.
    pub clock_attempts: u8,
    pub facts: Facts,
    pub freeze: Freeze,
    restart_after: Option<Duration>,
    pub heartbeat: Heartbeat,
    pub application: Application,
}

/// The integration services of one VM.
pub struct GuestServices {
    pub(crate) pipe: Arc<Pipe>,
    pub(crate) agent: GuestAgent,
    /// Wakes the task that thaws the guest.
    pub(crate) thaw_wanted: Notify,
    pub(crate) monitor_changed: Notify,
    /// Held while the guest is being thawed or frozen.
    pub(crate) thawing: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

impl GuestServices {
    pub fn new(pipe: Arc<Pipe>) -> Self {
        let agent = GuestAgent::new(Arc::clone(&pipe));
        Self {
            agent,
            pipe,
            thaw_wanted: Notify::new(),
            monitor_changed: Notify::new(),
            thawing: Default::default(),
            state: Mutex::default(),
        }
    }

    /// Whether a process in the guest has the port open.
    pub fn has_agent(&self) -> bool {
        self.pipe.is_open()
    }

    /// Stores the settings; the poller passes them on to the guest.
    pub fn configure(&self, settings: &Settings) -> Result<(), InvalidValue> {
        let host_file = values::format(&settings.values)?;
        let mut state = self.state();
        state.host_file = Some(host_file);
        state.restart_after = settings.restart_after;
        Ok(())
    }

    /// Returns the guest's status, without waiting for the guest.
    pub fn report(&self) -> Report {
        let mut state = self.state();
        state.heartbeat.observe(self.sample(), Duration::ZERO);
        let is_thaw_overdue = state.freeze.is_overdue();
        Report { health: state.heartbeat.health(), facts: state.facts.clone(), is_thaw_overdue }
    }

    /// The guest is about to resume from a state that was saved `gap` ago.
    pub fn restored(&self, gap: Duration) {
        let mut state = self.state();
        if self.has_agent() {
            state.heartbeat.arm(self.sample());
        }
        state.freeze = Freeze::Unknown;
        self.thaw_wanted.notify_one();
        if gap > RESTORE_GAP_MAX {
            state.clock_attempts = CLOCK_ATTEMPTS;
        }
    }

    /// Notes that the guest is being asked to shut down, by any means. Its silence then does not count as a failure.
    pub fn expect_shutdown(&self) {
        self.state().heartbeat.expect_shutdown();
    }

    /// Asks the agent to shut the guest down.
    pub async fn shut_down(&self) -> Result<(), AgentError> {
        self.expect_shutdown();
        self.agent.shut_down("powerdown").await
    }

    pub async fn agent_info(&self) -> Result<AgentInfo, AgentError> {
        self.agent.info().await
    }

    /// Polls the guest agent and watches its heartbeat and the application. Returns only after it has ended the VM.
    /// While no process in the guest has the guest agent's port open, this sleeps without periodic wake-ups.
    pub async fn run(&self, vm: &impl Vm) {
        tokio::select! {
            () = Poller::new(self, vm).run() => {}
            () = self.watch(vm) => {}
            () = self.keep_thawed(vm) => {}
            () = self.watch_application(vm) => {}
        }
    }

    async fn watch(&self, vm: &impl Vm) {
        let mut last_ran = Instant::now();
        loop {
            if !self.has_agent() {
                self.pipe.opened().await;
                last_ran = Instant::now();
            }
            sleep(STEP).await;
            let Some(running_for) = vm.running_for() else { continue };
            if std::mem::replace(&mut last_ran, Instant::now()).elapsed() > PAUSE_MAX {
                self.state().clock_attempts = CLOCK_ATTEMPTS;
            }
            if let Some(silence) = self.count(running_for.min(STEP))
                && vm.end()
            {
                let silent_s = silence.as_secs();
                tracing::warn!(silent_s, "guest agent heartbeat expired; ending the VM");
                return;
            }
        }
    }

    /// Tells the heartbeat monitor that the guest has run for another `ran`. Returns how long the guest agent has been
    /// silent, if that is long enough to terminate the VM.
    fn count(&self, ran: Duration) -> Option<Duration> {
        let mut state = self.state();
        // Count no silence while we keep the guest's file systems frozen, because the guest agent may be unable to run.
        let ran = if state.freeze == Freeze::InUse { Duration::ZERO } else { ran };
        state.heartbeat.observe(self.sample(), ran);
        state.heartbeat.expired(state.restart_after)
    }

    fn sample(&self) -> Sample {
        let (is_open, openings) = (self.pipe.is_open(), self.pipe.openings());
        Sample {
            is_open,
            openings,
            answers: self.agent.answers(),
            runs_hooks: self.agent.runs_hooks(),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
