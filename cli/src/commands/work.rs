//! Shows the progress of long work, in the cluster or on this machine.

mod follow;
mod interrupt;
mod local;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bellwether_member::CallFailure;
use bellwether_types::size::describe;

pub use self::follow::{
    Follower, OnInterrupt, Updates, cancel_task, follow, result_of, unfinished, updates,
};
pub use self::interrupt::{Interrupt, Signals};
pub use self::local::Local;
use crate::exit::{Exit, Failure, Subject, reason_of};
use crate::output::{Output, Progress, coarse};

/// Without a terminal, a line is printed each time a step advances by this many percent.
const LOGGED_PERCENT: u128 = 25;
/// A rate is the average over this many samples, which are at least [`SAMPLE_INTERVAL`] apart.
const SAMPLES_MAX: usize = 10;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The advice that is printed when `bell` cannot tell whether a disaster recovery command has succeeded.
pub const CHECK_RECOVERY: &str = "check with `bell replication status`, `bell site list`, `bell dr tests` or \
                                  `bell dr plan reports` before you retry";

/// Prefixes a step with its task's number, which `bell task cancel` takes.
fn of_task(task: Option<u64>, step: &str) -> String {
    match task {
        Some(id) if !step.is_empty() => format!("task {id} {step}"),
        _ => step.to_owned(),
    }
}

/// The failure of a streaming call that the controller had accepted.
pub fn stream_failure(what: &str, subject: &Subject, status: &tonic::Status) -> Failure {
    let failure = Failure::from_status(what, subject, status);
    // A controller that loses the leader resets the stream that it forwards, which gives the code INTERNAL.
    let is_lost = matches!(CallFailure::of(status), CallFailure::Lost(_));
    let is_unknown = is_lost || matches!(failure.exit, Exit::Unknown | Exit::Unreachable);
    match subject {
        Subject::Recovery if is_unknown => {
            Failure::outcome_unknown(what, &reason_of(status)).remedy(CHECK_RECOVERY)
        }
        _ if is_unknown => Failure::outcome_unknown(what, &reason_of(status)),
        Subject::Backup | Subject::Recovery => failure,
        _ if status.code() == tonic::Code::ResourceExhausted => {
            failure.remedy("`bell storage list` shows the free space of each storage")
        }
        _ => failure,
    }
}

/// Builds the failure for cancelled work. `exit` is the result of [`Interrupt::wait`], which tells a timeout from a
/// signal.
pub fn cancelled(what: &str, exit: Exit) -> Failure {
    let reason = if exit == Exit::Unknown { "timed out, which cancels it" } else { "cancelled" };
    Failure::new(exit, format!("cannot {what}: {reason}"))
}

/// One line of progress on standard error. Dropping it clears the line.
pub struct Meter {
    progress: Progress,
    is_terminal: bool,
    pace: Pace,
    /// The progress line that was shown last, without the rate and the time left.
    shown: String,
}

impl Meter {
    pub fn new(output: &Output) -> Self {
        Self {
            progress: Progress::new(output),
            is_terminal: output.stderr_is_terminal(),
            pace: Pace::default(),
            shown: String::new(),
        }
    }

    /// `total_bytes` is 0 if it is unknown.
    pub fn show(&mut self, step: &str, bytes: u64, total_bytes: u64) {
        if step.is_empty() {
            return;
        }
        let pace = self.pace.measure(Instant::now(), step, bytes, total_bytes);
        let line = line(step, bytes, total_bytes, self.is_terminal);
        if self.is_terminal || line != self.shown {
            self.progress.show_text(&format!("{line}{pace}"));
            self.shown = line;
        }
    }
}

/// The recent progress of one step.
#[derive(Default)]
struct Pace {
    step: String,
    samples: VecDeque<(Instant, u64)>,
}

impl Pace {
    /// The rate and the time left, as the end of a line; empty until they are known.
    fn measure(&mut self, now: Instant, step: &str, bytes: u64, total_bytes: u64) -> String {
        if step != self.step || self.samples.back().is_some_and(|(_, earlier)| bytes < *earlier) {
            *self = Self { step: step.to_owned(), samples: VecDeque::new() };
        }
        if self.samples.back().is_none_or(|(at, _)| now - *at >= SAMPLE_INTERVAL) {
            self.samples.push_back((now, bytes));
        }
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
        let (since, earlier) = self.samples[0];
        if bytes == 0 || now - since < SAMPLE_INTERVAL {
            return String::new();
        }
        let rate = ((bytes - earlier) as f64 / (now - since).as_secs_f64()) as u64;
        match total_bytes.saturating_sub(bytes) {
            left if left > 0 && rate > 0 => {
                let left = coarse(left.div_ceil(rate).saturating_mul(1000));
                format!(", {}/s, {left} left", describe(rate))
            }
            _ => format!(", {}/s", describe(rate)),
        }
    }
}

fn line(step: &str, bytes: u64, total_bytes: u64, is_terminal: bool) -> String {
    let percent = (u128::from(bytes.min(total_bytes)) * 100).checked_div(total_bytes.into());
    match percent {
        Some(percent) if is_terminal => format!("{step}: {percent} % of {}", describe(total_bytes)),
        Some(percent) => format!("{step}: {} %", percent / LOGGED_PERCENT * LOGGED_PERCENT),
        None if is_terminal && bytes > 0 => format!("{step}: {}", describe(bytes)),
        None => step.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outcome_is_unknown_after_a_reset_stream_but_not_after_an_answer() {
        let exit = |status| stream_failure("test", &Subject::Backup, &status).exit;
        let mut reset = tonic::Status::internal("h2 protocol error: http2 error");
        assert_eq!(exit(reset.clone()), Exit::Refused);
        reset.set_source(std::sync::Arc::new(std::io::Error::other("stream error")));
        assert_eq!(exit(reset), Exit::Unknown);
    }

    #[test]
    fn progress_is_coarse_in_a_log_and_detailed_at_a_terminal() {
        assert_eq!(line("copying", 3 << 20, 10 << 20, true), "copying: 30 % of 10 MiB");
        assert_eq!(line("copying", 3 << 20, 10 << 20, false), "copying: 25 %");
        assert_eq!(line("copying", u64::MAX, 1, false), "copying: 100 %");
        assert_eq!(line("copying", 3 << 20, 0, true), "copying: 3 MiB");
        assert_eq!(line("copying", 3 << 20, 0, false), "copying");
    }

    #[test]
    fn rate_and_remaining_time_come_from_recent_progress_in_the_current_step() {
        let (mut pace, start) = (Pace::default(), Instant::now());
        let mut at = |s: u64, step, mib: u64| {
            pace.measure(start + Duration::from_secs(s), step, mib << 20, 100 << 20)
        };
        assert_eq!(at(0, "copying", 10), "");
        assert_eq!(at(2, "copying", 30), ", 10 MiB/s, 7 s left");
        let stalled: Vec<_> = (3..15).map(|s| at(s, "copying", 30)).collect();
        assert_eq!(stalled[11], ", 0 bytes/s");
        assert_eq!(at(15, "copying", 5), "");
        assert_eq!(at(16, "checking", 50), "");
    }
}
