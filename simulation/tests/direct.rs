//! Migrations over the network. The oracle checks the invariants in every run.

use bellwether_simulation::crashes::sweep;
use bellwether_simulation::script::Script;
use bellwether_simulation::{Event, Request, RunResult, Scenario, run};

#[test]
fn a_direct_migration_survives_each_crash_at_each_step() {
    let script = Script::parse(include_str!("../crashes/direct-migration.scenario")).unwrap();
    let result = sweep(&script);
    assert!(result.failures.is_empty(), "{:?}", result.failures);
    assert!(result.steps.iter().any(|step| step.name == "resume"), "{:?}", result.steps);
}

#[test]
fn direct_migrations_under_random_faults() {
    let is_direct = |scenario: &Scenario| {
        scenario.events.iter().any(|timed| {
            matches!(&timed.event, Event::Request(Request::SetPolicy { patch }) if patch.migrate_via.is_some())
        })
    };
    let mut received = 0;
    for scenario in (1..).map(Scenario::random).filter(is_direct).take(30) {
        let result = run(&scenario);
        assert_eq!(result.verdict, RunResult::Held, "seed {}", scenario.seed);
        received += result.coverage.count("direct", "received");
    }
    assert!(received > 0);
}
