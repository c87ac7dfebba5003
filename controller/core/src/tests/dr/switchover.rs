//! Planned switchovers, and their aborts and refusals.

use bellwether_types::{Epoch, NodeId, VmPatch};

use super::*;
use crate::dr::Role;
use crate::tests::catalog::assert_refused;
use crate::{Desired, HardwareChange};

#[test]
fn a_vm_switches_over_and_back_with_its_memory() {
    let (mut a, mut b, vm) = two_sites();
    let memory = a.memory(vm).unwrap();
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    assert_eq!((b.memory(vm), a.place(vm)), (Some(memory), &Place::Stopped));
    assert_eq!((&a.replication().role, a.duty()), (&Role::Replica, Duty::Wait));
    assert!(b.replication().vms[&vm].files.is_empty());
    assert_eq!(b.state.catalog.volumes[DISK_AT_B].state, VolumeState::Ready);

    switch(&mut b, &mut a, vm, [DISK_AT_B, DISK_AT_A]);
    assert_eq!((a.memory(vm), b.memory(vm)), (Some(memory), None));
    assert_eq!((a.replication().generation, b.replication().generation), (3, 3));
    assert_eq!(a.events(Level::Error, "") + b.events(Level::Error, ""), 0);
    assert_eq!(a.state.catalog.volumes[DISK_AT_A].name, "web");
}

#[test]
fn an_arriving_vm_adopts_the_epoch_of_its_state_file_before_the_restore() {
    let (mut a, mut b, vm) = two_sites();
    a.seal_for_switchover(vm);
    b.once(prepare(1, 1));
    b.once(accept(1, 1));
    let mut new = arriving(&a.state.vms[&vm], DISK_AT_B);
    new.memory.as_mut().unwrap().file.epoch = Epoch(40);
    let Outcome::Task(task) = b.dr(b.install(new)) else { panic!("no task began") };
    assert_eq!((b.state.tasks[&task].kind, b.state.vms[&vm].epoch), (TaskKind::Restore, Epoch(40)));
}

#[test]
fn a_vm_that_was_saved_arrives_saved() {
    let (mut a, mut b, vm) = two_sites();
    a.seal_for_switchover(vm);
    b.once(prepare(1, 1));
    b.once(accept(1, 1));
    b.arrive(Install { start: false, ..arriving(&a.state.vms[&vm], DISK_AT_B) });
    assert!(matches!(b.place(vm), Place::Sealed { .. }));
    assert_eq!(b.state.vms[&vm].desired, Desired::Saved);
}

#[test]
fn only_a_vm_that_has_not_run_since_the_final_point_is_surrendered() {
    let (mut a, _, vm) = two_sites();
    a.once(DrChange::BeginSwitchover { id: id(), attempt: 1, by: "admin".into() });
    assert_refused(a.dr(a.surrender(vm)), "started or changed");
    a.begin(vm, TaskKind::Save);
    a.settle(3);
    let surrender = a.surrender(vm);
    a.begin(vm, TaskKind::Restore);
    assert_refused(a.dr(surrender.clone()), "is busy");
    a.settle(3);
    a.begin(vm, TaskKind::Save);
    a.settle(3);
    assert_refused(a.dr(surrender), "started or changed");
    a.once(a.surrender(vm));
    let abort = DrChange::AbortSwitchover { id: id(), attempt: 1, why: "late".into() };
    assert_refused(a.dr(abort), "has not answered");
    assert_refused(a.begin(vm, TaskKind::Restore), "bell dr failover web");
    assert_refused(a.dr(DrChange::Remove { id: id(), generation: 1 }), "bell dr failover web");
}

#[test]
fn an_aborted_switchover_resumes_the_vm_once_its_save_has_ended() {
    let (mut a, _, vm) = two_sites();
    let memory = a.memory(vm);
    a.seal_for_switchover(vm);
    let surrender = a.surrender(vm);
    a.once(DrChange::AbortSwitchover { id: id(), attempt: 1, why: "the link broke".into() });
    assert_eq!(a.duty(), Duty::Send);
    assert_refused(a.dr(DrChange::Resume { id: id(), vm }), "is busy");
    assert_refused(a.dr(surrender), "this site owns it");
    assert_eq!((a.do_duties(), a.memory(vm)), (Duty::Send, memory));
    assert!(a.replication().to_resume.is_empty());
}

#[test]
fn a_refused_switchover_ignores_late_commands_and_resumes_the_vm() {
    let (mut a, mut b, vm) = two_sites();
    let memory = a.memory(vm);
    a.seal_for_switchover(vm);
    a.once(a.surrender(vm));
    assert_eq!(a.learn(&b), Outcome::Unchanged, "silence is no refusal");
    b.once(accept(1, 1));
    assert_refused(b.dr(prepare(1, 1)), "has ended");
    assert_eq!((b.dr(accept(1, 1)), &b.replication().role), (Outcome::Unchanged, &Role::Replica));
    assert_eq!(a.learn(&b), Outcome::Done);
    assert_eq!((a.do_duties(), a.memory(vm)), (Duty::Send, memory));

    a.seal_for_switchover(vm);
    a.once(a.surrender(vm));
    assert_eq!(a.learn(&b), Outcome::Unchanged, "that refusal is of the first attempt");
    b.once(prepare(1, 2));
    assert_eq!(b.dr(accept(1, 1)), Outcome::Unchanged);
    b.once(accept(1, 2));
    a.learn(&b);
    assert!(matches!(a.replication().role, Role::Leaving { unreplicated: false, .. }));
}

#[test]
fn an_objection_by_the_target_site_refuses_a_prepared_switchover() {
    let (_, mut b, _) = two_sites();
    b.once(prepare(1, 1));
    let objection = Some("no\nmemory".into());
    b.once(DrChange::Accept { id: id(), generation: 1, attempt: 1, objection });
    assert_eq!(b.dr(accept(1, 1)), Outcome::Unchanged);
    let view = b.replication().view();
    assert_eq!((view.generation, view.refused_attempt, view.refusal.lines().count()), (1, 1, 1));
}

#[test]
fn a_vm_that_switches_back_keeps_its_rules_checkpoints_and_pending_changes() {
    let (mut a, mut b, vm) = two_sites();
    let request = crate::tasks::task::TaskRequest {
        vm,
        kind: TaskKind::Checkpoint,
        node: None,
        by: "admin".into(),
    };
    a.apply(Change::BeginCheckpoint { request, name: "before".into() });
    a.settle(3);
    let patch = VmPatch { preferred_owners: Some(vec![NodeId(2)]), ..VmPatch::default() };
    let hardware = vec![HardwareChange::MemoryMib(128)];
    a.apply(Change::Reconfigure { vm, name: None, patch, hardware });
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    assert_eq!((a.state.vms[&vm].spec.memory_mib, a.state.vms[&vm].changes.len()), (64, 1));
    let mut other_disk = Model::new(0);
    other_disk.state = a.state.clone();

    switch(&mut b, &mut a, vm, [DISK_AT_B, DISK_AT_A]);
    let back = &a.state.vms[&vm];
    assert_eq!((back.changes.len(), back.checkpoints.len()), (1, 1));
    assert_eq!(back.place.runner().unwrap().node, NodeId(2));

    other_disk.promote();
    other_disk.once(other_disk.install(arriving(back, "/s/replicas/new.disk-0")));
    assert!(other_disk.state.vms[&vm].checkpoints.is_empty());
    assert_eq!(other_disk.state.catalog.volumes["/s/replicas/new.disk-0"].name, "web-2");
}

#[test]
fn a_pending_change_waits_at_the_other_site_until_the_vm_stops() {
    let (mut a, mut b, vm) = two_sites();
    let hardware = vec![HardwareChange::MemoryMib(128)];
    a.apply(Change::Reconfigure { vm, name: None, patch: VmPatch::default(), hardware });
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    assert_eq!(b.state.vms[&vm].spec.memory_mib, 64);
    b.begin(vm, TaskKind::Stop);
    b.settle(4);
    assert_eq!(b.state.vms[&vm].spec.memory_mib, 128);
}
