//! `cargo xtask test` and `cargo xtask verify`: the test suites and the static checks.

use std::num::NonZero;
use std::process::Command;
use std::time::Instant;
use std::{fs, thread};

use anyhow::{Context, Result, bail};

use crate::command::{cargo, guest_cargo, is_installed, root, run};
use crate::{check_deps, cluster, lab, linux, prerequisites, setup, sim, upgrade, web};

/// Set up, build, and run all tests.
///
/// Runs the tests of all crates and of the test guest, clusters of real processes on /dev/kvm, and the
/// simulator's scenarios, crashes and 2000 seeds. Installs missing packages first. Uses cargo-nextest if it is
/// installed. A test that needs something which this machine lacks, such as loop devices, is listed as SKIPPED.
///
/// Without /dev/kvm, the lab's standard scenarios on emulated hosts take the place of the clusters.
#[derive(clap::Args)]
pub struct TestArgs {
    /// Leave out the clusters, the lab and the 2000 seeds
    #[arg(long)]
    quick: bool,
    /// Add what is too slow for CI, which takes hours: the slowest tests, those of --servers, 20,000 seeds, all
    /// lab scenarios, Linux guests, the upgrade test and the torture. Without /dev/kvm the torture is skipped, and the tests that start VMs run on an
    /// emulated host
    #[arg(long, conflicts_with = "quick")]
    full: bool,
    /// Run only the tests against Ceph, Chromium, slapd, an OpenID Connect provider, Prometheus, a mail server,
    /// schemathesis and PowerShell. Installs them first; see `cargo xtask setup --help`
    #[arg(long, conflicts_with_all = ["quick", "full"])]
    servers: bool,
}

/// What CI runs, read-only: formatting, lints, types, web/dist, dependency rules, licences, then all tests.
#[derive(clap::Args)]
pub struct VerifyArgs {
    /// Leave the tests out
    #[arg(long = "static")]
    only_static: bool,
}

#[derive(Clone, Copy)]
enum Extent {
    Quick,
    Standard,
    Servers,
    Full,
}

/// Which of the workspace's tests run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    /// All but [`SLOW_TESTS`].
    NoSlowTests,
    NoClusters,
    NoVms,
}

/// What only `--full` runs, as a filter of cargo-nextest. Each test takes up to a minute of CI's time, and those that
/// compute all the while starve the clusters beside them.
const SLOW_TESTS: &str = "\
    (package(bellwether-model) & binary(standard) & test(/^(direct|handover|lease|moves)$/)) \
    | test(random_clusters_are_filled_to_within_five_percent_of_the_bound) \
    | test(threads_change_nothing_but_the_time) \
    | test(pre_copy::kill_anybody_while_rounds_are_written) \
    | test(migration_faults::kill_the_leader_at_every_step) \
    | test(migration_faults::kill_with_an_order_half_done) \
    | test(migration_faults::kill_anybody_in_a_migration_over_the_network) \
    | test(direct_migrations_under_random_faults) \
    | test(a_direct_migration_survives_each_crash_at_each_step) \
    | test(migration_faults::kill_the_source_agent_at_every_step) \
    | test(migration_faults::kill_the_destination_agent_at_every_step) \
    | test(pre_copy::rules_say_whether_and_how) \
    | test(graceful::everyday_work_disturbs_no_guest) \
    | test(change_places::vms_change_places_and_a_node_is_emptied) \
    | test(backup::a_point_is_consistent_and_says_how_far) \
    | test(backup_faults::a_backup_can_be_disturbed_and_damage_is_found) \
    | test(cancel::tasks_are_cancelled_where_that_is_safe_and_paused_vms_migrate) \
    | test(availability::load_is_balanced_and_failover_is_suspended) \
    | test(under_any_faults_a_recovery_keeps_the_invariants) \
    | test(backup_faults::a_killed_process_leaves_the_guest_thawed_and_every_backup_whole) \
    | test(dr_recovery::with_a_witness_an_isolated_site_stops_before_the_other_takes_over) \
    | test(dr::replication_resumes_without_a_full_copy_and_follows_the_disks) \
    | test(dr::a_group_is_seeded_from_backups_and_its_points_boot) \
    | test(metrics::metrics_charts_and_the_overview_follow_a_guest_across_a_migration) \
    | test(removal::a_leader_that_is_removed_lets_another_one_lead_and_ends) \
    | test(boot_loaders::grub_goes_on_behind_a_restore_and_starts_what_it_loads_from_its_disk) \
    | test(golden_scenarios_are_as_their_files_say) \
    | test(a_rotation_shuts_nobody_out_and_ends_after_the_faults) \
    | test(one_seed_is_one_run_bit_for_bit) \
    | test(vms_never_run_twice_and_always_come_back) \
    | test(/^under_any_faults_(the_version_rises|a_vm_with_a_tpm)/) \
    | test(two_sites_never_run_a_vm_twice_and_come_to_rest) \
    | test(backup::backups_stay_incremental_whatever_happens_to_the_vm) \
    | test(firmware::a_qcow2_image_boots_as_a_disk_that_is_only_read) \
    | test(the_quick_comparison_finds_what_the_complete_one_finds) \
    | test(torture::half_a_minute_of_torture)";

/// In the names of the tests that need the programs of `cargo xtask setup --servers`.
const WITH_SERVERS: &str = "with_servers_";

pub fn test(args: &TestArgs) -> Result<()> {
    let extent = match args {
        TestArgs { quick: true, .. } => Extent::Quick,
        TestArgs { full: true, .. } => Extent::Full,
        TestArgs { servers: true, .. } => Extent::Servers,
        _ => Extent::Standard,
    };
    setup::ensure_test_packages()?;
    if args.full || args.servers {
        web::ensure_servers()?;
    }
    run_tests(extent)
}

pub fn verify(args: &VerifyArgs) -> Result<()> {
    setup::ensure_test_packages()?;
    setup::ensure_components();
    let started = Instant::now();
    check_statically()?;
    eprintln!("static checks: {} s", started.elapsed().as_secs());
    if args.only_static {
        return Ok(());
    }
    run_tests(Extent::Standard)
}

fn check_statically() -> Result<()> {
    run(&mut cargo(&["fmt", "--all", "--check"]))?;
    run(&mut guest_cargo(&["fmt", "--all", "--check"]))?;
    check_deps::run()?;
    web::verify()?;
    run(&mut cargo(&["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"]))?;
    run(&mut guest_cargo(&[
        "clippy",
        "--workspace",
        "--all-targets",
        "--release",
        "--",
        "-D",
        "warnings",
    ]))?;
    match is_installed("cargo-deny") {
        true => run(&mut cargo(&["deny", "check"])),
        false => {
            eprintln!(
                "cargo-deny is not installed (`cargo xtask setup --tools`): licences and advisories are not checked"
            );
            Ok(())
        }
    }
}

fn run_tests(extent: Extent) -> Result<()> {
    let started = Instant::now();
    let kvm = setup::check_kvm();
    if let Err(error) = &kvm {
        eprintln!("{error:#}\n\n{WITHOUT_KVM}\n");
    }
    cluster::build_guest()?;
    run(&mut guest_cargo(&["test", "-p", "bellwether-guest-logic"]))?;
    // Programs, tests and the examples that tests start, in one go: built one after the other
    // their dependencies would differ in features and be compiled twice.
    run(&mut cargo(&["build", "--workspace", "--bins", "--tests", "--examples"]))?;
    eprintln!("build: {} s", started.elapsed().as_secs());
    run(&mut cargo(&["test", "--quiet", "--workspace", "--doc"]))?;
    let run_with = if is_installed("cargo-nextest") {
        run_nextest
    } else {
        eprintln!(
            "cargo-nextest is not installed (`cargo xtask setup --tools`): using `cargo test`"
        );
        run_cargo_test
    };
    let scope = match (&kvm, extent) {
        (Err(_), _) => Scope::NoVms,
        (Ok(()), Extent::Quick) => Scope::NoClusters,
        (Ok(()), Extent::Standard) => Scope::NoSlowTests,
        (Ok(()), Extent::Full) => Scope::All,
        (Ok(()), Extent::Servers) => return run_with(Scope::All, &[WITH_SERVERS]),
    };
    let runnable = prerequisites::runnable()?;
    if !runnable.is_empty() {
        let names = runnable.iter().map(String::as_str);
        run_with(scope, &["--ignored"].into_iter().chain(names).collect::<Vec<_>>())?;
    }
    // Last, so that the summary which ends the output is that of the main run.
    let main_run =
        || run_with(scope, if scope == Scope::All { &[] } else { &["--skip", WITH_SERVERS] });
    match extent {
        // The clusters wait for much of their time.
        Extent::Standard => in_idle_time_of(main_run, || sim::seeds_and_scenarios(2_000))?,
        _ => main_run()?,
    }
    match extent {
        Extent::Quick | Extent::Servers => {}
        // The lab needs a second build of the programs, and would add ten minutes.
        Extent::Standard if kvm.is_ok() => {}
        Extent::Standard => lab::standard_set()?,
        Extent::Full => run_slow_suites(kvm.is_ok())?,
    }
    let which = if kvm.is_ok() { "all tests" } else { "the tests that were run" };
    eprintln!("{which} passed in {} s, the build included", started.elapsed().as_secs());
    Ok(())
}

/// Runs both, and gives the processes of `background` only the CPU time that nothing else wants.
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

fn run_slow_suites(has_kvm: bool) -> Result<()> {
    sim::seeds_and_scenarios(20_000)?;
    lab::all_scenarios()?;
    upgrade::test()?;
    linux::run_command(&linux::Args::default())?;
    if has_kvm {
        cluster::torture_backup(&cluster::TortureBackup::default())?;
        cluster::torture_dr(&cluster::TortureDr::default())?;
        return cluster::torture(&cluster::TortureMigrate::default());
    }
    eprintln!("SKIPPED the torture: it needs /dev/kvm");
    lab::tests_with_vms()
}

const WITHOUT_KVM: &str = "\
So VMs run only in the lab's scenarios, on emulated hosts. The other tests that start VMs are SKIPPED unless \
you give `cargo xtask test --full`, and the clusters of processes (tests/cluster) are not run.";

/// `selection`: arguments of the test harness that choose tests.
fn run_nextest(scope: Scope, selection: &[&str]) -> Result<()> {
    let config = root().join("xtask/nextest.toml");
    let config = config.to_string_lossy();
    let profile = match scope {
        Scope::All | Scope::NoSlowTests => "default",
        Scope::NoClusters => "quick",
        Scope::NoVms => "without-kvm",
    };
    let report = sim::target()?.join("nextest").join(profile).join("junit.xml");
    // Many tests wait for most of their time.
    let threads = thread::available_parallelism().map_or(2, NonZero::get) + 2;
    let mut nextest = cargo(&[
        "nextest",
        "run",
        "--test-threads",
        &threads.to_string(),
        "--workspace",
        "--bins",
        "--lib",
        "--tests",
        "--config-file",
        &config,
        "--profile",
        profile,
    ]);
    if matches!(scope, Scope::NoSlowTests | Scope::NoClusters) {
        nextest.args(["--filterset", &format!("not ({SLOW_TESTS})")]);
    }
    if selection.contains(&"--ignored") {
        // Without KVM the profile may leave out all of them.
        nextest.arg("--no-tests=pass");
    }
    nextest.arg("--").args(selection);
    run(&mut nextest)?;
    let report = fs::read_to_string(&report)
        .with_context(|| format!("read the tests' report {}", report.display()))?;
    forgive_no_broken_promise(&report)
}

/// What the harnesses of VMs and clusters print before it: a VM ran twice, or a guest lost data.
const BROKEN_PROMISE: &str = "broken promise: ";

/// A test that passes in its second try may have been late in the first. If it was a promise that
/// broke, one time is one too many.
fn forgive_no_broken_promise(report: &str) -> Result<()> {
    match report.lines().find(|line| line.contains(BROKEN_PROMISE)) {
        None => Ok(()),
        Some(line) => bail!(
            "a test passed on retry, but its first run broke an invariant; its output is above:\n{}",
            line.trim()
        ),
    }
}

/// Clusters at the same time would only slow each other down, so their tests come one by one.
fn run_cargo_test(scope: Scope, selection: &[&str]) -> Result<()> {
    let all = ["--bins", "--lib", "--tests"];
    let clusters = "bellwether-cluster-tests";
    if scope != Scope::NoVms {
        cargo_test(&["--workspace", "--exclude", clusters], &all, selection)?;
        if scope == Scope::NoClusters {
            return Ok(());
        }
        return cargo_test(&["-p", clusters], &all, &[&["--test-threads=1"], selection].concat());
    }
    let [vmm, agent] = ["bellwether-vmm", "bellwether-agent"];
    let others = ["--workspace", "--exclude", clusters, "--exclude", vmm, "--exclude", agent];
    cargo_test(&others, &all, &[&["--skip", "on_kvm::"], selection].concat())?;
    cargo_test(&["-p", vmm, "-p", agent], &["--bins", "--lib"], selection)
}

fn cargo_test(packages: &[&str], targets: &[&str], harness: &[&str]) -> Result<()> {
    let words = [&["test", "--no-fail-fast"], packages, targets, &["--"], harness].concat();
    run(&mut cargo(&words))
}

#[cfg(test)]
mod tests {
    use super::forgive_no_broken_promise;

    #[test]
    fn late_is_forgiven_and_twice_is_not() {
        assert!(forgive_no_broken_promise("<flakyFailure>no line `tick`</flakyFailure>").is_ok());
        let twice = "ok\n  broken promise: VM 7: two VMMs ran at once: epoch 1 and 2\nok";
        let found = forgive_no_broken_promise(twice).unwrap_err().to_string();
        assert!(found.contains("two VMMs ran at once"), "{found}");
    }
}
