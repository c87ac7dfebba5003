//! The operations that a site refuses for a VM that it does not own, or is not sure that it owns.

use bellwether_types::{Arbiter, VmPatch};

use super::*;
use crate::dr::Automatic;
use crate::storage::catalog::CopiedAt;
use crate::tasks::task::{StepEvent, TaskRequest};
use crate::tests::catalog::assert_refused;
use crate::{HardwareChange, Timing, reconcile};

fn reconfigure(model: &mut Model, vm: VmId, change: HardwareChange) -> Outcome {
    model.apply(Change::Reconfigure {
        vm,
        name: None,
        patch: VmPatch::default(),
        hardware: vec![change],
    })
}

fn stop(model: &mut Model, vm: VmId) {
    model.begin(vm, TaskKind::Stop);
    model.settle(3);
}

/// Runs the tasks, but none of the leader's replication actions. Checks at each step that the VM gets no runner.
#[track_caller]
fn assert_stays_off(model: &mut Model, vm: VmId) {
    for _ in 0..40 {
        model.settle(1);
        assert_eq!((model.place(vm).runner(), model.running(vm)), (None, vec![]));
    }
}

#[test]
fn a_site_that_was_down_restarts_a_vm_only_after_a_fresh_answer() {
    let (mut a, b, vm) = two_sites();
    let (node, _) = a.running(vm)[0];
    a.once(DrChange::Doubt);
    a.power_off(node);
    a.power_on(node);
    assert_stays_off(&mut a, vm);
    assert!(a.state.vms[&vm].pending.as_ref().unwrap().contains("bell dr confirm web"));
    assert_eq!(reconcile::plan(&a.state, &a.observed, &Timing::default(), 0, a.now), []);
    let stale = DrChange::Learn { id: id(), view: b.replication().view(), is_fresh: false };
    assert_eq!((a.dr(stale), a.learn(&b)), (Outcome::Unchanged, Outcome::Done));
    a.settle(3);
    assert_eq!(a.running(vm).len(), 1);
}

#[test]
fn an_unconfirmed_vm_migrates_but_does_not_start() {
    let (mut a, mut b, vm) = two_sites();
    let (before, memory) = (a.running(vm)[0].0, a.memory(vm));
    a.once(DrChange::Doubt);
    a.begin(vm, TaskKind::Migrate);
    a.settle(3);
    assert_ne!(a.running(vm)[0].0, before);
    assert_eq!(a.memory(vm), memory);
    let begin = DrChange::BeginSwitchover { id: id(), attempt: 1, by: "admin".into() };
    assert_refused(a.dr(begin), "bell dr confirm web");
    stop(&mut a, vm);
    assert_refused(a.begin(vm, TaskKind::Start), "bell dr confirm web");
    let confirm = DrChange::Confirm { id: id(), by: "admin".into() };
    assert_refused(b.dr(confirm.clone()), "site a owns it");
    a.once(confirm);
    assert!(matches!(a.begin(vm, TaskKind::Start), Outcome::Task(_)));
}

#[test]
fn a_stale_refusal_does_not_resume_a_vm_after_a_restart_of_the_site() {
    let (mut a, mut b, vm) = two_sites();
    a.seal_for_switchover(vm);
    a.once(a.surrender(vm));
    b.once(accept(1, 1));
    let view = b.replication().view();
    take_over(&a, &mut b, vm);
    a.once(DrChange::Doubt);
    a.once(DrChange::Learn { id: id(), view, is_fresh: false });
    assert_eq!(a.do_duties(), Duty::Send);
    assert_stays_off(&mut a, vm);
    a.learn(&b);
    a.leave(vm, DISK_AT_A);
}

#[test]
fn a_start_in_progress_does_not_run_the_vm_after_the_other_site_takes_over() {
    let (mut a, mut b, vm) = two_sites();
    take_over(&a, &mut b, vm);
    stop(&mut a, vm);
    a.begin(vm, TaskKind::Start);
    a.step_until(vm, |step| matches!(step, Step::Prepare(_)));
    a.learn(&b);
    assert_stays_off(&mut a, vm);
    assert_eq!(a.do_duties(), Duty::Demote);
}

#[test]
fn a_migration_that_has_sealed_neither_resumes_nor_claims_back() {
    let (mut a, mut b, vm) = two_sites();
    take_over(&a, &mut b, vm);
    a.begin(vm, TaskKind::Migrate);
    a.step_until(vm, |step| matches!(step, Step::Seal(_)));
    a.learn(&b);
    assert_stays_off(&mut a, vm);
    assert_eq!(a.do_duties(), Duty::Demote);
}

#[test]
fn a_revoked_runner_that_returns_is_released_and_not_reinstated() {
    let (mut a, mut b, vm) = two_sites();
    take_over(&a, &mut b, vm);
    let (node, _) = a.running(vm)[0];
    a.hosts.get_mut(&node).unwrap().connected = false;
    a.settle(20);
    a.learn(&b);
    a.hosts.get_mut(&node).unwrap().connected = true;
    let task = a.state.vms[&vm].task.unwrap();
    let step_no = a.state.tasks[&task].step_no;
    let late = Change::Advance { task, step_no, event: StepEvent::Reinstated };
    assert_eq!(a.apply(late), Outcome::Unchanged);
    a.settle(20);
    assert_eq!((a.place(vm), a.running(vm)), (&Place::Stopped, vec![]));
}

#[test]
fn the_precheck_refuses_to_delete_a_replicated_vm() {
    let (a, _, vm) = two_sites();
    let request = TaskRequest { vm, kind: TaskKind::Delete, node: None, by: "admin".into() };
    let refusal = a.state.precheck_deletion(0, request, &[]).unwrap_err();
    assert!(refusal.text.contains("it is replicated"), "{refusal:?}");
}

#[test]
fn a_vm_that_has_switched_to_the_other_site_can_neither_start_nor_change() {
    let (mut a, mut b, vm) = two_sites();
    assert_refused(a.begin(vm, TaskKind::Delete), "`bell replication disable web` at this site");
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    assert_refused(a.begin(vm, TaskKind::Start), "bell dr switchover web");
    let request = |kind| TaskRequest { vm, kind, node: None, by: crate::Actor::Cluster.into() };
    assert_refused(a.apply(Change::BeginTask(request(TaskKind::Start))), "site b owns web");
    let revert =
        Change::BeginCheckpoint { request: request(TaskKind::Restore), name: "any".into() };
    assert_refused(a.apply(revert), "site b owns web");
    assert_refused(reconfigure(&mut a, vm, HardwareChange::Vcpus(2)), "site b owns web");
    assert_refused(a.begin(vm, TaskKind::Delete), "at site b");
    let kept = &a.state.vms[&vm];
    assert!(a.state.check_replaceable(kept).unwrap_err().text.contains("site b owns web"));
    assert!(a.state.check_unchanged(CopiedAt { vm, epoch: kept.epoch }).is_err());
    let patch = VmPatch { priority: Some(9), ..VmPatch::default() };
    assert_eq!(a.apply(Change::SetVm { vm, patch }), Outcome::Done);
    assert!(a.state.why_away(vm).unwrap().contains("site b owns it"));
    assert_eq!(b.state.why_away(vm), None);
}

#[test]
fn a_site_that_does_not_own_a_vm_changes_only_the_settings_that_it_keeps() {
    let (mut a, mut b, vm) = two_sites();
    let other = a.create("other");
    let check = |site: &Model, patch: VmPatch| {
        let old = &site.state.vms[&vm];
        site.state.check_settings_last(old, &crate::ruled(old, patch))
    };
    let priority = || VmPatch { priority: Some(9), ..VmPatch::default() };
    check(&a, priority()).unwrap();
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    assert!(check(&a, priority()).unwrap_err().text.contains("site b owns it"));
    check(&b, priority()).unwrap();
    let node = bellwether_types::NodeId(1);
    let local = VmPatch {
        possible_owners: Some([node].into()),
        preferred_owners: Some(vec![node]),
        start_after: Some([other].into()),
        ..VmPatch::default()
    };
    check(&a, local).unwrap();
}

#[test]
fn automatic_failover_needs_the_lease_arbiter_and_its_witness() {
    let (mut a, _, vm) = two_sites();
    let set = |witness| {
        let automatic = Some(Automatic { witness: cluster(witness), fence_ms: 9_000 });
        DrChange::SetAutomatic { id: id(), generation: 1, automatic }
    };
    assert_refused(a.dr(set(2)), "third site");
    assert_refused(a.dr(set(3)), "not a paired site");
    a.once(DrChange::Pair { site: site(3, "w"), invitation: None });
    reconfigure(&mut a, vm, HardwareChange::Arbiter(Arbiter::Lease));
    assert_refused(a.dr(set(3)), "--arbiter lease");
    stop(&mut a, vm);
    a.once(set(3));
    let storage = HardwareChange::Arbiter(Arbiter::Storage);
    assert_refused(reconfigure(&mut a, vm, storage.clone()), "needs the lease arbiter");
    assert_refused(a.dr(DrChange::RemoveSite { site: cluster(3) }), "is the witness");
    a.once(DrChange::SetAutomatic { id: id(), generation: 1, automatic: None });
    assert_eq!(reconfigure(&mut a, vm, storage), Outcome::Done);
    a.once(DrChange::RemoveSite { site: cluster(3) });
}
