//! Explores every standard configuration exhaustively. No reachable state violates an invariant, and the events
//! that the configuration is meant to cover occur.

#![allow(clippy::print_stdout)]

use bellwether_model::{Config, Mark, configs, explore};

/// Explores a configuration; `expected` events must be reachable in it.
fn holds(config: Config, expected: &[Mark]) {
    let report = explore(config);
    println!("{report}");
    assert!(report.counterexample.is_none(), "{report}");
    for mark in expected {
        assert!(report.count(*mark) > 0, "never: {}\n{report}", mark.text());
    }
}

#[test]
fn invariants_hold_for_migration() {
    holds(
        configs::MOVES,
        &[
            Mark::Started,
            Mark::Migrated,
            Mark::Saved,
            Mark::Restored,
            Mark::Stopped,
            Mark::ClaimedBack,
            Mark::NeverActivated,
            Mark::ClaimBackRefused,
            Mark::SealFailed,
            Mark::TakenOver,
            Mark::HandedOver,
            Mark::Busy,
            Mark::Reinstated,
            Mark::ProvenReleased,
            Mark::ProvenRebooted,
            Mark::Reaped,
            Mark::NeverRan,
            Mark::LateStartRefused,
            Mark::StrayReleased,
        ],
    );
}

#[test]
fn invariants_hold_for_failover() {
    holds(
        configs::FAILOVER,
        &[
            Mark::TakenOver,
            Mark::Busy,
            Mark::Reinstated,
            Mark::ProvenReleased,
            Mark::ProvenRebooted,
            Mark::ProvenOperator,
            Mark::OperatorWasWrong,
            Mark::LateStartRefused,
        ],
    );
}

#[test]
fn invariants_hold_for_handover() {
    holds(
        configs::HANDOVER,
        &[Mark::HandedOver, Mark::HandoverCancelled, Mark::HandoverCrashed, Mark::Migrated],
    );
}

#[test]
fn invariants_hold_for_leases() {
    holds(
        configs::LEASE,
        &[
            Mark::ProvenWatchdog,
            Mark::PausedAtDeadline,
            Mark::WentOnAfterGrant,
            Mark::WatchdogFired,
            Mark::StuckUntilReset,
            Mark::Reinstated,
        ],
    );
}

#[test]
fn invariants_hold_for_migration_under_leases() {
    holds(configs::LEASE_MOVES, &[Mark::Migrated, Mark::Restored, Mark::PausedAtDeadline]);
}

#[test]
fn invariants_hold_for_two_vms_that_share_a_lease() {
    holds(configs::LEASE_OF_TWO, &[Mark::ProvenWatchdog, Mark::StuckUntilReset]);
}

#[test]
fn invariants_hold_for_two_vms_under_the_storage_arbiter() {
    holds(configs::STORAGE_OF_TWO, &[Mark::TakenOver, Mark::ProvenRebooted]);
}

#[test]
fn invariants_hold_for_direct_migration() {
    holds(
        configs::DIRECT,
        &[
            Mark::Migrated,
            Mark::ClaimedBack,
            Mark::ClaimBackRefused,
            Mark::NeverRan,
            Mark::SealerRevoked,
            Mark::SealerResumed,
            Mark::HandedOver,
            Mark::TakenOver,
        ],
    );
}

#[test]
fn invariants_hold_for_direct_migration_under_leases() {
    holds(configs::LEASE_DIRECT, &[Mark::Migrated, Mark::SealerRevoked]);
}
