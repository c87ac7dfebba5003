//! Two sites under random faults. `cargo xtask sim` runs many more seeds.

use bellwether_simulation::{Coverage, RunResult, sites};

#[test]
fn two_sites_never_run_a_vm_twice_and_converge() {
    let mut coverage = Coverage::default();
    for seed in (1..).filter(|seed| sites::takes_part(*seed)).take(6) {
        let run = sites::run(seed);
        let log: Vec<String> = run.log.iter().map(ToString::to_string).collect();
        assert_eq!(run.verdict, RunResult::Held, "seed {seed}\n{}", log.join("\n"));
        coverage.merge(&run.coverage);
    }
    for case in ["arrived with memory", "switchover aborted", "owner superseded", "VM added"] {
        assert!(coverage.count(sites::GROUP, case) > 0, "never: {case}\n{coverage:?}");
    }
}

#[test]
fn two_site_runs_are_deterministic() {
    assert_eq!(sites::run(16), sites::run(16));
}

/// In these seeds, a site gives up a VM while a fenced guest of it is still on a frozen host, which thaws later.
#[test]
fn a_fenced_guest_on_a_frozen_host_does_not_count_as_running_at_a_replica() {
    for seed in [7056, 8656] {
        assert_eq!(sites::run(seed).verdict, RunResult::Held, "seed {seed}");
    }
}
