//! Rolling maintenance.

use bellwether_types::{NodeId, TaskId, VmId, VmPatch};

use super::model::{Delivery, Model};
use crate::command::{Change, Outcome};
use crate::maintenance::rolling::{
    Action, Controllers, HostEvent, HostStep, HostWork, MaintainChange, Maintenance,
    check_capacity, check_quorum, next_action, order, plan_hosts,
};
use crate::members::voters::Voters;
use crate::{TaskKind, Timing, version};

const FIRST: NodeId = NodeId(1);

fn controllers(leader: u64, reachable: &[bool]) -> Controllers {
    let voters = Voters((1..).zip(reachable.iter().copied()).collect());
    Controllers { leader, by_node: voters.0.keys().map(|id| (NodeId(*id), *id)).collect(), voters }
}

/// Three nodes, of which the first runs a VM, and a maintenance of the first two.
fn begun() -> (Model, VmId, TaskId) {
    let mut model = Model::new(3);
    model.state.version = version::MAINTENANCE;
    let vm = model.create("web");
    model.begin(vm, TaskKind::Start);
    model.settle(3);
    assert_eq!(home(&model, vm), FIRST);
    let Outcome::Task(task) = begin(&mut model) else { panic!("it was refused") };
    (model, vm, task)
}

fn begin(model: &mut Model) -> Outcome {
    let work = HostWork { command: Some("up".into()), reboot: true, step_timeout_ms: 60_000 };
    let hosts = vec![FIRST, NodeId(2)];
    model.apply(Change::Maintain(MaintainChange::Begin { work, hosts, by: "kim".into() }))
}

fn home(model: &Model, vm: VmId) -> NodeId {
    model.place(vm).runner().unwrap().node
}

fn current(model: &Model) -> Maintenance {
    model.state.maintenance.clone().unwrap()
}

fn action(model: &Model) -> Action {
    next_action(&model.state, &current(model), &controllers(3, &[true; 3]))
}

fn report(model: &mut Model, it: &Maintenance, event: HostEvent) -> Outcome {
    model.apply(Change::Maintain(MaintainChange::Advance {
        task: it.task,
        step_no: it.step_no,
        event,
    }))
}

fn pass(model: &mut Model) -> HostStep {
    model.settle(20);
    assert!(!matches!(action(model), Action::Wait(_) | Action::Fail(_)), "{:?}", action(model));
    let it = current(model);
    assert_eq!(report(model, &it, HostEvent::Passed), Outcome::Done);
    assert_eq!(report(model, &it, HostEvent::Passed), Outcome::Unchanged, "a repeated result");
    model.state.maintenance.as_ref().map_or(HostStep::Check, |it| it.step)
}

fn pass_until(model: &mut Model, step: HostStep) {
    assert!((0..7).any(|_| pass(model) == step), "{step:?} did not come");
}

fn reboot(model: &mut Model) {
    model.power_off(FIRST);
    model.settle(20);
    assert!(!model.state.nodes[&FIRST].is_online());
    model.power_on(FIRST);
    model.register(FIRST);
}

fn fail(model: &mut Model) {
    let it = current(model);
    report(model, &it, HostEvent::Failed { error: "late".into(), output: vec![] });
}

fn resume(model: &mut Model) -> Outcome {
    let resume = MaintainChange::Resume { step_timeout_ms: None, by: "kim".into() };
    model.apply(Change::Maintain(resume))
}

fn cancel(model: &mut Model, task: TaskId) {
    assert_eq!(model.apply(Change::CancelTask { task, by: "kim".into() }), Outcome::Done);
}

#[test]
fn a_host_is_not_empty_until_the_migration_of_its_last_vm_has_ended() {
    let (mut model, vm, _) = begun();
    pass_until(&mut model, HostStep::Drain);
    model.plan();
    let migration = model.state.vms[&vm].task.unwrap();
    for _ in 0..20 {
        if model.state.vms[&vm].task != Some(migration) {
            break;
        }
        assert!(matches!(action(&model), Action::Wait(_)), "{:?}", model.place(vm));
        model.step(migration, Delivery::Done);
    }
    assert_eq!(action(&model), Action::Pass);
}

#[test]
fn a_host_is_drained_and_rebooted_and_gets_its_vm_back() {
    let (mut model, vm, _) = begun();
    assert!(matches!(begin(&mut model), Outcome::Rejected(_)), "one at a time");
    pass_until(&mut model, HostStep::Drain);
    assert_eq!(action(&model), Action::Wait("VMs left to migrate away: 1".into()));
    pass_until(&mut model, HostStep::Reboot);
    assert!(matches!(action(&model), Action::Reboot { .. }));
    let without_quorum = controllers(3, &[true, false, true]);
    assert!(matches!(
        next_action(&model.state, &current(&model), &without_quorum),
        Action::Wait(_)
    ));
    let resumed = model.apply(Change::Cordon { node: FIRST, cordoned: false });
    assert!(matches!(resumed, Outcome::Rejected(_)), "{resumed:?}");
    reboot(&mut model);
    assert_eq!((action(&model), model.state.nodes[&FIRST].losses.len()), (Action::Pass, 0));
    pass_until(&mut model, HostStep::Check);
    assert_eq!((home(&model, vm), current(&model).host()), (FIRST, Some(NodeId(2))));
}

#[test]
fn a_resume_repeats_neither_a_command_nor_a_reboot_that_succeeded() {
    let (mut model, _, task) = begun();
    pass_until(&mut model, HostStep::Reboot);
    fail(&mut model);
    assert_eq!(model.state.cluster_tasks[&task].outcome, Some(Err("n1, step reboot: late".into())));
    assert!(model.state.nodes[&FIRST].cordoned);
    reboot(&mut model);
    assert_eq!(resume(&mut model), Outcome::Task(task));
    pass_until(&mut model, HostStep::Drain);
    assert_eq!((pass(&mut model), current(&model).attempt), (HostStep::Validate, 2));
}

#[test]
fn a_cancellation_undoes_a_drain() {
    let (mut model, vm, task) = begun();
    pass_until(&mut model, HostStep::Drain);
    model.settle(20);
    cancel(&mut model, task);
    model.settle(20);
    assert_eq!((home(&model, vm), model.state.maintenance), (FIRST, None));
}

#[test]
fn a_cancellation_undoes_a_drain_after_another_host_was_resumed() {
    let (mut model, _, task) = begun();
    fail(&mut model);
    resume(&mut model);
    pass_until(&mut model, HostStep::Reboot);
    reboot(&mut model);
    pass_until(&mut model, HostStep::Check);
    pass_until(&mut model, HostStep::Drain);
    assert!(model.state.nodes[&NodeId(2)].cordoned);
    cancel(&mut model, task);
    assert!(!model.state.nodes[&NodeId(2)].cordoned);
}

#[test]
fn a_host_whose_command_failed_stays_drained_if_the_next_maintenance_is_cancelled() {
    let (mut model, ..) = begun();
    pass_until(&mut model, HostStep::Run);
    fail(&mut model);
    let Outcome::Task(task) = begin(&mut model) else { panic!("it was refused") };
    pass_until(&mut model, HostStep::Drain);
    cancel(&mut model, task);
    assert!(model.state.nodes[&FIRST].cordoned);
}

#[test]
fn a_resumed_maintenance_plan_counts_the_capacity_of_the_host_left_drained() {
    let (mut model, vm, _) = begun();
    let second = NodeId(2);
    let patch = VmPatch { possible_owners: Some([FIRST, second].into()), ..VmPatch::default() };
    model.apply(Change::SetVm { vm, patch });
    pass_until(&mut model, HostStep::Run);
    fail(&mut model);
    let (state, timing) = (&model.state, Timing::default());
    let last = |hosts: &[NodeId]| plan_hosts(state, &timing, hosts, model.now).last().unwrap();
    assert!(last(&[second]).obstacle.is_some());
    let plan = last(&[FIRST, second]);
    assert_eq!((plan.vms, plan.obstacle), (1, None));
}

#[test]
fn a_cancellation_lets_the_command_end_and_skips_the_rest() {
    let (mut model, vm, task) = begun();
    pass_until(&mut model, HostStep::Run);
    cancel(&mut model, task);
    assert_eq!([pass(&mut model), pass(&mut model)], [HostStep::Validate, HostStep::Return]);
    pass(&mut model);
    assert_eq!(
        model.state.cluster_tasks[&task].outcome,
        Some(Err(crate::tasks::cancel::cancelled_by("kim")))
    );
    assert_eq!(home(&model, vm), FIRST);
}

#[test]
fn the_capacity_check_reports_a_vm_that_cannot_leave_its_host() {
    let (mut model, vm, _) = begun();
    let check = |model: &Model| check_capacity(&model.state, &Timing::default(), FIRST, model.now);
    assert_eq!(check(&model), Ok(()));
    let patch = VmPatch { possible_owners: Some([FIRST].into()), ..VmPatch::default() };
    model.apply(Change::SetVm { vm, patch });
    assert!(check(&model).unwrap_err().to_string().starts_with("VM web keeps running on n1"));
}

#[test]
fn a_small_cluster_may_lose_quorum_unless_a_vm_needs_its_lease() {
    let (mut model, vm, _) = begun();
    let allows = |model: &Model, reachable: &[bool]| {
        check_quorum(&model.state, &controllers(1, reachable), FIRST).is_ok()
    };
    assert!(allows(&model, &[true]) && allows(&model, &[true, true]));
    assert!(!allows(&model, &[true, false]) && !allows(&model, &[true, true, false]));
    model.state.vms.get_mut(&vm).unwrap().arbiter = bellwether_types::Arbiter::Lease;
    assert!(!allows(&model, &[true, true]) && allows(&model, &[true; 3]));
}

#[test]
fn drained_hosts_go_first_and_the_leader_last() {
    let (mut model, ..) = begun();
    model.apply(Change::Cordon { node: NodeId(3), cordoned: true });
    let (nodes, leading) =
        (model.state.nodes.keys().copied().collect(), controllers(1, &[true; 3]));
    assert_eq!(order(&model.state, &nodes, &leading), [3, 2, 1].map(NodeId));
    pass(&mut model);
    let moved = next_action(&model.state, &current(&model), &leading);
    assert_eq!(moved, Action::MoveLeadership { to: 3 }, "to the host that needs no maintenance");
}
