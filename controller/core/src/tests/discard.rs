//! Discarding a saved VM's memory: the VM boots at its next start, whatever happens to the state file.

use bellwether_types::VmId;

use super::model::Model;
use super::scenarios::{running, until};
use crate::command::Change;
use crate::tasks::task::Retry;
use crate::{Outcome, Place, StepEvent, TaskKind};

/// Returns a model with one saved VM, that VM's ID, and the number that identifies its saved memory contents.
fn saved() -> (Model, VmId, u64) {
    let (mut model, vm, _) = running();
    let memory = model.memory(vm).unwrap();
    model.begin(vm, TaskKind::Save);
    model.settle(8);
    assert!(matches!(model.place(vm), Place::Sealed { sealer: None, .. }));
    (model, vm, memory)
}

/// Fails the current step of the VM's task.
fn fail(model: &mut Model, vm: VmId, retry: Retry) {
    let task = model.state.vms[&vm].task.unwrap();
    let step_no = model.state.tasks[&task].step_no;
    let event = StepEvent::Failed { error: "the storage is not there".into(), retry };
    model.apply(Change::Advance { task, step_no, event });
}

#[test]
fn a_discarded_vm_is_stopped_and_boots_at_its_next_start() {
    let (mut model, vm, memory) = saved();
    let Outcome::Task(task) = model.begin(vm, TaskKind::Discard) else { panic!("refused") };
    assert_eq!(*model.place(vm), Place::Stopped, "nobody may load the file any more");
    model.settle(4);
    assert_eq!(model.state.tasks[&task].outcome, Some(Ok(())));
    assert_eq!(model.begin(vm, TaskKind::Discard), Outcome::Unchanged);
    model.settle(20);
    assert!(model.running(vm).is_empty(), "it stays stopped");
    model.begin(vm, TaskKind::Start);
    model.settle(8);
    assert!(model.memory(vm).is_some_and(|now| now != memory));
}

#[test]
fn only_a_saved_vm_can_be_discarded() {
    let (mut model, vm, _) = running();
    let refused = model.begin(vm, TaskKind::Discard);
    assert!(matches!(refused, Outcome::Rejected(why) if why.text.contains("not saved")));
    assert_eq!(model.running(vm).len(), 1);
}

#[test]
fn a_failed_purge_is_retried_on_each_node_in_turn() {
    let (mut model, vm, _) = saved();
    let Outcome::Task(task) = model.begin(vm, TaskKind::Discard) else { panic!("refused") };
    let mut asked = Vec::new();
    for _ in 0..6 {
        until(&mut model, vm, "purge");
        asked.push(model.state.tasks[&task].step.clone());
        fail(&mut model, vm, Retry::OtherNode);
        assert!(model.state.tasks[&task].retry_at > model.now, "not at once");
        model.now = model.state.tasks[&task].retry_at;
    }
    assert_eq!(asked[..3], asked[3..], "each node in turn");
    assert!(asked[0] != asked[1] && asked[1] != asked[2] && asked[2] != asked[0]);
    assert_eq!(*model.place(vm), Place::Stopped);
    assert_eq!(model.state.vms[&vm].pending.as_deref(), Some("the storage is not there"));
    model.settle(8);
    assert_eq!(model.state.tasks[&task].outcome, Some(Ok(())));
    assert_eq!(model.state.vms[&vm].pending, None);
}

/// Every start removes old state files, including any that the discard has not removed yet.
#[test]
fn a_start_or_a_delete_does_not_wait_for_the_removal() {
    for kind in [TaskKind::Start, TaskKind::Delete] {
        let (mut model, vm, _) = saved();
        let Outcome::Task(discard) = model.begin(vm, TaskKind::Discard) else { panic!("refused") };
        until(&mut model, vm, "purge");
        assert_eq!(model.begin(vm, TaskKind::Stop), Outcome::Unchanged, "it is stopped already");
        assert_eq!(model.state.tasks[&discard].outcome, None);
        assert!(matches!(model.begin(vm, kind), Outcome::Task(_)));
        assert_eq!(model.state.tasks[&discard].outcome, Some(Ok(())));
        model.settle(8);
        assert_eq!(model.state.vms.contains_key(&vm), kind == TaskKind::Start);
    }
}

#[test]
fn a_restore_that_cannot_load_its_file_suggests_a_discard() {
    let (mut model, vm, _) = saved();
    let Outcome::Task(task) = model.begin(vm, TaskKind::Restore) else { panic!("refused") };
    until(&mut model, vm, "load");
    fail(&mut model, vm, Retry::Never);
    model.settle(4);
    let error = model.state.tasks[&task].outcome.clone().unwrap().unwrap_err();
    let name = &model.state.vms[&vm].spec.name;
    assert!(error.contains(&format!("`bell vm discard {name}`")), "{error}");
}

/// A restore that keeps retrying does not block a discard.
#[test]
fn a_discard_cancels_a_restore_that_is_waiting_for_a_node() {
    let (mut model, vm, _) = saved();
    for node in [1, 2, 3].map(bellwether_types::NodeId) {
        model.apply(Change::Cordon { node, cordoned: true });
    }
    let Outcome::Task(restore) = model.begin(vm, TaskKind::Restore) else { panic!("refused") };
    model.settle(2);
    assert!(matches!(model.begin(vm, TaskKind::Discard), Outcome::Task(_)));
    assert!(model.state.tasks[&restore].outcome.clone().unwrap().is_err());
    assert_eq!(*model.place(vm), Place::Stopped);
}
