//! Tests of the simulator itself: it is deterministic, it can fail, and it reports the cause.

use std::sync::atomic::{AtomicU64, Ordering};

use bellwether_simulation::search::{Set, minimise, run_caught, run_set};
use bellwether_simulation::{
    Cluster, Event, Fault, Request, Run, RunResult, Scenario, StorageKind, Timed, run,
};

fn happens(at_ms: u64, event: Event) -> Timed {
    Timed { at_ms, event }
}

fn fault(at_ms: u64, fault: Fault) -> Timed {
    happens(at_ms, Event::Fault(fault))
}

fn ask(at_ms: u64, request: Request) -> Timed {
    happens(at_ms, Event::Request(request))
}

fn log_contains(result: &Run, text: &str) -> bool {
    result.log.iter().any(|line| line.text.contains(text))
}

#[test]
fn same_seed_gives_an_identical_run() {
    for seed in [1, 2, 3, 605] {
        let scenario = Scenario::random(seed);
        let (one, other) = (run(&scenario), run(&scenario));
        assert_eq!(one, other, "seed {seed}");
        assert_eq!(one.verdict, RunResult::Held, "seed {seed}");
    }
    assert_ne!(run(&Scenario::random(1)).trace_hash, run(&Scenario::random(2)).trace_hash);
}

#[test]
fn regression_seeds_pass() {
    for seed in [2854, 4593, 4806, 6044, 7740, 9832, 10309, 10482, 16081] {
        assert_eq!(run(&Scenario::random(seed)).verdict, RunResult::Held, "seed {seed}");
    }
}

#[test]
fn results_do_not_depend_on_the_thread_count() {
    let set = |threads| Set { first: 1, count: 8, threads, seconds_max: None, stop: false };
    let reported = AtomicU64::new(0);
    let one = run_set(&set(1), |_| {});
    let two = run_set(&set(2), |finished| {
        reported.fetch_max(finished, Ordering::Relaxed);
    });
    assert_eq!(reported.into_inner(), 8);
    assert_eq!((one.trace_hash, one.events, one.seeds), (two.trace_hash, two.events, two.seeds));
    assert_eq!(one.coverage, two.coverage);
}

#[test]
fn host_power_loss_leads_to_a_storage_fence_proof() {
    let mut scenario = Scenario::calm(Cluster::of(3, &["web"]));
    scenario.cluster.storage = StorageKind::Network { lease_ms: 5_000 };
    scenario.events = vec![fault(6_000, Fault::Power { node: 1, for_ms: 40_000 })];
    let result = run(&scenario);
    assert_eq!(result.verdict, RunResult::Held);
    assert!(log_contains(&result, "n1 is unreachable"));
    assert!(result.coverage.count("proof", "storage") > 0);
    assert_eq!(result.coverage.count("proof", "rebooted"), 0);
    assert_eq!(result.coverage.count("storage", "lock-revoked"), 1);
}

#[test]
fn a_node_that_is_cut_off_keeps_its_vm() {
    let mut scenario = Scenario::calm(Cluster::of(3, &["web"]));
    scenario.events = vec![fault(6_000, Fault::Split { side: vec![1], for_ms: 15_000 })];
    let result = run(&scenario);
    assert_eq!(result.verdict, RunResult::Held);
    assert!(log_contains(&result, "false alarm: VM web never stopped running"));
}

#[test]
fn a_migration_seals_loads_and_leaves_no_file() {
    let mut scenario = Scenario::calm(Cluster::of(3, &["web"]));
    scenario.events = vec![ask(6_000, Request::Migrate { vm: "web".into(), node: Some(3) })];
    let result = run(&scenario);
    assert_eq!(result.verdict, RunResult::Held);
    assert!(log_contains(&result, "VM web runs on n3, epoch 2"));
    assert_eq!(result.coverage.count("place", "runner -> runner"), 1);
}

/// The scenario allows too little time to converge, so its run fails. The failure must be reported, and the scenario
/// minimised to the events that matter.
#[test]
fn failure_is_reported_and_minimised() {
    let mut scenario = Scenario::calm(Cluster::of(3, &["web"]));
    scenario.settle_ms_max = Some(1_000);
    scenario.heal_at_ms = 20_000;
    scenario.events = vec![
        fault(8_000, Fault::Clock { node: 2, jump_ms: 5_000 }),
        ask(9_000, Request::Drain { node: 2 }),
        ask(20_900, Request::Shutdown { vm: "web".into() }),
        ask(12_000, Request::Undrain { node: 2 }),
    ];
    let broken = run_caught(&scenario);
    let RunResult::Broken { what, .. } = &broken.verdict else { panic!("{:?}", broken.verdict) };
    assert!(what.starts_with("liveness: 1 s after all faults ended"), "{what}");
    let small = minimise(&scenario);
    assert!(small.events.len() <= 1, "{:?}", small.events);
    assert!(matches!(run_caught(&small).verdict, RunResult::Broken { .. }));
}
