//! Readiness predicts failover.

use std::ops::RangeInclusive;

use bellwether_core::readiness::Status;
use bellwether_simulation::RunResult;
use bellwether_simulation::readiness::{HostLossRun, healthy, impaired};

fn seeds(usual: RangeInclusive<u64>) -> RangeInclusive<u64> {
    let chosen = std::env::var("BELLWETHER_SEED").ok().and_then(|seed| seed.parse().ok());
    chosen.map_or(usual, |seed| seed..=seed)
}

fn check(seed: u64, HostLossRun { run, statuses, displaced }: &HostLossRun) {
    let log = || run.log.iter().map(|line| format!("{line}\n")).collect::<String>();
    assert_eq!(run.verdict, RunResult::Held, "BELLWETHER_SEED={seed}\n{}", log());
    for (vm, runs) in displaced {
        assert!(
            *runs || !statuses[vm].is_ready(),
            "BELLWETHER_SEED={seed}: {vm} was ready, and stays down: {statuses:?}\n{}",
            log()
        );
    }
}

#[test]
fn healthy_vms_are_ready() {
    for seed in seeds(1..=3) {
        let loss = healthy(seed);
        check(seed, &loss);
        let statuses = &loss.statuses;
        assert!(statuses.len() == 5 && statuses.values().all(Status::is_ready), "{statuses:?}");
    }
}

#[test]
fn losing_the_host_of_a_ready_vm_ends_with_that_vm_running() {
    lose_hosts(1..=14);
}

#[test]
fn readiness_predicts_failover_in_more_clusters() {
    lose_hosts(15..=40);
}

fn lose_hosts(usual: RangeInclusive<u64>) {
    let (mut restarted, mut stayed_down) = (0, 0);
    for seed in seeds(usual) {
        let loss = impaired(seed);
        check(seed, &loss);
        restarted += loss.displaced.keys().filter(|vm| loss.statuses[*vm].is_ready()).count();
        stayed_down += loss.displaced.values().filter(|runs| !**runs).count();
    }
    assert!(restarted > 0 && stayed_down > 0, "{restarted} ready, {stayed_down} stayed down");
}
