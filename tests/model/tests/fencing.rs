//! Checks that the models of fencing at the storage satisfy their invariants, reach the states that they are meant to
//! cover, and expose every injected flaw.
#![allow(clippy::print_stdout)]

use bellwether_model::fencing::{
    LIVE_HOST_STAYS, NO_LATER_LEASE, ONE_GUEST, ONE_WRITER, WRITER_STAYS, files, lost_host,
    promise, succession,
};
use bellwether_model::sites::{Findings, RECOVERS};

pub fn finds(findings: &Findings) -> (Option<&'static str>, Vec<&'static str>) {
    println!("{findings}");
    (findings.broken, findings.outcomes.iter().copied().collect())
}

#[test]
fn file_ownership_may_change_at_any_time_without_a_second_writer() {
    let outcomes = vec!["root runs", "shut out twice", "shut out without successor"];
    assert_eq!(finds(&files::explore(None)), (None, outcomes));
}

#[test]
fn every_injected_flaw_in_ownership_and_lock_fencing_is_detected() {
    use files::Flaw;
    for (flaw, property) in [
        (Flaw::ReusedOwner, ONE_WRITER),
        (Flaw::NoOwnerCheck, ONE_WRITER),
        (Flaw::NoWriteAtStart, ONE_WRITER),
        (Flaw::RootLocksOneByte, ONE_WRITER),
        (Flaw::EvictionWithoutBlocklist, ONE_WRITER),
        (Flaw::ClaimFirst, RECOVERS),
    ] {
        assert_eq!(finds(&files::explore(Some(flaw))).0, Some(property), "{flaw:?}");
    }
}

#[test]
fn the_old_guest_has_stopped_before_its_successor_starts() {
    let outcomes = vec!["executes while shut out", "failed over", "handed over"];
    assert_eq!(finds(&promise::explore(None)), (None, outcomes));
}

#[test]
fn every_injected_flaw_in_the_pause_promise_is_detected() {
    use promise::Flaw;
    for (flaw, property) in [
        (Flaw::NoPromiseAtStart, ONE_GUEST),
        (Flaw::BeyondLeaseNotRecorded, ONE_GUEST),
        (Flaw::PromiseNotCarriedForward, ONE_GUEST),
        (Flaw::WaitIgnoresLease, ONE_GUEST),
        (Flaw::WaitIgnoresElection, ONE_GUEST),
        (Flaw::WaitSurvivesReinstatement, ONE_GUEST),
        (Flaw::ClockTooSlow, ONE_GUEST),
        (Flaw::StallCountsAsQuiet, WRITER_STAYS),
    ] {
        assert_eq!(finds(&promise::explore(Some(flaw))).0, Some(property), "{flaw:?}");
    }
}

#[test]
fn managed_ceph_blocklists_only_a_host_that_has_left_the_storage_network() {
    use lost_host::{Flaw, explore};
    assert_eq!(finds(&explore(None, false)), (None, vec!["blocklisted"]));
    assert_eq!(finds(&explore(None, true)), (None, vec![]));
    for flaw in [
        Flaw::WrongNetwork,
        Flaw::DaemonsAnswer,
        Flaw::NoMajority,
        Flaw::UnseenIsSilent,
        Flaw::NoSecondCheck,
        Flaw::NoMdsCheck,
    ] {
        assert_eq!(finds(&explore(Some(flaw), false)).0, Some(LIVE_HOST_STAYS), "{flaw:?}");
    }
}

#[test]
fn a_new_leader_counts_from_no_earlier_than_the_last_lease() {
    use succession::{Flaw, explore};
    assert_eq!(finds(&explore(None)), (None, vec!["overlapped"]));
    for flaw in [Flaw::OwnTimeOnly, Flaw::LeaderForgetsItself, Flaw::RestartForgets] {
        assert_eq!(finds(&explore(Some(flaw))).0, Some(NO_LATER_LEASE), "{flaw:?}");
    }
}
