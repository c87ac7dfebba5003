//! A runner that is lost while it seals, or that answers no command: its memory is kept where possible, and no
//! outcome is assumed without evidence.

use bellwether_types::{FenceProof, NodeId, StateFileRef, VmId};

use super::model::{Delivery, Model, Phase};
use super::scenarios::{refused_until, running, until, until_adopted};
use crate::command::Change;
use crate::members::leading::reading_ms;
use crate::saga::held_with;
use crate::tasks::task::TaskRequest;
use crate::{Outcome, Place, Step, StepEvent, TaskKind, reconcile};

/// The number of model rounds, of 250 ms each, that is a little longer than the reply timeout.
const REPLY_TIMEOUT_ROUNDS: usize = 140;

/// Begins a migration whose seal command has the outcome `delivery`. The source node is then cut off until the leader
/// has revoked its runner.
fn lost_in_seal(delivery: Delivery) -> (Model, VmId, NodeId, u64) {
    let (mut model, vm, node) = running();
    let memory = model.memory(vm).unwrap();
    model.begin(vm, TaskKind::Migrate);
    until(&mut model, vm, "seal");
    let task = model.state.vms[&vm].task.unwrap();
    model.step(task, delivery);
    cut(&mut model, node, true);
    model.settle(12);
    assert!(matches!(model.place(vm), Place::Revoked(old) if old.node == node));
    (model, vm, node, memory)
}

fn cut(model: &mut Model, node: NodeId, cut: bool) {
    model.hosts.get_mut(&node).unwrap().connected = !cut;
}

fn orders(model: &mut Model, node: NodeId, are_delivered: bool) {
    model.hosts.get_mut(&node).unwrap().orders = are_delivered;
}

/// The epoch of the runner that is revoked now.
fn revoked(model: &Model, vm: VmId) -> bellwether_types::Epoch {
    let Place::Revoked(old) = model.place(vm) else { panic!("{:?}", model.place(vm)) };
    old.epoch
}

#[test]
fn a_source_cut_off_during_its_seal_resumes_with_its_memory() {
    let (mut model, vm, node, memory) = lost_in_seal(Delivery::AnswerLost);
    assert!(model.running(vm).is_empty(), "the guest is sealed");
    cut(&mut model, node, false);
    model.settle(12);
    assert_eq!(model.memory(vm), Some(memory), "{:?}", model.place(vm));
    assert_eq!(model.place(vm).runner().unwrap().node, node, "the source still holds the memory");
    assert_eq!(model.state.vms[&vm].task, None);
}

#[test]
fn a_returning_source_that_is_still_sealing_is_waited_for() {
    for good in [true, false] {
        let (mut model, vm, node, memory) = lost_in_seal(Delivery::Slow);
        let epoch = revoked(&model, vm);
        cut(&mut model, node, false);
        model.settle(12);
        assert!(matches!(model.place(vm), Place::Revoked(_)), "nothing is known yet");
        model.end_seal(node, vm, epoch, good);
        model.settle(12);
        assert_eq!(model.memory(vm), Some(memory), "sealed: {good}");
    }
}

/// Saving a VM with much memory takes longer than the reply timeout. The VM's runner must not be revoked for that.
#[test]
fn a_seal_in_progress_never_times_out() {
    let (mut model, vm, node) = running();
    model.begin(vm, TaskKind::Save);
    until(&mut model, vm, "seal");
    let task = model.state.vms[&vm].task.unwrap();
    model.step(task, Delivery::Slow);
    for _ in 0..10 {
        model.now += 600_000;
        model.report(node);
        assert!(!model.step(task, Delivery::Lost), "{:?}", model.state.tasks[&task].step);
    }
    let epoch = model.place(vm).runner().unwrap().epoch;
    model.end_seal(node, vm, epoch, true);
    model.settle(4);
    assert_eq!(model.state.tasks[&task].outcome, Some(Ok(())));
}

#[test]
fn a_load_gets_time_to_read_all_memory_unless_the_source_can_resume() {
    let (mut model, vm, node) = running();
    model.begin(vm, TaskKind::Migrate);
    until(&mut model, vm, "seal");
    let task = model.state.vms[&vm].task.unwrap();
    let allowed_ms = |model: &Model| reading_ms(&model.state, &model.state.tasks[&task]);
    assert_eq!(allowed_ms(&model), 0, "it is ordered along with the claim");

    let epoch = model.place(vm).runner().unwrap().epoch;
    let file = StateFileRef { path: "/s/f".into(), hash: [0; 32], epoch, bytes: 1 };
    let event = StepEvent::Sealed { file, measures: Default::default() };
    let step_no = model.state.tasks[&task].step_no;
    model.apply(Change::Advance { task, step_no, event });
    assert_eq!(allowed_ms(&model), 0, "the source holds the guest");

    let boot_id = model.state.nodes[&node].boot_id.unwrap();
    model.apply(Change::NodeUnknown { node, boot_id, last_contact: None });
    assert_eq!(allowed_ms(&model), 10 * model.state.vms[&vm].spec.memory_mib);
}

#[test]
fn the_memory_of_a_sealed_vmm_that_died_is_loaded_from_its_file() {
    let (mut model, vm, node, memory) = lost_in_seal(Delivery::AnswerLost);
    // Cordon the other nodes, so that none of them takes the VM over when killing its VMM frees the locks.
    for other in [1, 2, 3].map(NodeId).into_iter().filter(|other| *other != node) {
        model.apply(Change::Cordon { node: other, cordoned: true });
    }
    let epoch = revoked(&model, vm);
    model.kill_vmm(node, vm, epoch);
    model.settle(40);
    cut(&mut model, node, false);
    model.settle(60);
    assert_eq!(model.memory(vm), Some(memory), "{:?}", model.place(vm));
}

#[test]
fn sealed_memory_is_discarded_if_a_takeover_has_already_happened() {
    let (mut model, vm, node, memory) = lost_in_seal(Delivery::AnswerLost);
    let epoch = revoked(&model, vm);
    model.kill_vmm(node, vm, epoch);
    model.settle(20);
    let proof = model.state.vms[&vm].last_proof.clone().unwrap();
    assert!(matches!(proof, FenceProof::Storage { .. }), "{proof}");
    let runner = model.place(vm).runner().unwrap().clone();
    cut(&mut model, node, false);
    model.settle(20);
    assert_eq!(model.place(vm).runner(), Some(&runner), "what is back changes nothing");
    assert!(model.memory(vm).is_some_and(|now| now != memory));
}

/// The five faults are: a reply is lost, a command is lost, the agent refuses the claim back, the reply to the claim
/// back is lost, and the node falls silent a second time.
#[test]
fn a_vm_lost_during_its_seal_recovers_despite_a_fault_at_any_step() {
    for fault in 0..5 {
        let (mut model, vm, node, memory) = lost_in_seal(Delivery::AnswerLost);
        cut(&mut model, node, false);
        model.report(node);
        let task = model.state.vms[&vm].task.unwrap();
        while model.state.tasks[&task].step.name() != "choose" {
            model.now += 1_000;
            model.step(task, Delivery::Done);
        }
        model.now += 2_000;
        model.report(node);
        match fault {
            0 => drop(model.step(task, Delivery::AnswerLost)),
            1 => drop(model.step(task, Delivery::Lost)),
            2 => {
                until(&mut model, vm, "claim-back");
                model.step(task, Delivery::Refused);
            }
            3 => {
                until(&mut model, vm, "claim-back");
                model.step(task, Delivery::AnswerLost);
            }
            _ => {
                model.step(task, Delivery::AnswerLost);
                cut(&mut model, node, true);
                model.settle(20);
                cut(&mut model, node, false);
            }
        }
        model.settle(40);
        assert_eq!(model.running(vm).len(), 1, "fault {fault}: {:?}", model.place(vm));
        assert_eq!(model.memory(vm), Some(memory), "fault {fault}");
    }
}

/// The reply to a seal was lost, and the failover asks the node again for the state file. If the agent does not return
/// the file, or the leader rejects it, the failover must continue without it.
#[test]
fn a_failover_continues_without_the_state_file_if_the_seal_is_refused() {
    let (mut model, vm, node, _) = lost_in_seal(Delivery::AnswerLost);
    cut(&mut model, node, false);
    let task = model.state.vms[&vm].task.unwrap();
    for _ in 0..20 {
        model.now += 2_000;
        model.report(node);
        model.step(task, Delivery::Refused);
    }
    assert!(!matches!(model.place(vm), Place::Revoked(_)), "{:?}", model.state.tasks[&task]);
    model.settle(20);
    assert_eq!(model.running(vm).len(), 1);
}

#[test]
fn a_late_answer_to_a_seal_of_another_epoch_changes_nothing() {
    let (mut model, vm, node, _) = lost_in_seal(Delivery::AnswerLost);
    cut(&mut model, node, false);
    model.settle(12);
    let epoch = model.place(vm).runner().unwrap().epoch;
    cut(&mut model, node, true);
    model.settle(12);
    let task = model.state.vms[&vm].task.unwrap();
    let step_no = model.state.tasks[&task].step_no;
    let file = StateFileRef {
        path: "/s/f".into(),
        hash: [0; 32],
        epoch: bellwether_types::Epoch(epoch.0 - 1),
        bytes: 1,
    };
    let event = StepEvent::Sealed { file, measures: Default::default() };
    model.apply(Change::Advance { task, step_no, event });
    assert!(matches!(model.place(vm), Place::Revoked(old) if old.epoch == epoch));
}

/// The seal command arrives long after its task has ended with the guest running.
#[test]
fn a_seal_that_arrives_after_its_task_loses_no_memory() {
    let (mut model, vm, node, memory) = lost_in_seal(Delivery::Lost);
    cut(&mut model, node, false);
    model.settle(12);
    assert_eq!(model.memory(vm), Some(memory), "it never stopped");
    let epoch = model.place(vm).runner().unwrap().epoch;
    model.deliver_late_seal();
    model.end_seal(node, vm, epoch, true);
    assert!(model.running(vm).is_empty());
    model.settle(40);
    assert_eq!(model.memory(vm), Some(memory), "{:?}", model.place(vm));
}

#[test]
fn a_sealed_vm_that_was_stopped_meanwhile_is_released() {
    let (mut model, vm, node, _) = lost_in_seal(Delivery::AnswerLost);
    while !matches!(model.begin(vm, TaskKind::Stop), crate::Outcome::Task(_)) {
        model.settle(1);
    }
    cut(&mut model, node, false);
    model.settle(20);
    assert_eq!((model.place(vm), model.running(vm).len()), (&Place::Stopped, 0));
}

/// The node had already replied with its sealed state file when the stop was requested.
#[test]
fn a_seal_reply_after_a_stop_starts_nothing() {
    let (mut model, vm, node, _) = lost_in_seal(Delivery::AnswerLost);
    cut(&mut model, node, false);
    let (task, epoch) = (model.state.vms[&vm].task.unwrap(), revoked(&model, vm));
    let step_no = model.state.tasks[&task].step_no;
    assert_eq!(model.begin(vm, TaskKind::Stop), Outcome::Task(task));
    let file = StateFileRef { path: "/s/f".into(), hash: [0; 32], epoch, bytes: 1 };
    let event = StepEvent::Sealed { file, measures: Default::default() };
    model.apply(Change::Advance { task, step_no, event });
    assert!(matches!(model.place(vm), Place::Revoked(_)), "{:?}", model.place(vm));
    model.settle(20);
    assert_eq!((model.place(vm), model.running(vm).len()), (&Place::Stopped, 0));
}

/// The failover must not keep sending a release to a node that renews its lease but answers no command.
#[test]
fn the_vm_of_a_node_that_answers_no_command_fails_over_with_the_storage_proof() {
    let (mut model, vm, node) = running();
    orders(&mut model, node, false);
    let epoch = model.state.vms[&vm].epoch;
    model.kill_vmm(node, vm, epoch);
    model.settle(3 * REPLY_TIMEOUT_ROUNDS);
    let runner = model.place(vm).runner().unwrap();
    assert_ne!(runner.node, node);
    let proof = model.state.vms[&vm].last_proof.clone().unwrap();
    assert!(matches!(proof, FenceProof::Storage { .. }), "{proof}");
    assert_eq!(model.running(vm).len(), 1);
}

#[test]
fn an_unresponsive_node_with_a_live_vmm_keeps_its_vm_and_memory() {
    let (mut model, vm, node, memory) = lost_in_seal(Delivery::AnswerLost);
    orders(&mut model, node, false);
    cut(&mut model, node, false);
    model.settle(3 * REPLY_TIMEOUT_ROUNDS);
    assert!(matches!(model.place(vm), Place::Revoked(_)), "its lock is held");
    assert!(model.state.vms[&vm].pending.as_ref().is_some_and(|why| why.contains("locks")));
    assert_eq!(model.hosts[&node].vmms[&(vm, revoked(&model, vm))].phase, Phase::Sealed);
    orders(&mut model, node, true);
    model.settle(REPLY_TIMEOUT_ROUNDS);
    assert_eq!(model.memory(vm), Some(memory));
}

#[test]
fn an_unanswered_seal_or_shutdown_times_out() {
    for kind in [TaskKind::Migrate, TaskKind::Save, TaskKind::Shutdown] {
        let (mut model, vm, node) = running();
        let memory = model.memory(vm);
        model.begin(vm, kind);
        let task = model.state.vms[&vm].task.unwrap();
        orders(&mut model, node, false);
        model.settle(REPLY_TIMEOUT_ROUNDS);
        let outcome = model.state.tasks[&task].outcome.clone();
        assert!(outcome.is_some_and(|it| it.is_err()), "{kind:?}");
        model.settle(20);
        assert_eq!(model.memory(vm), memory, "{kind:?}: it never stopped");
        assert_eq!(model.state.vms[&vm].task, None, "{kind:?}");
    }
}

/// A VM whose runner was revoked because its node is cut off.
fn revoked_alive() -> (Model, VmId, NodeId, u64) {
    let (mut model, vm, node) = running();
    let memory = model.memory(vm).unwrap();
    cut(&mut model, node, true);
    model.settle(12);
    assert!(matches!(model.place(vm), Place::Revoked(old) if old.node == node));
    (model, vm, node, memory)
}

#[test]
fn a_handed_over_vm_resumes_elsewhere_with_its_memory() {
    let (mut model, vm, node, memory) = revoked_alive();
    let epoch = revoked(&model, vm);
    model.hand_over(node, vm, epoch);
    model.settle(200);
    let runner = model.place(vm).runner().unwrap();
    assert_ne!(runner.node, node);
    assert_eq!(model.memory(vm), Some(memory));
    assert_eq!(model.state.vms[&vm].last_proof, Some(FenceProof::HandedOver { node }));
    cut(&mut model, node, false);
    model.settle(40);
    assert_eq!(model.memory(vm), Some(memory), "what comes back takes nothing");
}

/// A migration whose destination became unreachable before it received the command to run the guest.
fn lost_before_it_ran() -> (Model, VmId, NodeId, Option<u64>) {
    let (mut model, vm, _) = running();
    let memory = model.memory(vm);
    model.begin(vm, TaskKind::Migrate);
    until_adopted(&mut model, vm);
    let to = model.place(vm).runner().unwrap().node;
    cut(&mut model, to, true);
    (model, vm, to, memory)
}

#[test]
fn a_guest_whose_destination_is_lost_before_it_ran_resumes_with_its_memory() {
    let (mut model, vm, to, memory) = lost_before_it_ran();
    model.settle(200);
    assert_ne!(model.place(vm).runner().unwrap().node, to);
    assert_eq!(model.memory(vm), memory);
    cut(&mut model, to, false);
    model.settle(40);
    assert_eq!(model.memory(vm), memory, "what comes back takes nothing");
}

#[test]
fn a_guest_keeps_its_memory_if_its_destination_returns_before_the_takeover() {
    let (mut model, vm, to, memory) = lost_before_it_ran();
    let boot_id = model.state.nodes[&to].boot_id.unwrap();
    model.apply(Change::NodeUnknown { node: to, boot_id, last_contact: None });
    model.step(model.state.vms[&vm].task.unwrap(), Delivery::Done);
    assert!(matches!(model.place(vm), Place::Revoked(_)));
    cut(&mut model, to, false);
    model.settle(200);
    assert_eq!(model.memory(vm), memory, "{:?}", model.state.tasks);
}

/// A leader that has stalled marks all nodes as unknown, so the failover finds no node at first.
#[test]
fn a_migrating_guest_keeps_its_memory_when_all_nodes_are_falsely_lost() {
    let (mut model, vm, _, memory) = lost_before_it_ran();
    let nodes: Vec<NodeId> = model.state.nodes.keys().copied().collect();
    for node in nodes.iter().copied() {
        cut(&mut model, node, true);
    }
    model.settle(20);
    assert!(model.state.vms[&vm].pending.is_some());
    for node in nodes {
        cut(&mut model, node, false);
    }
    model.settle(200);
    assert_eq!(model.memory(vm), memory, "{:?}", model.state.tasks);
}

#[test]
fn a_vm_boots_if_its_unresumed_state_file_fails_to_load() {
    let (mut model, vm, to, memory) = lost_before_it_ran();
    while !matches!(model.place(vm), Place::Revoked(_)) {
        model.settle(1);
    }
    let nodes: Vec<NodeId> = model.state.nodes.keys().copied().collect();
    for _ in 0..200 {
        model.now += 250;
        nodes.iter().for_each(|node| model.report(*node));
        model.plan();
        if let Some(task) = model.state.vms[&vm].task {
            let loads = matches!(model.state.tasks[&task].step, Step::Load(_));
            model.step(task, if loads { Delivery::Refused } else { Delivery::Done });
        }
    }
    assert_ne!(model.place(vm).runner().unwrap().node, to);
    assert!(model.memory(vm).is_some() && model.memory(vm) != memory);
    let mut log = model.state.tasks.values().flat_map(|task| &task.log);
    assert!(log.any(|line| format!("{line:?}").contains("the saved memory is discarded")));
}

#[test]
fn only_the_file_that_a_lost_runner_was_about_to_resume_is_used() {
    let (mut model, vm, _, _) = lost_before_it_ran();
    let task = &model.state.tasks[&model.state.vms[&vm].task.unwrap()];
    let Step::Activate { file: Some(file), .. } = task.step.clone() else { panic!("{task:?}") };
    let is_resumed = |model: &Model, file: &StateFileRef| {
        matches!(held_with(&model.state, vm, file.clone()), StepEvent::HeldUnresumed { .. })
    };
    assert!(!is_resumed(&model, &file), "its runner is not revoked");
    while !matches!(model.place(vm), Place::Revoked(_)) {
        model.settle(1);
    }
    assert!(is_resumed(&model, &file));
    assert!(!is_resumed(&model, &StateFileRef { hash: [0xee; 32], ..file }));
}

#[test]
fn a_handover_by_a_node_that_reconnects_keeps_the_memory() {
    let (mut model, vm, node, memory) = revoked_alive();
    let epoch = revoked(&model, vm);
    model.hand_over(node, vm, epoch);
    cut(&mut model, node, false);
    model.settle(200);
    assert_eq!(model.memory(vm), Some(memory), "{:?}", model.place(vm));
}

#[test]
fn a_stopped_vm_is_not_resumed_from_its_handover() {
    let (mut model, vm, node, _) = revoked_alive();
    let epoch = revoked(&model, vm);
    model.apply(Change::BeginTask(TaskRequest {
        vm,
        kind: TaskKind::Stop,
        node: None,
        by: "admin".into(),
    }));
    model.hand_over(node, vm, epoch);
    model.settle(200);
    assert_eq!(*model.place(vm), Place::Stopped);
    assert!(model.running(vm).is_empty());
}

/// A shutdown must not keep asking a guest that was sealed for a handover (simulation seed 35).
#[test]
fn the_shutdown_of_a_handed_over_guest_fails_and_the_guest_resumes() {
    let (mut model, vm, node) = running();
    let memory = model.memory(vm);
    let epoch = model.place(vm).runner().unwrap().epoch;
    model.hand_over(node, vm, epoch);
    model.report(node);
    model.begin(vm, TaskKind::Shutdown);
    let task = model.state.vms[&vm].task.unwrap();
    model.settle(40);
    assert!(model.state.tasks[&task].outcome.clone().unwrap().is_err());
    assert_eq!(model.memory(vm), memory, "{:?}", model.place(vm));
}

/// The destination of a migration refuses to start the guest after the source has been released. Asking the exited
/// source to claim the VM back would have an unknown outcome, and the guest's memory would be lost.
#[test]
fn a_released_source_is_not_asked_to_claim_its_vm_back() {
    let (mut model, vm, _) = running();
    let memory = model.memory(vm);
    model.begin(vm, TaskKind::Migrate);
    until_adopted(&mut model, vm);
    refused_until(&mut model, vm, "load");
    refused_until(&mut model, vm, "load");
    model.settle(40);
    assert_eq!(model.memory(vm), memory, "{:?}", model.place(vm));
}

#[test]
fn the_source_resumes_if_the_destination_cannot_load_the_file() {
    let (mut model, vm, node) = running();
    let memory = model.memory(vm);
    model.begin(vm, TaskKind::Migrate);
    until(&mut model, vm, "resume");
    let task = model.state.vms[&vm].task.unwrap();
    model.step(task, Delivery::Refused);
    assert_eq!(model.state.tasks[&task].step.name(), "claim-back");
    model.settle(1);
    assert_eq!(model.place(vm).runner().map(|runner| runner.node), Some(node));
    assert_eq!(model.memory(vm), memory);
}

/// A deposed leader reports the step as failed, because it has not told the destination to run. But the new leader may
/// have done so.
#[test]
fn a_deposed_leaders_failure_of_the_resume_step_is_ignored() {
    let (mut model, vm, _) = running();
    model.begin(vm, TaskKind::Migrate);
    until(&mut model, vm, "resume");
    let task = model.state.vms[&vm].task.unwrap();
    let step_no = model.state.tasks[&task].step_no;
    model.step(task, Delivery::Slow);
    let place = model.place(vm).clone();
    let event =
        StepEvent::Failed { error: "no".into(), retry: crate::tasks::task::Retry::OtherNode };
    model.apply(Change::Advance { task, step_no, event });
    assert_eq!(model.place(vm), &place);
    assert_eq!(model.state.tasks[&task].step.name(), "activate");
}

/// A migration that failed after its seal while its source was unreachable, and now waits for a node.
fn waits_sealed() -> (Model, VmId, NodeId, u64) {
    let (mut model, vm, node) = running();
    let memory = model.memory(vm).unwrap();
    model.begin(vm, TaskKind::Migrate);
    until(&mut model, vm, "resume");
    let boot_id = model.hosts[&node].boot;
    model.apply(Change::NodeUnknown { node, boot_id, last_contact: None });
    refused_until(&mut model, vm, "choose");
    assert!(matches!(model.place(vm), Place::Sealed { sealer: Some(_), .. }));
    (model, vm, node, memory)
}

/// The migration's source node was unreachable. It reports again after the deletion has begun, and still holds the
/// claim.
#[test]
fn a_vm_whose_migration_waits_after_its_seal_can_be_deleted() {
    let (mut model, vm, node, _) = waits_sealed();
    assert!(matches!(model.begin(vm, TaskKind::Delete), Outcome::Task(_)));
    model.report(node);
    let strays = reconcile::strays(&model.state, &model.observed);
    assert!(strays.iter().any(|stray| stray.node == node), "{strays:?}");
    model.settle(20);
    assert!(!model.state.vms.contains_key(&vm));
}

/// The planner would not choose the migration's source if that node is drained, or lacks capacity for a second copy of
/// the VM. The VM must resume there nevertheless.
#[test]
fn a_vm_whose_migration_waits_after_its_seal_resumes_at_its_source() {
    for all_are_drained in [true, false] {
        let (mut model, vm, node, memory) = waits_sealed();
        for node in [1, 2, 3].map(NodeId) {
            model.apply(Change::Cordon { node, cordoned: all_are_drained });
        }
        model.settle(20);
        assert_eq!(model.memory(vm), Some(memory), "drained: {all_are_drained}");
        assert_eq!(model.place(vm).runner().map(|runner| runner.node), Some(node));
        assert_eq!(model.state.vms[&vm].task, None);
    }
}
