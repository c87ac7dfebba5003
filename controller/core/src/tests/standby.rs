//! Tests where standbys go, when they are forgotten, and how they meet the placement of other VMs.

use bellwether_types::capability::{FAULT_TOLERANCE, STANDBY};
use bellwether_types::vm::{MachineType, Revision};
use bellwether_types::{ClusterPatch, NodeId, Strength, VmId, VmPatch};

use super::model::Model;
use super::placement::{apart, begin_on, join, running_on};
use super::work::work;
use crate::command::Change;
use crate::members::leading::StepTimer;
use crate::placement::forecast::Scenario;
use crate::standby::FaultTolerance;
use crate::state::Liveness;
use crate::tasks::exclusion::Rule;
use crate::tasks::work::Operation;
use crate::vm::profile::{Edit, ProfileChange};
use crate::{Outcome, Step, Task, TaskKind, version};

fn cluster(nodes: u64) -> Model {
    let mut model = Model::new(nodes);
    model.apply(Change::RaiseVersion { to: version::LATEST, supported_by: [1].into() });
    for node in (1..=nodes).map(NodeId) {
        let capabilities = [STANDBY, FAULT_TOLERANCE].map(String::from).into();
        model.apply(Change::NoteCapabilities {
            node,
            boot_id: model.hosts[&node].boot,
            capabilities,
        });
    }
    model
}

fn turn_on(model: &mut Model, vm: VmId) {
    let edit = Edit { fault_tolerance: Some(FaultTolerance::Drop), ..Edit::default() };
    assert_eq!(
        model.apply(Change::Profile { vm, change: ProfileChange::Edit(edit) }),
        Outcome::Done
    );
}

fn protect(model: &mut Model, vm: VmId) -> Option<u64> {
    turn_on(model, vm);
    model.settle(3);
    standby_of(model, vm)
}

fn standby_of(model: &Model, vm: VmId) -> Option<u64> {
    model.state.vms[&vm].standby.as_ref().map(|it| it.vmm.node.0)
}

#[test]
fn a_stop_forgets_the_standby_and_frees_its_node() {
    let mut model = cluster(2);
    let vm = running_on(&mut model, "db", 1);
    assert_eq!(protect(&mut model, vm), Some(2));
    assert_eq!(
        model.state.used_on(NodeId(2)).memory_mib,
        model.state.used_on(NodeId(1)).memory_mib
    );
    model.begin(vm, TaskKind::Stop);
    model.settle(8);
    assert_eq!((standby_of(&model, vm), model.state.used_on(NodeId(2)).memory_mib), (None, 0));
}

#[test]
fn a_standby_gives_way_to_a_vm_that_could_not_fail_over() {
    let mut model = cluster(3);
    let [first, second] =
        [("a", 1), ("b", 2)].map(|(name, node)| running_on(&mut model, name, node));
    for vm in [first, second] {
        join(&mut model, vm, &[], apart());
    }
    assert_eq!(protect(&mut model, first), Some(3));
    model.power_off(NodeId(2));
    model.settle(60);
    assert_eq!(model.state.vms[&second].runs_on(), Some(NodeId(3)));
    assert_eq!(standby_of(&model, first), None);
}

#[test]
fn a_standby_leaves_the_failover_reserve_alone() {
    let mut model = cluster(3);
    let memory_mib = model.state.nodes[&NodeId(1)].memory_mib * 2 / 3;
    let [first, _] = [("a", 1), ("b", 2)].map(|(name, node)| {
        let vm = model.create_of(name, memory_mib, 1);
        begin_on(&mut model, vm, TaskKind::Start, node);
        model.settle(3);
        vm
    });
    model.apply(Change::SetCluster {
        patch: ClusterPatch { reserve_nodes: Some(1), ..ClusterPatch::default() },
    });
    assert_eq!(protect(&mut model, first), None);
    let why = &model.state.vms[&first].unprotected.as_ref().unwrap().why;
    assert!(why.contains("with a standby of VM a running"), "{why}");
}

#[test]
fn a_hard_affinity_group_follows_a_takeover() {
    let mut model = cluster(3);
    let [first, second] = ["a", "b"].map(|name| running_on(&mut model, name, 1));
    let patch = VmPatch { preferred_owners: Some(vec![NodeId(3)]), ..VmPatch::default() };
    join(&mut model, first, &["pair"], patch);
    join(&mut model, second, &["pair"], VmPatch::default());
    assert_eq!(model.state.vms[&first].profile.affinity["pair"], Strength::Hard);
    assert_eq!(protect(&mut model, first), Some(3));
    model.power_off(NodeId(1));
    model.settle(60);
    assert_eq!([first, second].map(|vm| model.state.vms[&vm].runs_on()), [Some(NodeId(3)); 2]);
}

#[test]
fn only_a_takeover_counts_as_continuing_the_guest() {
    let mut model = cluster(3);
    let [protected, plain] = ["a", "b"].map(|name| running_on(&mut model, name, 1));
    assert!(protect(&mut model, protected).is_some());
    model.power_off(NodeId(1));
    model.settle(60);
    for (vm, continues) in [(protected, true), (plain, false)] {
        let mut tasks = model.state.tasks.values();
        let task = tasks.find(|it| it.vm == vm && it.kind == TaskKind::Failover).unwrap();
        assert_eq!((&task.outcome, task.continues_guest), (&Some(Ok(())), continues));
    }
}

#[test]
fn a_failover_waits_for_a_standby_whose_node_is_briefly_unreachable() {
    let mut model = cluster(3);
    let vm = running_on(&mut model, "db", 1);
    let node = NodeId(protect(&mut model, vm).unwrap());
    let epoch = model.state.vms[&vm].epoch;
    model.power_off(NodeId(1));
    model.hosts.get_mut(&node).unwrap().connected = false;
    model.settle(12);
    assert!(matches!(model.state.nodes[&node].liveness, Liveness::Unknown { .. }));
    model.hosts.get_mut(&node).unwrap().connected = true;
    model.settle(20);
    assert_eq!(model.place(vm).runner().map(|it| (it.node, it.epoch)), Some((node, epoch)));
}

#[test]
fn a_takeover_outlasts_a_storage_that_stalls_for_minutes() {
    let mut model = cluster(2);
    let vm = running_on(&mut model, "db", 1);
    protect(&mut model, vm);
    let (state, mut timer) = (&model.state, StepTimer::default());
    let standby = state.vms[&vm].standby.as_ref().unwrap();
    let task =
        Task { step: Step::TakeOver(standby.attempt()), ..state.tasks[&standby.task].clone() };
    let gives_up =
        |s: u64| timer.unanswered(state, &model.observed, &task, String::new(), s * 1000).is_some();
    assert_eq!([0, 120, 301].map(gives_up), [false, false, true]);
}

#[test]
fn the_copy_to_a_standby_delays_no_backup_and_hides_no_pause() {
    let mut model = cluster(2);
    let vm = running_on(&mut model, "db", 1);
    turn_on(&mut model, vm);
    model.plan();
    assert!(model.state.is_making_standby(&model.state.vms[&vm]));
    assert_eq!(model.state.obstacle(&work(Operation::Backup, vm), Rule::Waits, []), None);
    let why = "disk-error: no space";
    model.apply(Change::GuestHeld { vm, node: NodeId(1), why: Some(why.into()) });
    assert_eq!(model.state.vms[&vm].held_for(), Some(why));
}

#[test]
fn a_guest_that_changes_its_time_zone_keeps_its_standby() {
    let mut model = cluster(2);
    let vm = running_on(&mut model, "db", 1);
    protect(&mut model, vm);
    let spec = &mut model.state.vms.get_mut(&vm).unwrap().spec;
    (spec.ext.revision, spec.options.hardware.machine) = (Revision::Second, MachineType::Pc1);
    let epoch = model.place(vm).runner().unwrap().epoch;
    let change =
        ProfileChange::NoteMachine { epoch, keeps_firmware: false, clock_offset_minutes: 60 };
    model.apply(Change::Profile { vm, change });
    assert_eq!(model.state.vms[&vm].spec.ext.clock_offset_minutes, 60);
    assert_eq!(standby_of(&model, vm), Some(2));
}

#[test]
fn a_forecast_replaces_a_drained_standby_or_names_its_vm() {
    for (nodes, without_standby, vmms) in [(3, vec![], 2), (2, vec!["db"], 1)] {
        let mut model = cluster(nodes);
        let vm = running_on(&mut model, "db", 1);
        let drained = NodeId(protect(&mut model, vm).unwrap());
        let forecast = super::forecast::of(&model, Scenario::Drain([drained].into()));
        let named = Vec::from_iter(forecast.without_standby.iter().map(|it| it.vm.as_str()));
        assert_eq!(named, without_standby);
        assert_eq!(forecast.nodes.iter().map(|it| it.after.vms).sum::<usize>(), vmms);
    }
}

#[test]
fn only_an_unplanned_loss_warns_and_delays_the_next_standby() {
    for is_planned in [true, false] {
        let mut model = cluster(3);
        let vm = running_on(&mut model, "db", 1);
        protect(&mut model, vm).unwrap();
        let lost = model.state.vms[&vm].standby.as_ref().map(|it| it.vmm.epoch);
        let change = ProfileChange::NoteNoStandby { lost, why: String::new(), is_planned };
        model.apply(Change::Profile { vm, change });
        let delay_ms = model.state.vms[&vm].unprotected.as_ref().unwrap().delay_ms();
        let level = model.state.events.back().unwrap().level;
        assert_eq!((delay_ms == 0, level == crate::state::Level::Info), (is_planned, is_planned));
    }
}
