//! Selects the workspace's tests, and runs them with cargo-nextest or `cargo test`.

use std::num::NonZero;
use std::{fs, thread};

use anyhow::{Context, Result, bail};

use crate::command::{cargo, is_installed, root, run};
use crate::setup::NEXTEST;
use crate::{prerequisites, sim};

/// A cargo-nextest filter for the tests that only `--full` runs. Each takes up to a minute in CI, and the CPU-bound
/// ones starve the cluster tests beside them.
const SLOW_TESTS: &str = "\
    (package(bellwether-model) & binary(standard) & test(/^(direct|handover|lease|moves)$/)) \
    | test(random_clusters_are_filled_to_within_five_percent_of_the_bound) \
    | test(threads_change_nothing_but_the_time) \
    | test(pre_copy::kill_anybody_while_rounds_are_written) \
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
    | test(protection::with_a_hundred_vms_a_change_shows_within_a_minute) \
    | test(readiness_predicts_failover_in_more_clusters) \
    | test(one_seed_is_one_run_bit_for_bit) \
    | test(/^under_any_faults_(the_version_rises|a_vm_with_a_tpm)/) \
    | test(backup::backups_stay_incremental_whatever_happens_to_the_vm) \
    | test(firmware::a_qcow2_image_boots_as_a_disk_that_is_only_read) \
    | test(the_quick_comparison_finds_what_the_complete_one_finds) \
    | test(tasks::recoveries_survive_the_loss_of_their_leader_at_every_step) \
    | test(torture::half_a_minute_of_torture)";

const CLUSTER_TESTS: &str = "package(bellwether-cluster-tests) & kind(test)";
const MIGRATION_TESTS: &str = "test(/^(cancel|change_places|migration_faults|pre_copy|torture)::/)";
/// Part of the name of each test that needs the programs of `cargo xtask setup --servers`.
const WITH_SERVERS: &str = "with_servers_";

/// Which of the workspace's tests run. `Standard` is the union of `Crates` and `Clusters`. Apart from `Standard`, the
/// scopes do not overlap, and together they cover every test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    Standard,
    Crates,
    Clusters,
    SlowCrates,
    SlowMigrations,
    SlowClusters,
    Servers,
}

impl Scope {
    fn filter(self) -> String {
        let (slow, clusters) = (format!("({SLOW_TESTS})"), format!("({CLUSTER_TESTS})"));
        let chosen = match self {
            Self::Standard => format!("not {slow}"),
            Self::Crates => format!("(not {slow}) - {clusters}"),
            Self::Clusters => format!("{clusters} - {slow}"),
            Self::SlowCrates => format!("{slow} - {clusters}"),
            Self::SlowMigrations => format!("{slow} & {clusters} & {MIGRATION_TESTS}"),
            Self::SlowClusters => format!("({slow} & {clusters}) - {MIGRATION_TESTS}"),
            Self::Servers => return format!("test({WITH_SERVERS})"),
        };
        format!("({chosen}) - test({WITH_SERVERS})")
    }

    pub fn description(self) -> &'static str {
        match self {
            Self::Standard => "the tests that CI runs",
            Self::Crates => "the crates' tests that CI runs",
            Self::Clusters => "the cluster tests that CI runs, including the browser test",
            Self::SlowCrates => "the crates' slow tests",
            Self::SlowMigrations => "the slow cluster tests of migration",
            Self::SlowClusters => "the other slow cluster tests",
            Self::Servers => "the tests against real servers",
        }
    }

    /// Whether this scope includes the browser test.
    pub fn needs_browser(self) -> bool {
        matches!(self, Self::Standard | Self::Clusters)
    }
}

/// Runs the tests of this scope, including the ignored ones whose prerequisites this machine meets.
pub fn run_tests(scope: Scope, has_kvm: bool) -> Result<()> {
    let run_with = if is_installed(NEXTEST) {
        run_nextest
    } else {
        eprintln!("{NEXTEST} is not installed (`cargo xtask setup --tools`): using `cargo test`");
        run_cargo_test
    };
    if scope == Scope::Servers {
        return run_with(scope, has_kvm, &[WITH_SERVERS]);
    }
    let runnable = prerequisites::runnable()?;
    let mut ignored = Ok(());
    if !runnable.is_empty() {
        let names = runnable.iter().map(String::as_str);
        ignored =
            run_with(scope, has_kvm, &["--ignored"].into_iter().chain(names).collect::<Vec<_>>());
    }
    // Run this last, so that the output ends with the main run's summary.
    run_with(scope, has_kvm, &["--skip", WITH_SERVERS]).and(ignored)
}

/// Runs the tests with cargo-nextest. `selection` has the test harness arguments that choose tests.
fn run_nextest(scope: Scope, has_kvm: bool, selection: &[&str]) -> Result<()> {
    let profile = if has_kvm { "default" } else { "without-kvm" };
    let report = sim::target()?.join("nextest").join(profile).join("junit.xml");
    // Many tests mostly wait, so use more threads than CPUs.
    let threads = thread::available_parallelism().map_or(2, NonZero::get) + 2;
    let mut nextest = cargo(&["nextest", "run", "--workspace", "--bins", "--lib", "--tests"]);
    nextest.args(["--test-threads", &threads.to_string(), "--profile", profile]);
    nextest.arg("--config-file").arg(root().join("xtask/nextest.toml"));
    nextest.args(["--filterset", &scope.filter()]);
    if selection.contains(&"--ignored") {
        // The scope may contain no ignored tests.
        nextest.arg("--no-tests=pass");
    }
    nextest.arg("--").args(selection);
    run(&mut nextest)?;
    let report = fs::read_to_string(&report)
        .with_context(|| format!("read the tests' report {}", report.display()))?;
    forgive_no_broken_promise(&report)
}

/// The prefix with which the VM and cluster harnesses report a safety violation: a VM ran twice, or a guest lost data.
const BROKEN_PROMISE: &str = "broken promise: ";

/// Fails if the report shows a safety violation, even in a test that passed on retry. Any other failure before a retry
/// is tolerated, because the test may only have missed a deadline.
fn forgive_no_broken_promise(report: &str) -> Result<()> {
    match report.lines().find(|line| line.contains(BROKEN_PROMISE)) {
        None => Ok(()),
        Some(line) => bail!(
            "a test passed on retry, but its first run broke an invariant; its output is above:\n{}",
            line.trim()
        ),
    }
}

/// Runs the tests with `cargo test`, which lacks nextest's filter expressions, so the slow tests run too. The cluster
/// tests run one by one, because concurrent clusters only slow each other down.
fn run_cargo_test(scope: Scope, has_kvm: bool, selection: &[&str]) -> Result<()> {
    let all = ["--bins", "--lib", "--tests"];
    let clusters = "bellwether-cluster-tests";
    if has_kvm {
        cargo_test(&["--workspace", "--exclude", clusters], &all, selection)?;
        if scope == Scope::Crates {
            return Ok(());
        }
        return cargo_test(&["-p", clusters], &all, &[&["--test-threads=1"], selection].concat());
    }
    let [vmm, agent] = ["bellwether-vmm", "bellwether-agent"];
    let others = ["--workspace", "--exclude", clusters, "--exclude", vmm, "--exclude", agent];
    cargo_test(&others, &all, &[&["--skip", "on_kvm::"], selection].concat())?;
    cargo_test(
        &["-p", vmm, "-p", agent],
        &["--bins", "--lib"],
        &[&["--skip", "on_kvm::"], selection].concat(),
    )
}

fn cargo_test(packages: &[&str], targets: &[&str], harness: &[&str]) -> Result<()> {
    let words = [&["test", "--no-fail-fast"], packages, targets, &["--"], harness].concat();
    run(&mut cargo(&words))
}

#[cfg(test)]
mod tests {
    use super::forgive_no_broken_promise;

    #[test]
    fn retry_excuses_a_timeout_but_not_a_safety_violation() {
        assert!(forgive_no_broken_promise("<flakyFailure>no line `tick`</flakyFailure>").is_ok());
        let twice = "ok\n  broken promise: VM 7: two VMMs ran at once: epoch 1 and 2\nok";
        let found = forgive_no_broken_promise(twice).unwrap_err().to_string();
        assert!(found.contains("two VMMs ran at once"), "{found}");
    }
}
