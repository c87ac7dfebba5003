//! Forced failovers, and what the old owner does when it learns of one.

use super::*;
use crate::Desired;
use crate::dr::{PeerView, Role};
use crate::tests::catalog::assert_refused;

#[test]
fn the_old_owner_stops_its_copy_and_gets_the_vm_back_later() {
    let (mut a, mut b, vm) = two_sites();
    take_over(&a, &mut b, vm);
    assert_eq!((a.running(vm).len(), b.running(vm).len()), (1, 1));
    assert_eq!(b.learn(&a), Outcome::Unchanged);
    a.learn(&b);
    let base_tokens = b.replication().base_tokens.clone();
    assert_eq!(a.replication().role, Role::Leaving { unreplicated: true, base_tokens });
    assert_eq!(a.events(Level::Error, "has failed over web"), 1);
    let left = DrChange::Left { id: id(), generation: 2, vms: files(vm, DISK_AT_A, GIB) };
    assert_refused(a.dr(left), "still being stopped");
    a.leave(vm, DISK_AT_A);
    assert_eq!(a.running(vm), []);
    switch(&mut b, &mut a, vm, [DISK_AT_B, DISK_AT_A]);
}

#[test]
fn base_tokens_that_arrive_after_the_new_generation_are_still_recorded() {
    let (mut a, mut b, _) = two_sites();
    b.once(failover(1));
    a.learn(&b);
    let base_tokens = BTreeMap::from([("disk-0".to_owned(), "token".to_owned())]);
    let point = vec![1];
    b.once(DrChange::Promoted { id: id(), generation: 2, point, base_tokens: base_tokens.clone() });
    a.learn(&b);
    assert_eq!(a.replication().role, Role::Leaving { unreplicated: true, base_tokens });
}

#[test]
fn only_a_higher_generation_of_the_other_site_counts() {
    let (mut a, mut b, _) = two_sites();
    let learn = |generation| {
        let view = PeerView { generation, ..PeerView::default() };
        DrChange::Learn { id: id(), view, is_fresh: true }
    };
    a.once(DrChange::Doubt);
    for generation in [3, u64::MAX - 1] {
        assert_eq!(a.dr(learn(generation)), Outcome::Unchanged);
    }
    assert_eq!(b.dr(learn(2)), Outcome::Unchanged);
    b.once(prepare(1, 1));
    b.once(learn(3));
    let replica = b.replication();
    assert_eq!((&replica.role, replica.generation, &replica.prepared), (&Role::Replica, 3, &None));
    assert_eq!(b.dr(accept(1, 1)), Outcome::Unchanged);
    assert_refused(b.dr(failover(1)), "has generation 3");
}

#[test]
fn a_failover_during_a_switchover_does_not_count_as_accepting_it() {
    let (mut a, mut b, vm) = two_sites();
    a.seal_for_switchover(vm);
    b.once(prepare(1, 1));
    a.once(a.surrender(vm));
    take_over(&a, &mut b, vm);
    assert_eq!(b.dr(accept(1, 1)), Outcome::Unchanged);
    a.learn(&b);
    assert!(matches!(a.replication().role, Role::Leaving { unreplicated: true, .. }));
    a.leave(vm, DISK_AT_A);
    assert_eq!(a.place(vm), &Place::Stopped);
}

#[test]
fn when_both_sites_force_a_failover_only_one_remains_the_owner() {
    for is_installed in [false, true] {
        let (mut a, mut b, vm) = two_sites();
        let memory = a.memory(vm);
        a.seal_for_switchover(vm);
        a.once(a.surrender(vm));
        if is_installed {
            take_over(&a, &mut b, vm)
        } else {
            b.promote()
        }
        let late = b.install(arriving(&a.state.vms[&vm], DISK_AT_B));
        a.once(failover(1));
        assert_eq!((a.do_duties(), a.memory(vm)), (Duty::Send, memory));
        assert_eq!((a.learn(&b), b.learn(&a)), (Outcome::Unchanged, Outcome::Done));
        assert_refused(b.dr(late), "is not arriving");
        b.leave(vm, DISK_AT_B);
        assert_eq!((b.replication().generation, b.running(vm)), (3, vec![]));
    }
}

#[test]
fn a_site_that_takes_over_records_the_vms_initial_disks() {
    let (mut a, mut b, vm) = two_sites();
    a.seal_for_switchover(vm);
    a.once(a.surrender(vm));
    take_over(&a, &mut b, vm);
    a.once(failover(1));
    for owner in [&a, &b] {
        assert_eq!(owner.replication().vms[&vm].first_disks, owner.state.vms[&vm].spec.disks);
    }
}

#[test]
fn an_owner_that_is_disabling_replication_is_still_demoted_by_a_failover() {
    let (mut a, mut b, vm) = two_sites();
    a.once(DrChange::Disable { id: id() });
    take_over(&a, &mut b, vm);
    let remove = DrChange::Remove { id: id(), generation: 1 };
    assert_refused(b.dr(remove.clone()), "has generation 2");
    a.learn(&b);
    assert_refused(a.dr(remove), "has generation 2");
    a.leave(vm, DISK_AT_A);
}

#[test]
fn a_failover_without_a_start_leaves_the_vm_stopped() {
    let (a, mut b, vm) = two_sites();
    b.once(DrChange::Failover {
        quarantines: BTreeMap::new(),
        vms: <_>::default(),
        id: id(),
        generation: 1,
        number: 7,
        start: false,
        by: "admin".into(),
    });
    let new = arriving(&a.state.vms[&vm], DISK_AT_B);
    assert_refused(b.dr(b.install(new.clone())), "is not arriving");
    b.once(DrChange::Promoted {
        id: id(),
        generation: 2,
        point: vec![1],
        base_tokens: BTreeMap::new(),
    });
    assert_refused(b.dr(DrChange::Arrived { id: id(), generation: 2 }), "still arriving");
    b.arrive(new);
    assert_eq!((b.state.vms[&vm].desired, b.running(vm)), (Desired::Stopped, vec![]));
}

#[test]
fn another_point_can_be_chosen_until_one_is_promoted() {
    let (_, mut b, _) = two_sites();
    let choose = |generation, number| DrChange::Failover {
        quarantines: BTreeMap::new(),
        vms: <_>::default(),
        id: id(),
        generation,
        number,
        start: true,
        by: "admin".into(),
    };
    b.once(choose(1, 7));
    b.once(choose(2, 5));
    assert_eq!(b.dr(choose(1, 7)), Outcome::Unchanged, "a late repetition of the first choice");
    assert!(matches!(b.replication().role, Role::Arriving { number: 5, point: None, .. }));
    assert_eq!((b.replication().generation, b.duty()), (2, Duty::Promote));
    let (point, base_tokens) = (vec![1], BTreeMap::new());
    b.once(DrChange::Promoted { id: id(), generation: 2, point, base_tokens });
    assert_refused(b.dr(choose(2, 3)), "still arriving");
}

#[test]
fn an_arrival_that_is_refused_changes_nothing() {
    let (a, mut b, vm) = two_sites();
    b.create("web");
    b.promote();
    let before = b.state.clone();
    assert_refused(b.dr(b.install(arriving(&a.state.vms[&vm], DISK_AT_B))), "rename that VM");
    assert_eq!(b.state, before);
}

#[test]
fn a_runner_on_a_lost_node_needs_its_proof_before_the_demotion() {
    let (mut a, mut b, vm) = two_sites();
    take_over(&a, &mut b, vm);
    let (node, _) = a.running(vm)[0];
    a.keeps_locks = true;
    a.power_off(node);
    a.settle(20);
    a.learn(&b);
    assert_eq!(a.do_duties(), Duty::Wait);
    assert!(matches!(a.place(vm), Place::Revoked(_)));
    a.revoke(node);
    assert_eq!((a.do_duties(), a.running(vm)), (Duty::Demote, vec![]));
}

#[test]
fn a_long_task_does_not_delay_the_stop() {
    for kind in [TaskKind::Migrate, TaskKind::Save, TaskKind::Shutdown] {
        let (mut a, mut b, vm) = two_sites();
        take_over(&a, &mut b, vm);
        a.begin(vm, kind);
        a.step_until(vm, |step| matches!(step, Step::PreCopy(_) | Step::AskGuest));
        a.learn(&b);
        assert!(matches!(a.duty(), Duty::Commit(Change::Advance { .. })), "{kind:?}");
        assert_eq!((a.do_duties(), a.running(vm)), (Duty::Demote, vec![]));
    }
}

#[test]
fn a_replica_does_not_fail_over_by_itself_while_its_site_suspends_failover() {
    let (_, mut b, _) = two_sites();
    let is_suspended = |b: &Model, now| b.state.site_failover_suspended(b.replication(), now);
    assert!(!is_suspended(&b, b.now));
    crate::tests::ha::suspend(&mut b, None, 60_000);
    assert!(is_suspended(&b, b.now) && !is_suspended(&b, b.now + 60_000));
}

#[test]
fn a_point_that_lacks_a_member_is_refused() {
    let (_, mut b, vm) = upgraded_sites();
    let choose = |vm: VmId| {
        let (by, quarantines, vms) = ("admin".into(), BTreeMap::new(), [vm].into());
        DrChange::Failover { id: id(), generation: 1, number: 7, start: true, by, quarantines, vms }
    };
    assert_refused(b.dr(choose(VmId::from_uuid(Uuid::max()))), "lacks VM web");
    b.once(choose(vm));
}

#[test]
fn a_replica_records_that_its_owner_has_forgotten_the_replication() {
    let (mut a, mut b, _) = two_sites();
    b.state.version = crate::version::BY_ID;
    assert_eq!(b.state.forgotten_update(b.replication(), false), None);
    a.state.version = crate::version::SITE_SAFEGUARDS;
    b.state.version = crate::version::SITE_SAFEGUARDS;
    assert_eq!(a.state.forgotten_update(a.replication(), false), None);
    assert_eq!(b.state.forgotten_update(b.replication(), true), None);

    let forgotten = b.state.forgotten_update(b.replication(), false).unwrap();
    b.once(forgotten);
    assert_eq!(b.events(Level::Warn, "no longer knows the replication web"), 1);
    assert!(b.state.why_forgotten(b.replication()).unwrap().contains("disable web --force"));
    assert_eq!(b.state.forgotten_update(b.replication(), false), None);

    let known = b.state.forgotten_update(b.replication(), true).unwrap();
    b.once(known);
    assert_eq!(b.state.why_forgotten(b.replication()), None);
}

#[test]
fn a_switchover_that_a_recovery_has_lost_is_not_called_a_failover() {
    let (mut a, _, _) = two_sites();
    a.state.version = crate::version::SITE_SAFEGUARDS;
    let view = PeerView { generation: 2, by_attempt: 1, ..PeerView::default() };
    assert_eq!(a.dr(DrChange::Learn { id: id(), view, is_fresh: true }), Outcome::Done);
    assert_eq!(a.events(Level::Error, "has taken over web in a switchover"), 1);
    assert_eq!(a.events(Level::Error, "failed over"), 0);
}
