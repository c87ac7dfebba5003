//! Drives two paired clusters with random operations, and compares them with a model. See docs/dev/soak.md.
//!
//! ```text
//! operations ──a command and its effect──> driver ──`bell -o json`, faults──> east, west
//!                                            │                                    │
//!                                          model <──────────── compare <──────────┘
//! ```
#![forbid(unsafe_code)]
// This program's output is meant for the terminal.
#![allow(clippy::print_stderr)]

mod choice;
mod compare;
mod driver;
mod faults;
mod guest;
mod leaks;
mod model;
mod operations;
mod release;
mod settings;
mod setup;
mod step;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::torture::Rng;
use clap::Parser;

use crate::choice::{Choose, NothingDone};
use crate::driver::Soak;
use crate::leaks::Baseline;
use crate::operations::Operation;
use crate::release::Release;

/// A run of at least this many minutes fails if some kind of operation never succeeded.
const LONG_RUN_MINUTES: u64 = 10;
/// The factor by which an operation's weight is multiplied until that operation has succeeded once.
const UNTRIED_FACTOR: u64 = 3;
/// After this many operations, a kind of operation that has never succeeded is overdue: its weight is multiplied by
/// `OVERDUE_FACTOR` instead of `UNTRIED_FACTOR`.
const OVERDUE_AFTER: u32 = 200;
const OVERDUE_FACTOR: u64 = 30;
/// The factor and the length of a round while a run continues only for its missing operations. Short rounds help,
/// because the rarest operations need a site with few VMs.
const OVERTIME_FACTOR: u64 = 1_000;
const OVERTIME_ROUND_OPERATIONS: u32 = 25;

/// Drive two paired clusters with random operations, and compare them with a model.
#[derive(Parser)]
struct Cli {
    /// Seed for the sequence of operations [default: derived from the current time]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// How long to run; from 10 minutes on, every kind of operation must succeed once
    #[arg(long, value_name = "N", default_value_t = LONG_RUN_MINUTES)]
    minutes: u64,
    /// Test the programs in this directory, such as those of a release
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Leave out the operations whose names contain one of these texts
    #[arg(long, value_name = "TEXT,..", value_delimiter = ',')]
    skip: Vec<String>,
    /// Run only the operations of these names, in this order, again and again
    #[arg(long, value_name = "NAME,..", value_delimiter = ',')]
    only: Vec<String>,
    /// How long to retry a failing command, or to wait for the clusters to match the model
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u64,
    /// After how many operations everything is deleted, so that whatever remains is a leak
    #[arg(long, value_name = "N", default_value_t = 200)]
    round: u32,
    /// After a failure, continue on new clusters with the next seed
    #[arg(long)]
    keep_going: bool,
    /// Let every command run to its end; the sequence of operations stays the same
    #[arg(long)]
    no_interruptions: bool,
    /// Print each command as it ends
    #[arg(long)]
    verbose: bool,
}

/// How often each kind of operation has succeeded.
type Successes = BTreeMap<&'static str, u32>;

#[tokio::main]
async fn main() -> Result<()> {
    let cli = Cli::parse();
    let has_bridge = bellwether_cluster_tests::own_network::enter(cli.programs.as_deref())?;
    let first_seed = cli.seed.unwrap_or(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs());
    let length = Duration::from_secs(cli.minutes * 60);
    let end = Instant::now() + length;
    let is_long = cli.minutes >= LONG_RUN_MINUTES;
    let release = Release::under_test().await?;
    eprintln!("soak: testing {release:?}");
    let mut operations = operations::available(&cli.skip, release, has_bridge);
    if !cli.only.is_empty() {
        operations = operations::named(&operations, &cli.only)?;
    }
    let mut total = Successes::from_iter(operations.iter().map(|it| (it.name, 0)));
    let mut failed_seeds = Vec::new();
    for seed in first_seed..=u64::MAX {
        eprintln!("soak: seed {seed}");
        let mut soak = Soak::start(&cli, release, has_bridge).await?;
        let mut run = Run {
            operations: &operations,
            next: (!cli.only.is_empty()).then_some(0),
            rng: Rng::new(seed),
            done: Successes::new(),
            end,
            overtime: if is_long { length / 2 } else { Duration::ZERO },
        };
        let result = run.rounds(&mut soak, cli.round).await;
        run.done.iter().for_each(|(name, count)| *total.entry(name).or_default() += count);
        let Err(error) = result else {
            soak.finish()?;
            break;
        };
        soak.print_events().await;
        eprintln!("\nThe commands that led to the failure:\n{}", soak.history.join("\n"));
        eprintln!("\nFAILED with --seed {seed}: {error:#}\n");
        failed_seeds.push(seed);
        if !cli.keep_going || Instant::now() >= end {
            break;
        }
    }
    let never = Vec::from_iter(total.iter().filter(|(_, count)| **count == 0).map(|it| *it.0));
    let (count, kinds) = (total.values().sum::<u32>(), total.len() - never.len());
    eprintln!("soak: {count} operations of {kinds} kinds succeeded; not among them: {never:?}");
    ensure!(failed_seeds.is_empty(), "the soak failed with the seeds {failed_seeds:?}");
    ensure!(!is_long || never.is_empty(), "these operations never succeeded: {never:?}");
    Ok(())
}

/// One soak run: the sequence of operations that one RNG seed generates.
struct Run<'a> {
    operations: &'a [&'static Operation],
    /// The index of the next operation, if they run in order instead of at random.
    next: Option<usize>,
    rng: Rng,
    done: Successes,
    end: Instant,
    /// How long the run may continue after `end` while some kind of operation has not succeeded.
    overtime: Duration,
}

impl Run<'_> {
    fn is_over(&self) -> bool {
        let is_complete = self.operations.iter().all(|it| self.done.contains_key(it.name));
        Instant::now() >= if is_complete { self.end } else { self.end + self.overtime }
    }

    async fn rounds(&mut self, soak: &mut Soak, length: u32) -> Result<()> {
        let baseline = Baseline::take(soak);
        for round in 1.. {
            // Kill processes only in every second round, because a leak of memory or descriptors shows only in a
            // process that lives long enough.
            soak.may_kill = round % 2 == 1;
            let mut count = 0;
            while count < length && !self.is_over() {
                // The operations for which the run continues may need to kill.
                soak.may_kill |= Instant::now() >= self.end;
                count += u32::from(self.operate(soak).await?);
                if Instant::now() >= self.end && count >= OVERTIME_ROUND_OPERATIONS {
                    break;
                }
            }
            leaks::delete_everything(soak).await.context("deleting everything")?;
            baseline.check(soak).await?;
            eprintln!("soak: round {round} is clean after {count} operations");
            if self.is_over() {
                break;
            }
            soak.history.clear();
        }
        Ok(())
    }

    /// Tries one operation, and returns whether it succeeded.
    async fn operate(&mut self, soak: &mut Soak) -> Result<bool> {
        // Give each operation its own RNG, so that the number of values it draws does not affect later operations.
        soak.rng = Rng::new(self.rng.draw());
        let factor = if Instant::now() >= self.end {
            OVERTIME_FACTOR
        } else if soak.performed >= OVERDUE_AFTER {
            OVERDUE_FACTOR
        } else {
            UNTRIED_FACTOR
        };
        let weight =
            |it: &&&Operation| it.weight * if self.done.contains_key(it.name) { 1 } else { factor };
        let operation = match self.next {
            Some(index) => self.operations[index],
            None => *soak.rng.weighted(self.operations, weight)?,
        };
        self.next = self.next.map(|index| (index + 1) % self.operations.len());
        match soak.perform(operation).await {
            Ok(()) => *self.done.entry(operation.name).or_default() += 1,
            Err(error) if error.is::<NothingDone>() => return Ok(false),
            Err(error) => return Err(error.context(format!("operation `{}`", operation.name))),
        }
        Ok(true)
    }
}
