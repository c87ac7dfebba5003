//! Selects the workspace's tests, and runs them with cargo-nextest.

use std::num::NonZero;
use std::process::Command;
use std::{fs, thread};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::command::{cargo_tool, output, root};
use crate::prerequisites::{self, LeftOut};
use crate::{kvm, setup, sim};

/// A cargo-nextest filter for the tests that only `--full` runs. Each takes up to a minute in CI, and the CPU-bound
/// ones starve the cluster tests beside them.
const SLOW_TESTS: &str = "\
    (package(bellwether-model) & test(/^standard::invariants_hold_for_(direct_migration|handover|leases|migration)$/)) \
    | test(random_clusters_are_filled_to_within_five_percent_of_the_bound) \
    | test(thin::a_restored_configuration_follows_the_storage) \
    | test(results_do_not_depend_on_the_thread_count) \
    | test(pre_copy::migration_is_safe_if_any_process_is_killed_during_pre_copy) \
    | test(migration_faults::migration_is_safe_if_an_agent_or_the_leader_is_killed_before_a_commands_reply) \
    | test(migration_faults::network_migration_is_safe_if_any_process_is_killed) \
    | test(direct_migrations_under_random_faults) \
    | test(a_direct_migration_survives_each_crash_at_each_step) \
    | test(migration_faults::migration_is_safe_if_the_source_agent_is_killed_at_any_step) \
    | test(migration_faults::migration_is_safe_if_the_destination_agent_is_killed_at_any_step) \
    | test(pre_copy::pre_copy_setting_selects_give_up_finish_slow_down_or_never) \
    | test(graceful::routine_operations_and_service_restarts_reboot_no_guest) \
    | test(change_places::vms_swap_nodes_concurrently_and_a_node_is_drained) \
    | test(backup::backup_is_consistent_and_reports_its_consistency_level) \
    | test(backup_faults::backups_tolerate_cancellation_migration_and_pruning_and_corruption_is_detected) \
    | test(cancel::tasks_can_be_cancelled_safely_and_a_paused_vm_migrates_paused) \
    | test(availability::load_is_balanced_and_failover_is_suspended) \
    | test(under_any_faults_a_recovery_keeps_the_invariants) \
    | test(backup_faults::a_killed_process_leaves_the_guest_thawed_and_every_backup_whole) \
    | test(dr_recovery::with_a_witness_an_isolated_site_stops_before_the_other_takes_over) \
    | test(dr::replication_resumes_without_a_full_copy_and_follows_the_disks) \
    | test(/^dr_readiness::/) \
    | test(dr::a_group_is_seeded_from_backups_and_its_points_boot) \
    | test(metrics::metrics_charts_and_the_overview_follow_a_guest_across_a_migration) \
    | test(placement::affinity_group_is_enforced_migrates_together_and_returns_after_a_drain) \
    | test(removal::removed_leader_gives_up_leadership_and_exits) \
    | test(boot_loaders::grub_reads_its_disk_and_chainloads_after_a_restore) \
    | test(golden_scenarios_parse_and_a_sample_reproduces_its_recorded_logs) \
    | test(ca_rotation_under_faults_locks_out_no_member_and_finishes) \
    | test(protection::readiness_change_shows_within_a_minute_with_a_hundred_vms) \
    | test(readiness_predicts_failover_in_more_clusters) \
    | test(same_seed_gives_an_identical_run) \
    | test(/^under_any_faults_(the_version_rises|a_vm_with_a_tpm)/) \
    | test(backup::backups_stay_incremental_whatever_happens_to_the_vm) \
    | test(firmware::qcow2_image_boots_only_as_a_read_only_disk) \
    | test(incremental_comparison_of_prefetched_memory_matches_the_full_comparison) \
    | test(tasks::recoveries_survive_the_loss_of_their_leader_at_every_step) \
    | test(every_injected_flaw_in_fault_tolerance_is_detected) \
    | test(standby::a_guest_that_outruns_its_standby_is_slowed_or_loses_it_loudly) \
    | test(standby::a_replicated_vm_is_taken_over_at_both_sites) \
    | test(backup_files::) \
    | test(flood::) \
    | test(source_vm_guests::a_linux_guest) \
    | test(/^guest_jobs::(a_labelled_rule|virt_v2v)/) \
    | test(browser::the_console_copes_with_1000_vms) \
    | test(backup_recovery::an_interrupted_restore_test_blames_no_backup_and_its_vm_is_deleted) \
    | test(backup_recovery::a_policy_copies_and_tests_its_backups) \
    | test(backup_recovery::a_restore_test_is_recorded_and_leaves_nothing_behind) \
    | test(as_code::plans::in_process_random_plans_change_exactly_what_they_show) \
    | test(as_code::reach::in_process_a_definition_reaches_the_machine_the_rules_and_the_device_options) \
    | test(dr_features::replication_follows_changes_at_both_sites) \
    | test(dr_plans::a_plan_starts_its_tiers_in_order_in_every_mode) \
    | test(dr_recovery::an_owner_restored_from_before_two_switchovers_is_told_how_to_replicate_again) \
    | test(load::the_history_and_the_uptime_outlast_the_leader_and_a_power_cut) \
    | test(a_vm_that_migrates_all_the_time_takes_at_most_200_kb_and_a_deleted_one_goes) \
    | test(acceptance::a_cluster_is_validated_and_described_beside_a_growing_vm) \
    | test(smbios_uuid::only_the_same_vm_keeps_its_smbios_uuid) \
    | test(torture::no_single_fault_reboots_a_guest_with_a_standby) \
    | test(torture::migration_torture_passes_for_thirty_seconds)";

const CLUSTER_TESTS: &str = "package(bellwether-cluster-tests) & kind(test)";
const MIGRATION_TESTS: &str = "test(/^(cancel|change_places|migration_faults|pre_copy|torture)::/)";
const PROTECTION_TESTS: &str = "test(/^(backup|dr)(_[a-z]+)?::/)";
/// `xtask/nextest.toml` runs each of these alone.
const SCALE_TESTS: &str = "test(/^flood::|_with_a_hundred_vms$|_with_1000_vms$/)";
const MANAGED_CEPH: &str = "test(managed_ceph::with_servers_)";
const CEPH_FAULTS: &str = "test(managed_ceph::with_servers_three_hosts)";
const CEPH_DISKS: &str = "test(managed_ceph::with_servers_two_hosts)";
/// Part of the name of each test that needs the programs of `cargo xtask setup --servers`.
pub const WITH_SERVERS: &str = "with_servers_";

/// Which of the workspace's tests run. `Standard` is the union of `Crates` and `Clusters`. Apart from `Standard`, the
/// scopes do not overlap, and together they cover every test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    Standard,
    Crates,
    Clusters,
    SlowCrates,
    SlowMigrations,
    SlowProtection,
    SlowScale,
    SlowClusters,
    Servers,
    CephFaults,
    CephDisks,
    OtherCeph,
}

impl Scope {
    pub fn filter(self) -> String {
        let (slow, clusters) = (format!("({SLOW_TESTS})"), format!("({CLUSTER_TESTS})"));
        let chosen = match self {
            Self::Standard => format!("not {slow}"),
            Self::Crates => format!("(not {slow}) - {clusters}"),
            Self::Clusters => format!("{clusters} - {slow}"),
            Self::SlowCrates => format!("{slow} - {clusters}"),
            Self::SlowMigrations => format!("{slow} & {clusters} & {MIGRATION_TESTS}"),
            Self::SlowProtection => format!("{slow} & {clusters} & {PROTECTION_TESTS}"),
            Self::SlowScale => format!("{slow} & {clusters} & {SCALE_TESTS}"),
            Self::SlowClusters => format!(
                "({slow} & {clusters}) - ({MIGRATION_TESTS} | {PROTECTION_TESTS} | {SCALE_TESTS})"
            ),
            Self::Servers => return format!("test({WITH_SERVERS}) - {MANAGED_CEPH}"),
            Self::CephFaults => return CEPH_FAULTS.into(),
            Self::CephDisks => return CEPH_DISKS.into(),
            Self::OtherCeph => return format!("{MANAGED_CEPH} - ({CEPH_FAULTS} | {CEPH_DISKS})"),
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
            Self::SlowProtection => "the slow cluster tests of backups and of two sites",
            Self::SlowScale => "the cluster tests with many VMs or requests",
            Self::SlowClusters => "the other slow cluster tests",
            Self::Servers => "the tests against real servers",
            Self::CephFaults => "the faults of hosts with managed Ceph",
            Self::CephDisks => "the changes of managed Ceph's disks",
            Self::OtherCeph => "the other tests of managed Ceph",
        }
    }

    /// Whether this scope includes a browser test.
    pub fn needs_browser(self) -> bool {
        matches!(self, Self::Standard | Self::Clusters | Self::SlowScale)
    }
}

/// Runs the tests that match a cargo-nextest filter, including the ignored ones whose prerequisites this machine meets.
/// `targets` are cargo's options that choose what is built. Returns the tests that did not run.
pub fn run_tests(targets: &[&str], filter: &str) -> Result<Vec<LeftOut>> {
    let mut filter = format!("({filter})");
    let left_out = prerequisites::not_runnable(ignored_tests(targets, &filter)?)?;
    for LeftOut { name, .. } in &left_out {
        filter += &format!(" - test(={name})");
    }
    // Many tests mostly wait, so use more threads than CPUs.
    let threads = thread::available_parallelism().map_or(2, NonZero::get) + 2;
    let mut tests = nextest("run", targets, &filter)?;
    tests.args(["--run-ignored=all", "--test-threads", &threads.to_string()]);
    kvm::provide(&mut tests)?;
    // `run` would print the filter, which fills a screen.
    ensure!(
        tests.status().context("start cargo-nextest")?.success(),
        "the tests failed; see above"
    );
    let report = sim::target()?.join("nextest/default/junit.xml");
    let report = fs::read_to_string(&report)
        .with_context(|| format!("read the tests' report {}", report.display()))?;
    forgive_no_broken_promise(&report)?;
    Ok(left_out)
}

fn nextest(verb: &str, targets: &[&str], filter: &str) -> Result<Command> {
    let mut nextest = cargo_tool(&setup::ensure_cargo_tool(setup::NEXTEST)?, &["nextest", verb]);
    nextest.arg("--config-file").arg(root().join("xtask/nextest.toml"));
    nextest.args(targets).args(["--filterset", filter]);
    Ok(nextest)
}

fn ignored_tests(targets: &[&str], filter: &str) -> Result<Vec<String>> {
    let mut list = nextest("list", targets, filter)?;
    let text = output(list.args(["--run-ignored=only", "--message-format=json"]))?;
    let listed: Value = serde_json::from_str(&text).context("read the list of tests")?;
    let mut names = Vec::new();
    for suite in
        listed["rust-suites"].as_object().context("the list of tests has no suites")?.values()
    {
        for (name, test) in suite["testcases"].as_object().into_iter().flatten() {
            if test["filter-match"]["status"] == "matches" {
                names.push(name.clone());
            }
        }
    }
    Ok(names)
}

/// The prefix with which the VM and cluster harnesses report a safety violation: a VM ran twice, or a guest lost data.
pub const BROKEN_PROMISE: &str = "broken promise: ";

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
