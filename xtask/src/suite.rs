//! `cargo xtask test`: the standard tests, and the parts of the full suite.

mod crates;
mod parts;
mod record;
mod retry;
mod runner;
mod tested;

use std::process::Command;
use std::time::Instant;
use std::{fs, thread};

use anyhow::{Context, Result};
use clap::ArgGroup;
use clap::builder::PossibleValuesParser;

pub use self::crates::{OneCrate, one_crate};
use self::runner::Scope;
pub use self::runner::{BROKEN_PROMISE, WITH_SERVERS};
use crate::command::{cargo, guest_cargo, run};
use crate::prerequisites::LeftOut;
use crate::{cluster, kvm, setup, sim, verify, web};

/// Set up, build, and run all tests.
///
/// Runs the tests of all crates and of the test guest, the cluster tests with real processes, the web console's tests
/// in Chromium, and two minutes of the soak test. Also runs the simulator: on its scenario files, with a crash at each
/// step, and with 2000 random seeds. Installs missing packages first. A test that needs something which this machine
/// lacks, such as loop devices, is listed as SKIPPED.
///
/// Without /dev/kvm, or with BELLWETHER_EMULATE_KVM=1, VMs run on an emulated KVM. The tests that need a real one are
/// then SKIPPED, and --full runs them in the lab.
#[derive(clap::Args)]
#[command(group = ArgGroup::new("mode").args(["quick", "full", "part", "list", "servers", "lint"]))]
pub struct Args {
    /// Leave out the clusters, the soak test and the simulator
    #[arg(long)]
    quick: bool,
    /// Run every part of the full suite, which takes hours. It continues after a failure, and ends with a summary.
    /// A part fails if a test lacks a program or a right. Each pass on a clean checkout is recorded in tests/passed.txt
    #[arg(long)]
    full: bool,
    /// With --full, run only the parts that have not passed at or after the commit given by --since
    #[arg(long, requires_all = ["full", "since"], conflicts_with_all = ["quick", "part", "list", "servers", "lint"])]
    missing: bool,
    /// The earliest commit whose passes count for --missing
    #[arg(long, value_name = "REV", requires = "missing", conflicts_with_all = ["quick", "part", "list", "servers", "lint"])]
    since: Option<String>,
    /// Run only these parts of the full suite
    #[arg(
        long,
        value_name = "NAME,..",
        value_delimiter = ',',
        value_parser = PossibleValuesParser::new(parts::names()),
        hide_possible_values = true
    )]
    part: Vec<String>,
    /// List the parts of the full suite, and what each runs
    #[arg(long)]
    list: bool,
    /// Run only the tests against Ceph, slapd, Samba, an OpenID Connect provider, Prometheus, a mail server,
    /// schemathesis and PowerShell. Installs them first; see `cargo xtask setup --help`
    #[arg(long)]
    servers: bool,
    /// Also run the checks of `cargo xtask verify --static`, as CI does. Clippy runs in the idle time of the cluster
    /// tests
    #[arg(long)]
    lint: bool,
}

/// Cargo's options for every test program.
const ALL_TESTS: [&str; 2] = ["--workspace", "--tests"];
/// The programs that tests start, besides those of their own crates.
const PROGRAMS: [&str; 4] = [
    "--bin=bellwether-demo",
    "--bin=terraform-provider-bellwether",
    "--example=intruder",
    "--example=stand_in_vmm",
];

pub fn run_command(args: &Args) -> Result<()> {
    if args.list {
        parts::list();
        Ok(())
    } else if args.full || !args.part.is_empty() {
        parts::run(&args.part, args.since.as_deref())
    } else if args.servers {
        only(Scope::Servers).map(drop)
    } else if args.quick {
        only(Scope::Crates).map(drop)
    } else {
        standard(args.lint)
    }
}

/// The tests that CI runs. The cluster tests mostly wait, so the simulator and the slow checks use their idle time.
pub fn standard(lints: bool) -> Result<()> {
    let started = Instant::now();
    let step = |number: u32, title: &str| {
        eprintln!(
            "\n[{number}/4] {title} (after {:.1} min)",
            started.elapsed().as_secs_f64() / 60.0
        );
    };
    eprintln!("On two cores, the first run takes 25 to 50 minutes, and later ones 15 to 30.");
    step(1, "Install what is missing");
    install(Scope::Standard)?;
    if lints {
        verify::quick_checks()?;
    }
    step(2, "Build the programs and the tests");
    build()?;
    // Prepare this now, since clippy keeps the build directory locked.
    let (seed, minutes) = (Some("3".into()), Some("2".into()));
    let mut soak = cluster::soak(&cluster::Soak { seed, minutes, ..Default::default() })?;
    let foreground = || {
        step(3, "Run the tests, and the simulator in their idle time");
        runner::run_tests(&ALL_TESTS, &Scope::Standard.filter())?;
        step(4, "Run the soak test for two minutes");
        run(&mut soak)
    };
    let background = || {
        sim::seeds_and_scenarios(2_000)?;
        other_tests()?;
        if lints { verify::clippy() } else { Ok(()) }
    };
    in_idle_time_of(foreground, background)?;
    let minutes = started.elapsed().as_secs_f64() / 60.0;
    let platform = if kvm::is_real() { "KVM" } else { "the emulated KVM" };
    eprintln!("The tests passed on {platform} in {minutes:.1} min, the build included.");
    Ok(())
}

/// Runs the tests of one scope, and returns those that did not run.
fn only(scope: Scope) -> Result<Vec<LeftOut>> {
    install(scope)?;
    build()?;
    if scope == Scope::Crates {
        other_tests()?;
    }
    runner::run_tests(&ALL_TESTS, &scope.filter())
}

fn install(scope: Scope) -> Result<()> {
    if scope == Scope::Servers {
        web::ensure_servers()?;
    }
    setup::ensure_test_packages()?;
    setup::ensure_cargo_tool(setup::NEXTEST)?;
    if matches!(scope, Scope::CephFaults | Scope::CephDisks | Scope::OtherCeph) {
        setup::ensure(&web::CEPH)?;
    }
    if matches!(scope, Scope::SlowCrates | Scope::SlowProtection | Scope::SlowClusters) {
        setup::ensure_guestfish();
    }
    if scope == Scope::SlowCrates {
        setup::ensure_virt_v2v();
    }
    if scope.needs_browser() {
        web::ensure_browser()?;
        if !kvm::is_real() {
            eprintln!("SKIPPED the browser test's step with a VM's screen: needs a real KVM");
        }
    }
    Ok(())
}

fn build() -> Result<()> {
    cluster::build_guest()?;
    run(&mut build_command())
}

/// Builds the tests and the programs that they start, but no other tool.
pub fn build_command() -> Command {
    let mut build = cargo(&["build"]);
    build.args(ALL_TESTS).args(PROGRAMS);
    build
}

/// The tests that cargo-nextest does not run.
fn other_tests() -> Result<()> {
    run(&mut guest_cargo(&["test", "-p", "bellwether-guest-logic"]))?;
    crates::documentation_tests()
}

/// Runs two jobs at once. The processes of `background` get only CPU time that would otherwise be idle.
fn in_idle_time_of(
    foreground: impl FnOnce() -> Result<()>,
    background: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    thread::scope(|scope| {
        let idle = scope.spawn(|| {
            // The scheduling policy belongs to a thread, and its children inherit it.
            let thread = fs::read_link("/proc/thread-self").context("find this thread's ID")?;
            let id = thread.file_name().unwrap_or_default();
            run(Command::new("chrt").args(["--idle", "--pid", "0"]).arg(id))?;
            background()
        });
        let result = foreground();
        result.and(idle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
