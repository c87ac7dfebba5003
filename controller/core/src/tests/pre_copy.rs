//! The pre-copy step: whatever fails during it, the guest keeps running and the operation can be retried.

use bellwether_types::{NodeId, PreCopy, VmId, VmPatch};

use super::model::{Delivery, Model};
use super::scenarios::{running, until};
use crate::command::Change;
use crate::saga::{self, Action};
use crate::tasks::task::Measures;
use crate::{Place, Step, StepEvent, Task, TaskKind};

/// A task that has reached the pre-copy step.
fn copying(kind: TaskKind) -> (Model, VmId, NodeId, u64) {
    let (mut model, vm, node) = running();
    let memory = model.memory(vm).unwrap();
    model.begin(vm, kind);
    until(&mut model, vm, "pre-copy");
    (model, vm, node, memory)
}

fn outcome(model: &Model, kind: TaskKind) -> Option<Result<(), String>> {
    let mut tasks = model.state.tasks.values().filter(|task| task.kind == kind);
    tasks.next_back().and_then(|task| task.outcome.clone())
}

#[test]
fn a_migration_and_a_save_pre_copy_and_then_seal() {
    for kind in [TaskKind::Migrate, TaskKind::Save] {
        let (mut model, vm, node, memory) = copying(kind);
        assert!(matches!(model.place(vm), Place::Runner(runner) if runner.node == node));
        until(&mut model, vm, "seal");
        model.settle(20);
        assert_eq!(outcome(&model, kind), Some(Ok(())), "{kind:?}");
        if kind == TaskKind::Migrate {
            assert_eq!(model.memory(vm), Some(memory));
        }
    }
}

#[test]
fn a_vm_that_is_never_pre_copied_is_sealed_at_once() {
    for kind in [TaskKind::Migrate, TaskKind::Save] {
        let (mut model, vm, _) = running();
        let patch = VmPatch { pre_copy: Some(PreCopy::Never), ..VmPatch::default() };
        model.apply(Change::SetVm { vm, patch });
        model.begin(vm, kind);
        until(&mut model, vm, "seal");
        let task = model.state.vms[&vm].task.unwrap();
        let expected = if kind == TaskKind::Migrate { 3 } else { 1 };
        assert_eq!(model.state.tasks[&task].step_no, expected, "{kind:?}");
    }
}

#[test]
fn a_refused_pre_copy_leaves_the_guest_running() {
    let (mut model, vm, node, memory) = copying(TaskKind::Migrate);
    let task = model.state.vms[&vm].task.unwrap();
    let to = model.state.tasks[&task].step.attempt().unwrap();
    model.step(task, Delivery::Refused);
    assert!(matches!(model.state.tasks[&task].step, Step::Abandon { .. }));
    model.settle(8);
    assert!(outcome(&model, TaskKind::Migrate).unwrap().is_err());
    assert_eq!(model.place(vm).runner().unwrap().node, node);
    assert_eq!(model.memory(vm), Some(memory), "it never stopped");
    assert!(!model.hosts[&to.node].vmms.contains_key(&(vm, to.epoch)), "nothing is left there");
    model.begin(vm, TaskKind::Migrate);
    model.settle(20);
    assert_eq!(outcome(&model, TaskKind::Migrate), Some(Ok(())), "a new attempt succeeds");
}

#[test]
fn the_guest_keeps_running_if_the_destination_dies_during_pre_copy() {
    for whole_node in [true, false] {
        let (mut model, vm, node, memory) = copying(TaskKind::Migrate);
        let task = model.state.vms[&vm].task.unwrap();
        let to = model.state.tasks[&task].step.attempt().unwrap();
        if whole_node {
            model.power_off(to.node)
        } else {
            model.kill_vmm(to.node, vm, to.epoch)
        }
        model.settle(40);
        assert!(outcome(&model, TaskKind::Migrate).unwrap().is_err());
        assert_eq!(model.place(vm).runner().unwrap().node, node);
        assert_eq!(model.memory(vm), Some(memory), "node: {whole_node}");
    }
}

#[test]
fn a_source_that_dies_during_pre_copy_is_failed_over() {
    let (mut model, vm, node, _) = copying(TaskKind::Migrate);
    model.power_off(node);
    model.settle(60);
    assert_eq!(model.running(vm).len(), 1);
    assert_ne!(model.place(vm).runner().unwrap().node, node);
}

#[test]
fn an_unanswered_pre_copy_is_retried_until_the_timeout() {
    let (mut model, vm, _, memory) = copying(TaskKind::Migrate);
    let task = model.state.vms[&vm].task.unwrap();
    for _ in 0..200 {
        model.now += 250;
        if model.state.tasks[&task].step.name() == "pre-copy" {
            model.step(task, Delivery::AnswerLost);
        }
    }
    model.settle(20);
    assert!(outcome(&model, TaskKind::Migrate).unwrap().is_err());
    assert_eq!(model.memory(vm), Some(memory));
}

/// In Raft logs from before the pre-copy step existed, the events `Sealed` and `Failed` directly follow `Prepared`.
#[test]
fn a_log_without_the_pre_copy_step_still_applies() {
    let (mut model, vm, _, _) = copying(TaskKind::Migrate);
    let task = model.state.vms[&vm].task.unwrap();
    let step_no = model.state.tasks[&task].step_no;
    let epoch = model.state.vms[&vm].place.runner().unwrap().epoch;
    let file =
        bellwether_types::StateFileRef { path: "/s/f".into(), hash: [0; 32], epoch, bytes: 1 };
    let event = StepEvent::Sealed { file, measures: Measures::new() };
    model.apply(Change::Advance { task, step_no, event });
    assert!(matches!(model.state.tasks[&task].step, Step::Load(_)));
    assert!(matches!(model.place(vm), Place::Sealed { .. }));
}

#[test]
fn a_task_stops_waiting_for_the_reply_of_a_lost_node() {
    let (mut model, vm, node, _) = copying(TaskKind::Migrate);
    let task = model.state.tasks[&model.state.vms[&vm].task.unwrap()].clone();
    let is_overtaken = |model: &Model, task: &Task| {
        saga::is_overtaken(&model.state, &model.observed, task, model.now)
    };
    let behind = Task { step_no: task.step_no + 1, ..task.clone() };
    assert!(!is_overtaken(&model, &task));
    let boot_id = model.state.nodes[&node].boot_id.unwrap();
    model.apply(Change::NodeUnknown { node, boot_id, last_contact: None });
    assert!(is_overtaken(&model, &task));
    assert!(!is_overtaken(&model, &behind), "its step has yet to be committed");
    model.step(task.id, Delivery::Done);
    assert!(model.state.tasks[&task.id].outcome.is_some(), "nothing was asked of the node");
    assert!(is_overtaken(&model, &task), "it has passed");
}

/// A failover's new node is lost during the takeover. No guest runs there yet, so waiting for that node would only keep
/// the VM down.
#[test]
fn a_takeover_is_abandoned_at_once_if_its_new_node_is_lost() {
    let (mut model, vm, node) = running();
    let boot_id = model.state.nodes[&node].boot_id.unwrap();
    model.apply(Change::NodeUnknown { node, boot_id, last_contact: None });
    model.plan();
    until(&mut model, vm, "take-over");
    let task = model.state.vms[&vm].task.unwrap();
    let attempt = model.state.tasks[&task].step.attempt().unwrap();
    let boot_id = model.state.nodes[&attempt.node].boot_id.unwrap();
    model.apply(Change::NodeUnknown { node: attempt.node, boot_id, last_contact: None });
    model.step(task, Delivery::Done);
    let current = model.state.tasks[&task].clone();
    assert!(matches!(current.step, Step::Abandon { .. }), "{:?}", current.step);
    let next = saga::next_action(&model.state, &model.observed, &current, model.now);
    assert!(matches!(next, Action::Advance(StepEvent::Failed { .. })), "{next:?}");
}

/// Without a backoff the migration would be retried every five seconds indefinitely (simulation seed 1903: a disk that
/// does not sync).
#[test]
fn a_migration_that_keeps_failing_backs_off() {
    let (mut model, vm, node) = running();
    model.apply(Change::Cordon { node, cordoned: true });
    for _ in 0..4 * 240 {
        model.now += 250;
        let nodes: Vec<NodeId> = model.hosts.keys().copied().collect();
        nodes.into_iter().for_each(|node| model.report(node));
        model.plan();
        let Some(task) = model.state.vms[&vm].task else { continue };
        let copies = model.state.tasks[&task].step.name() == "pre-copy";
        model.step(task, if copies { Delivery::Refused } else { Delivery::Done });
    }
    let moves = model.state.tasks.values().filter(|task| task.kind == TaskKind::Migrate).count();
    assert!((5..10).contains(&moves), "{moves} in four minutes");
    assert_eq!(model.place(vm).runner().unwrap().node, node);
}
