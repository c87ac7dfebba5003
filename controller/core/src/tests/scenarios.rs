//! Common operational scenarios with a single VM.

use bellwether_types::{FenceProof, NodeId, VmState};

use super::model::{Delivery, Model};
use crate::command::{Change, Registration};
use crate::members::contact::{Contact, Next};
use crate::state::Desired;
use crate::{Outcome, Place, RejectionKind, Step, TaskKind};

pub fn running() -> (Model, bellwether_types::VmId, NodeId) {
    let mut model = Model::new(3);
    let vm = model.create("web");
    model.begin(vm, TaskKind::Start);
    model.settle(3);
    let node = model.place(vm).runner().unwrap().node;
    (model, vm, node)
}

/// Runs the VM's task without faults up to a step.
pub fn until(model: &mut Model, vm: bellwether_types::VmId, step: &str) {
    let task = model.state.vms[&vm].task.unwrap();
    while model.state.tasks[&task].step.name() != step {
        assert!(model.step(task, Delivery::Done), "stuck at {:?}", model.state.tasks[&task].step);
    }
}

/// Runs a migration until its destination is the runner, and then lets a new leader take the task over.
pub fn until_adopted(model: &mut Model, vm: bellwether_types::VmId) {
    until(model, vm, "resume");
    model.step(model.state.vms[&vm].task.unwrap(), Delivery::Slow);
}

/// Fails the task's current step, and runs it through its retry delays up to the step `next`.
pub fn refused_until(model: &mut Model, vm: bellwether_types::VmId, next: &str) {
    let task = model.state.vms[&vm].task.unwrap();
    model.step(task, Delivery::Refused);
    for _ in 0..100 {
        if model.state.tasks[&task].step.name() == next {
            return;
        }
        model.now += 1_000;
        model.step(task, Delivery::Done);
    }
    panic!("{next} never comes: {:?}", model.state.tasks[&task]);
}

#[test]
fn a_migration_moves_the_vm_and_raises_its_epoch() {
    let (mut model, vm, node) = running();
    let epoch = model.state.vms[&vm].epoch;
    model.begin(vm, TaskKind::Migrate);
    model.settle(2);
    let runner = model.place(vm).runner().unwrap().clone();
    assert!(runner.node != node && runner.epoch > epoch);
    assert_eq!(model.running(vm), [(runner.node, runner.epoch)]);
}

#[test]
fn a_dead_nodes_vm_fails_over_with_the_storage_proof() {
    let (mut model, vm, node) = running();
    model.power_off(node);
    model.settle(12);
    let runner = model.place(vm).runner().unwrap();
    assert_ne!(runner.node, node);
    let proof = model.state.vms[&vm].last_proof.clone().unwrap();
    assert!(matches!(proof, FenceProof::Storage { holder, .. } if holder == runner.node));
}

#[test]
fn a_vm_keeps_running_on_its_node_while_the_agent_is_down() {
    let (mut model, vm, node) = running();
    model.hosts.get_mut(&node).unwrap().agent = false;
    model.settle(20);
    assert!(matches!(model.place(vm), Place::Revoked(old) if old.node == node));
    assert_eq!(model.running(vm).len(), 1, "it never stopped");
    model.hosts.get_mut(&node).unwrap().agent = true;
    model.settle(20);
    assert_eq!(model.place(vm).runner().unwrap().node, node);
    assert_eq!(model.running(vm).len(), 1);
}

#[test]
fn a_node_reboot_is_a_sufficient_fence_proof() {
    let (mut model, vm, node) = running();
    model.power_off(node);
    model.power_on(node);
    model.settle(6);
    assert_eq!(model.running(vm).len(), 1);
    let proof = model.state.vms[&vm].last_proof.clone().unwrap();
    assert!(matches!(proof, FenceProof::Rebooted { .. }), "{proof}");
}

#[test]
fn the_source_takes_its_vm_back_when_the_destination_dies_after_the_seal() {
    let (mut model, vm, node) = running();
    model.begin(vm, TaskKind::Migrate);
    until(&mut model, vm, "resume");
    let task = model.state.vms[&vm].task.unwrap();
    let destination = model.state.tasks[&task].destination.unwrap();
    assert!(matches!(model.place(vm), Place::Runner(it) if it.node == destination));
    model.power_off(destination);
    model.settle(12);
    let runner = model.place(vm).runner().unwrap();
    assert_eq!(runner.node, node, "with its memory");
    assert!(model.state.tasks[&task].outcome.clone().unwrap().is_err());
    assert_eq!(model.running(vm).len(), 1);
}

#[test]
fn when_both_ends_die_after_the_seal_any_node_claims_the_file() {
    let (mut model, vm, node) = running();
    model.begin(vm, TaskKind::Migrate);
    until(&mut model, vm, "resume");
    let task = model.state.vms[&vm].task.unwrap();
    let destination = model.state.tasks[&task].destination.unwrap();
    model.power_off(node);
    model.power_off(destination);
    model.settle(40);
    let runner = model.place(vm).runner().unwrap();
    assert!(runner.node != node && runner.node != destination);
    assert_eq!(model.running(vm).len(), 1);
}

#[test]
fn the_seal_command_is_retried_if_its_reply_is_lost() {
    let (mut model, vm, _) = running();
    model.begin(vm, TaskKind::Migrate);
    until(&mut model, vm, "seal");
    let task = model.state.vms[&vm].task.unwrap();
    model.step(task, Delivery::AnswerLost);
    assert!(matches!(model.state.tasks[&task].step, Step::Seal(_)));
    model.settle(3);
    assert_eq!(model.state.tasks[&task].outcome, Some(Ok(())));
}

#[test]
fn a_late_result_of_an_earlier_step_changes_nothing() {
    let (mut model, vm, _) = running();
    model.begin(vm, TaskKind::Migrate);
    until(&mut model, vm, "seal");
    let task = model.state.vms[&vm].task.unwrap();
    let before = model.state.clone();
    let event = crate::StepEvent::Prepared;
    assert_eq!(model.apply(Change::Advance { task, step_no: 1, event }), Outcome::Unchanged);
    assert_eq!(model.state, before);
}

#[test]
fn two_tasks_of_one_vm_exclude_each_other() {
    let (mut model, vm, _) = running();
    assert!(matches!(model.begin(vm, TaskKind::Migrate), Outcome::Task(_)));
    let Outcome::Rejected(rejection) = model.begin(vm, TaskKind::Migrate) else { panic!() };
    assert_eq!(rejection.kind, RejectionKind::Conflict);
    assert!(rejection.text.contains("task"), "{rejection}");
}

#[test]
fn save_and_restore_go_through_the_sealed_state() {
    let (mut model, vm, _) = running();
    model.begin(vm, TaskKind::Save);
    model.settle(4);
    assert_eq!(model.state.vms[&vm].desired, Desired::Saved);
    assert!(model.running(vm).is_empty());
    assert!(matches!(model.begin(vm, TaskKind::Stop), Outcome::Rejected(_)));
    model.begin(vm, TaskKind::Restore);
    model.settle(4);
    assert_eq!(model.running(vm).len(), 1);
}

#[test]
fn a_crashed_vmm_is_restarted() {
    let (mut model, vm, node) = running();
    let epoch = model.state.vms[&vm].epoch;
    model.kill_vmm(node, vm, epoch);
    model.settle(20);
    assert_eq!(model.running(vm).len(), 1);
    assert!(model.state.vms[&vm].epoch > epoch);
}

/// A report from before the start shows the VM as starting. The leader must not conclude from it that the guest has
/// exited.
#[test]
fn a_report_older_than_the_start_does_not_end_the_vm() {
    let mut model = Model::new(1);
    let vm = model.create("web");
    model.begin(vm, TaskKind::Start);
    until(&mut model, vm, "activate");
    model.report(NodeId(1));
    let task = model.state.vms[&vm].task.unwrap();
    model.step(task, Delivery::Done);
    assert_eq!(model.state.vms[&vm].task, None, "it runs");
    model.plan();
    assert_eq!(model.state.vms[&vm].task, None, "and nothing is to be done about it");
}

#[test]
fn a_drained_node_is_emptied_and_receives_no_vms() {
    let (mut model, vm, node) = running();
    model.apply(Change::Cordon { node, cordoned: true });
    model.settle(20);
    assert_ne!(model.place(vm).runner().unwrap().node, node);
    assert_eq!(model.state.nodes[&node].phase(0).as_str(), "maintenance");
    let all_others: Vec<_> = model.hosts.keys().copied().filter(|other| *other != node).collect();
    for other in all_others {
        model.apply(Change::Cordon { node: other, cordoned: true });
    }
    model.settle(20);
    assert_eq!(model.running(vm).len(), 1, "nowhere to go: it stays");
    let stay_events = |model: &Model| -> Vec<String> {
        let about = model.state.events.iter().filter(|event| event.text.contains("stays on"));
        about.map(|event| event.text.clone()).collect()
    };
    let here = model.place(vm).runner().unwrap().node;
    let name = model.state.node_name(here);
    let events = stay_events(&model);
    assert_eq!(events.len(), 1, "one event only: {events:?}");
    assert!(events[0].contains(&format!("stays on {name}, which is draining: ")), "{events:?}");
    assert!(events[0].contains("(draining or in maintenance)"), "{events:?}");
    model.apply(Change::Cordon { node: here, cordoned: false });
    assert_eq!(model.state.vms[&vm].pending, None);
    model.apply(Change::SetPaused { vm, paused: true });
    model.apply(Change::Cordon { node: here, cordoned: true });
    model.settle(4);
    let events = stay_events(&model);
    assert!(events.len() == 2 && events[1].contains("it is paused; resume it"), "{events:?}");
}

/// A pause that a VMM reports raises exactly one event.
#[test]
fn a_pause_for_a_disk_error_is_reported_until_the_guest_resumes() {
    let (mut model, vm, node) = running();
    let report = |model: &mut Model, state, reason: &str| {
        let mut report = model.observed.nodes[&node].clone();
        report.nonce += 1;
        (report.vms[0].state, report.vms[0].reason) = (state, reason.into());
        let before = model.state.next_event;
        model.observed.take(node, report, &model.state);
        (0..3).for_each(|_| model.plan());
        let raised = model.state.events.iter().filter(|event| event.seq >= before);
        raised.map(|event| event.text.clone()).collect::<Vec<_>>()
    };
    let events = report(&mut model, VmState::Paused, "disk-error: no space");
    assert!(events.len() == 1 && events[0].contains("disk-error: no space; fix"), "{events:?}");
    assert_eq!(model.state.vms[&vm].pending.as_deref(), Some("paused: disk-error: no space"));
    assert_eq!(report(&mut model, VmState::Paused, "disk-error: no space"), [""; 0]);
    let events = report(&mut model, VmState::Running, "");
    assert!(events.len() == 1 && events[0].ends_with("is running again"), "{events:?}");
    assert_eq!(model.state.vms[&vm].pending, None);
    assert_eq!(report(&mut model, VmState::Paused, "administrator"), [""; 0]);
}

/// The leader keeps a dead node's last report for its whole term. If each planning round committed something from that
/// report, the commit would trigger the next round, in an endless loop.
#[test]
fn a_dead_nodes_last_report_is_not_committed_repeatedly() {
    let (mut model, vm, node) = running();
    let mut report = model.observed.nodes[&node].clone();
    report.nonce += 1;
    (report.vms[0].state, report.vms[0].reason) = (VmState::Paused, "disk-error: no space".into());
    model.observed.take(node, report, &model.state);
    model.power_off(node);
    model.settle(20);
    assert!(model.place(vm).runner().is_some_and(|runner| runner.node != node));
    let timing = crate::Timing::default();
    let plan = crate::reconcile::plan(&model.state, &model.observed, &timing, 0, model.now);
    assert_eq!(plan, []);
}

#[test]
fn confirm_down_is_a_proof_but_a_live_runner_keeps_its_vm_by_its_lock() {
    let (mut model, vm, node) = running();
    model.hosts.get_mut(&node).unwrap().connected = false;
    model.settle(8);
    assert_eq!(model.apply(Change::ConfirmDown { node, who: "kim".into() }), Outcome::Done);
    model.settle(30);
    assert_eq!(model.running(vm).len(), 1, "the lock of the living runner holds");
    model.power_off(node);
    model.settle(400);
    assert_ne!(model.place(vm).runner().unwrap().node, node);
    assert_eq!(model.running(vm).len(), 1);
}

#[test]
fn delete_needs_a_stopped_vm_and_leaves_nothing() {
    let (mut model, vm, _) = running();
    assert!(matches!(model.begin(vm, TaskKind::Delete), Outcome::Rejected(_)));
    model.begin(vm, TaskKind::Stop);
    model.settle(4);
    model.begin(vm, TaskKind::Delete);
    model.settle(4);
    assert!(model.state.vms.is_empty());
    assert!(model.hosts.values().all(|host| host.vmms.is_empty()));
}

fn begin_on(model: &mut Model, vm: bellwether_types::VmId, kind: TaskKind, node: u64) -> Outcome {
    let node = Some(NodeId(node));
    let by = "admin".into();
    model.apply(Change::BeginTask(crate::tasks::task::TaskRequest { vm, kind, node, by }))
}

/// The reconciler must not keep repeating a start that no node could serve.
#[test]
fn an_operators_failed_start_is_not_repeated() {
    let mut model = Model::new(2);
    let vm = model.create("web");
    model.apply(Change::Cordon { node: NodeId(2), cordoned: true });
    begin_on(&mut model, vm, TaskKind::Start, 2);
    model.settle(8);
    assert_eq!(model.state.vms[&vm].desired, Desired::Stopped);
    assert_eq!(model.state.tasks.len(), 1, "one task, one answer");
    assert_eq!(model.place(vm), &Place::Stopped);
}

#[test]
fn a_stop_cancels_a_start_that_is_waiting_for_a_node() {
    let mut model = Model::new(1);
    let vm = model.create("web");
    model.apply(Change::Cordon { node: NodeId(1), cordoned: true });
    model.begin(vm, TaskKind::Start);
    model.settle(3);
    assert!(model.state.vms[&vm].pending.is_some());
    assert_eq!(model.begin(vm, TaskKind::Stop), Outcome::Unchanged);
    assert_eq!(model.state.vms[&vm].task, None);
    model.apply(Change::Cordon { node: NodeId(1), cordoned: false });
    model.settle(3);
    assert_eq!(model.place(vm), &Place::Stopped, "it stays off");
}

/// A rejected delete must not stop the VM (simulation seed 605).
#[test]
fn a_rejected_delete_cancels_nothing() {
    let (mut model, vm, _) = running();
    assert!(matches!(model.begin(vm, TaskKind::Migrate), Outcome::Task(_)));
    let before = model.state.clone();
    assert!(matches!(model.begin(vm, TaskKind::Delete), Outcome::Rejected(_)));
    assert_eq!(model.state, before);
}

#[test]
fn a_stop_during_a_failover_waits_for_the_proof_and_starts_nothing() {
    let (mut model, vm, node) = running();
    model.hosts.get_mut(&node).unwrap().connected = false;
    for other in model.hosts.keys().copied().filter(|other| *other != node).collect::<Vec<_>>() {
        model.apply(Change::Cordon { node: other, cordoned: true });
    }
    model.settle(8);
    assert!(matches!(model.place(vm), Place::Revoked(_)));
    assert!(matches!(model.begin(vm, TaskKind::Stop), Outcome::Task(_)));
    model.power_off(node);
    model.power_on(node);
    model.hosts.get_mut(&node).unwrap().connected = true;
    model.settle(40);
    assert_eq!((model.place(vm), model.running(vm).len()), (&Place::Stopped, 0));
}

#[test]
fn a_late_registration_of_an_ended_boot_is_no_proof() {
    let (mut model, vm, node) = running();
    let old = model.hosts[&node].boot;
    model.power_off(node);
    model.power_on(node);
    model.settle(8);
    let new = model.hosts[&node].boot;
    model.hosts.get_mut(&node).unwrap().boot = old;
    model.register(node);
    assert_eq!(model.state.nodes[&node].boot_id, Some(new), "refused");
    model.hosts.get_mut(&node).unwrap().boot = new;
    model.settle(4);
    assert_eq!(model.running(vm).len(), 1);
}

/// A registration arrives late from an earlier boot of the node. The cluster never saw that boot, so it is not in
/// `past_boots`. The registration must still not replace the current boot (simulation seed 536).
#[test]
fn a_late_registration_of_an_unknown_boot_does_not_replace_the_live_one() {
    let (mut model, _, node) = running();
    let new = model.state.nodes[&node].boot_id;
    let unknown = Registration {
        node,
        name: format!("n{node}"),
        boot_id: bellwether_types::BootId::from_uuid(uuid::Uuid::from_u128(77)),
        address: "a".into(),
        agent_port: 1,
        memory_mib: 4_096,
        vcpus: 8,
        version: "0".into(),
        replaces: None,
    };
    let late = Change::RegisterNode(unknown.clone());
    assert!(matches!(model.apply(late), Outcome::Rejected(_)));
    assert_eq!(model.state.nodes[&node].boot_id, new);
    let living = Change::RegisterNode(Registration { replaces: new, ..unknown.clone() });
    assert_eq!(model.apply(living), Outcome::Done);
    assert_eq!(model.state.nodes[&node].boot_id, Some(unknown.boot_id));
}

#[test]
fn a_delayed_report_is_ignored() {
    let (mut model, _, node) = running();
    let now = model.observed.nodes[&node].clone();
    let stale = crate::observe::NodeReport { nonce: now.nonce - 1, vms: vec![], ..now.clone() };
    assert!(!model.observed.take(node, stale, &model.state));
    assert_eq!(model.observed.nodes[&node], now);
}

/// The registration lists no VMs, because the agent sent it when the agent started. If it arrives late, it must not end
/// a VM that has started on the node since.
#[test]
fn a_delayed_registration_does_not_end_running_vms() {
    let (mut model, vm, node) = running();
    let nonce = model.observed.nodes[&node].nonce - 1;
    model.settle(12);
    let mut late = Contact::registration(model.registration(node), nonce, vec![]);
    late.confirmed(4);
    let Next::Note { report, .. } = late.next(&model.state, &mut model.observed, model.now) else {
        panic!("it is not judged by what is known of the node")
    };
    assert!(!model.observed.take(node, report, &model.state));
    model.plan();
    assert_eq!(model.state.vms[&vm].task, None);
    let next = late.next(&model.state, &mut model.observed, model.now);
    assert!(matches!(next, Next::Done { .. }), "{next:?}");
}

#[test]
fn a_vm_that_keeps_crashing_is_restarted_more_and_more_slowly() {
    let (mut model, vm, _) = running();
    for _ in 0..4 {
        let runner = model.place(vm).runner().unwrap().clone();
        model.kill_vmm(runner.node, vm, runner.epoch);
        model.settle(60);
    }
    assert!(model.state.vms[&vm].failures >= 3, "{}", model.state.vms[&vm].failures);
}

/// The stop must cancel the pending restart, although the VM is already off.
#[test]
fn a_vm_that_waits_for_its_restart_after_a_crash_can_be_stopped() {
    let (mut model, vm, _) = running();
    for rounds in [2, 1] {
        let runner = model.place(vm).runner().unwrap().clone();
        model.kill_vmm(runner.node, vm, runner.epoch);
        model.settle(rounds);
    }
    let known = &model.state.vms[&vm];
    assert!(known.task.is_none() && known.retry_at > model.now, "{known:?}");
    assert_eq!(model.begin(vm, TaskKind::Stop), Outcome::Done);
    assert_eq!(
        model.begin(vm, TaskKind::Stop),
        Outcome::Unchanged,
        "a repeated stop changes nothing"
    );
    model.now += 61_000;
    model.settle(8);
    assert_eq!((model.place(vm), model.running(vm).len()), (&Place::Stopped, 0));
}

#[test]
fn a_migration_to_a_named_node_that_fails_late_leaves_the_vm_running() {
    let (mut model, vm, node) = running();
    let target = NodeId(node.0 % 3 + 1);
    begin_on(&mut model, vm, TaskKind::Migrate, target.0);
    until_adopted(&mut model, vm);
    // The source releases the VM, and then the destination refuses to run it.
    let task = model.state.vms[&vm].task.unwrap();
    model.power_off(node);
    model.step(task, Delivery::Refused);
    model.apply(Change::Cordon { node: target, cordoned: true });
    model.settle(40);
    assert_eq!(model.running(vm).len(), 1, "{:?}", model.place(vm));
    assert_eq!(model.state.vms[&vm].desired, Desired::Running);
}

/// Runs a shutdown up to the step that waits for the guest.
fn asked(model: &mut Model, vm: bellwether_types::VmId) -> bellwether_types::TaskId {
    model.begin(vm, TaskKind::Shutdown);
    let task = model.state.vms[&vm].task.unwrap();
    let step_no = model.state.tasks[&task].step_no;
    let event = crate::StepEvent::Asked { until: model.now + 60_000 };
    model.apply(Change::Advance { task, step_no, event });
    task
}

/// The task must not wait indefinitely for a VMM that its agent no longer reports at all.
#[test]
fn a_shutdown_completes_when_the_vmm_is_no_longer_reported() {
    let (mut model, vm, node) = running();
    let epoch = model.state.vms[&vm].epoch;
    let task = asked(&mut model, vm);
    model.settle(2);
    assert_eq!(model.state.tasks[&task].step.name(), "await-guest");
    model.kill_vmm(node, vm, epoch);
    model.hosts.get_mut(&node).unwrap().vmms.clear();
    model.settle(3);
    assert_eq!(model.state.tasks[&task].outcome, Some(Ok(())));
    assert_eq!(model.place(vm), &Place::Stopped);
}

#[test]
fn a_leader_with_another_clock_restarts_the_guests_shutdown_timeout() {
    for clock in [0, 500_000, 5_000_000] {
        let (mut model, vm, _) = running();
        let task = asked(&mut model, vm);
        // The next leader's clock is far behind, somewhat behind, or far ahead.
        model.now = clock;
        model.settle(120);
        assert_eq!(model.state.tasks[&task].outcome, None, "half a minute has passed");
        model.settle(130);
        let outcome = model.state.tasks[&task].outcome.clone().unwrap();
        assert!(outcome.unwrap_err().contains("did not shut down in time"));
        assert_eq!(model.running(vm).len(), 1);
    }
}

#[test]
fn a_delete_during_a_failover_is_refused_with_the_reason() {
    let (mut model, vm, node) = running();
    model.hosts.get_mut(&node).unwrap().connected = false;
    for other in model.hosts.keys().copied().filter(|other| *other != node).collect::<Vec<_>>() {
        model.apply(Change::Cordon { node: other, cordoned: true });
    }
    model.settle(8);
    let Outcome::Rejected(rejection) = model.begin(vm, TaskKind::Delete) else { panic!() };
    assert_eq!(rejection.kind, RejectionKind::Conflict);
    assert!(rejection.text.contains("no fence proof") && rejection.text.contains("vm stop"));
    assert_eq!(model.state.vms[&vm].desired, Desired::Running, "nothing has changed");
}

/// The VM must not stay down until the new leader's clock has caught up (simulation seed 4806).
#[test]
fn a_leader_whose_clock_is_behind_restarts_a_vm_that_is_gone() {
    const SKEW_MS: u64 = 18 * 60_000;
    let mut model = Model::new(1);
    model.now += SKEW_MS;
    let vm = model.create("web");
    model.begin(vm, TaskKind::Start);
    model.settle(3);
    let (node, epoch) = model.running(vm)[0];
    model.kill_vmm(node, vm, epoch);
    model.hosts.get_mut(&node).unwrap().vmms.clear();
    model.now -= SKEW_MS;
    model.observed = Default::default();
    model.settle(20);
    assert_eq!(model.running(vm), [(node, epoch.next())]);
}
