//! Shutdowns of the cluster and of single hosts.

use bellwether_types::{NodeId, TaskId, VmId, VmPatch};

use super::model::{Delivery, Model};
use super::scenarios::until;
use crate::command::Change;
use crate::maintenance::shutdown::{Departure, PARALLEL, ParkStage, ShutdownChange, ShutdownMode};
use crate::placement::policy::HostShutdown;
use crate::tasks::task::TaskRequest;
use crate::{Outcome, Place, Step, StepEvent, TaskKind, version};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);

fn cluster(policy: HostShutdown) -> Model {
    let mut model = Model::new(3);
    model.state.version = version::MAINTENANCE;
    model.state.policy.host_shutdown = policy;
    model
}

fn run_on(model: &mut Model, name: &str, node: NodeId) -> VmId {
    let vm = model.create(name);
    let request = TaskRequest { vm, kind: TaskKind::Start, node: Some(node), by: "admin".into() };
    model.apply(Change::BeginTask(request));
    model.settle(3);
    vm
}

fn node_of(model: &Model, vm: VmId) -> Option<NodeId> {
    model.place(vm).runner().map(|runner| runner.node)
}

fn begin(model: &mut Model, change: ShutdownChange) -> TaskId {
    match model.apply(Change::Shutdown(change)) {
        Outcome::Task(task) => task,
        other => panic!("{other:?}"),
    }
}

fn shut_down(model: &mut Model, mode: ShutdownMode) -> TaskId {
    begin(
        model,
        ShutdownChange::Stop {
            mode,
            guest_timeout_ms: 5_000,
            by: "admin".into(),
            auto_start: false,
        },
    )
}

fn start(model: &mut Model) -> TaskId {
    begin(model, ShutdownChange::Start { node_timeout_ms: 10_000, by: "admin".into() })
}

/// Runs the cluster until a task has ended.
fn finish(model: &mut Model, task: TaskId) -> Result<(), String> {
    for _ in 0..400 {
        model.settle(1);
        if let Some(outcome) = &model.state.cluster_tasks[&task].outcome {
            return outcome.clone();
        }
    }
    panic!("it does not end: {:?}", model.state.shutdown);
}

/// The VMs of the tasks of a kind, in the order in which they began.
fn order(model: &Model, kind: TaskKind) -> Vec<VmId> {
    model.state.tasks.values().filter(|task| task.kind == kind).map(|task| task.vm).collect()
}

fn leave(model: &mut Model, node: NodeId) {
    let boot_id = model.hosts[&node].boot;
    let change = ShutdownChange::Leave { node, boot_id, timeout_ms: 600_000 };
    assert_eq!(model.apply(Change::Shutdown(change)), Outcome::Done);
}

fn reboot(model: &mut Model, node: NodeId) {
    model.power_off(node);
    model.settle(12);
    model.power_on(node);
    model.settle(12);
}

fn departure(model: &Model, node: NodeId) -> Departure {
    model.state.departure(&model.state.nodes[&node])
}

fn pin(model: &mut Model, vm: VmId, node: NodeId) {
    let patch = VmPatch { possible_owners: Some([node].into()), ..VmPatch::default() };
    assert_eq!(model.apply(Change::SetVm { vm, patch }), Outcome::Done);
}

#[test]
fn a_cluster_start_restores_exactly_the_vms_that_ran_in_dependency_order() {
    let mut model = cluster(HostShutdown::Stop);
    let (db, web) = (run_on(&mut model, "db", N2), run_on(&mut model, "web", N2));
    let (off, saved) = (model.create("off"), run_on(&mut model, "saved", N1));
    let patch = VmPatch { start_after: Some([db].into()), ..VmPatch::default() };
    model.apply(Change::SetVm { vm: web, patch });
    model.begin(saved, TaskKind::Save);
    let memory = [model.memory(db), model.memory(web)];

    let task = shut_down(&mut model, ShutdownMode::Save);
    assert_eq!(shut_down(&mut model, ShutdownMode::Save), task);
    assert_eq!(finish(&mut model, task), Ok(()));
    assert_eq!(order(&model, TaskKind::Save), [saved, web, db]);
    let refused = model.begin(off, TaskKind::Start);
    assert!(matches!(refused, Outcome::Rejected(why) if why.text.contains("bell cluster start")));
    reboot(&mut model, N2);
    assert!(model.state.nodes[&N2].losses.is_empty());

    let task = start(&mut model);
    assert_eq!(finish(&mut model, task), Ok(()));
    assert_eq!(order(&model, TaskKind::Restore), [db, web]);
    assert_eq!([model.memory(db), model.memory(web)], memory);
    let nodes = [db, web, off, saved].map(|vm| node_of(&model, vm));
    assert_eq!(nodes, [Some(N2), Some(N2), None, None]);
    assert_eq!(model.state.shutdown, Default::default());
}

#[test]
fn a_cluster_start_skips_vms_that_an_operator_stopped_since_the_shutdown_began() {
    for (mode, kind, is_down) in [
        (ShutdownMode::Save, TaskKind::Stop, false),
        (ShutdownMode::Save, TaskKind::Shutdown, false),
        (ShutdownMode::Save, TaskKind::Save, false),
        (ShutdownMode::Save, TaskKind::Discard, true),
        (ShutdownMode::ShutDown, TaskKind::Stop, true),
    ] {
        let mut model = cluster(HostShutdown::Stop);
        let vms = [run_on(&mut model, "unwanted", N1), run_on(&mut model, "other", N1)];
        let task = shut_down(&mut model, mode);
        if is_down {
            assert_eq!(finish(&mut model, task), Ok(()));
        }
        assert!(matches!(model.begin(vms[0], kind), Outcome::Task(_) | Outcome::Done));
        assert_eq!(finish(&mut model, task), Ok(()));
        let task = start(&mut model);
        assert_eq!(finish(&mut model, task), Ok(()));
        assert_eq!(vms.map(|vm| node_of(&model, vm)), [None, Some(N1)], "{kind:?}");
    }
}

#[test]
fn only_a_few_vms_of_a_node_are_saved_at_a_time() {
    let mut model = cluster(HostShutdown::Stop);
    for number in 0..PARALLEL + 2 {
        run_on(&mut model, &format!("vm-{number}"), N1);
    }
    let task = shut_down(&mut model, ShutdownMode::Save);
    (0..3).for_each(|_| model.plan());
    assert_eq!(model.state.active_tasks().count(), PARALLEL);
    assert_eq!(finish(&mut model, task), Ok(()));
}

#[test]
fn a_failed_save_becomes_a_shutdown_and_then_a_power_off() {
    let mut model = cluster(HostShutdown::Stop);
    let vm = run_on(&mut model, "web", N1);
    let task = shut_down(&mut model, ShutdownMode::Save);
    model.plan();
    until(&mut model, vm, "seal");
    model.step(model.state.vms[&vm].task.unwrap(), Delivery::Refused);
    model.plan();
    assert_eq!(model.state.guest_timeout_ms(vm), Some(5_000));
    let asking = model.state.vms[&vm].task.unwrap();
    let step_no = model.state.tasks[&asking].step_no;
    model.apply(Change::Advance { task: asking, step_no, event: StepEvent::TimedOut });
    assert!(matches!(model.state.tasks[&asking].step, Step::Release(_)));
    assert_eq!(finish(&mut model, task), Ok(()));
    assert_eq!(*model.place(vm), Place::Stopped);
    let task = start(&mut model);
    assert_eq!((finish(&mut model, task), node_of(&model, vm)), (Ok(()), Some(N1)));
}

#[test]
fn a_lost_node_is_reported_and_its_vm_fails_over_only_at_the_start() {
    let mut model = cluster(HostShutdown::Stop);
    let vm = run_on(&mut model, "web", N2);
    model.power_off(N2);
    let task = shut_down(&mut model, ShutdownMode::ShutDown);
    let error = finish(&mut model, task).unwrap_err();
    assert!(error.contains("web (it may still run on n2"), "{error}");
    model.settle(40);
    assert!(model.state.is_shut_down() && model.running(vm).is_empty());
    let task = start(&mut model);
    assert_eq!((finish(&mut model, task), model.running(vm).len()), (Ok(()), 1));
}

#[test]
fn a_start_waits_for_a_former_node_and_reports_a_vm_that_has_no_other() {
    let mut model = cluster(HostShutdown::Stop);
    let (free, pinned) = (run_on(&mut model, "free", N2), run_on(&mut model, "pinned", N2));
    pin(&mut model, pinned, N2);
    let task = shut_down(&mut model, ShutdownMode::Save);
    assert_eq!(finish(&mut model, task), Ok(()));
    model.power_off(N2);
    model.settle(12);
    let task = start(&mut model);
    model.settle(20);
    assert_eq!(node_of(&model, free), None);
    let error = finish(&mut model, task).unwrap_err();
    assert!(error.starts_with("1 VM did not start: pinned (cannot place"), "{error}");
    assert!(node_of(&model, free).is_some());
    model.power_on(N2);
    model.settle(20);
    assert_eq!(node_of(&model, pinned), Some(N2));
}

#[test]
fn a_start_waits_for_a_former_node_that_has_not_reported_to_the_new_leader() {
    let mut model = cluster(HostShutdown::Stop);
    let vm = run_on(&mut model, "web", N2);
    let task = shut_down(&mut model, ShutdownMode::Save);
    assert_eq!(finish(&mut model, task), Ok(()));
    model.power_off(N2);
    model.observed.nodes.clear();
    assert!(model.state.nodes[&N2].is_online());
    let task = start(&mut model);
    model.settle(20);
    assert_eq!(node_of(&model, vm), None);
    model.power_on(N2);
    assert_eq!((finish(&mut model, task), node_of(&model, vm)), (Ok(()), Some(N2)));
}

#[test]
fn a_start_on_a_full_ceph_fails_at_once() {
    use crate::storage::ceph::{CephCondition, ManagedChange};

    let mut model = cluster(HostShutdown::default());
    run_on(&mut model, "web", N1);
    let task = shut_down(&mut model, ShutdownMode::Save);
    finish(&mut model, task).unwrap();
    model.apply(Change::ManagedCeph(ManagedChange::Create {
        fsid: "f".into(),
        keys: crate::access::auth::Secret(vec![]),
        path: "/".into(),
        network: None,
    }));
    model.state.ceph.as_mut().unwrap().health.condition = CephCondition::Full;
    let (begun, task) = (model.now, start(&mut model));
    let error = finish(&mut model, task).unwrap_err();
    assert!(error.contains("Ceph is full") && model.now - begun < 60_000, "{error}");
}

#[test]
fn a_start_and_a_shutdown_can_interrupt_each_other() {
    let mut model = cluster(HostShutdown::Stop);
    let vm = run_on(&mut model, "web", N1);
    let memory = model.memory(vm);
    for _ in 0..2 {
        let task = shut_down(&mut model, ShutdownMode::Save);
        model.plan();
        start(&mut model);
        assert!(matches!(model.state.cluster_tasks[&task].outcome, Some(Err(_))));
    }
    let task = start(&mut model);
    assert_eq!((finish(&mut model, task), model.memory(vm)), (Ok(()), memory));
}

#[test]
fn a_vm_that_is_being_powered_off_returns_after_a_second_shutdown() {
    let mut model = cluster(HostShutdown::Stop);
    let vm = run_on(&mut model, "web", N1);
    let (task, stage) = (Some(shut_down(&mut model, ShutdownMode::Save)), ParkStage::PoweringOff);
    model.apply(Change::Shutdown(ShutdownChange::Step { task, vm, stage }));
    start(&mut model);
    let task = shut_down(&mut model, ShutdownMode::Save);
    assert_eq!((finish(&mut model, task), node_of(&model, vm)), (Ok(()), None));
    let task = start(&mut model);
    assert_eq!((finish(&mut model, task), node_of(&model, vm)), (Ok(()), Some(N1)));
}

#[test]
fn a_late_step_does_not_start_a_vm_that_an_operator_has_stopped() {
    let mut model = cluster(HostShutdown::MigrateOrSave);
    let vm = run_on(&mut model, "web", N2);
    leave(&mut model, N2);
    model.begin(vm, TaskKind::Stop);
    model.settle(2);
    let stage = ParkStage::Saving;
    model.apply(Change::Shutdown(ShutdownChange::Step { task: None, vm, stage }));
    model.settle(20);
    assert_eq!(*model.place(vm), Place::Stopped);
    assert!(model.state.shutdown.parked.is_empty());
}

#[test]
fn a_leaving_host_migrates_what_it_can_and_parks_the_rest() {
    for policy in [HostShutdown::MigrateOrSave, HostShutdown::MigrateOrShutDown] {
        let mut model = cluster(policy);
        let (free, pinned) = (run_on(&mut model, "free", N2), run_on(&mut model, "pinned", N2));
        pin(&mut model, pinned, N2);
        let memory = [model.memory(free), model.memory(pinned)];
        assert_eq!(departure(&model, N2), Departure::Unannounced);
        leave(&mut model, N2);
        assert_eq!(departure(&model, N2), Departure::Waiting { own: 2, others: 0 });
        model.settle(30);
        assert!(matches!(departure(&model, N2), Departure::Free(_)));
        assert_eq!([model.memory(free), model.memory(pinned)], [memory[0], None]);
        reboot(&mut model, N2);
        let node = &model.state.nodes[&N2];
        assert!(!node.cordoned && node.losses.is_empty());
        assert_eq!(node_of(&model, pinned), Some(N2));
        assert_eq!(model.memory(pinned) == memory[1], policy == HostShutdown::MigrateOrSave);
        assert_eq!(model.state.shutdown, Default::default());
    }
}

/// Runs a planning round `after_ms` after n2 announced its shutdown, and returns the VM's task. No task advances
/// meanwhile.
fn task_after(model: &mut Model, vm: VmId, after_ms: u64) -> (TaskKind, &'static str) {
    model.now = model.state.shutdown.leaving[&N2].since + after_ms;
    [N1, N2, NodeId(3)].into_iter().for_each(|node| model.report(node));
    model.plan();
    let task = &model.state.tasks[&model.state.vms[&vm].task.unwrap()];
    (task.kind, task.step.name())
}

#[test]
fn a_slow_migration_falls_back_to_a_save_and_a_slow_save_to_a_shutdown() {
    let mut model = cluster(HostShutdown::MigrateOrSave);
    let vm = run_on(&mut model, "web", N2);
    let clean_up =
        |model: &mut Model| model.step(model.state.vms[&vm].task.unwrap(), Delivery::Done);
    leave(&mut model, N2);
    task_after(&mut model, vm, 3_000);
    until(&mut model, vm, "pre-copy");
    assert_eq!(task_after(&mut model, vm, 299_000), (TaskKind::Migrate, "pre-copy"));
    assert_eq!(task_after(&mut model, vm, 300_000), (TaskKind::Migrate, "abandon"));
    clean_up(&mut model);
    assert!(model.state.holds_drain(N2, model.now));
    assert_eq!(task_after(&mut model, vm, 301_000), (TaskKind::Save, "pre-copy"));
    assert_eq!(task_after(&mut model, vm, 479_000), (TaskKind::Save, "pre-copy"));
    assert_eq!(task_after(&mut model, vm, 480_000), (TaskKind::Save, "cancel"));
    clean_up(&mut model);
    assert_eq!(task_after(&mut model, vm, 481_000), (TaskKind::Shutdown, "ask-guest"));
    model.settle(12);
    assert!(matches!(departure(&model, N2), Departure::Free(_)));
    assert!(node_of(&model, vm).is_some_and(|node| node != N2));
}

#[test]
fn an_operators_drain_outlasts_the_reboot() {
    for is_drained_first in [true, false] {
        let mut model = cluster(HostShutdown::MigrateOrSave);
        model.apply(Change::Cordon { node: N2, cordoned: is_drained_first });
        leave(&mut model, N2);
        if !is_drained_first {
            model.apply(Change::Cordon { node: N2, cordoned: true });
        }
        reboot(&mut model, N2);
        assert!(model.state.nodes[&N2].cordoned && model.state.shutdown.leaving.is_empty());
    }
}

#[test]
fn hosts_that_shut_down_together_migrate_nothing() {
    let mut model = cluster(HostShutdown::MigrateOrSave);
    let vms = [run_on(&mut model, "a", N2), run_on(&mut model, "b", NodeId(3))];
    for node in [N2, NodeId(3), N1] {
        leave(&mut model, node);
        model.settle(2);
    }
    // n1 has the controller, so it waits for the others.
    assert_eq!(departure(&model, N1), Departure::Waiting { own: 0, others: 2 });
    model.settle(30);
    assert_eq!(order(&model, TaskKind::Migrate), []);
    assert!(vms.iter().all(|vm| matches!(model.place(*vm), Place::Sealed { .. })));
    assert!(matches!(departure(&model, N1), Departure::Free(_)));
}

#[test]
fn a_host_that_stays_up_takes_vms_again() {
    let mut model = cluster(HostShutdown::MigrateOrSave);
    leave(&mut model, N2);
    model.now += 720_000;
    model.settle(2);
    assert!(!model.state.nodes[&N2].cordoned);
    model.state.policy.host_shutdown = HostShutdown::Stop;
    assert!(matches!(departure(&model, N2), Departure::Free(_)));
}

#[test]
fn a_cluster_starts_by_itself_once_half_of_the_online_nodes_have_rebooted() {
    for is_withdrawn in [false, true] {
        let mut model = cluster(HostShutdown::Stop);
        model.state.version = version::AUTO_START;
        let vm = run_on(&mut model, "web", N1);
        let memory = model.memory(vm);
        let (mode, by) = (ShutdownMode::Save, "ups".into());
        let task = begin(
            &mut model,
            ShutdownChange::Stop { mode, guest_timeout_ms: 5_000, by, auto_start: true },
        );
        if is_withdrawn {
            assert_eq!(shut_down(&mut model, mode), task);
        }
        assert_eq!(finish(&mut model, task), Ok(()));
        reboot(&mut model, N1);
        let early = model.apply(Change::Shutdown(ShutdownChange::AutoStart { task }));
        assert!(early == Outcome::Unchanged && model.state.is_shut_down());

        reboot(&mut model, N2);
        assert_eq!(model.state.is_shut_down(), is_withdrawn);
        if !is_withdrawn {
            assert_eq!(node_of(&model, vm), Some(N1));
            assert_eq!(model.memory(vm), memory);
        }
    }
}
