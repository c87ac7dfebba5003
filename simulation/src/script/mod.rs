//! Scenarios as text files that an administrator writes: a cluster, its VMs, what happens when, and
//! what is expected of it. docs/reference/scenarios.md describes the format.
//!
//! ```
//! use bellwether_simulation::script::Script;
//!
//! let script = Script::parse(
//!     "vm web memory 2G on n1\n\
//!      at 10s power off n1\n\
//!      expect web runs on n2,n3 by 40s\n",
//! )?;
//! assert!(script.play().held());
//! # Ok::<(), bellwether_simulation::script::ParseError>(())
//! ```

mod display;
mod events;
mod expect;
mod lines;
mod released;
pub(crate) mod words;

use std::fmt::Write;

pub use expect::Expectation;
pub use lines::ParseError;

use crate::run::{Line, Run, RunResult};
use crate::scenario::Scenario;
use crate::search::run_caught;
use expect::Evidence;

/// A parsed scenario file.
#[derive(Clone, PartialEq, Debug)]
pub struct Script {
    pub title: String,
    pub scenario: Scenario,
    pub expectations: Vec<Expectation>,
    /// The log recorded in the file, if any.
    pub recorded: Option<Recorded>,
}

/// The log that a scenario file has recorded: everything after the line that says `log`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recorded {
    /// The line number, in the scenario file, of the keyword `log` that begins this part.
    pub line: usize,
    pub lines: Vec<String>,
}

/// The result of running a scenario file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Played {
    /// The decision log in the format of scenario files.
    pub log: Vec<String>,
    /// The same log as structured lines.
    pub entries: Vec<Line>,
    /// The invariant that the run violated, if any. A violation is a bug in the product or the simulator, never in the
    /// scenario file.
    pub broken: Option<String>,
    pub unmet: Vec<Unmet>,
    /// The first difference between the log that is recorded in the file and this run's log.
    pub differs: Option<Difference>,
    pub trace_hash: u64,
    pub virtual_ms: u64,
}

/// An expectation that was not met.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unmet {
    pub line: usize,
    pub expected: String,
    pub seen: String,
}

/// The first difference between the recorded log and the run's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Difference {
    /// The line number in the file.
    pub line: usize,
    pub recorded: Option<String>,
    pub now: Option<String>,
}

impl Played {
    /// Whether the run matched the file and violated no invariant.
    pub fn held(&self) -> bool {
        self.broken.is_none() && self.unmet.is_empty() && self.differs.is_none()
    }
}

impl Script {
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        lines::parse(text)
    }

    /// Runs the scenario, and compares the result with the script's expectations and its recorded decision log.
    pub fn play(&self) -> Played {
        let mut scenario = self.scenario.clone();
        // If release 0.1 recorded this scenario's expected log, do not let agents switch to their home controller.
        // Switching shifts the timing of messages, which would change the recorded placements.
        scenario.cluster.tries_home &=
            !self.recorded.as_ref().is_some_and(|it| released::is_released_log(&it.lines));
        self.judge(&run_caught(&scenario))
    }

    pub(crate) fn judge(&self, run: &Run) -> Played {
        let entries = Vec::from_iter(run.log.iter().filter_map(decision_line));
        let log: Vec<String> = entries.iter().map(written).collect();
        let until_ms = self.scenario.heal_at_ms;
        let evidence = Evidence { timeline: &run.timeline, log: &log, until_ms };
        let unmet = self.expectations.iter().filter_map(|expectation| {
            let seen = expectation.unmet(&evidence)?;
            Some(Unmet { line: expectation.line, expected: expectation.text.clone(), seen })
        });
        let broken = match &run.verdict {
            RunResult::Held => None,
            RunResult::Broken { what, .. } => Some(what.clone()),
        };
        Played {
            unmet: unmet.collect(),
            differs: self.recorded.as_ref().and_then(|recorded| recorded.differs(&log)),
            broken,
            trace_hash: run.trace_hash,
            virtual_ms: run.virtual_ms,
            log,
            entries,
        }
    }
}

impl Recorded {
    fn differs(&self, log: &[String]) -> Option<Difference> {
        let is_released = released::is_released_log(&self.lines)
            || released::has_released_maintenance(&self.lines);
        let (index, now) = if is_released {
            released::first_difference(&self.lines, log)?
        } else {
            let mut all = 0..self.lines.len().max(log.len());
            all.find(|at| self.lines.get(*at) != log.get(*at)).map(|at| (at, log.get(at)))?
        };
        let recorded = self.lines.get(index).cloned();
        Some(Difference { line: self.line + 1 + index, recorded, now: now.cloned() })
    }
}

/// Returns the file's text with its recorded log replaced by `log`.
pub fn with_log(text: &str, log: &[String]) -> String {
    let head = text.lines().take_while(|line| line.trim() != "log");
    let mut written = head.collect::<Vec<_>>().join("\n").trim_end().to_owned();
    written.push_str("\n\nlog\n");
    for line in log {
        let _ = writeln!(written, "{line}");
    }
    written
}

/// Converts a line for the decision log. Lines about the simulator's internals are omitted.
fn decision_line(line: &Line) -> Option<Line> {
    let Line { at_ms, source, text } = line;
    let controller = source.strip_prefix('c').and_then(|id| id.parse::<u64>().ok());
    let (source, text) = match (source.as_str(), controller) {
        ("task" | "heal", _) => return None,
        (_, Some(id)) => ("leader", format!("n{id} {text}")),
        (other, None) => (other, text.clone()),
    };
    Some(Line { at_ms: *at_ms, source: source.to_owned(), text })
}

/// Formats a log line. Times are in tenths of a second, so that small timing changes do not alter the recorded logs.
fn written(line: &Line) -> String {
    let Line { at_ms, source, text } = line;
    let tenths = at_ms / 100;
    let line = format!("{:>6}.{}s  {source:<8} {text}", tenths / 10, tenths % 10);
    line.trim_end().to_owned()
}
