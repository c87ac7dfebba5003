//! `cargo xtask sim`: builds and runs the simulator, or the long fault test of the Raft layer.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, bail};
use clap::{Parser, ValueEnum};

use crate::command::{Profile, build_programs, cargo, output, root, run};
use crate::upgrade::Release;

/// The profile in which the simulator is built.
pub const PROFILE: &str = Profile::Lab.name();
/// The simulator's program.
pub const PROGRAM: &str = "bellwether-simulate";

/// Test openraft on our log store and network layer, under heavy fault injection.
///
/// The controllers run in one thread, under a paused clock, on in-memory disks that lose what was not flushed. Each
/// seed runs for a minute of virtual time. Every acknowledged write must survive, and reads and writes must be
/// linearizable. openraft draws its election timeouts itself, so a seed repeats the faults, but not the exact run.
#[derive(Parser)]
#[command(no_binary_name = true, bin_name = "cargo xtask sim")]
struct Openraft {
    /// Run the openraft test instead of the simulator
    #[arg(long, required = true)]
    openraft: bool,
    /// Run for this many minutes
    #[arg(long, value_name = "N", default_value_t = 5)]
    minutes: u64,
    /// Begin with this seed
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
}

/// Runs the Raft crate's chaos test over many seeds, for the requested number of minutes.
fn openraft(arguments: &[&str]) -> Result<()> {
    let Openraft { minutes, seed, .. } = Openraft::try_parse_from(arguments)?;
    let test = "tests::chaos::acknowledged_writes_survive_random_faults_over_many_seeds";
    let mut command = cargo(&["test", "--quiet", "-p", "bellwether-raft", "--lib", "--"]);
    command.args(["--ignored", "--exact", test, "--nocapture"]);
    command.env("BELLWETHER_CHAOS_SECONDS", (minutes * 60).to_string());
    run(command.env("BELLWETHER_CHAOS_SEED", seed.to_string()))
}

/// The scenarios of releases that expect a wrong result, which has been corrected since. The file of the same name in
/// `simulation/golden` has the same faults, and expects the right result.
const CORRECTED_SCENARIOS: [&str; 1] = ["hand-over-agent-restarted.scenario"];

/// Runs the simulator on the current scenario files and on those of each release, then with a crash at each step, and
/// with `seeds` random seeds.
pub fn seeds_and_scenarios(seeds: u32) -> Result<()> {
    sim(&["--golden"])?;
    let mut released = Vec::new();
    for release in Release::value_variants() {
        let directory = root().join("tests/golden").join(release.commit()).join("scenarios");
        for entry in std::fs::read_dir(directory)? {
            let path = entry?.path();
            if !CORRECTED_SCENARIOS.iter().any(|name| path.ends_with(name)) {
                released.push(path.display().to_string());
            }
        }
    }
    sim(&["--golden"].into_iter().chain(released.iter().map(String::as_str)).collect::<Vec<_>>())?;
    sim(&["--crashes"])?;
    sim(&["--seeds", &seeds.to_string()])
}

/// Builds the simulator and runs it with these arguments. The simulator handles `--help` itself.
pub fn sim(arguments: &[&str]) -> Result<()> {
    if arguments.contains(&"--openraft") {
        return openraft(arguments);
    }
    build_programs(Profile::Lab, &[PROGRAM])?;
    let mut program = Command::new(target()?.join(PROFILE).join(PROGRAM));
    let status = program.args(arguments).status()?;
    if status.success() {
        Ok(())
    } else {
        bail!("the simulation failed, or missed required coverage; see above")
    }
}

/// Cargo's target directory.
pub fn target() -> Result<PathBuf> {
    let text = output(&mut cargo(&["metadata", "--format-version", "1", "--no-deps", "--locked"]))?;
    let metadata: serde_json::Value = serde_json::from_str(&text)?;
    match metadata["target_directory"].as_str() {
        Some(directory) => Ok(directory.into()),
        None => bail!("cargo's metadata names no target directory"),
    }
}
