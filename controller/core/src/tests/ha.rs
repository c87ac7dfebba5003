//! The actions that a suspension of failover prevents, and how a suspension ends.

use bellwether_types::{Arbiter, NodeId, TaskId, VmId};

use super::fence::{BOUND, running};
use super::model::{Delivery, Model};
use super::scenarios::until;
use crate::command::Change;
use crate::fencing::eviction::{CephChange, CephClient, CephReport};
use crate::fencing::ha::{DURATION_MS_MAX, HaChange};
use crate::fencing::power::{FenceDeviceStatus, to_switch_off};
use crate::fencing::storage_access::AccessUpdate;
use crate::legacy::SUSPENDED;
use crate::placement::forecast::{Pace, Scenario, forecast};
use crate::saga::{given_up, is_overtaken};
use crate::{Outcome, Place, TaskKind, Timing, version};

const MINUTE_MS: u64 = 60_000;

fn cluster(arbiter: Arbiter) -> (Model, VmId, NodeId) {
    let (mut model, vm, node) = running(arbiter, &Ok(BOUND));
    model.state.version = version::MAINTENANCE;
    (model, vm, node)
}

pub(super) fn suspend(model: &mut Model, vm: Option<VmId>, duration_ms: u64) -> Outcome {
    model.apply(Change::Ha(HaChange::Suspend { vm, duration_ms, by: "ann".into() }))
}

fn connect(model: &mut Model, node: NodeId, connected: bool) {
    model.hosts.get_mut(&node).unwrap().connected = connected;
}

fn runs_elsewhere(model: &Model, vm: VmId, node: NodeId) -> bool {
    matches!(model.running(vm)[..], [(on, _)] if on != node)
}

#[test]
fn a_dead_host_keeps_its_vm_and_is_not_counted_until_the_suspension_expires() {
    let (mut model, vm, node) = cluster(Arbiter::Storage);
    suspend(&mut model, None, MINUTE_MS);
    model.power_off(node);
    model.settle(230);
    assert_eq!(model.state.vms[&vm].runs_on(), Some(node));
    assert!(model.state.nodes[&node].losses.is_empty());
    assert_eq!(model.state.handover_hold(node, model.now).all_ms, 2_500);
    model.settle(20);
    assert!(runs_elsewhere(&model, vm, node));
    assert!(model.state.events.iter().any(|event| event.text.ends_with("fencing has expired")));
}

#[test]
fn an_operator_can_confirm_a_host_down_during_a_suspension() {
    let (mut model, vm, node) = cluster(Arbiter::Storage);
    suspend(&mut model, None, MINUTE_MS);
    model.power_off(node);
    model.settle(20);
    model.apply(Change::ConfirmDown { node, who: "ann".into() });
    model.settle(10);
    assert!(runs_elsewhere(&model, vm, node));
}

#[test]
fn a_task_waits_for_its_unreachable_runner_and_then_continues() {
    let (mut model, vm, node) = cluster(Arbiter::Storage);
    let memory = model.memory(vm);
    suspend(&mut model, Some(vm), 10 * MINUTE_MS);
    connect(&mut model, node, false);
    model.settle(10);
    let Outcome::Task(task) = model.begin(vm, TaskKind::Migrate) else { panic!() };
    model.settle(200);
    assert_eq!(model.state.tasks[&task].outcome, None);
    connect(&mut model, node, true);
    model.settle(10);
    assert!(runs_elsewhere(&model, vm, node) && model.memory(vm) == memory);
}

/// Suspends failover, migrates the VM until the destination has become its runner, and then disconnects the
/// destination. Returns the task and that node.
fn lose_destination(model: &mut Model, vm: VmId, is_adopted: bool) -> (TaskId, NodeId) {
    suspend(model, None, 10 * MINUTE_MS);
    let Outcome::Task(task) = model.begin(vm, TaskKind::Migrate) else { panic!() };
    until(model, vm, "resume");
    if is_adopted {
        model.step(task, Delivery::Slow);
    }
    let node = model.state.vms[&vm].runs_on().unwrap();
    connect(model, node, false);
    model.apply(Change::NodeUnknown { node, boot_id: model.hosts[&node].boot, last_contact: None });
    (task, node)
}

#[test]
fn a_guest_resumes_at_the_source_if_the_destination_is_lost_before_the_resume_command() {
    let (mut model, vm, source) = cluster(Arbiter::Storage);
    let memory = model.memory(vm);
    let (task, _) = lose_destination(&mut model, vm, false);
    let current = &model.state.tasks[&task];
    assert!(is_overtaken(&model.state, &model.observed, current, model.now));
    let event = given_up(&model.state, current, "no reply".into()).unwrap();
    model.apply(Change::Advance { task, step_no: current.step_no, event });
    model.settle(4);
    assert_eq!((model.state.vms[&vm].runs_on(), model.memory(vm)), (Some(source), memory));
}

#[test]
fn a_migration_says_why_it_waits_for_a_destination_that_may_run_the_guest() {
    let versions = [version::MAINTENANCE, version::FACTS];
    for (returns, cluster_version) in versions.into_iter().flat_map(|it| [(true, it), (false, it)])
    {
        let (mut model, vm, _) = cluster(Arbiter::Storage);
        model.state.version = cluster_version;
        let (task, node) = lose_destination(&mut model, vm, true);
        model.settle(200);
        let why = model.state.vms[&vm].pending.clone().unwrap();
        assert!(why.contains("without fencing") && why.ends_with("`bell cluster ha on`"), "{why}");
        assert_eq!(model.state.events.iter().filter(|event| event.text == why).count(), 1);
        assert!(model.running(vm).is_empty());
        if returns {
            connect(&mut model, node, true)
        } else {
            _ = model.apply(Change::Ha(HaChange::Resume { vm: None, by: "ann".into() }))
        }
        model.report(node);
        model.step(task, Delivery::Done);
        assert_eq!(model.state.vms[&vm].pending, None);
        model.settle(40);
        assert_eq!(model.running(vm).len(), 1, "{returns}");
    }
}

#[test]
fn a_failover_under_way_powers_nothing_off_and_ends_when_the_runner_returns() {
    let (mut model, vm, node) = cluster(Arbiter::Lease);
    model.observed.fence_devices.insert(node, FenceDeviceStatus::new("ipmi".into()));
    connect(&mut model, node, false);
    model.settle(10);
    assert!(matches!(model.place(vm), Place::Revoked(_)));
    let to_switch = |model: &Model| {
        to_switch_off(&model.state, &model.observed, &Timing::default(), model.now + MINUTE_MS)
    };
    assert_eq!(to_switch(&model).len(), 1);
    suspend(&mut model, None, 10 * MINUTE_MS);
    model.settle(200);
    assert!(to_switch(&model).is_empty());
    assert_eq!(model.state.vms[&vm].pending.as_deref(), Some(SUSPENDED));
    connect(&mut model, node, true);
    model.settle(10);
    assert_eq!((model.state.vms[&vm].runs_on(), model.state.vms[&vm].task), (Some(node), None));
}

#[test]
fn a_vm_whose_host_has_rebooted_waits_but_can_be_stopped() {
    let (mut model, vm, node) = cluster(Arbiter::Storage);
    suspend(&mut model, Some(vm), MINUTE_MS);
    model.power_off(node);
    model.power_on(node);
    model.settle(20);
    assert!(model.running(vm).is_empty());
    model.begin(vm, TaskKind::Stop);
    model.settle(20);
    assert_eq!((model.place(vm), model.state.vms[&vm].task), (&Place::Stopped, None));
}

#[test]
fn a_node_without_storage_keeps_its_vm() {
    let (mut model, vm, node) = cluster(Arbiter::Storage);
    suspend(&mut model, None, MINUTE_MS);
    let (boot_id, news) = (model.hosts[&node].boot, AccessUpdate::Lost("timed out".into()));
    model.apply(Change::NoteAccess { node, boot_id, news });
    model.settle(20);
    assert_eq!(model.state.vms[&vm].runs_on(), Some(node));
    model.apply(Change::Ha(HaChange::Resume { vm: None, by: "ann".into() }));
    model.settle(20);
    assert!(runs_elsewhere(&model, vm, node));
}

#[test]
fn a_ceph_client_is_spared_while_all_vms_of_its_node_are_suspended() {
    let (mut model, vm, node) = cluster(Arbiter::Storage);
    let other = *model.hosts.keys().find(|other| **other != node).unwrap();
    let (boot_id, fsid) = (model.hosts[&other].boot, "f".to_owned());
    let report = CephReport { boot_id, fsid: fsid.clone(), clients: Vec::new(), can_evict: true };
    model.observed.evictions.record_report(other, Some(report));
    let boot_id = model.hosts[&node].boot;
    model.apply(Change::Ceph(CephChange::Mounted(CephClient { node, boot_id, fsid, id: 7 })));
    suspend(&mut model, Some(vm), MINUTE_MS);
    model.apply(Change::NodeUnknown { node, boot_id, last_contact: None });
    let mut due = |now| model.observed.evictions.begin(&model.state, &Timing::default(), now).len();
    assert_eq!((due(model.now), due(model.now + MINUTE_MS)), (0, 1));
}

#[test]
fn a_suspension_has_limits_and_outlasts_the_expiry_of_an_earlier_one() {
    let (mut model, vm, _) = cluster(Arbiter::Storage);
    for (vm, ms) in [(None, 0), (None, DURATION_MS_MAX + 1), (Some(VmId::MIN), MINUTE_MS)] {
        assert!(matches!(suspend(&mut model, vm, ms), Outcome::Rejected(_)), "{vm:?} {ms}");
    }
    suspend(&mut model, None, MINUTE_MS);
    let until = model.now + MINUTE_MS;
    suspend(&mut model, None, 2 * MINUTE_MS);
    assert_eq!(model.apply(Change::Ha(HaChange::Expire { vm: None, until })), Outcome::Unchanged);
    assert!(model.state.failover_suspended(vm, until));
    assert!(!model.state.fencing_suspended(model.now - 2 * MINUTE_MS), "a clock far behind");
}

#[test]
fn a_silent_guest_is_not_restarted_until_the_suspension_expires() {
    for is_own in [false, true] {
        let (mut model, vm, _) = cluster(Arbiter::Storage);
        model.state.vms.get_mut(&vm).unwrap().profile.heartbeat_restart_s = 30;
        suspend(&mut model, is_own.then_some(vm), MINUTE_MS);
        let restart_s = |now| model.state.heartbeat_restart_s(&model.state.vms[&vm], now);
        assert_eq!((restart_s(model.now), restart_s(model.now + MINUTE_MS)), (0, 30));
    }
}

#[test]
fn a_forecast_names_the_vms_that_would_not_fail_over() {
    let (mut model, vm, node) = cluster(Arbiter::Storage);
    suspend(&mut model, Some(vm), MINUTE_MS);
    let down = Scenario::NodesDown([node].into());
    let result = forecast(&model.state, &Timing::default(), &Pace::default(), down, model.now);
    let stuck = Vec::from_iter(result.stuck.iter().map(|it| (it.reason.as_str(), it.before)));
    assert_eq!((result.moves.len(), stuck), (0, vec![(SUSPENDED, false)]));
}
