//! Checks that the model of fault tolerance satisfies its invariants, reaches the states that it is meant to cover, and
//! exposes every injected flaw.
#![allow(clippy::print_stdout)]

use bellwether_model::sites::RECOVERS;
use bellwether_model::standby::{
    Flaw, NEVER_STALE, NO_REBOOT, NOTHING_TAKEN_BACK, WRITES_KEPT, explore,
};

#[test]
fn a_standby_takes_nothing_back_whenever_a_write_of_the_claim_lands() {
    let findings = explore(None);
    println!("{findings}");
    assert_eq!(findings.broken, None);
    let outcomes = [
        "a late write restores the token",
        "repeats a write",
        "resumes despite a late clearing",
        "the second standby resumes",
    ];
    assert_eq!(findings.outcomes, outcomes.into());
}

#[test]
fn every_injected_flaw_in_fault_tolerance_is_detected() {
    for (flaw, property) in [
        (Flaw::ReleasesOnSend, NOTHING_TAKEN_BACK),
        (Flaw::WritesAreNotParked, NOTHING_TAKEN_BACK),
        (Flaw::CachedWrite, WRITES_KEPT),
        (Flaw::ReportsRefusedWrite, WRITES_KEPT),
        (Flaw::AppliesBeforeWhole, NOTHING_TAKEN_BACK),
        (Flaw::AcknowledgesAfterLoad, NOTHING_TAKEN_BACK),
        (Flaw::HoldsAfterNaming, NOTHING_TAKEN_BACK),
        (Flaw::FailedWriteIsAbsent, NOTHING_TAKEN_BACK),
        (Flaw::ClearsOnce, NOTHING_TAKEN_BACK),
        (Flaw::RenewalRacesWithClearing, NOTHING_TAKEN_BACK),
        (Flaw::SharedToken, NOTHING_TAKEN_BACK),
        (Flaw::ReadsBeforeFence, NO_REBOOT),
        (Flaw::StopsBeforeFence, NO_REBOOT),
        (Flaw::StandbyOutlivesItsPrimary, NEVER_STALE),
        (Flaw::ActivateKeepsToken, NEVER_STALE),
        (Flaw::WaitsForStandby, RECOVERS),
    ] {
        let findings = explore(Some(flaw));
        println!("{flaw:?}: {findings}");
        assert_eq!(findings.broken, Some(property), "{flaw:?}");
    }
}
