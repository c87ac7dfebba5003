//! Checks that the models of a LUN's server satisfy their invariants, reach the states that they are meant to cover, and
//! expose every injected flaw.

use bellwether_model::fencing::ONE_GUEST;
use bellwether_model::lun::takeover::Clocks;
use bellwether_model::lun::{
    NO_LATE_RECLAIM, NO_LATE_WRITE, NO_READMISSION, ONE_MOUNT, SILENT, grace, owners, takeover,
};
use bellwether_model::sites::RECOVERS;

use crate::fencing::finds;

#[test]
fn a_former_server_cannot_write_whatever_the_clocks_do() {
    let outcomes = vec!["queued write refused", "three mounts"];
    assert_eq!(finds(&takeover::explore(Clocks::Arbitrary, None)), (None, outcomes));
}

#[test]
fn every_injected_flaw_in_the_reservation_is_detected() {
    use takeover::Flaw;
    for (flaw, property) in [
        (Flaw::RegistersWithQueuedIo, NO_LATE_WRITE),
        (Flaw::ReleasesLun, NO_LATE_WRITE),
        (Flaw::PreemptsOnlyHolder, NO_LATE_WRITE),
        (Flaw::NoConfirmation, NO_LATE_WRITE),
        (Flaw::NoPreemption, ONE_MOUNT),
        (Flaw::WaitsForever, RECOVERS),
    ] {
        let findings = takeover::explore(Clocks::Arbitrary, Some(flaw));
        assert_eq!(finds(&findings).0, Some(property), "{flaw:?}");
    }
}

#[test]
fn a_server_is_silent_before_its_writes_are_refused() {
    let outcomes = vec!["queued write refused", "three mounts"];
    assert_eq!(finds(&takeover::explore(Clocks::Bounded, None)), (None, outcomes));
}

#[test]
fn every_injected_flaw_in_the_gate_is_detected() {
    use takeover::Flaw;
    for flaw in [
        Flaw::NoWait,
        Flaw::ShortWait,
        Flaw::OneTimer,
        Flaw::VacatesBeforeSilence,
        Flaw::TimersStop,
    ] {
        let findings = takeover::explore(Clocks::Bounded, Some(flaw));
        assert_eq!(finds(&findings).0, Some(SILENT), "{flaw:?}");
    }
}

#[test]
fn a_dropped_host_runs_no_guest_beside_a_successor_and_never_reclaims() {
    let outcomes = vec!["dropped while it executes", "failed over", "reclaimed"];
    assert_eq!(finds(&grace::explore(true, None)), (None, outcomes));
    assert_eq!(finds(&grace::explore(false, None)), (None, vec!["failed over", "reclaimed"]));
}

#[test]
fn every_injected_flaw_in_the_grace_period_is_detected() {
    use grace::Flaw;
    for (flaw, has_promise, property) in [
        (Flaw::PromisesNotChecked, false, ONE_GUEST),
        (Flaw::OnlyLostBootChecked, false, ONE_GUEST),
        (Flaw::PredecessorSends, false, ONE_GUEST),
        (Flaw::FreeLockIsProof, true, ONE_GUEST),
        (Flaw::RecordKept, true, NO_LATE_RECLAIM),
        (Flaw::RecordRemovedLate, true, NO_LATE_RECLAIM),
    ] {
        assert_eq!(finds(&grace::explore(has_promise, Some(flaw))).0, Some(property), "{flaw:?}");
    }
}

#[test]
fn a_repeated_change_of_owner_readmits_no_runner() {
    use owners::{Flaw, explore};
    let outcomes = vec!["a confirmation in use is overwritten", "repeated after two runners"];
    assert_eq!(finds(&explore(None)), (None, outcomes));
    for flaw in [Flaw::NoConfirmation, Flaw::ConfirmsAtOnce, Flaw::ConfirmsAnyOwner] {
        assert_eq!(finds(&explore(Some(flaw))).0, Some(NO_READMISSION), "{flaw:?}");
    }
}
