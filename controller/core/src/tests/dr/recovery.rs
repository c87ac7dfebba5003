//! Replications at a site that recovers from a lost quorum.

use super::*;
use crate::dr::Role;
use crate::recovery::{ClaimSeen, reconcile};
use crate::tests::recovery::Case;
use crate::{Desired, Runner};

fn runner(model: &Model, vm: VmId) -> Runner {
    model.place(vm).runner().unwrap().clone()
}

#[test]
fn a_recovered_owner_starts_nothing_until_the_other_site_has_answered() {
    for has_failed_over in [false, true] {
        let (a, mut b, vm) = two_sites();
        if has_failed_over {
            take_over(&a, &mut b, vm);
        }
        let runner = runner(&a, vm);
        let mut case = Case::of(a, vm, runner.clone());
        case.runs(vm, &runner, None);
        assert_eq!(case.settle(), (Place::Runner(runner), Desired::Running));
        let a = &mut case.model;
        assert!(a.state.barred(vm).unwrap().contains("bell dr confirm"));
        a.learn(&b);
        assert_eq!(a.state.barred(vm).is_some(), has_failed_over);
        if has_failed_over {
            a.leave(vm, DISK_AT_A);
        }
        assert_eq!(a.running(vm).is_empty(), has_failed_over);
    }
}

#[test]
fn a_vm_that_arrived_in_the_lost_log_is_adopted_and_its_replication_ends() {
    let (a, mut b, vm) = two_sites();
    let old = b.state.clone();
    take_over(&a, &mut b, vm);
    let (runner, spec) = (runner(&b, vm), b.state.vms[&vm].spec.clone());
    b.state = old;
    let mut case = Case::of(b, vm, runner.clone());
    case.runs(vm, &runner, Some(spec));
    assert_eq!(case.settle(), (Place::Runner(runner), Desired::Running));
    assert!(case.model.state.dr.replications.is_empty());
    assert_eq!(case.model.events(Level::Error, "no longer replicated"), 1);
}

#[test]
fn recovery_drops_a_replica_whose_vm_has_already_run_at_this_site() {
    for has_run in [false, true] {
        let (a, mut b, vm) = two_sites();
        let old = b.state.clone();
        take_over(&a, &mut b, vm);
        let runner = runner(&b, vm);
        b.state = old;
        let mut case = Case::of(b, vm, runner.clone());
        if has_run {
            case.claim(vm, &runner, false, None);
        }
        for change in reconcile(&case.model.state, &case.survey) {
            case.model.apply(change);
        }
        assert_eq!(case.model.state.dr.replications.is_empty(), has_run);
        assert_eq!(case.model.events(Level::Error, DISK_AT_B), usize::from(has_run));
    }
}

#[test]
fn a_vm_that_came_back_to_its_former_owner_and_was_stopped_keeps_its_disks() {
    for is_damaged in [false, true] {
        let (mut a, mut b, vm) = two_sites();
        switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
        let old = a.state.clone();
        switch(&mut b, &mut a, vm, [DISK_AT_B, DISK_AT_A]);
        let last = runner(&a, vm);
        a.state = old;
        let mut case = Case::of(a, vm, last.clone());
        case.claim(vm, &last, false, None);
        case.node(&last).floors.insert(vm, last.epoch);
        if is_damaged {
            case.survey.storage.claims.insert(vm, ClaimSeen::Damaged);
        }
        assert_eq!(case.settle(), (Place::Stopped, Desired::Stopped));
        assert!(case.model.state.dr.replications.is_empty());
    }
}

#[test]
fn a_former_owner_stays_a_replica_unless_the_claim_shows_that_the_vm_came_back() {
    for came_back in [false, true] {
        let (mut a, mut b, vm) = two_sites();
        let mut last = runner(&a, vm);
        switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
        if came_back {
            let old = a.state.clone();
            switch(&mut b, &mut a, vm, [DISK_AT_B, DISK_AT_A]);
            last = runner(&a, vm);
            a.state = old;
        }
        let mut case = Case::of(a, vm, last.clone());
        case.claim(vm, &last, came_back, None);
        let place = if came_back { Place::Revoked(last) } else { Place::Stopped };
        assert_eq!(case.settle(), (place, Desired::Stopped));
        let role = case.model.state.replication_of(vm).map(|it| it.role.clone());
        assert_eq!(role, (!came_back).then_some(Role::Replica));
    }
}
