//! Failover on a storage that keeps a dead host's locks for 90 s, and fences by ownership or by eviction.

use bellwether_simulation::{
    Cluster, Event, Fault, Request, Run, RunResult, Scenario, StorageKind, Timed, run,
};

const FAULT_AT_MS: u64 = 15_000;

fn after(faults: Vec<Fault>) -> Run {
    after_on(Cluster::of(4, &["web"]), faults)
}

fn after_on_ceph(faults: Vec<Fault>) -> Run {
    after_on(Cluster { is_ceph: true, ..Cluster::of(4, &["web"]) }, faults)
}

/// Migrates the VM to node 4, which has no controller, and then injects the faults.
fn after_on(cluster: Cluster, faults: Vec<Fault>) -> Run {
    let mut scenario = Scenario::calm(cluster);
    scenario.cluster.storage = StorageKind::Network { lease_ms: 90_000 };
    scenario.cluster.ownership_nodes = 4;
    let timed = |fault| Timed { at_ms: FAULT_AT_MS, event: Event::Fault(fault) };
    let migrate = Event::Request(Request::Migrate { vm: "web".into(), node: Some(4) });
    scenario.events = vec![Timed { at_ms: 6_000, event: migrate }];
    scenario.events.extend(faults.into_iter().map(timed));
    scenario.heal_at_ms = 80_000;
    let result = run(&scenario);
    assert_eq!(result.verdict, RunResult::Held);
    assert!(result.log.iter().any(|line| line.text.contains("VM web runs on n4")));
    result
}

fn failover_ms(result: &Run) -> Option<u64> {
    let later = result.log.iter().filter(|line| line.at_ms > FAULT_AT_MS);
    let mut starts = later.filter(|line| line.text.contains("VM web runs on"));
    starts.next().map(|line| line.at_ms - FAULT_AT_MS)
}

fn split() -> Fault {
    Fault::Split { side: vec![4], for_ms: 60_000 }
}

fn cut_storage(node: u64) -> Fault {
    Fault::CutStorage { node, for_ms: 60_000 }
}

#[test]
fn vm_of_a_silent_host_fails_over_within_five_seconds() {
    let power = vec![Fault::Power { node: 4, for_ms: 60_000 }];
    let freeze = vec![Fault::Freeze { node: 4, for_ms: 20_000 }];
    for faults in [power, freeze, vec![split(), cut_storage(4)]] {
        let result = after(faults.clone());
        let took_ms = failover_ms(&result);
        assert!(took_ms.is_some_and(|ms| ms < 5_000), "{faults:?}: {took_ms:?}");
        assert_eq!(result.coverage.count("ownership", "shut out"), 1, "{faults:?}");
    }
}

#[test]
fn a_storage_that_stalls_for_a_minute_restarts_nothing() {
    let result = after((1..=4).map(cut_storage).collect());
    assert_eq!(failover_ms(&result), None);
    assert_eq!(result.coverage.count("ownership", "guest paused"), 0);
}

#[test]
fn a_node_without_its_management_network_still_hands_over() {
    let result = after(vec![split()]);
    assert_eq!(result.coverage.count("ownership", "shut out"), 0);
    assert_eq!(result.coverage.count("ownership", "guest paused"), 0);
    assert!(result.coverage.count("proof", "handed-over") > 0);
}

#[test]
fn a_silent_host_is_evicted_from_ceph_within_five_seconds() {
    let power = Fault::Power { node: 4, for_ms: 60_000 };
    for fault in [power, Fault::Freeze { node: 4, for_ms: 20_000 }] {
        let result = after_on_ceph(vec![fault.clone()]);
        let took_ms = failover_ms(&result);
        assert!(took_ms.is_some_and(|ms| ms < 5_000), "{fault:?}: {took_ms:?}");
        assert_eq!(result.coverage.count("eviction", "evicted"), 1, "{fault:?}");
    }
}

#[test]
fn no_ceph_eviction_of_a_writing_host_or_during_a_stall() {
    let dead_agent = vec![Fault::KillAgent { node: 4, for_ms: 30_000 }];
    let stall = (1..=4).map(cut_storage).chain([Fault::Split { side: vec![4], for_ms: 30_000 }]);
    for (faults, why) in
        [(dead_agent, "alive"), (vec![split()], "alive"), (stall.collect(), "stalled")]
    {
        let result = after_on_ceph(faults.clone());
        assert_eq!(result.coverage.count("eviction", "evicted"), 0, "{faults:?}");
        assert!(result.coverage.count("eviction", why) > 0, "{faults:?}");
    }
}

#[test]
fn a_host_that_leaves_the_storage_network_is_evicted_early_only_if_an_mds_waits() {
    for (node, for_ms, expected_ms) in
        [(1, 8_000, None), (1, 60_000, Some(10_000)), (3, 25_000, None), (3, 60_000, Some(30_000))]
    {
        let mut scenario = Scenario::calm(Cluster {
            is_ceph: true,
            is_latest: true,
            storage: StorageKind::Network { lease_ms: 90_000 },
            ownership_nodes: 3,
            ..Cluster::of(3, &["web"])
        });
        let migrate = Request::Migrate { vm: "web".into(), node: Some(node) };
        scenario.events = vec![
            Timed { at_ms: 6_000, event: Event::Request(migrate) },
            Timed { at_ms: FAULT_AT_MS, event: Event::Fault(Fault::CutStorage { node, for_ms }) },
        ];
        scenario.heal_at_ms = 80_000;
        let (result, _) = bellwether_simulation::ceph::run(&scenario);
        assert_eq!(result.verdict, RunResult::Held);
        let mut evictions = result.log.iter().filter(|it| it.text.contains("was evicted"));
        let after_ms = evictions.next().map(|it| (it.at_ms - FAULT_AT_MS) / 10_000 * 10_000);
        assert_eq!((after_ms, evictions.count()), (expected_ms, 0), "n{node} for {for_ms} ms");
        let took_ms = failover_ms(&result);
        assert_eq!(
            took_ms.is_some_and(|it| it < 40_000),
            expected_ms.is_some(),
            "{:#?}",
            result.log
        );
    }
}

#[test]
fn a_rolling_reboot_waits_for_ceph_under_every_leader() {
    for seed in 0..4 {
        let (result, reboots) = bellwether_simulation::ceph::rolling_reboot(seed);
        assert_eq!((result.verdict, reboots), (RunResult::Held, 3), "seed {seed}");
    }
}

#[test]
fn the_waits_overlap_the_election_when_the_leaders_host_is_lost() {
    let slowest_ms = |overlaps_election| {
        let lose = |node| {
            let storage = StorageKind::Network { lease_ms: 90_000 };
            let mut scenario = Scenario::calm(Cluster {
                overlaps_election,
                storage,
                ownership_nodes: 3,
                ..Cluster::of(3, &["web"])
            });
            scenario.events = vec![
                Timed {
                    at_ms: 6_000,
                    event: Event::Request(Request::Migrate { vm: "web".into(), node: Some(node) }),
                },
                Timed {
                    at_ms: FAULT_AT_MS,
                    event: Event::Fault(Fault::Power { node, for_ms: 20_000 }),
                },
            ];
            scenario.heal_at_ms = 40_000;
            let result = run(&scenario);
            assert_eq!(result.verdict, RunResult::Held);
            failover_ms(&result).expect("a failover")
        };
        (1..=3).map(lose).max().expect("three runs")
    };
    let (with, without) = (slowest_ms(true), slowest_ms(false));
    assert!(with + 500 < without, "{with} ms against {without} ms");
}
