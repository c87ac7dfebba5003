//! Tests the harness that injects a crash at each step of a task. `cargo xtask sim --crashes` runs all crash scenarios
//! in an optimised build.

use bellwether_simulation::crashes::{Sweep, cases, sweep};
use bellwether_simulation::script::Script;

fn sweep_of(text: &str) -> Sweep {
    sweep(&Script::parse(text).expect("a valid scenario"))
}

#[test]
fn a_cancellation_survives_each_crash_at_each_step() {
    let result = sweep_of(include_str!("../crashes/cancel-migration.scenario"));
    assert!(result.failures.is_empty(), "{:?}", result.failures);
    let steps = Vec::from_iter(result.steps.iter().map(|step| step.name.as_str()));
    assert!(steps.starts_with(&["cancel"]) && steps.contains(&"abandon"), "{steps:?}");
}

#[test]
fn an_expectation_that_a_crash_breaks_is_reported() {
    let result = sweep_of(
        "storage nfs ownership\nat 5s bell cluster ha off --for 1m\nuntil 8s\nexpect no log kill\n",
    );
    let [failure] = result.failures.as_slice() else { panic!("{:?}", result.failures) };
    let place = "step 1 (ha off), the leader is killed after the commit";
    assert!(failure.what.starts_with(place), "{}", failure.what);
}

#[test]
fn a_scenario_without_a_step_fails() {
    let result = sweep_of("vm web on n1\nuntil 6s\nexpect web runs\n");
    assert!(result.failures[0].what.starts_with("no operation has a step"));
}

#[test]
fn disk_creation_survives_each_crash_and_cancellation_at_each_step() {
    let case = cases().into_iter().find(|case| case.name == "work/CreateDisk").expect("its case");
    let result = case.sweep();
    assert!(result.failures.is_empty(), "{:?}", result.failures);
    let steps = Vec::from_iter(result.steps.iter().map(|step| step.name.as_str()));
    assert_eq!(steps, ["work: Begin", "volume", "result", "work: End"]);
}
