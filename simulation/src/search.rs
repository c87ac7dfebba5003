//! Runs sets of seeds, and minimises a failing seed to the events that it needs.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use crate::coverage::Coverage;
use crate::run::{Run, RunResult, run};
use crate::scenario::{Scenario, Timed};
use crate::{lun, rotation, sites, work};

/// How many runs a minimisation may take.
const MINIMISE_RUNS_MAX: u32 = 400;
/// This many seeds of a set are run twice, to check determinism.
const DETERMINISM_SEEDS: u64 = 16;

/// Runs a scenario, and reports a panic as a violation.
pub fn run_caught(scenario: &Scenario) -> Run {
    caught("panic", || run(scenario))
}

/// Runs the seed's second scenario: two sites, long-running work, a LUN, or a CA rotation. Returns that scenario's
/// name and its result, or `None` if the seed has no second scenario.
pub fn run_second_caught(seed: u64) -> Option<(&'static str, Run)> {
    if sites::takes_part(seed) {
        return Some(("two sites", caught("sites: panic", || sites::run(seed))));
    }
    if work::takes_part(seed) {
        return Some(("long work", caught("work: panic", || work::run(seed))));
    }
    if lun::takes_part(seed) {
        return Some(("a LUN", caught("lun: panic", || lun::run_random(seed))));
    }
    let run = || caught("rotation: panic", || rotation::run(seed));
    rotation::takes_part(seed).then(|| ("CA rotation", run()))
}

pub(crate) fn caught(class: &str, run: impl FnOnce() -> Run) -> Run {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|it| (*it).to_owned()));
        let what = format!("{class}: {}", text.unwrap_or_default());
        Run {
            verdict: RunResult::Broken { at_ms: 0, what },
            log: Vec::new(),
            trace_hash: 0,
            coverage: Coverage::default(),
            events: 0,
            virtual_ms: 0,
            timeline: Default::default(),
        }
    })
}

/// The invariant that a failed run has violated: the part of its message before the first colon.
fn class(verdict: &RunResult) -> Option<&str> {
    match verdict {
        RunResult::Held => None,
        RunResult::Broken { what, .. } => what.split(':').next(),
    }
}

/// Removes events from a failing scenario for as long as it still fails in the same way (Zeller and Hildebrandt's
/// ddmin). Every remaining event is needed, unless the search stopped at `MINIMISE_RUNS_MAX`.
pub fn minimise(scenario: &Scenario) -> Scenario {
    let failing = run_caught(scenario);
    let Some(wanted) = class(&failing.verdict).map(str::to_owned) else { return scenario.clone() };
    let mut runs = 0;
    let mut fails = |events: &[Timed]| {
        runs += 1;
        let smaller = Scenario { events: events.to_vec(), ..scenario.clone() };
        let still = class(&run_caught(&smaller).verdict).is_some_and(|it| it == wanted);
        (still, runs < MINIMISE_RUNS_MAX)
    };
    let mut events = scenario.events.clone();
    let mut chunk = events.len().div_ceil(2).max(1);
    loop {
        let mut at = 0;
        let mut removed = false;
        while at < events.len() {
            let mut fewer = events.clone();
            fewer.drain(at..(at + chunk).min(fewer.len()));
            let (still, may_continue) = fails(&fewer);
            if still {
                (events, removed) = (fewer, true)
            } else {
                at += chunk
            }
            if !may_continue {
                return Scenario { events, ..scenario.clone() };
            }
        }
        match (chunk, removed) {
            (1, false) => return Scenario { events, ..scenario.clone() },
            (1, true) => {}
            _ => chunk = chunk.div_ceil(2),
        }
    }
}

/// Which seeds are run.
#[derive(Clone, Copy, Debug)]
pub struct Set {
    pub first: u64,
    pub count: u64,
    pub threads: u64,
    /// No more seeds are begun after this many seconds.
    pub seconds_max: Option<u64>,
    /// Stop at the first failure.
    pub stop: bool,
}

/// The results of a set of seeds.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub seeds: u64,
    pub virtual_ms: u64,
    pub events: u64,
    pub seconds: f64,
    pub coverage: Coverage,
    /// The failed seeds in order, each with its violation.
    pub failures: Vec<(u64, String)>,
    /// The combined hash of all runs. It does not depend on which thread ran which seed.
    pub trace_hash: u64,
}

impl Report {
    fn take(&mut self, seed: u64, result: &Run) {
        self.seeds += 1;
        self.virtual_ms += result.virtual_ms;
        self.events += result.events;
        self.trace_hash ^= result.trace_hash.rotate_left(u32::try_from(seed % 64).unwrap_or(0));
        self.coverage.merge(&result.coverage);
        if let RunResult::Broken { what, .. } = &result.verdict {
            self.failures.push((seed, what.clone()));
        }
    }

    fn merge(&mut self, other: Self) {
        self.seeds += other.seeds;
        self.virtual_ms += other.virtual_ms;
        self.events += other.events;
        self.trace_hash ^= other.trace_hash;
        self.coverage.merge(&other.coverage);
        self.failures.extend(other.failures);
    }

    pub fn virtual_hours_per_second(&self) -> f64 {
        #[allow(clippy::cast_precision_loss)]
        let hours = self.virtual_ms as f64 / 3_600_000.0;
        hours / self.seconds.max(0.001)
    }
}

/// Runs a set of seeds. Each seed runs on a single thread, so the number of threads affects only the speed.
/// `progress` gets the number of finished seeds after each one.
#[allow(clippy::disallowed_methods)]
pub fn run_set(set: &Set, progress: impl Fn(u64) + Sync) -> Report {
    let begun = Instant::now();
    let (stop, finished) = (AtomicBool::new(false), AtomicU64::new(0));
    let work = |thread: u64| {
        let mut report = Report::default();
        let seeds = set.first..set.first.saturating_add(set.count);
        for seed in seeds.skip(usize::try_from(thread).unwrap_or(0)).step_by(step(set)) {
            let late = set.seconds_max.is_some_and(|max| begun.elapsed().as_secs() >= max);
            if late || stop.load(Ordering::Relaxed) {
                break;
            }
            let scenario = Scenario::random(seed);
            let mut result = run_caught(&scenario);
            if seed < set.first + DETERMINISM_SEEDS
                && run_caught(&scenario).trace_hash != result.trace_hash
            {
                let what = "determinism: the same seed gave two different runs".to_owned();
                result.verdict = RunResult::Broken { at_ms: 0, what };
            }
            if result.verdict == RunResult::Held
                && let Some((_, second)) = run_second_caught(seed)
            {
                result.coverage.merge(&second.coverage);
                result.verdict = second.verdict;
            }
            report.take(seed, &result);
            progress(finished.fetch_add(1, Ordering::Relaxed) + 1);
            if set.stop && !report.failures.is_empty() {
                stop.store(true, Ordering::Relaxed);
            }
        }
        report
    };
    let mut report = std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..set.threads).map(|thread| scope.spawn(move || work(thread))).collect();
        let mut all = Report::default();
        threads.into_iter().filter_map(|thread| thread.join().ok()).for_each(|it| all.merge(it));
        all
    });
    report.failures.sort();
    report.seconds = begun.elapsed().as_secs_f64();
    report
}

fn step(set: &Set) -> usize {
    usize::try_from(set.threads.max(1)).unwrap_or(1)
}
