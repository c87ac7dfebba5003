//! Runs seeds, prints the coverage table, and minimises the first seed that fails.
#![forbid(unsafe_code)]
// This program's output is meant for the terminal.
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod crashes;
mod golden;

use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use bellwether_simulation::search::{
    Report, Set, minimise, run_caught, run_second_caught, run_set,
};
use bellwether_simulation::{Run, RunResult, Scenario, lun, recovery, rotation, sites, work};
use serde_json::json;

/// A run of at least this many seeds fails unless it reaches every expected case of the coverage table.
const STANDARD_SET: u64 = 1_000;
const PROGRESS_SEEDS: u64 = 500;

const HELP: &str = "\
Deterministic fault simulation of the real decision code.

Usage: cargo xtask sim [--seeds N] [--from N] [--seed N] [--minutes M] [--stop] [--json]
       cargo xtask sim --golden [FILE ...] [--json]
       cargo xtask sim --bless [FILE ...]
       cargo xtask sim --crashes [FILE | CASE ...]
       cargo xtask sim --recover N
       cargo xtask sim --openraft [--minutes M] [--seed N]

Each seed generates a cluster of three or four nodes with VMs, and a minute or two of faults: hosts
lose power, freeze and are partitioned, processes are killed and stopped, and shared storage fails,
while administrators send requests. The invariants of docs/dev/simulation.md are checked at every event.
Then all faults end, and every VM must reach its desired state within four minutes of virtual time.
Every 16th seed also runs two sites that switch and fail over, every 32nd a cluster that rotates
its CA, and another 32nd one with long work. The same seed gives the same run, bit for bit.

Options:
  --seeds N    Number of seeds to run (default 2000); with 1000 or more, a zero in the coverage
               table is a failure
  --from N     First seed (default 1)
  --seed N     Run one seed and print its decision log
  --recover N  Run one seed with the loss of its quorum, and print its decision log. The other
               options never simulate a recovery
  --minutes M  Run seeds for M minutes instead of a fixed number of seeds
  --threads N  Seeds to run in parallel (default: one per CPU); does not affect the result
  --stop       Stop at the first seed that fails
  --json       Print one JSON object on standard output
  --golden     Run the scenarios of simulation/golden, or these files, and compare their logs
  --bless      Run the scenarios and re-record the logs of those that meet their expectations.
               Review the diff: each changed line is a changed decision
  --crashes    Run the scenarios of simulation/crashes, and each kind of task, with each kind of
               crash at each step. Arguments name files, or cases such as work/Clone or sites/
  --openraft   Instead, test openraft itself on Bellwether's log store, in a simulated network

For the first seed that fails, prints the violated invariant, the command that replays it, the
minimal set of events, and the decision log.";

struct Options {
    set: Set,
    seed: Option<u64>,
    recover: Option<u64>,
    json: bool,
    /// Scenario files instead of seeds.
    files: Option<(Vec<String>, Play)>,
}

#[derive(Clone, Copy)]
enum Play {
    Compare,
    Bless,
    Crash,
}

fn main() -> ExitCode {
    // A panic is reported as a failure with its seed, so suppress the default output.
    std::panic::set_hook(Box::new(|_| {}));
    match options().and_then(|options| options.map_or(Ok(true), |options| execute(&options))) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn options() -> Result<Option<Options>> {
    let threads = std::thread::available_parallelism().map_or(1, |it| it.get() as u64);
    let set = Set { first: 1, count: 2_000, threads, seconds_max: None, stop: false };
    let mut options = Options { set, seed: None, recover: None, json: false, files: None };
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        let mut number = || -> Result<u64> {
            let text = arguments.next().with_context(|| format!("{argument} needs a number"))?;
            text.parse().with_context(|| format!("{argument}: `{text}` is not a number"))
        };
        match argument.as_str() {
            "--seeds" => options.set.count = number()?,
            "--from" => options.set.first = number()?,
            "--seed" => options.seed = Some(number()?),
            "--recover" => options.recover = Some(number()?),
            "--threads" => options.set.threads = number()?.max(1),
            "--minutes" => {
                options.set.seconds_max = Some(number()? * 60);
                options.set.count = u64::MAX;
            }
            "--stop" => options.set.stop = true,
            "--json" => options.json = true,
            "--golden" => options.files = Some((Vec::new(), Play::Compare)),
            "--bless" => options.files = Some((Vec::new(), Play::Bless)),
            "--crashes" => options.files = Some((Vec::new(), Play::Crash)),
            "--help" | "-h" => {
                println!("{HELP}");
                return Ok(None);
            }
            other => match &mut options.files {
                Some((files, _)) if !other.starts_with('-') => files.push(other.to_owned()),
                _ => bail!("unknown option `{other}`\n\n{HELP}"),
            },
        }
    }
    Ok(Some(options))
}

fn execute(options: &Options) -> Result<bool> {
    if let Some((files, play)) = &options.files {
        return match play {
            Play::Compare => golden::run(files, false, options.json),
            Play::Bless => golden::run(files, true, options.json),
            Play::Crash if options.json => bail!("--crashes has no JSON output; leave out --json"),
            Play::Crash => crashes::run(files),
        };
    }
    if let Some(seed) = options.recover {
        return Ok(lose_quorum(seed));
    }
    match options.seed {
        Some(seed) => one(seed, options.json),
        None => many(options),
    }
}

fn lose_quorum(seed: u64) -> bool {
    let (scenario, loss) = recovery::random(seed);
    let result = recovery::run(&scenario, loss);
    result.log.iter().for_each(|line| println!("{line}"));
    println!("\nseed {seed}, {loss:?}: {:?}", result.verdict);
    result.verdict == RunResult::Held
}

/// Runs one seed twice.
fn one(seed: u64, json: bool) -> Result<bool> {
    let scenario = Scenario::random(seed);
    let (first, again) = (run_caught(&scenario), run_caught(&scenario));
    if first.trace_hash != again.trace_hash {
        bail!(
            "seed {seed} gave two different runs: {:x}, {:x}",
            first.trace_hash,
            again.trace_hash
        );
    }
    let held = first.verdict == RunResult::Held;
    let second = held.then(|| run_second_caught(seed)).flatten();
    if json {
        let second = second.map(|(_, run)| run);
        let result = second.filter(|it| it.verdict != RunResult::Held).unwrap_or(first);
        println!("{}", describe(seed, &result));
        return Ok(result.verdict == RunResult::Held);
    }
    first.log.iter().for_each(|line| println!("{line}"));
    println!(
        "\nseed {seed}: {} events in {} s of virtual time, trace {:016x}",
        first.events,
        first.virtual_ms / 1_000,
        first.trace_hash
    );
    if held {
        println!("all invariants held")
    } else {
        explain(seed)
    }
    Ok(second.map_or(held, |(name, result)| print_second(seed, name, &result)))
}

/// Prints the decision log of a seed's second simulation, such as two sites or a CA rotation (see `run_second_caught`).
/// Returns whether that simulation passed.
fn print_second(seed: u64, name: &str, result: &Run) -> bool {
    println!("\nseed {seed}, {name}:");
    result.log.iter().for_each(|line| println!("{line}"));
    match &result.verdict {
        RunResult::Held => println!("all invariants held"),
        RunResult::Broken { what, .. } => {
            println!("BROKEN {what}\n\nreplay: cargo xtask sim --seed {seed}");
        }
    }
    result.verdict == RunResult::Held
}

fn describe(seed: u64, result: &Run) -> serde_json::Value {
    let (held, broken) = match &result.verdict {
        RunResult::Held => (true, None),
        RunResult::Broken { at_ms, what } => (false, Some(json!({ "at_ms": at_ms, "what": what }))),
    };
    json!({
        "seed": seed,
        "held": held,
        "broken": broken,
        "trace": format!("{:016x}", result.trace_hash),
        "events": result.events,
        "virtual_ms": result.virtual_ms,
    })
}

fn many(options: &Options) -> Result<bool> {
    let report = run_set(&options.set, |finished| {
        if finished.is_multiple_of(PROGRESS_SEEDS) {
            eprintln!("the simulator has run {finished} seeds");
        }
    });
    let holes = if report.seeds >= STANDARD_SET { report.coverage.holes() } else { Vec::new() };
    let held = report.failures.is_empty() && holes.is_empty();
    if options.json {
        println!("{}", summary(&report, &holes));
        return Ok(held);
    }
    println!("{:<10} {:<28} {:>12}", "group", "case", "count");
    for (group, name, count) in report.coverage.rows() {
        println!("{group:<10} {name:<28} {count:>12}");
    }
    println!(
        "\n{} seeds, {} events, {:.1} hours of virtual time in {:.1} s: {:.2} hours per second; trace {:016x}",
        report.seeds,
        report.events,
        report.virtual_hours_per_second() * report.seconds,
        report.seconds,
        report.virtual_hours_per_second(),
        report.trace_hash
    );
    for hole in &holes {
        println!("not covered: {hole}");
    }
    for (seed, what) in &report.failures {
        println!("seed {seed} fails: {what}");
    }
    match report.failures.first() {
        Some((seed, what))
            if [sites::GROUP, rotation::GROUP, work::GROUP, lun::GROUP]
                .iter()
                .any(|it| what.starts_with(it)) =>
        {
            if let Some((name, result)) = run_second_caught(*seed) {
                print_second(*seed, name, &result);
            }
        }
        Some((seed, _)) => explain(*seed),
        None if held => println!("all invariants held"),
        None => {}
    }
    Ok(held)
}

fn summary(report: &Report, holes: &[String]) -> serde_json::Value {
    let failures: Vec<_> =
        report.failures.iter().map(|(seed, what)| json!({ "seed": seed, "what": what })).collect();
    let coverage: Vec<_> = report
        .coverage
        .rows()
        .into_iter()
        .map(|(group, name, count)| json!({ "group": group, "name": name, "count": count }))
        .collect();
    json!({
        "seeds": report.seeds,
        "events": report.events,
        "virtual_hours": report.virtual_hours_per_second() * report.seconds,
        "seconds": report.seconds,
        "virtual_hours_per_second": report.virtual_hours_per_second(),
        "trace": format!("{:016x}", report.trace_hash),
        "failures": failures,
        "holes": holes,
        "coverage": coverage,
    })
}

/// Prints the minimal events that reproduce the failure, and the cluster's reaction to them.
fn explain(seed: u64) {
    eprintln!("minimising seed {seed}, which can take minutes");
    let small = minimise(&Scenario::random(seed));
    let result = run_caught(&small);
    println!("\nseed {seed}, minimised to the events needed to fail:");
    println!("  cluster: {:?}", small.cluster);
    small.events.iter().for_each(|timed| println!("  {timed}"));
    println!("  all faults end after {} ms", small.heal_at_ms);
    println!("\ndecision log:");
    result.log.iter().for_each(|line| println!("  {line}"));
    if let RunResult::Broken { at_ms, what } = &result.verdict {
        println!("  {:>4}.{:03}  BROKEN   {what}", at_ms / 1_000, at_ms % 1_000);
    }
    println!("\nreplay: cargo xtask sim --seed {seed}");
}
