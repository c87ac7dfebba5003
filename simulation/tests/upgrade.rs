//! Rolling upgrades: when the cluster version is raised, and where VMs may migrate in the meantime.

use bellwether_simulation::{
    Cluster, Event, Install, Request, Run, RunResult, Scenario, Timed, run,
};

fn installs(list: &[(u64, u64, u32)]) -> Vec<Install> {
    list.iter()
        .map(|&(at_s, host, version)| Install { at_ms: at_s * 1_000, host, version })
        .collect()
}

fn when(result: &Run, text: &str) -> Option<u64> {
    result.log.iter().find(|line| line.text.contains(text)).map(|line| line.at_ms / 1_000)
}

const VERSION_RAISED: &str = "the cluster version is now 2";

#[test]
fn under_any_faults_the_version_rises_only_after_the_last_controller() {
    for seed in 1..=12 {
        let mut scenario = Scenario::random(seed);
        let steps = [(12, 1, 2), (16, 2, 2), (20, 1, 1), (24, 3, 2), (28, 4, 2), (32, 1, 2)];
        scenario.cluster.installs = installs(&steps);
        let result = run(&scenario);
        assert_eq!(result.verdict, RunResult::Held, "seed {seed}");
        assert!(when(&result, VERSION_RAISED).is_some_and(|at_s| at_s >= 32), "seed {seed}");
    }
}

#[test]
fn vm_on_an_upgraded_node_cannot_migrate_to_an_older_release() {
    let mut scenario = Scenario::calm(Cluster::of(4, &["web"]));
    scenario.cluster.installs = installs(&[(5, 1, 2), (10, 2, 2), (15, 3, 2), (45, 4, 2)]);
    let migrate = |at_s: u64, node| Timed {
        at_ms: at_s * 1_000,
        event: Event::Request(Request::Migrate { vm: "web".into(), node: Some(node) }),
    };
    scenario.events = vec![migrate(25, 2), migrate(35, 4), migrate(50, 4)];
    scenario.heal_at_ms = 60_000;
    let result = run(&scenario);
    assert_eq!(result.verdict, RunResult::Held);
    assert_eq!(when(&result, "n4 (its release lacks"), Some(35));
    assert_eq!(when(&result, "and cannot resume this VM"), Some(35));
    assert!(when(&result, "VM web runs on n4").is_some_and(|at_s| at_s >= 50));
}

#[test]
fn under_any_faults_a_vm_with_a_tpm_grows_and_runs_only_on_nodes_that_have_one() {
    let mut missed = vec!["grow", "monitor", "verdict", "clock"];
    for seed in 1..=8 {
        let mut scenario = Scenario::random(seed);
        (scenario.cluster.is_latest, scenario.cluster.tpm_nodes) = (true, 2);
        let result = run(&scenario);
        assert_eq!(result.verdict, RunResult::Held, "seed {seed}");
        missed.retain(|name| result.coverage.count("machines", name) == 0);
    }
    assert!(missed.is_empty(), "{missed:?}");
}
