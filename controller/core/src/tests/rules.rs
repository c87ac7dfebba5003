//! The effect of each VM rule and cluster setting.

use bellwether_types::{ClusterPatch, Failback, NodeId, RestartLimit, Strength, VmId, VmPatch};

use super::model::{Delivery, Model};
use crate::command::Change;
use crate::state::{Desired, Level};
use crate::{Outcome, Place, RejectionKind, TaskKind};

fn set(model: &mut Model, vm: VmId, patch: VmPatch) -> Outcome {
    model.apply(Change::SetVm { vm, patch })
}

fn prefers(nodes: &[u64], failback: Failback) -> VmPatch {
    let preferred_owners = Some(nodes.iter().map(|node| NodeId(*node)).collect());
    VmPatch { preferred_owners, failback: Some(failback), ..VmPatch::default() }
}

fn apart(group: &str, strength: Strength) -> VmPatch {
    VmPatch { anti_affinity: Some([(group.to_owned(), strength)].into()), ..VmPatch::default() }
}

fn after(others: &[VmId]) -> VmPatch {
    VmPatch { start_after: Some(others.iter().copied().collect()), ..VmPatch::default() }
}

/// A rejected delete must not stop the VM (simulation seed 769).
#[test]
fn a_delete_rejected_for_a_start_dependency_cancels_nothing() {
    let mut model = Model::new(1);
    let (first, second) = (model.create("first"), model.create("second"));
    assert_eq!(set(&mut model, second, after(&[first])), Outcome::Done);
    model.apply(Change::Cordon { node: NodeId(1), cordoned: true });
    model.begin(first, TaskKind::Start);
    model.settle(3);
    assert!(model.state.vms[&first].pending.is_some(), "it waits for a node");
    let before = model.state.clone();
    assert!(matches!(model.begin(first, TaskKind::Delete), Outcome::Rejected(_)));
    assert_eq!(model.state, before);
}

fn node_of(model: &Model, vm: VmId) -> u64 {
    model.place(vm).runner().map_or(0, |runner| runner.node.0)
}

fn started(model: &mut Model, name: &str, patch: VmPatch) -> VmId {
    let vm = model.create(name);
    assert_ne!(set(model, vm, patch.clone()), Outcome::Unchanged, "{patch:?}");
    model.begin(vm, TaskKind::Start);
    model.settle(3);
    vm
}

fn rejection(outcome: Outcome) -> crate::Rejection {
    match outcome {
        Outcome::Rejected(rejection) => rejection,
        other => panic!("{other:?}"),
    }
}

/// The number of events of this level that contain `text`.
fn count_events(model: &Model, level: Level, text: &str) -> usize {
    model.state.events.iter().filter(|e| e.level == level && e.text.contains(text)).count()
}

#[test]
fn a_vm_runs_on_the_best_of_its_preferred_owners_and_says_why() {
    let mut model = Model::new(3);
    let vm = started(&mut model, "web", prefers(&[3, 2], Failback::Never));
    assert_eq!(node_of(&model, vm), 3);
    let placed = model.state.vms[&vm].placed.clone().unwrap();
    assert_eq!((placed.node, placed.by.to_string()), (NodeId(3), "admin".to_owned()));
    assert!(placed.why.contains("preferred owner number 1"), "{}", placed.why);
    model.power_off(NodeId(3));
    model.settle(20);
    assert_eq!(node_of(&model, vm), 2, "the next best");
}

#[test]
fn a_vm_that_the_cluster_moved_fails_back_when_its_rule_allows() {
    for (failback, goes_back) in [
        (Failback::Never, false),
        (Failback::Immediately, true),
        // The model's clock is in the first hour of the first day.
        (Failback::Within { from: 0, to: 1 }, true),
        (Failback::Within { from: 1, to: 2 }, false),
    ] {
        let mut model = Model::new(3);
        let vm = started(&mut model, "web", prefers(&[3], failback));
        model.power_off(NodeId(3));
        model.settle(20);
        assert_ne!(node_of(&model, vm), 3);
        model.power_on(NodeId(3));
        model.settle(20);
        assert_eq!(node_of(&model, vm) == 3, goes_back, "{failback:?}");
        assert_eq!(model.running(vm).len(), 1);
    }
}

#[test]
fn a_vm_that_an_operator_migrated_does_not_fail_back() {
    let mut model = Model::new(3);
    let vm = started(&mut model, "web", prefers(&[3], Failback::Immediately));
    let request = crate::tasks::task::TaskRequest {
        vm,
        kind: TaskKind::Migrate,
        node: Some(NodeId(1)),
        by: "kim".into(),
    };
    model.apply(Change::BeginTask(request));
    model.settle(20);
    assert_eq!(node_of(&model, vm), 1);
}

#[test]
fn a_start_or_restore_fails_back_unless_the_operator_named_the_node() {
    for kind in [TaskKind::Start, TaskKind::Restore] {
        for (node, ends_on) in [(None, 3), (Some(NodeId(1)), 1)] {
            let mut model = Model::new(3);
            let vm = started(&mut model, "web", prefers(&[3], Failback::Immediately));
            model.begin(vm, if kind == TaskKind::Start { TaskKind::Stop } else { TaskKind::Save });
            model.settle(8);
            model.power_off(NodeId(3));
            model.settle(20);
            let request = crate::tasks::task::TaskRequest { vm, kind, node, by: "kim".into() };
            model.apply(Change::BeginTask(request));
            model.settle(8);
            assert_eq!(node_of(&model, vm), 1);
            model.power_on(NodeId(3));
            model.settle(20);
            assert_eq!(node_of(&model, vm), ends_on, "{kind:?} on {node:?}");
        }
    }
}

#[test]
fn a_migration_by_an_operator_is_not_undone_even_if_the_planner_chose_the_node() {
    let mut model = Model::new(3);
    let vm = started(&mut model, "web", prefers(&[3], Failback::Immediately));
    model.begin(vm, TaskKind::Migrate);
    model.settle(40);
    assert_eq!(node_of(&model, vm), 1);
}

/// In version 0.1.0, only the text that explains a placement shows that an operator chose the node. This test uses the
/// text that version 0.1.0 stored for `bell vm start --on n1`.
#[test]
fn a_stored_decision_for_a_named_node_is_recognised() {
    let mut model = Model::new(2);
    let vm = started(&mut model, "web", prefers(&[1], Failback::Immediately));
    let mut vm = model.state.vms[&vm].clone();
    vm.rules.preferred_owners = vec![NodeId(2)];
    assert!(vm.is_away());
    vm.placed.as_mut().unwrap().why =
        "n1 had 4096 of 4096 MiB and 8 of 8 vCPUs free; no other node \
                                       could: n2 another node was asked for"
            .into();
    assert!(!vm.is_away());
}

/// Fails the VM's task before anything has happened to its guest.
fn refused(model: &mut Model, vm: VmId) {
    let task = model.state.vms[&vm].task.unwrap();
    while model.state.tasks[&task].step.name() == "choose" {
        model.step(task, Delivery::Done);
    }
    model.step(task, Delivery::Refused);
    while model.step(task, Delivery::Done) {}
    assert!(matches!(model.state.tasks[&task].outcome, Some(Err(_))));
}

#[test]
fn a_vm_still_fails_back_after_an_operators_failed_migration() {
    let mut model = Model::new(3);
    let vm = started(&mut model, "web", prefers(&[3], Failback::Immediately));
    model.power_off(NodeId(3));
    model.settle(20);
    model.begin(vm, TaskKind::Migrate);
    refused(&mut model, vm);
    model.power_on(NodeId(3));
    model.settle(80);
    assert_eq!(node_of(&model, vm), 3);
}

/// Neither a failed drain nor a node that is wrongly thought lost lets the cluster override the operator's choice of
/// node.
#[test]
fn an_operators_placement_survives_a_failed_drain_and_a_false_alarm() {
    for is_drained in [true, false] {
        let mut model = Model::new(3);
        let vm = started(&mut model, "web", prefers(&[3], Failback::Immediately));
        let (kind, node, by) = (TaskKind::Migrate, Some(NodeId(1)), "kim".into());
        model.apply(Change::BeginTask(crate::tasks::task::TaskRequest { vm, kind, node, by }));
        model.settle(4);
        if is_drained {
            model.apply(Change::Cordon { node: NodeId(1), cordoned: true });
            model.plan();
            refused(&mut model, vm);
            model.apply(Change::Cordon { node: NodeId(1), cordoned: false });
        } else {
            model.hosts.get_mut(&NodeId(1)).unwrap().agent = false;
            model.settle(20);
            assert_eq!(node_of(&model, vm), 0, "it is missed");
            model.hosts.get_mut(&NodeId(1)).unwrap().agent = true;
        }
        model.settle(80);
        assert_eq!(node_of(&model, vm), 1, "drained: {is_drained}");
    }
}

#[test]
fn soft_anti_affinity_is_a_preference_and_hard_a_requirement() {
    let mut model = Model::new(2);
    let soft = || apart("web", Strength::Soft);
    let first = started(&mut model, "a", soft());
    let second = started(&mut model, "b", soft());
    assert_ne!(node_of(&model, first), node_of(&model, second));
    let third = started(&mut model, "c", soft());
    assert_ne!(node_of(&model, third), 0, "soft gives way");
    let insists = started(&mut model, "d", apart("web", Strength::Hard));
    assert_eq!(node_of(&model, insists), 0, "hard does not");
    let pending = model.state.vms[&insists].pending.clone().unwrap();
    assert!(pending.contains("group web"), "{pending}");
    // The VM's rule is changed while it waits for a node.
    set(&mut model, insists, apart("db", Strength::Hard));
    model.settle(8);
    assert_ne!(node_of(&model, insists), 0);
}

#[test]
fn a_hard_anti_affinity_member_also_excludes_soft_members() {
    let mut model = Model::new(1);
    started(&mut model, "a", apart("web", Strength::Hard));
    let second = started(&mut model, "b", apart("web", Strength::Soft));
    assert_eq!(node_of(&model, second), 0);
}

#[test]
fn a_vm_starts_after_the_one_that_it_needs() {
    let mut model = Model::new(3);
    let db = model.create("db");
    let app = started(&mut model, "app", after(&[db]));
    assert_eq!(model.place(app), &Place::Stopped);
    let pending = model.state.vms[&app].pending.clone().unwrap();
    assert!(pending.contains("VM db, which is stopped"), "{pending}");
    model.begin(db, TaskKind::Start);
    model.settle(8);
    assert_eq!((model.running(db).len(), model.running(app).len()), (1, 1));
    let refused = rejection(model.begin(db, TaskKind::Delete));
    assert_eq!(refused.kind, RejectionKind::Conflict);
}

/// Two VMs are lost with their node. They restart in dependency order, although the dependent one has the higher
/// priority.
#[test]
fn a_failover_restarts_vms_in_dependency_order() {
    let mut model = Model::new(2);
    let db = started(&mut model, "db", prefers(&[2], Failback::Never));
    let app = model.create("app");
    set(&mut model, app, prefers(&[2], Failback::Never));
    set(&mut model, app, VmPatch { priority: Some(9), ..after(&[db]) });
    model.begin(app, TaskKind::Start);
    model.settle(4);
    assert_eq!((node_of(&model, db), node_of(&model, app)), (2, 2));
    model.power_off(NodeId(2));
    model.settle(40);
    assert_eq!((node_of(&model, db), node_of(&model, app)), (1, 1));
    let ran = |name: &str| {
        let text = format!("VM {name} runs on n1");
        model.state.events.iter().find(|event| event.text.contains(&text)).unwrap().seq
    };
    assert!(ran("db") < ran("app"));
}

#[test]
fn a_start_dependency_cycle_is_rejected_with_its_vms() {
    let mut model = Model::new(1);
    let [a, b, c] = ["a", "b", "c"].map(|name| model.create(name));
    assert_eq!(set(&mut model, a, after(&[b])), Outcome::Done);
    assert_eq!(set(&mut model, b, after(&[c])), Outcome::Done);
    let refused = rejection(set(&mut model, c, after(&[a])));
    assert_eq!(
        refused.text,
        "VM c would have a circular start dependency: c after a after b after c"
    );
    let refused = rejection(set(&mut model, c, after(&[c])));
    assert_eq!(refused.text, "VM c would have a circular start dependency: c after c");
}

#[test]
fn a_vm_at_its_restart_limit_waits_for_an_operator() {
    let mut model = Model::new(2);
    let limit = Some(Some(RestartLimit { times: 2, period_s: 3_600 }));
    let vm = started(&mut model, "web", VmPatch { restart_limit: limit, ..VmPatch::default() });
    for _ in 0..3 {
        let runner = model.place(vm).runner().unwrap().clone();
        model.kill_vmm(runner.node, vm, runner.epoch);
        model.settle(40);
    }
    assert_eq!(
        (model.place(vm), model.state.vms[&vm].desired),
        (&Place::Stopped, Desired::Stopped)
    );
    assert_eq!(count_events(&model, Level::Error, "restarted 2 times within 3600 s"), 1);
    model.begin(vm, TaskKind::Start);
    model.settle(4);
    assert_eq!((model.running(vm).len(), &model.state.vms[&vm].halted), (1, &None));
}

#[test]
fn restarts_outside_the_period_do_not_count_towards_the_limit() {
    let mut model = Model::new(2);
    let limit = Some(Some(RestartLimit { times: 1, period_s: 60 }));
    let vm = started(&mut model, "web", VmPatch { restart_limit: limit, ..VmPatch::default() });
    for _ in 0..3 {
        let node = model.place(vm).runner().unwrap().node;
        model.power_off(node);
        model.settle(20);
        model.power_on(node);
        model.now += 61_000;
        model.settle(4);
    }
    assert_eq!(model.running(vm).len(), 1);
}

fn lose(model: &mut Model, node: u64) {
    model.hosts.get_mut(&NodeId(node)).unwrap().connected = false;
    model.settle(10);
    model.hosts.get_mut(&NodeId(node)).unwrap().connected = true;
    model.settle(4);
}

#[test]
fn a_node_that_is_lost_repeatedly_is_quarantined_for_a_while() {
    let mut model = Model::new(4);
    (0..3).for_each(|_| lose(&mut model, 1));
    assert!(model.state.nodes[&NodeId(1)].quarantined_until.is_some());
    let vm = started(&mut model, "web", prefers(&[1], Failback::Immediately));
    assert_ne!(node_of(&model, vm), 1);
    // At most a quarter of the nodes are quarantined.
    (0..3).for_each(|_| lose(&mut model, 2));
    assert_eq!(model.state.nodes[&NodeId(2)].quarantined_until, None);
    assert_eq!(count_events(&model, Level::Error, "a quarter of the nodes"), 1);
    model.now += 3_600_000;
    model.settle(4);
    assert_eq!(model.state.nodes[&NodeId(1)].quarantined_until, None);
    let by = "kim".to_owned();
    let lifted = model.apply(Change::LiftQuarantine { node: NodeId(1), by });
    assert_eq!(lifted, Outcome::Unchanged);
}

#[test]
fn lifting_a_quarantine_resets_the_count_of_losses() {
    let mut model = Model::new(4);
    (0..3).for_each(|_| lose(&mut model, 1));
    model.apply(Change::LiftQuarantine { node: NodeId(1), by: "kim".into() });
    lose(&mut model, 1);
    assert_eq!(model.state.nodes[&NodeId(1)].quarantined_until, None);
    assert_eq!(count_events(&model, Level::Info, "kim ended the quarantine"), 1);
}

#[test]
fn losses_outside_the_window_cause_no_quarantine() {
    let mut model = Model::new(4);
    for _ in 0..5 {
        lose(&mut model, 1);
        model.now += 1_900_000;
    }
    assert_eq!(model.state.nodes[&NodeId(1)].quarantined_until, None);
}

/// Each of the three nodes has enough vCPUs for 8 VMs, so 16 VMs fit after the loss of one node.
#[test]
fn a_start_that_would_use_the_reserve_is_refused_with_the_numbers() {
    let mut model = Model::new(3);
    let patch = ClusterPatch { reserve_nodes: Some(1), ..ClusterPatch::default() };
    assert_eq!(model.apply(Change::SetCluster { patch }), Outcome::Done);
    let vms: Vec<VmId> = (0..17).map(|n| model.create(&format!("vm-{n}"))).collect();
    for vm in &vms[..16] {
        assert!(matches!(model.begin(*vm, TaskKind::Start), Outcome::Task(_)));
        model.settle(2);
    }
    let refused = rejection(model.begin(vms[16], TaskKind::Start));
    assert_eq!(refused.kind, RejectionKind::Conflict);
    for part in ["loss of 1 node", "need 4352 MiB and 17 vCPUs", "have 8192 MiB and 16 vCPUs"] {
        assert!(refused.text.contains(part), "{refused}");
    }
    // The reserve also applies to a VM that has a start dependency: its start is refused until there is capacity.
    set(&mut model, vms[16], after(&[vms[15]]));
    assert!(matches!(model.begin(vms[16], TaskKind::Start), Outcome::Rejected(_)));
    model.begin(vms[15], TaskKind::Stop);
    model.settle(2);
    assert!(matches!(model.begin(vms[16], TaskKind::Start), Outcome::Task(_)));
    model.begin(vms[16], TaskKind::Stop);
    set(&mut model, vms[16], after(&[]));
    model.begin(vms[15], TaskKind::Start);
    model.settle(2);
    // A failover may use the reserve: that is what it is for.
    model.power_off(NodeId(1));
    model.settle(60);
    assert!(vms[..16].iter().all(|vm| model.running(*vm).len() == 1));
    let patch = ClusterPatch { reserve_nodes: Some(0), ..ClusterPatch::default() };
    model.apply(Change::SetCluster { patch });
    assert!(matches!(model.begin(vms[16], TaskKind::Start), Outcome::Task(_)));
}

#[test]
fn rules_that_name_unknown_nodes_or_vms_are_rejected() {
    let mut model = Model::new(1);
    let vm = model.create("web");
    let refused = rejection(set(&mut model, vm, prefers(&[9], Failback::Never)));
    assert!(refused.text.contains("no node 9"), "{refused}");
    let refused = rejection(set(&mut model, vm, after(&[VmId::MIN])));
    assert!(refused.text.contains("no VM"), "{refused}");
    assert_eq!(set(&mut model, vm, VmPatch::default()), Outcome::Unchanged);
}

/// Each task alone would have chosen the same node: the one with the most room.
#[test]
fn concurrent_placements_do_not_overcommit_a_node() {
    let mut model = Model::new(3);
    // Each node has eight vCPUs, so no two of these three VMs with five vCPUs fit on one node.
    let vms: Vec<VmId> = ["a", "b", "c"].iter().map(|name| model.create_of(name, 256, 5)).collect();
    let tasks: Vec<_> = vms.iter().map(|vm| model.begin(*vm, TaskKind::Start)).collect();
    let events: Vec<_> = tasks
        .iter()
        .map(|task| {
            let Outcome::Task(id) = task else { panic!("{task:?}") };
            let task = &model.state.tasks[id];
            let action = crate::saga::next_action(&model.state, &model.observed, task, model.now);
            let crate::saga::Action::Advance(event) = action else { panic!("{action:?}") };
            Change::Advance { task: *id, step_no: task.step_no, event }
        })
        .collect();
    for event in events {
        model.apply(event);
    }
    let on_nodes = model.state.nodes.keys().map(|node| model.state.used_on(*node).vcpus);
    assert!(on_nodes.max() <= Some(8), "the first one was placed, the others choose again");
    model.settle(4);
    let mut nodes: Vec<u64> = vms.iter().map(|vm| node_of(&model, *vm)).collect();
    nodes.sort_unstable();
    assert_eq!(nodes, [1, 2, 3]);
}

/// An NFS server keeps the locks of a dead host for 90 s. The failover backs off meanwhile, and another VM must not
/// take the capacity that it needs.
#[test]
fn the_higher_priority_vm_keeps_its_capacity_while_it_waits_for_locks() {
    for rounds in 0..40 {
        let mut model = Model::new(2);
        model.apply(Change::Cordon { node: NodeId(2), cordoned: true });
        let half_a_node = |model: &mut Model, name: &str, priority| {
            let vm = model.create_of(name, 2_048, 1);
            set(model, vm, VmPatch { priority: Some(priority), ..VmPatch::default() });
            model.begin(vm, TaskKind::Start);
            model.settle(3);
            vm
        };
        let (other, urgent) =
            (half_a_node(&mut model, "other", 0), half_a_node(&mut model, "urgent", 100));
        model.apply(Change::Cordon { node: NodeId(2), cordoned: false });
        let neighbour = half_a_node(&mut model, "neighbour", 0);
        assert_eq!([other, urgent, neighbour].map(|vm| node_of(&model, vm)), [1, 1, 2]);

        model.keeps_locks = true;
        model.power_off(NodeId(1));
        model.settle(rounds);
        model.revoke(NodeId(1));
        model.settle(30);
        let nodes = [urgent, other].map(|vm| node_of(&model, vm));
        assert_eq!(nodes, [2, 0], "the locks were kept for {rounds} rounds");
    }
}

#[test]
fn a_vm_that_waits_says_why_once() {
    let mut model = Model::new(1);
    let vm = model.create_of("big", 256, 8);
    model.begin(vm, TaskKind::Start);
    let other = model.create("small");
    model.begin(other, TaskKind::Start);
    model.settle(2);
    let before = model.state.next_event;
    model.settle(200);
    assert_eq!(model.state.next_event, before);
}
