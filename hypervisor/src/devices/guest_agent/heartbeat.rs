//! Decides whether a guest has stopped answering. No I/O and no clock.
//!
//! ```text
//!        an answer, or restored with the port open       silent for 10 s, or the port is closed
//! none ---------------------------------------------> ok --------------------------------------> lost
//!                                                      ^------------------ an answer -------------+
//! ```
//!
//! Silence counts only while the guest runs and the port is open. A guest whose kernel has closed the port is not hung:
//! its agent was stopped, or it is shutting down. Silence also does not count while the agent works on a freeze or thaw
//! that we requested. This state is not saved with the VM.

use std::time::Duration;

/// The silence after which the heartbeat counts as lost. It spans more than three pings.
const LOST_AFTER: Duration = Duration::from_secs(10);
/// The minimum time for which a guest must be silent before its VM is terminated. With less, one lost ping would
/// terminate a healthy guest.
const RESTART_AFTER_MIN: Duration = Duration::from_secs(15);
/// A guest that still answers this long after a shutdown request has ignored it.
const SHUTDOWN_IGNORED_AFTER: Duration = Duration::from_secs(600);
/// A guest that has not finished a freeze or a thaw after this long is considered hung.
const HOOKS_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// No agent has answered.
    None,
    Ok,
    /// The agent answered before, and no longer does.
    Lost,
}

impl Health {
    /// The state's name in the API.
    pub fn word(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Ok => "ok",
            Self::Lost => "lost",
        }
    }
}

/// The connection's counters at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    pub is_open: bool,
    pub openings: u64,
    pub answers: u64,
    pub runs_hooks: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Heartbeat {
    is_armed: bool,
    last: Sample,
    silence: Duration,
    /// The guest's running time since the pending freeze or thaw was sent.
    in_hooks: Duration,
    /// The guest's running time since it was asked to shut down.
    shutting_down: Option<Duration>,
}

impl Heartbeat {
    /// Starts monitoring a guest that was resumed from a state file with the guest agent's port open.
    pub fn arm(&mut self, now: Sample) {
        self.is_armed = true;
        self.last = now;
    }

    pub fn expect_shutdown(&mut self) {
        self.shutting_down = Some(Duration::ZERO);
    }

    pub fn is_shutting_down(&self) -> bool {
        self.shutting_down.is_some()
    }

    /// Records a new sample. `ran` is how long the guest has run since the last one.
    pub fn observe(&mut self, now: Sample, ran: Duration) {
        let has_answered = now.answers != self.last.answers;
        self.is_armed |= has_answered;
        let is_same_agent = now.is_open && now.openings == self.last.openings;
        let is_same_request = now.runs_hooks && !has_answered;
        self.in_hooks = if is_same_request { self.in_hooks + ran } else { Duration::ZERO };
        let is_excused = now.runs_hooks && self.in_hooks < HOOKS_MAX;
        let is_silent = self.is_armed && is_same_agent && !has_answered && !is_excused;
        self.silence = if is_silent { self.silence + ran } else { Duration::ZERO };
        let shutting_down = self.shutting_down.map(|since| since + ran);
        self.shutting_down =
            shutting_down.filter(|since| !has_answered || *since < SHUTDOWN_IGNORED_AFTER);
        self.last = now;
    }

    pub fn health(&self) -> Health {
        match self.is_armed {
            false => Health::None,
            true if self.last.is_open && self.silence < LOST_AFTER => Health::Ok,
            true => Health::Lost,
        }
    }

    /// How long the guest has run without an answer from its guest agent, if that is long enough to terminate the VM.
    pub fn expired(&self, restart_after: Option<Duration>) -> Option<Duration> {
        let limit = restart_after?.max(RESTART_AFTER_MIN);
        (self.shutting_down.is_none() && self.silence >= limit).then_some(self.silence)
    }
}
