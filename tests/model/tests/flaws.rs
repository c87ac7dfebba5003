//! Every injected flaw violates an invariant, and the model finds the shortest trace to the violation. This shows
//! that the model can tell a broken protocol from a correct one.
#![allow(clippy::print_stdout)]

use bellwether_model::{
    Config, Flaw, MEMORY_KEPT, ONE_WRITER, RESUMED_ONCE, UNKNOWN_IS_NOT_DEAD, configs, explore,
};

/// Asserts that a flaw breaks one of the invariants, and prints the shortest trace.
fn breaks(flaw: Flaw, config: Config, invariants: &'static [&'static str]) {
    let report = explore(Config { invariants, ..config.with(flaw) });
    println!("{report}");
    assert!(report.counterexample.is_some(), "{report}");
}

macro_rules! flaws {
    ($($test:ident: $flaw:ident in $config:ident breaks $invariant:ident;)*) => {
        $(#[test]
        fn $test() {
            breaks(Flaw::$flaw, configs::$config, &[$invariant]);
        })*

        #[test]
        fn every_flaw_has_a_test() {
            let tested = [$(Flaw::$flaw),*];
            for flaw in Flaw::ALL {
                assert!(tested.contains(flaw), "{flaw:?} has no test");
            }
        }
    };
}

flaws! {
    no_revocation: NoRevocation in LEASE breaks UNKNOWN_IS_NOT_DEAD;
    restart_before_proof: RestartBeforeProof in MOVES breaks UNKNOWN_IS_NOT_DEAD;
    no_claim_lock: NoClaimLock in FAILOVER breaks ONE_WRITER;
    no_epoch_compare: NoEpochCompare in MOVES breaks UNKNOWN_IS_NOT_DEAD;
    activate_before_sealed: ActivateBeforeSealed in MOVES breaks UNKNOWN_IS_NOT_DEAD;
    floor_not_durable: FloorNotDurable in MOVES breaks UNKNOWN_IS_NOT_DEAD;
    commands_without_boot: CommandsWithoutBoot in MOVES breaks UNKNOWN_IS_NOT_DEAD;
    activate_names_no_file: ActivateNamesNoFile in MOVES breaks MEMORY_KEPT;
    wait_too_short: WaitTooShort in LEASE breaks UNKNOWN_IS_NOT_DEAD;
    wait_ignores_election: WaitIgnoresElection in LEASE breaks UNKNOWN_IS_NOT_DEAD;
    lease_from_arrival: LeaseFromArrival in LEASE breaks UNKNOWN_IS_NOT_DEAD;
    silence_is_reboot: SilenceIsReboot in MOVES breaks UNKNOWN_IS_NOT_DEAD;
    unknown_is_failed: UnknownIsFailed in MOVES breaks UNKNOWN_IS_NOT_DEAD;
    taken_back_after_activate: TakenBackAfterActivate in MOVES breaks UNKNOWN_IS_NOT_DEAD;
    released_too_early: ReleasedTooEarly in MOVES breaks UNKNOWN_IS_NOT_DEAD;
    consumed_file_again: ConsumedFileAgain in MOVES breaks RESUMED_ONCE;
    source_resumes: SourceResumes in MOVES breaks UNKNOWN_IS_NOT_DEAD;
    no_handover_record: NoHandoverRecord in HANDOVER breaks RESUMED_ONCE;
    record_kept: RecordKept in HANDOVER breaks RESUMED_ONCE;
    cancelled_with_record: CancelledWithRecord in HANDOVER breaks RESUMED_ONCE;
    cancelled_after_promise: CancelledAfterPromise in HANDOVER breaks UNKNOWN_IS_NOT_DEAD;
}

/// Under the lease arbiter no lock guards against a false proof, so the guest really runs twice.
#[test]
fn a_false_proof_under_a_lease_lets_two_guests_write() {
    for flaw in
        [Flaw::NoRevocation, Flaw::WaitTooShort, Flaw::WaitIgnoresElection, Flaw::LeaseFromArrival]
    {
        breaks(flaw, configs::LEASE, &[ONE_WRITER]);
    }
}

/// The source may resume the guest, or the VM may fail over, only if the destination has certainly not run the guest.
#[test]
fn resuming_a_direct_migration_without_proof_that_the_destination_never_ran_is_unsafe() {
    for flaw in [Flaw::TakenBackAfterActivate, Flaw::UnknownIsFailed] {
        breaks(flaw, configs::DIRECT, &[UNKNOWN_IS_NOT_DEAD]);
    }
}
