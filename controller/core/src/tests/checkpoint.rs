//! Checkpoints: taken while the VM runs, restored repeatedly, and never left half applied.

use bellwether_types::{NodeId, VmId, VmPatch};

use super::model::{Delivery, Model};
use super::scenarios::{refused_until, running, until};
use crate::command::Change;
use crate::tasks::task::{Retry, TaskRequest};
use crate::vm::checkpoint::CHECKPOINTS_MAX;
use crate::{HardwareChange, Outcome, Place, RejectionKind, StepEvent, TaskKind};

fn begin(model: &mut Model, vm: VmId, kind: TaskKind, name: &str) -> Outcome {
    let request = TaskRequest { vm, kind, node: None, by: "admin".into() };
    model.apply(Change::BeginCheckpoint { request, name: name.into() })
}

fn refused(outcome: Outcome, kind: RejectionKind, word: &str) {
    let Outcome::Rejected(why) = outcome else { panic!("not refused: {outcome:?}") };
    assert!(why.kind == kind && why.text.contains(word), "{why:?}");
}

/// Creates a running VM with a checkpoint. Also returns the identity of its memory at the checkpoint.
fn kept(name: &str) -> (Model, VmId, u64) {
    let (mut model, vm, _) = running();
    let memory = model.memory(vm).unwrap();
    assert!(matches!(begin(&mut model, vm, TaskKind::Checkpoint, name), Outcome::Task(_)));
    model.settle(4);
    (model, vm, memory)
}

fn stop(model: &mut Model, vm: VmId) {
    model.begin(vm, TaskKind::Stop);
    model.settle(4);
    assert_eq!(*model.place(vm), Place::Stopped);
}

#[test]
fn a_vm_keeps_running_after_a_checkpoint_and_can_be_reverted_repeatedly() {
    let (mut model, vm, memory) = kept("before");
    assert_eq!(model.memory(vm), Some(memory), "it never stopped");
    assert!(model.state.vms[&vm].checkpoints[0].taken.is_some());
    let (patch, hardware) = (VmPatch::default(), vec![HardwareChange::MemoryMib(1_024)]);
    model.apply(Change::Reconfigure { vm, name: Some("new".into()), patch, hardware });
    for memory_mib in [1_024, 256] {
        stop(&mut model, vm);
        model.begin(vm, TaskKind::Start);
        model.settle(4);
        assert_ne!(model.memory(vm), Some(memory));
        assert_eq!(model.state.vms[&vm].spec.memory_mib, memory_mib);
        stop(&mut model, vm);
        assert!(matches!(begin(&mut model, vm, TaskKind::Restore, "before"), Outcome::Task(_)));
        model.settle(6);
        assert_eq!(model.memory(vm), Some(memory));
        let spec = &model.state.vms[&vm].spec;
        assert_eq!((spec.memory_mib, spec.name.as_str()), (256, "new"));
    }
    begin(&mut model, vm, TaskKind::DeleteCheckpoint, "before");
    assert!(model.state.vms[&vm].checkpoints.is_empty());
    model.settle(4);
    assert_eq!((model.memory(vm), model.state.vms[&vm].task), (Some(memory), None));
}

#[test]
fn a_refusal_names_a_remedy_that_suits_the_state_of_the_vm() {
    let (mut model, vm, _) = running();
    let text = |model: &Model| model.state.check_stopped(&model.state.vms[&vm]).unwrap_err().text;
    assert!(text(&model).contains("first with `bell vm shutdown web`"));
    model.apply(Change::SetPaused { vm, paused: true });
    assert!(text(&model).contains("`bell vm resume web`"));
    model.apply(Change::SetPaused { vm, paused: false });
    model.begin(vm, TaskKind::Save);
    model.settle(6);
    assert!(text(&model).contains("`bell vm restore web`"));
}

#[test]
fn invalid_or_destructive_checkpoint_requests_are_refused() {
    let (mut model, vm, _) = kept("a");
    let (taken, conflict) = (RejectionKind::AlreadyExists, RejectionKind::Conflict);
    refused(begin(&mut model, vm, TaskKind::Checkpoint, "a"), taken, "another name");
    refused(begin(&mut model, vm, TaskKind::Checkpoint, "a/b"), RejectionKind::Invalid, "letters");
    refused(begin(&mut model, vm, TaskKind::Restore, "a"), conflict, "--stop");
    refused(begin(&mut model, vm, TaskKind::Restore, "b"), RejectionKind::NotFound, "list web");
    begin(&mut model, vm, TaskKind::Checkpoint, "b");
    refused(begin(&mut model, vm, TaskKind::Checkpoint, "c"), conflict, "is busy with task");
    model.settle(3);
    for _ in 2..CHECKPOINTS_MAX {
        assert!(matches!(begin(&mut model, vm, TaskKind::Checkpoint, ""), Outcome::Task(_)));
        model.settle(3);
    }
    refused(begin(&mut model, vm, TaskKind::Checkpoint, "c"), conflict, "limit");
    model.begin(vm, TaskKind::Save);
    model.settle(4);
    refused(begin(&mut model, vm, TaskKind::Restore, "a"), conflict, "discard");
    model.begin(vm, TaskKind::Discard);
    model.settle(4);
    refused(model.begin(vm, TaskKind::Delete), conflict, "(a, b, checkpoint-");
    begin(&mut model, vm, TaskKind::DeleteCheckpoint, "a");
    refused(begin(&mut model, vm, TaskKind::Checkpoint, "a"), conflict, "not running");
    assert_eq!(model.state.vms[&vm].checkpoints.len(), CHECKPOINTS_MAX - 1);
}

#[test]
fn an_interrupted_checkpoint_leaves_no_record() {
    // The VM's node dies during the checkpoint.
    let (mut model, vm, node) = running();
    begin(&mut model, vm, TaskKind::Checkpoint, "a");
    until(&mut model, vm, "checkpoint");
    refused(
        begin(&mut model, vm, TaskKind::DeleteCheckpoint, "a"),
        RejectionKind::Conflict,
        "still",
    );
    model.power_off(node);
    model.settle(12);
    assert!(model.state.vms[&vm].checkpoints.is_empty());
    assert_eq!(model.running(vm).len(), 1, "it was failed over");
    // The storage is full.
    begin(&mut model, vm, TaskKind::Checkpoint, "a");
    until(&mut model, vm, "checkpoint");
    let task = model.state.vms[&vm].task.unwrap();
    model.step(task, Delivery::Refused);
    assert!(model.state.tasks[&task].outcome.clone().unwrap().is_err());
    assert!(model.state.vms[&vm].checkpoints.is_empty());
    // The VM is stopped while the checkpoint is being taken.
    begin(&mut model, vm, TaskKind::Checkpoint, "a");
    until(&mut model, vm, "checkpoint");
    stop(&mut model, vm);
    assert!(model.state.vms[&vm].checkpoints.is_empty());
}

/// Deleting a checkpoint can block on the storage indefinitely, and must not keep a crashed VM down.
#[test]
fn a_crashed_vm_restarts_while_its_checkpoints_are_being_deleted() {
    let (mut model, vm, _) = kept("a");
    begin(&mut model, vm, TaskKind::Checkpoint, "b");
    model.settle(4);
    let kind = |model: &Model| model.state.tasks[&model.state.vms[&vm].task.unwrap()].kind;
    begin(&mut model, vm, TaskKind::DeleteCheckpoint, "a");
    let runner = model.place(vm).runner().unwrap().clone();
    model.kill_vmm(runner.node, vm, runner.epoch);
    model.report(runner.node);
    model.plan();
    assert_eq!(kind(&model), TaskKind::Settle);
    let task = model.state.vms[&vm].task.unwrap();
    while model.step(task, Delivery::Done) {}
    begin(&mut model, vm, TaskKind::DeleteCheckpoint, "b");
    model.plan();
    assert_eq!(kind(&model), TaskKind::Start);
    model.settle(4);
    assert_eq!((model.running(vm).len(), model.state.vms[&vm].checkpoints.len()), (1, 0));
}

#[test]
fn a_vm_never_runs_on_partly_reverted_disks() {
    let (mut model, vm, memory) = kept("a");
    stop(&mut model, vm);
    let Outcome::Task(task) = begin(&mut model, vm, TaskKind::Restore, "a") else { panic!() };
    until(&mut model, vm, "bring-back");
    model.step(task, Delivery::Refused);
    for kind in [TaskKind::Start, TaskKind::Discard] {
        assert!(matches!(model.begin(vm, kind), Outcome::Rejected(_)), "{kind:?}");
    }
    // No node can take the VM, and the operator gives up.
    for node in [1, 2, 3].map(NodeId) {
        model.apply(Change::Cordon { node, cordoned: true });
    }
    model.settle(8);
    model.begin(vm, TaskKind::Stop);
    model.settle(4);
    let conflict = RejectionKind::Conflict;
    refused(model.begin(vm, TaskKind::Start), conflict, "saved");
    refused(model.begin(vm, TaskKind::Discard), conflict, "not fully reverted to checkpoint a");
    let deleted = begin(&mut model, vm, TaskKind::DeleteCheckpoint, "a");
    refused(deleted, conflict, "not fully reverted");
    for node in [1, 2, 3].map(NodeId) {
        model.apply(Change::Cordon { node, cordoned: false });
    }
    model.begin(vm, TaskKind::Restore);
    model.settle(8);
    assert_eq!(model.memory(vm), Some(memory));
}

#[test]
fn a_checkpoint_with_memory_replaces_a_revert_that_a_recovery_found_unfinished() {
    let (mut model, vm, memory) = kept("a");
    stop(&mut model, vm);
    crate::recovery::reverts::mark_partly_reverted(model.state.vms.get_mut(&vm).unwrap(), 0);
    refused(model.begin(vm, TaskKind::Start), RejectionKind::Conflict, "may be partly reverted");
    assert!(matches!(begin(&mut model, vm, TaskKind::Restore, "a"), Outcome::Task(_)));
    model.settle(12);
    assert_eq!(model.memory(vm), Some(memory));
    assert!(model.state.revert_records(None).is_empty());
    assert!(model.state.vms[&vm].checkpoint_names().eq(["a"]));
}

/// Once its disks are reverted to the checkpoint, the VM is an ordinary saved VM. If its memory fails to load, the
/// memory can be discarded and the VM booted.
#[test]
fn a_vm_can_boot_from_fully_reverted_disks() {
    let (mut model, vm, memory) = kept("a");
    stop(&mut model, vm);
    begin(&mut model, vm, TaskKind::Restore, "a");
    until(&mut model, vm, "load");
    let task = model.state.vms[&vm].task.unwrap();
    let step_no = model.state.tasks[&task].step_no;
    let event = StepEvent::Failed { error: "damaged".into(), retry: Retry::Never };
    model.apply(Change::Advance { task, step_no, event });
    model.settle(4);
    assert!(matches!(model.place(vm), Place::Sealed { .. }));
    assert!(matches!(model.begin(vm, TaskKind::Discard), Outcome::Task(_)));
    model.settle(4);
    model.begin(vm, TaskKind::Start);
    model.settle(4);
    assert!(model.memory(vm).is_some_and(|now| now != memory));
}

/// A disk of the checkpoint is gone, so no node can prepare the VM. Its current disks have not been touched.
#[test]
fn a_restore_that_cannot_begin_leaves_the_vm_as_it_was() {
    let (mut model, vm, memory) = kept("a");
    let (patch, hardware) = (VmPatch::default(), vec![HardwareChange::MemoryMib(1_024)]);
    model.apply(Change::Reconfigure { vm, name: None, patch, hardware });
    stop(&mut model, vm);
    let Outcome::Task(task) = begin(&mut model, vm, TaskKind::Restore, "a") else { panic!() };
    refused(model.begin(vm, TaskKind::Delete), RejectionKind::Conflict, "it has checkpoints (a)");
    while model.state.tasks[&task].outcome.is_none() {
        model.now += 1_000;
        let is_prepared = model.state.tasks[&task].step.name() == "prepare";
        model.step(task, if is_prepared { Delivery::Refused } else { Delivery::Done });
    }
    let error = model.state.tasks[&task].outcome.clone().unwrap().unwrap_err();
    assert!(error.contains("its disks are unchanged"), "{error}");
    assert_eq!(*model.place(vm), Place::Stopped);
    assert!(matches!(model.begin(vm, TaskKind::Start), Outcome::Task(_)));
    model.settle(4);
    assert!(model.memory(vm).is_some_and(|now| now != memory));
    assert_eq!(model.state.vms[&vm].spec.memory_mib, 1_024);
}

/// Another VMM holds the disks' locks, so each attempt to revert fails, and reports that it has written to no disk.
#[test]
fn a_restore_that_gets_no_locks_leaves_the_vm_as_it_was() {
    let (mut model, vm, memory) = kept("a");
    stop(&mut model, vm);
    let Outcome::Task(task) = begin(&mut model, vm, TaskKind::Restore, "a") else { panic!() };
    while model.state.tasks[&task].outcome.is_none() {
        until(&mut model, vm, "bring-back");
        let step_no = model.state.tasks[&task].step_no;
        let event = StepEvent::NotBroughtBack { error: "held".into(), retry: Retry::OtherNode };
        model.apply(Change::Advance { task, step_no, event });
        while model.state.tasks[&task].outcome.is_none()
            && model.state.tasks[&task].step.name() != "bring-back"
        {
            model.now += 1_000;
            model.step(task, Delivery::Done);
        }
    }
    assert!(matches!(model.begin(vm, TaskKind::Start), Outcome::Task(_)));
    model.settle(4);
    assert!(model.memory(vm).is_some_and(|now| now != memory));
}

/// A revert fails because a disk's device has become too small. That is detected before anything is written, so the
/// disks are unchanged unless an earlier try of the same step has written to them.
#[test]
fn a_failed_revert_is_undone_unless_disks_are_partly_reverted() {
    for is_half in [false, true] {
        let (mut model, vm, _) = kept("a");
        stop(&mut model, vm);
        model.state.vms.get_mut(&vm).unwrap().profile.generation_seed = 7;
        let Outcome::Task(task) = begin(&mut model, vm, TaskKind::Restore, "a") else { panic!() };
        until(&mut model, vm, "bring-back");
        if is_half {
            refused_until(&mut model, vm, "bring-back");
        }
        let step_no = model.state.tasks[&task].step_no;
        let event = StepEvent::NotBroughtBack {
            error: "the device is too small".into(),
            retry: Retry::Never,
        };
        model.apply(Change::Advance { task, step_no, event });
        model.step(task, Delivery::Done);
        let error = model.state.tasks[&task].outcome.clone().unwrap().unwrap_err();
        assert_eq!(error.contains("its disks are unchanged"), !is_half, "{error}");
        assert_eq!(*model.place(vm) == Place::Stopped, !is_half);
        assert_eq!(model.state.vms[&vm].profile.generation_seed == 7, !is_half);
        assert_eq!(matches!(model.begin(vm, TaskKind::Start), Outcome::Task(_)), !is_half);
    }
}

/// A delayed command, for example from a discard, may still remove the state files of all earlier epochs. So the
/// restore's file must be named with a new epoch.
#[test]
fn a_checkpoint_restore_uses_a_new_epoch_so_a_delayed_purge_spares_its_file() {
    let (mut model, vm, _) = kept("a");
    stop(&mut model, vm);
    let next = model.state.vms[&vm].epoch.next();
    begin(&mut model, vm, TaskKind::Restore, "a");
    let Place::Sealed { file, .. } = model.place(vm) else { panic!() };
    let name = file.path.file_name().unwrap().to_str().unwrap();
    assert!(name.starts_with(&format!("{vm}.{next}.")), "{name}");
}

#[test]
fn a_thin_checkpoint_needs_current_nodes_and_is_reported_once_when_invalid() {
    use bellwether_types::capability::{THIN_CHECKPOINTS, THIN_FILES};
    let (mut model, vm, node) = running();
    (model.state.version, model.state.policy.thin_checkpoints) = (crate::version::THIN, true);
    let takes = |it: &Model, wanted| it.state.takes_thin(&it.state.vms[&vm], wanted).ok();
    assert_eq!([None, Some(true)].map(|it| takes(&model, it)), [Some(false), None]);
    let old = model.state.nodes[&node].clone();
    for node in model.state.nodes.values_mut() {
        node.capabilities.extend([THIN_CHECKPOINTS, THIN_FILES].map(String::from));
    }
    assert_eq!([None, Some(false)].map(|it| takes(&model, it)), [Some(true), Some(false)]);
    let hardware =
        vec![HardwareChange::AddDisk(bellwether_types::vm::DiskSpec::raw("/s/data.raw"))];
    model.apply(Change::Reconfigure { vm, name: None, patch: VmPatch::default(), hardware });
    stop(&mut model, vm);
    model.begin(vm, TaskKind::Start);
    model.settle(4);
    let request = TaskRequest { vm, kind: TaskKind::Checkpoint, node: None, by: "admin".into() };
    model.apply(Change::BeginThinCheckpoint { request, name: "a".into() });
    model.settle(4);
    assert_eq!(model.state.vms[&vm].lacking_on(&old, false), Some(THIN_CHECKPOINTS));
    stop(&mut model, vm);
    for _ in 0..2 {
        let reasons =
            [(model.state.thin_copies(&model.state.vms[&vm]).remove(0).path, "of a test".into())]
                .into();
        model.apply(Change::Profile {
            vm,
            change: crate::vm::profile::ProfileChange::NoteInvalidCopies { reasons },
        });
    }
    assert_eq!(
        model.state.events.iter().filter(|it| it.text.contains("because of a test")).count(),
        1
    );
    refused(begin(&mut model, vm, TaskKind::Restore, "a"), RejectionKind::Conflict, "is invalid");
    assert!(matches!(begin(&mut model, vm, TaskKind::DeleteCheckpoint, "a"), Outcome::Task(_)));
}

#[test]
fn a_running_vm_is_prechecked_as_if_it_were_off() {
    let request = |vm, kind| TaskRequest { vm, kind, node: None, by: "admin".into() };
    let (model, vm, _) = running();
    assert_eq!(model.state.precheck_deletion(0, request(vm, TaskKind::Delete), &[]), Ok(()));

    let (model, vm, _) = kept("a");
    assert_eq!(model.state.precheck_revert(0, request(vm, TaskKind::Restore), "a"), Ok(()));
    let unknown = model.state.precheck_revert(0, request(vm, TaskKind::Restore), "b");
    assert_eq!(unknown.unwrap_err().kind, RejectionKind::NotFound);
    let deletion = model.state.precheck_deletion(0, request(vm, TaskKind::Delete), &[]);
    assert!(deletion.unwrap_err().text.contains("it has checkpoints"));
}

#[test]
fn the_precheck_of_a_start_applies_the_reserve_to_a_running_vm() {
    let (mut model, vm, _) = running();
    let request = TaskRequest { vm, kind: TaskKind::Start, node: None, by: "admin".into() };
    model.state.settings.reserve_nodes = 1;
    assert_eq!(model.state.precheck_start(0, request.clone()).unwrap().place, Place::Stopped);
    model.state.settings.reserve_nodes = 3;
    assert_eq!(model.state.precheck_start(0, request).unwrap_err().kind, RejectionKind::Conflict);
}
