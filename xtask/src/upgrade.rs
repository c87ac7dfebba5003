//! `cargo xtask upgrade-test`: builds each release, and upgrades clusters of it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;

use crate::command::{Profile, cargo, root, run};
use crate::{cluster, kvm, lab, sim, suite};

/// Upgrade a cluster from each earlier release, one process at a time.
///
/// Builds the release from this repository's history, and forms a three-node cluster that runs it, with running, saved
/// and checkpointed VMs. The controllers are upgraded, and one is rolled back midway. Then the agents are upgraded, and
/// VMs migrate from old VMMs to new ones. No guest may reboot, and the released `bell` gives the commands.
///
/// The upgrade from 0.1 runs tests/lab/upgrade.scenario on the lab's emulated hosts. That needs no /dev/kvm, and takes
/// about 15 minutes on two cores after the builds.
///
/// The upgrades from 0.2 and 0.3 run tests/cluster/tests/upgrade.rs on this machine, in about two minutes each. That
/// also checks backups, and upgrades one of two paired sites before the other. Without /dev/kvm, KVM is emulated.
#[derive(clap::Args)]
pub struct Args {
    /// The release to begin with [default: each in turn]
    #[arg(long, value_name = "RELEASE")]
    from: Option<Release>,
    /// A directory with the programs of the release given by `--from`, so that they need not be built
    #[arg(long, value_name = "DIR", requires = "from")]
    programs: Option<PathBuf>,
    /// Only form the lab's cluster of release 0.1, and leave it running for `cargo xtask lab`
    #[arg(long)]
    keep: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Release {
    #[value(name = "0.1")]
    First,
    #[value(name = "0.2")]
    Second,
    #[value(name = "0.3")]
    Third,
}

impl Release {
    pub fn commit(self) -> &'static str {
        match self {
            Self::First => "9f4eb5a",
            Self::Second => "8eba4d6d",
            Self::Third => "6b261094",
        }
    }
}

/// The variable that tells the upgrade tests where the released programs are.
const RELEASED_DIR: &str = "BELLWETHER_RELEASED_DIR";

/// The programs of a release.
const PROGRAMS: [&str; 6] = [
    "bell",
    "bellwether-agent",
    "bellwether-controller",
    "bellwether-fencer",
    "bellwether-power",
    "bellwether-vmm",
];

pub fn run_command(args: &Args) -> Result<()> {
    let Some(release) = args.from.or(args.keep.then_some(Release::First)) else { return test() };
    ensure!(!args.keep || release == Release::First, "--keep works only with --from 0.1");
    let programs = match &args.programs {
        Some(directory) => {
            directory.canonicalize().with_context(|| format!("open {}", directory.display()))?
        }
        None => released_programs(release)?,
    };
    if args.keep { in_lab(&["up", "--keep"], &programs) } else { upgrade(release, &programs) }
}

/// Upgrades from each release.
fn test() -> Result<()> {
    Release::value_variants().iter().try_for_each(|it| upgrade(*it, &released_programs(*it)?))
}

fn upgrade(release: Release, programs: &Path) -> Result<()> {
    match release {
        Release::First => {
            in_lab(&["run", &root().join("tests/lab/upgrade.scenario").to_string_lossy()], programs)
        }
        Release::Second => on_this_machine(programs, &["--skip", "since_0_3"]),
        Release::Third => on_this_machine(programs, &[]),
    }
}

fn in_lab(words: &[&str], programs: &Path) -> Result<()> {
    match lab::status_with(words, Some(programs))? {
        0 => Ok(()),
        _ => bail!("the upgrade test failed"),
    }
}

fn on_this_machine(programs: &Path, filters: &[&str]) -> Result<()> {
    cluster::build_guest()?;
    run(&mut suite::build_command())?;
    let mut test = cargo(&["test", "--workspace", "--test", "cluster", "--", "upgrade::"]);
    kvm::provide(&mut test)?;
    run(test.args(["--ignored", "--test-threads=1"]).args(filters).env(RELEASED_DIR, programs))
}

/// A directory with the released programs. They are built once.
fn released_programs(release: Release) -> Result<PathBuf> {
    let place = sim::target()?.join(format!("released-{}", release.commit()));
    let programs = place.join("programs");
    if !programs.is_dir() {
        let (source, staged) = (place.join("source"), place.join("staged"));
        check_out(release.commit(), &source)?;
        build(&source)?;
        fs::create_dir_all(&staged)?;
        for name in PROGRAMS {
            fs::copy(Profile::Lab.directory().join(name), staged.join(name)).context(name)?;
        }
        fs::rename(staged, &programs)?;
    }
    Ok(programs)
}

fn check_out(commit: &str, source: &Path) -> Result<()> {
    fs::create_dir_all(source).with_context(|| format!("make {}", source.display()))?;
    let archive = source.with_extension("tar");
    run(Command::new("git").current_dir(root()).args(["archive", commit, "-o"]).arg(&archive))
        .context(
            "this needs the repository's history; in a shallow clone run `git fetch --unshallow`",
        )?;
    // Extract with new timestamps, or cargo could treat stale artifacts as up to date.
    run(Command::new("tar").arg("-xmf").arg(&archive).arg("-C").arg(source))
}

/// Builds the release's programs in our own target directory. They do not collide with our crates there, because the
/// versions differ. With the settings of our `lab` profile, they reuse our compiled dependencies whose features match.
fn build(source: &Path) -> Result<()> {
    let mut build = cargo(&["build", "--locked", "--workspace", "--profile", Profile::Lab.name()]);
    for setting in ["lto='off'", "codegen-units=1", "panic='unwind'", "incremental=false"] {
        build.args(["--config", &format!("profile.lab.{setting}")]);
    }
    build.args(PROGRAMS.into_iter().flat_map(|name| ["--bin", name]));
    run(build.current_dir(source).env("CARGO_TARGET_DIR", sim::target()?))
}
