//! The recovery from a lost quorum, with a survivor whose log is behind and lost controllers that return.

use bellwether_simulation::recovery::{self, QuorumLoss, Safeguard};
use bellwether_simulation::{
    Cluster, Coverage, Event, Fault, Opening, Request, RunResult, Scenario, Timed,
};

#[test]
fn under_any_faults_a_recovery_keeps_the_invariants() {
    let mut coverage = Coverage::default();
    for seed in 1..=40 {
        let (scenario, loss) = recovery::random(seed);
        let result = recovery::run(&scenario, loss);
        assert_eq!(result.verdict, RunResult::Held, "replay: cargo xtask sim --recover {seed}");
        coverage.merge(&result.coverage);
    }
    for point in [
        "as recorded",
        "running",
        "revoked",
        "stopped",
        "late node",
        "lost leader",
        "adoption",
        "confirm-access",
    ] {
        assert!(coverage.count("recovery", point) > 0, "no run reached `{point}`");
    }
}

#[test]
fn recovery_finds_changes_the_survivor_missed_and_restarts_no_guest() {
    let cluster = Cluster { is_latest: true, ..Cluster::of(4, &["moved", "saved", "stopped"]) };
    let mut scenario = Scenario { opening: Opening::WhenReady, ..Scenario::calm(cluster) };
    let requests = [
        Request::Migrate { vm: "moved".into(), node: Some(4) },
        Request::Save { vm: "saved".into() },
        Request::Stop { vm: "stopped".into() },
    ];
    scenario.events = requests.map(|it| Timed { at_ms: 2_000, event: Event::Request(it) }).into();
    // Cut node 4 off from the surviving controller. The node can then learn of the recovery only from the storage, and
    // the lost controllers contact it before the survivor does.
    let cut = Fault::Cut { from: 1, to: 4, both: true, for_ms: 25_000 };
    scenario.events.push(Timed { at_ms: 15_000, event: Event::Fault(cut) });
    scenario.heal_at_ms = 70_000;
    let loss = QuorumLoss {
        survivor: 1,
        log_until_ms: 1_000,
        lost_at_ms: 15_000,
        recovered_at_ms: 16_000,
        others_return_at_ms: 20_000,
    };
    let result = recovery::run(&scenario, loss);
    assert_eq!(result.verdict, RunResult::Held);
    for text in ["moved may be running on n4", "saved was found saved", "stopped was found stopped"]
    {
        assert!(result.log.iter().any(|line| line.text.contains(text)), "{text}");
    }
    assert!(result.coverage.count("recovery", "notice read from the storage") > 0);
    let since: Vec<_> = result.timeline.begun.iter().filter(|it| it.at_ms > 15_000).collect();
    assert!(since.is_empty(), "{since:?}");
}

#[test]
fn recovery_stops_a_vm_whose_witness_the_survivor_missed() {
    let mut cluster = Cluster { is_latest: true, ..Cluster::of(3, &["web"]) };
    cluster.vms[0].lease_arbiter = true;
    let mut scenario = Scenario { opening: Opening::WhenReady, ..Scenario::calm(cluster) };
    scenario.heal_at_ms = 50_000;
    let loss = QuorumLoss {
        survivor: 1,
        log_until_ms: 1_000,
        lost_at_ms: 2_000,
        recovered_at_ms: 30_000,
        others_return_at_ms: 49_000,
    };
    let result = recovery::run_with_safeguard(&scenario, loss, Safeguard::Witness);
    assert_eq!(result.verdict, RunResult::Held);
    for text in ["the other site may be running it", "it should be stopped, but is running"] {
        assert!(result.log.iter().any(|line| line.text.contains(text)), "{text}");
    }
    let since: Vec<_> = result.timeline.begun.iter().filter(|it| it.at_ms > 2_000).collect();
    assert!(since.is_empty(), "{since:?}");
}

#[test]
fn recovery_refuses_to_start_a_vm_whose_revert_the_survivor_missed() {
    let cluster = Cluster { is_latest: true, ..Cluster::of(3, &["web"]) };
    let mut scenario = Scenario { opening: Opening::WhenReady, ..Scenario::calm(cluster) };
    let (stop, start) =
        (Request::Stop { vm: "web".into() }, Request::Start { vm: "web".into(), node: None });
    scenario.events = vec![
        Timed { at_ms: 2_000, event: Event::Request(stop) },
        Timed { at_ms: 60_000, event: Event::Request(start) },
    ];
    scenario.heal_at_ms = 70_000;
    let loss = QuorumLoss {
        survivor: 1,
        log_until_ms: 1_000,
        lost_at_ms: 15_000,
        recovered_at_ms: 16_000,
        others_return_at_ms: 69_000,
    };
    let result = recovery::run_with_safeguard(&scenario, loss, Safeguard::Revert);
    assert_eq!(result.verdict, RunResult::Held);
    assert!(result.log.iter().any(|line| line.text.contains("may be partly reverted")));
    let since: Vec<_> = result.timeline.begun.iter().filter(|it| it.at_ms > 2_000).collect();
    assert!(since.is_empty(), "{since:?}");
}
