//! Cancelling tasks, stopping a VM that is migrating, and migrating a paused VM.

use bellwether_types::capability::PAUSED_START;
use bellwether_types::{NodeId, TaskId, VmId};

use super::model::{Delivery, Model};
use super::scenarios::{running, until};
use crate::command::Change;
use crate::tasks::cancel::MIGRATION_PAUSE_MS;
use crate::tasks::cluster_task::{ClusterTaskKind, ENDED_MAX};
use crate::tasks::task::{Measures, Retry, TaskRequest};
use crate::tasks::work::{Work, WorkChange};
use crate::{Desired, Outcome, Place, StepEvent, TaskKind, version};

fn upgraded() -> (Model, VmId, NodeId) {
    let (mut model, vm, node) = running();
    model.state.version = version::MAINTENANCE;
    (model, vm, node)
}

fn begin_until(model: &mut Model, vm: VmId, kind: TaskKind, step: &str) -> TaskId {
    let Outcome::Task(task) = model.begin(vm, kind) else { panic!("refused") };
    until(model, vm, step);
    task
}

fn cancel(model: &mut Model, task: TaskId) -> Outcome {
    model.apply(Change::CancelTask { task, by: "eve".into() })
}

fn assert_cancelled(model: &Model, task: TaskId, by: &str) {
    assert_eq!(model.state.tasks[&task].outcome, Some(Err(format!("cancelled by {by}"))));
    assert!(model.state.tasks[&task].is_cancelled);
}

fn assert_refused(outcome: Outcome, words: &str) {
    assert!(matches!(&outcome, Outcome::Rejected(why) if why.text.contains(words)), "{outcome:?}");
}

fn vmms(model: &Model) -> usize {
    model.hosts.values().map(|host| host.vmms.len()).sum()
}

#[test]
fn before_the_seal_a_cancelled_task_leaves_the_guest_as_it_was() {
    let migration = ["choose", "prepare", "pre-copy"].map(|step| (TaskKind::Migrate, step));
    for (kind, step) in migration.into_iter().chain([(TaskKind::Save, "pre-copy")]) {
        let (mut model, vm, _) = upgraded();
        let before = (model.running(vm), model.memory(vm));
        let task = begin_until(&mut model, vm, kind, step);
        let step_no = model.state.tasks[&task].step_no;
        assert_eq!(cancel(&mut model, task), Outcome::Done);
        assert_eq!(cancel(&mut model, task), Outcome::Unchanged);
        let event = StepEvent::PreCopied { measures: Measures::new() };
        assert_eq!(model.apply(Change::Advance { task, step_no, event }), Outcome::Unchanged);
        model.settle(8);
        assert_cancelled(&model, task, "eve");
        assert_eq!((model.running(vm), model.memory(vm)), before, "{step}");
        assert_eq!(vmms(&model), 1, "{step}");
    }
}

#[test]
fn a_task_cannot_be_cancelled_once_the_seal_may_have_been_requested() {
    for (kind, step, remedy) in [
        (TaskKind::Migrate, "seal", "migrate the VM back"),
        (TaskKind::Migrate, "resume", "migrate the VM back"),
        (TaskKind::Save, "seal", "bell vm restore web"),
        (TaskKind::Stop, "release", "bell vm start web"),
    ] {
        let (mut model, vm, _) = upgraded();
        let task = begin_until(&mut model, vm, kind, step);
        assert_refused(cancel(&mut model, task), remedy);
        model.settle(8);
        assert_eq!(model.state.tasks[&task].outcome, Some(Ok(())));
        assert_refused(cancel(&mut model, task), "already ended");
    }
}

#[test]
fn a_task_that_is_failing_is_not_cancelled_whatever_its_error_says() {
    let (mut model, vm, _) = upgraded();
    let task = begin_until(&mut model, vm, TaskKind::Migrate, "pre-copy");
    let step_no = model.state.tasks[&task].step_no;
    let event = StepEvent::Failed { error: "cancelled by the kernel".into(), retry: Retry::Never };
    model.apply(Change::Advance { task, step_no, event });
    assert_refused(cancel(&mut model, task), "already failed");
    model.settle(4);
    assert_refused(cancel(&mut model, task), "already ended");
}

#[test]
fn a_cancelled_checkpoint_leaves_no_record() {
    for step in ["pre-copy", "checkpoint"] {
        let (mut model, vm, _) = upgraded();
        let request =
            TaskRequest { vm, kind: TaskKind::Checkpoint, node: None, by: "admin".into() };
        let begun = model.apply(Change::BeginCheckpoint { request, name: "before".into() });
        let Outcome::Task(task) = begun else { panic!("refused") };
        until(&mut model, vm, step);
        assert_eq!(cancel(&mut model, task), Outcome::Done);
        model.settle(4);
        assert_cancelled(&model, task, "eve");
        assert_eq!(model.state.vms[&vm].checkpoints, []);
    }
}

#[test]
fn a_drain_waits_before_it_repeats_a_cancelled_migration() {
    let (mut model, vm, node) = upgraded();
    model.apply(Change::Cordon { node, cordoned: true });
    model.plan();
    let task = model.state.vms[&vm].task.unwrap();
    until(&mut model, vm, "pre-copy");
    cancel(&mut model, task);
    assert!(model.state.cancel_note(task).contains("bell node resume"));
    model.settle(100);
    assert_eq!(model.place(vm).runner().unwrap().node, node);
    model.now += MIGRATION_PAUSE_MS;
    model.settle(8);
    assert_ne!(model.place(vm).runner().unwrap().node, node);
}

#[test]
fn a_stop_replaces_a_migration_before_the_seal() {
    for step in ["choose", "prepare", "pre-copy"] {
        let (mut model, vm, _) = upgraded();
        let migration = begin_until(&mut model, vm, TaskKind::Migrate, step);
        let Outcome::Task(stop) = model.begin(vm, TaskKind::Stop) else { panic!("refused") };
        assert_cancelled(&model, migration, "admin");
        model.settle(8);
        assert_eq!(model.state.tasks[&stop].outcome, Some(Ok(())));
        assert_eq!((model.place(vm), vmms(&model)), (&Place::Stopped, 0), "{step}");
    }
}

#[test]
fn after_the_seal_a_migration_ends_with_the_stop_whether_or_not_it_succeeds() {
    for step in ["seal", "resume"] {
        for delivery in [Delivery::Done, Delivery::Refused, Delivery::AnswerLost] {
            let (mut model, vm, _) = upgraded();
            let task = begin_until(&mut model, vm, TaskKind::Migrate, step);
            assert_eq!(model.begin(vm, TaskKind::Stop), Outcome::Task(task));
            assert_refused(cancel(&mut model, task), "bell vm start web");
            model.step(task, delivery);
            model.settle(20);
            assert_eq!(model.state.tasks[&task].outcome, Some(Ok(())), "{step} {delivery:?}");
            let vm = &model.state.vms[&vm];
            assert_eq!((&vm.place, vm.desired), (&Place::Stopped, Desired::Stopped));
        }
    }
}

#[test]
fn in_the_first_version_a_stop_does_not_interrupt_a_migration() {
    let (mut model, vm, _) = running();
    begin_until(&mut model, vm, TaskKind::Migrate, "pre-copy");
    assert_refused(model.begin(vm, TaskKind::Stop), "is busy");
}

#[test]
fn a_paused_vm_migrates_only_to_a_node_that_keeps_it_paused() {
    let (mut model, vm, home) = upgraded();
    model.apply(Change::SetPaused { vm, paused: true });
    let Outcome::Task(task) = model.begin(vm, TaskKind::Migrate) else { panic!("refused") };
    model.settle(4);
    let outcome = &model.state.tasks[&task].outcome;
    assert!(matches!(outcome, Some(Err(why)) if why.contains(PAUSED_START)), "{outcome:?}");

    let node = *model.hosts.keys().rfind(|node| **node != home).unwrap();
    let (boot_id, capabilities) = (model.hosts[&node].boot, [PAUSED_START.to_owned()].into());
    model.apply(Change::NoteCapabilities { node, boot_id, capabilities });
    begin_until(&mut model, vm, TaskKind::Migrate, "resume");
    assert!(model.state.vms[&vm].stays_paused());
    model.settle(4);
    assert_eq!(model.place(vm).runner().unwrap().node, node);
    assert!(model.state.vms[&vm].paused);
    assert_eq!(model.apply(Change::SetPaused { vm, paused: false }), Outcome::Done);
}

pub(super) fn end_work(task: TaskId, outcome: Result<(), String>) -> Change {
    Change::Work(WorkChange::End {
        task,
        outcome,
        is_cancelled: false,
        is_reported: false,
        result: Vec::new(),
    })
}

fn begin_copy(model: &mut Model) -> TaskId {
    let work = Work { key: "k".into(), permission: "vm.create".into(), ..Work::default() };
    let (subject, by, pool) = ("clone of VM a as b".into(), "admin".into(), String::new());
    match model.apply(Change::Work(WorkChange::Begin { subject, by, pool, work })) {
        Outcome::Task(task) => task,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_cancelled_copy_task_stays_open_until_its_worker_reports_the_outcome() {
    let (mut model, ..) = upgraded();
    let task = begin_copy(&mut model);
    assert_eq!(cancel(&mut model, task), Outcome::Done);
    let asked = &model.state.cluster_tasks[&task];
    assert_eq!(asked.work.as_ref().unwrap().cancelled_by.as_deref(), Some("eve"));
    assert_eq!(asked.outcome, None);
    let end = |outcome| end_work(task, outcome);
    assert_eq!(model.apply(end(Ok(()))), Outcome::Done);
    assert_eq!(model.apply(end(Err("abandoned".into()))), Outcome::Unchanged);
    assert_eq!(model.state.cluster_tasks[&task].outcome, Some(Ok(())));
}

#[test]
fn ended_copies_are_bounded_and_displace_no_other_cluster_task() {
    let (mut model, ..) = upgraded();
    let other = model.state.begin_cluster_task(0, ClusterTaskKind::RotateCa, "", "admin");
    model.state.end_cluster_task(0, other, Ok(()));
    let running = begin_copy(&mut model);
    for _ in 0..ENDED_MAX + 5 {
        let task = begin_copy(&mut model);
        model.apply(end_work(task, Ok(())));
    }
    let kept = &model.state.cluster_tasks;
    assert_eq!(kept.len(), ENDED_MAX + 2);
    assert!(kept.contains_key(&other) && kept.contains_key(&running));
}
