//! `cargo xtask test`: the standard tests, and the parts of the full suite.

mod parts;
mod runner;

use std::process::Command;
use std::time::Instant;
use std::{fs, thread};

use anyhow::{Context, Result};
use clap::builder::PossibleValuesParser;

use self::runner::Scope;
pub use self::runner::WITH_SERVERS;
use crate::command::{cargo, guest_cargo, run};
use crate::{cluster, lab, setup, sim, verify, web};

/// Set up, build, and run all tests.
///
/// Runs the tests of all crates and of the test guest, the cluster tests with real processes on /dev/kvm, the web
/// console's tests in Chromium, and two minutes of the soak test. Also runs the simulator: on its scenario files, with
/// a crash at each step, and with 2000 random seeds. Installs missing packages first. Uses cargo-nextest if it is
/// installed. A test that needs something which this machine lacks, such as loop devices, is listed as SKIPPED.
///
/// Without /dev/kvm, the lab's standard scenarios on emulated hosts replace the cluster tests.
#[derive(clap::Args)]
#[group(multiple = false)]
pub struct Args {
    /// Leave out the clusters, the lab and the simulator
    #[arg(long)]
    quick: bool,
    /// Run every part of the full suite, which takes hours. It continues after a failure, and ends with a summary
    #[arg(long)]
    full: bool,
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

const WITHOUT_KVM: &str = "\
So VMs run only in the lab's scenarios, on emulated hosts. The other tests that start VMs are SKIPPED unless \
you give `cargo xtask test --full`, and the clusters of processes (tests/cluster) are not run.";

pub fn run_command(args: &Args) -> Result<()> {
    if args.list {
        parts::list();
        Ok(())
    } else if args.full || !args.part.is_empty() {
        parts::run(&args.part)
    } else if args.servers {
        setup::check_kvm()?;
        web::ensure_servers()?;
        only(Scope::Servers)
    } else if args.quick {
        only(Scope::Crates)
    } else {
        standard(args.lint)
    }
}

/// The tests that CI runs. The cluster tests mostly wait, so the simulator and the slow checks use their idle time.
pub fn standard(lints: bool) -> Result<()> {
    let started = Instant::now();
    if lints {
        verify::quick_checks()?;
    }
    let has_kvm = prepare(Scope::Standard)?;
    let background = || {
        sim::seeds_and_scenarios(2_000)?;
        other_tests()?;
        if lints { verify::clippy() } else { Ok(()) }
    };
    in_idle_time_of(|| runner::run_tests(Scope::Standard, has_kvm), background)?;
    if has_kvm {
        let (seed, minutes) = (Some("3".into()), Some("2".into()));
        cluster::soak(&cluster::Soak { seed, minutes, ..Default::default() })?;
    } else {
        // Only machines without KVM run the lab here, because it needs a second build of the programs.
        lab::standard_set()?;
    }
    let which = if has_kvm { "all tests" } else { "the tests that were run" };
    eprintln!("{which} passed in {} s, the build included", started.elapsed().as_secs());
    Ok(())
}

fn only(scope: Scope) -> Result<()> {
    let has_kvm = prepare(scope)?;
    if matches!(scope, Scope::Standard | Scope::Crates) {
        other_tests()?;
    }
    runner::run_tests(scope, has_kvm)
}

/// Installs and builds what the tests need. Returns whether VMs can run.
fn prepare(scope: Scope) -> Result<bool> {
    let started = Instant::now();
    let kvm = setup::check_kvm();
    setup::ensure_test_packages()?;
    if scope == Scope::ManagedCeph {
        setup::ensure(&web::CEPH)?;
    }
    match &kvm {
        Ok(()) if scope.needs_browser() => web::ensure_browser()?,
        Ok(()) => {}
        Err(error) => eprintln!("{error:#}\n\n{WITHOUT_KVM}\n"),
    }
    cluster::build_guest()?;
    // Use one command to build the programs, the tests, and the examples that tests run. If they were built separately,
    // their dependencies would differ in features and be compiled twice.
    run(&mut cargo(&["build", "--workspace", "--bins", "--tests", "--examples"]))?;
    eprintln!("build: {} s", started.elapsed().as_secs());
    Ok(kvm.is_ok())
}

/// The tests that cargo-nextest does not run.
fn other_tests() -> Result<()> {
    run(&mut guest_cargo(&["test", "-p", "bellwether-guest-logic"]))?;
    run(&mut cargo(&["test", "--quiet", "--workspace", "--doc"]))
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
