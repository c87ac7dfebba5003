//! Checks that the models of two sites satisfy their invariants, reach the states that they are meant to cover, and
//! expose every injected flaw.
#![allow(clippy::print_stdout)]

use bellwether_model::sites::{
    Config, Findings, Flaw, NEWER_WINS, NEWEST_DATA, ONE_RUNNER, RECOVERS, explore, witness,
};

fn holds(findings: &Findings, outcomes: &[&str]) {
    println!("{findings}");
    assert_eq!(findings.broken, None);
    assert_eq!(findings.outcomes, outcomes.iter().copied().collect());
}

const SWITCHOVERS: [&str; 4] = ["aborted", "refused", "switched over", "switched back"];
const FAILOVERS: [&str; 4] = ["failed over", "failed back", "both run", "disabled"];

#[test]
fn switchovers_survive_any_order_of_messages() {
    holds(&explore(Config::MESSAGES), &SWITCHOVERS);
}

#[test]
fn switchovers_survive_crashes() {
    holds(&explore(Config::CRASHES), &SWITCHOVERS);
}

#[test]
fn the_newer_generation_wins_after_a_failover() {
    holds(&explore(Config::FAILOVERS), &[SWITCHOVERS, FAILOVERS].concat());
}

#[test]
fn failovers_survive_crashes() {
    holds(&explore(Config::MIXED), &[SWITCHOVERS, FAILOVERS].concat());
}

#[test]
fn every_injected_flaw_in_site_ownership_is_detected() {
    let once = |config| Config { switchovers: 1, held_max: 1, ..config };
    let (messages, crashes) = (once(Config::MESSAGES), once(Config::CRASHES));
    let failover = Config { switchovers: 0, ..Config::FAILOVERS };
    let flaws = [
        (Flaw::OfferBeforeSurrender, messages, ONE_RUNNER),
        (Flaw::TimeoutIsRefusal, messages, ONE_RUNNER),
        (Flaw::RefusalNotCommitted, messages, ONE_RUNNER),
        (Flaw::PointBeforeSeal, messages, NEWEST_DATA),
        (Flaw::NoAbortByNewLeader, messages, RECOVERS),
        (Flaw::EpochNotRemembered, Config { held_max: 0, ..crashes }, NEWEST_DATA),
        (Flaw::NoDoubt, failover, ONE_RUNNER),
        (Flaw::OldViewConfirms, failover, ONE_RUNNER),
        (Flaw::OwnerIgnoresViews, failover, NEWER_WINS),
    ];
    let found = flaws.map(|(flaw, config, _)| {
        let findings = explore(config.with(flaw));
        println!("{flaw:?}: {findings}");
        (flaw, findings.broken)
    });
    assert_eq!(found, flaws.map(|(flaw, _, property)| (flaw, Some(property))));
}

#[test]
fn an_automatic_failover_never_runs_the_vm_twice() {
    holds(&witness::explore(None), &["failed over", "the owner runs again"]);
}

#[test]
fn every_injected_flaw_in_automatic_failover_is_detected() {
    use witness::Flaw;
    for flaw in [
        Flaw::LeaseFromArrival,
        Flaw::ClockTooSlow,
        Flaw::PromiseNotRecorded,
        Flaw::ReplicaIgnoresElection,
        Flaw::WitnessIgnoresElection,
        Flaw::NoVote,
        Flaw::NoFenceWait,
        Flaw::NoBarrier,
    ] {
        let findings = witness::explore(Some(flaw));
        println!("{flaw:?}: {findings}");
        assert_eq!(findings.broken, Some(ONE_RUNNER), "{flaw:?}");
    }
}
