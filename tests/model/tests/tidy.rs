//! The state reduction in `tidy` is sound: without it the same events occur, and every flaw is found after the same
//! number of steps.

use bellwether_model::{Config, Epoch, Flaw, Mark, Report, configs, explore};

/// Shrinks a configuration so that it can be explored without state reduction.
fn small(config: Config) -> Config {
    Config { nodes: 2, epoch_max: Epoch(3), faults_max: 1, ..config }
}

fn seen(report: &Report) -> Vec<Mark> {
    Mark::ALL.iter().copied().filter(|mark| report.count(*mark) > 0).collect()
}

#[test]
fn state_reduction_does_not_change_the_reachable_events() {
    for config in [configs::MOVES, configs::FAILOVER] {
        let config = Config { epoch_max: Epoch(2), ..small(config) };
        let with = explore(config.clone());
        let without = explore(Config { tidy: false, ..config });
        assert!(without.states > with.states, "{without}\n{with}");
        assert!(without.counterexample.is_none(), "{without}");
        assert_eq!(seen(&with), seen(&without), "{without}\n{with}");
    }
}

#[test]
fn state_reduction_does_not_change_the_length_of_counterexamples() {
    let found = [
        (configs::MOVES, Flaw::RestartBeforeProof),
        (configs::MOVES, Flaw::ActivateBeforeSealed),
        (configs::MOVES, Flaw::ActivateNamesNoFile),
        (configs::MOVES, Flaw::UnknownIsFailed),
        (configs::FAILOVER, Flaw::NoClaimLock),
        (configs::HANDOVER, Flaw::CancelledAfterPromise),
    ];
    for (config, flaw) in found {
        let config = small(config).with(flaw);
        let steps = |config| {
            let found: Report = explore(config);
            found.counterexample.expect("the flaw breaks something").steps.len()
        };
        let with = steps(config.clone());
        assert_eq!(with, steps(Config { tidy: false, ..config }), "{flaw:?}");
    }
}
