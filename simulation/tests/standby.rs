//! Fault tolerance. The oracle checks in every run that no standby resumes twice, or behind its disk.

use bellwether_simulation::crashes::sweep;
use bellwether_simulation::script::Script;
use bellwether_simulation::{Event, Request, RunResult, Scenario, run};

#[test]
fn a_takeover_survives_each_crash_at_each_step() {
    let script = Script::parse(include_str!("../crashes/standby-host-lost.scenario")).unwrap();
    let result = sweep(&script);
    assert!(result.failures.is_empty(), "{:?}", result.failures);
}

#[test]
fn standbys_under_random_faults() {
    let protects = |scenario: &Scenario| {
        scenario
            .events
            .iter()
            .any(|timed| matches!(timed.event, Event::Request(Request::Protect { .. })))
    };
    let mut takeovers = 0;
    for scenario in (1..).map(Scenario::random).filter(protects).take(20) {
        let result = run(&scenario);
        assert_eq!(result.verdict, RunResult::Held, "seed {}", scenario.seed);
        takeovers += result.coverage.count("standby", "taken over");
    }
    assert!(takeovers > 0);
}
