//! Tests the return of VMs to a drained node, affinity groups, and how violated placement rules are found and enforced.

use std::collections::BTreeSet;

use bellwether_types::{Failback, NodeId, Strength, VmId, VmPatch};

use super::ha::suspend;
use super::model::{Delivery, Model};
use crate::command::Change;
use crate::fencing::ha::HaChange;
use crate::maintenance::shutdown::ShutdownChange;
use crate::placement::affinity::MEMBERS_MAX;
use crate::placement::planner::{PlacementRequest, Planner};
use crate::placement::policy::{HostShutdown, PolicyPatch};
use crate::placement::returns::{Placement, PlacementChange};
use crate::placement::violations::Rule;
use crate::tasks::task::TaskRequest;
use crate::{Actor, Outcome, Step, TaskKind, Timing, version};

const N1: NodeId = NodeId(1);

fn cluster() -> Model {
    let mut model = Model::new(3);
    model.apply(Change::RaiseVersion { to: version::MAINTENANCE, supported_by: [1].into() });
    model
}

pub(super) fn begin_on(model: &mut Model, vm: VmId, kind: TaskKind, node: u64) {
    let request = TaskRequest { vm, kind, node: Some(NodeId(node)), by: "admin".into() };
    assert!(matches!(model.apply(Change::BeginTask(request)), Outcome::Task(_)));
}

pub(super) fn running_on(model: &mut Model, name: &str, node: u64) -> VmId {
    let vm = model.create(name);
    begin_on(model, vm, TaskKind::Start, node);
    model.settle(3);
    vm
}

fn nodes_of(model: &Model, vms: &[VmId]) -> Vec<u64> {
    vms.iter().map(|vm| model.state.vms[vm].runs_on().map_or(0, |node| node.0)).collect()
}

pub(super) fn join(model: &mut Model, vm: VmId, groups: &[&str], patch: VmPatch) -> Outcome {
    let affinity = groups.iter().map(|group| ((*group).to_owned(), Strength::Hard)).collect();
    let (name, hardware, plug) = (None, Vec::new(), None);
    let change = PlacementChange::Reconfigure { vm, affinity, name, patch, hardware, plug };
    model.apply(Change::Placement(change))
}

pub(super) fn apart() -> VmPatch {
    VmPatch { anti_affinity: Some([("tier".into(), Strength::Hard)].into()), ..VmPatch::default() }
}

fn drain(model: &mut Model) {
    model.apply(Change::Cordon { node: N1, cordoned: true });
    model.settle(10);
    assert_eq!(model.state.load_of(N1), 0);
}

fn resume(model: &mut Model) {
    model.apply(Change::Placement(PlacementChange::Resume { node: N1, return_vms: true }));
}

fn enforce(model: &mut Model) {
    let patch = PolicyPatch { enforce_rules: Some(true), ..PolicyPatch::default() };
    assert_eq!(model.apply(Change::Placement(PlacementChange::SetPolicy(patch))), Outcome::Done);
}

fn migrations(model: &Model) -> usize {
    model.state.tasks.values().filter(|task| task.kind == TaskKind::Migrate).count()
}

#[test]
fn drained_vms_return_a_few_at_a_time_and_leave_no_record() {
    let mut model = cluster();
    let vms = ["a", "b", "c"].map(|name| running_on(&mut model, name, 1));
    drain(&mut model);
    assert_eq!(model.state.returning_to(N1), vms);
    resume(&mut model);
    model.plan();
    assert_eq!(model.state.active_tasks().count(), Timing::default().drain_parallel);
    model.settle(10);
    assert_eq!(nodes_of(&model, &vms), [1, 1, 1]);
    assert_eq!(model.state.placement, Placement::default());
}

#[test]
fn the_first_cluster_version_records_no_origins() {
    let mut model = Model::new(3);
    running_on(&mut model, "a", 1);
    drain(&mut model);
    assert_eq!(model.state.placement, Placement::default());
}

#[test]
fn a_return_that_a_rule_forbids_is_given_up_until_the_next_drain() {
    let mut model = cluster();
    let vm = running_on(&mut model, "a", 1);
    drain(&mut model);
    let possible_owners = Some([NodeId(2), NodeId(3)].into());
    model.apply(Change::SetVm { vm, patch: VmPatch { possible_owners, ..VmPatch::default() } });
    resume(&mut model);
    model.settle(2);
    let why = "the node is not eligible (not among the VM's possible owners)".to_owned();
    assert_eq!(
        (model.state.returning_to(N1), model.state.not_returned(N1)),
        (vec![], vec![(vm, why)])
    );
    drain(&mut model);
    assert_eq!(model.state.not_returned(N1), []);
}

#[test]
fn a_group_that_an_operator_has_moved_does_not_return() {
    let mut model = cluster();
    let vms = ["a", "b"].map(|name| running_on(&mut model, name, 1));
    for vm in vms {
        assert_eq!(join(&mut model, vm, &["shop"], VmPatch::default()), Outcome::Done);
    }
    drain(&mut model);
    assert_eq!(nodes_of(&model, &vms), [2, 2]);
    begin_on(&mut model, vms[0], TaskKind::Migrate, 3);
    model.settle(5);
    resume(&mut model);
    model.settle(5);
    assert_eq!(nodes_of(&model, &vms), [3, 3]);
    assert_eq!(model.state.placement, Placement::default());
}

#[test]
fn migrating_a_second_affinity_group_member_redirects_the_whole_group() {
    let mut model = cluster();
    let vms = ["a", "b"].map(|name| running_on(&mut model, name, 1));
    for vm in vms {
        join(&mut model, vm, &["shop"], VmPatch::default());
    }
    begin_on(&mut model, vms[0], TaskKind::Migrate, 2);
    model.settle(1);
    assert_eq!(nodes_of(&model, &vms), [2, 1]);
    begin_on(&mut model, vms[1], TaskKind::Migrate, 3);
    model.settle(5);
    assert_eq!(nodes_of(&model, &vms), [3, 3]);
    assert_eq!(model.state.placement, Placement::default());
}

#[test]
fn a_member_that_waits_for_a_stopped_vm_does_not_hold_up_its_group() {
    let mut model = cluster();
    let web = running_on(&mut model, "web", 1);
    let [app, cache, db] = ["app", "cache", "db"].map(|name| model.create(name));
    let after = |other| VmPatch { start_after: Some([other].into()), ..VmPatch::default() };
    join(&mut model, web, &["shop"], VmPatch::default());
    join(&mut model, app, &["shop"], after(cache));
    join(&mut model, cache, &[], after(db));
    let start = |model: &mut Model, vm| {
        let request = TaskRequest { vm, kind: TaskKind::Start, node: None, by: "admin".into() };
        assert!(matches!(model.apply(Change::BeginTask(request)), Outcome::Task(_)));
    };
    start(&mut model, cache);
    start(&mut model, app);
    begin_on(&mut model, web, TaskKind::Migrate, 2);
    model.settle(3);
    model.apply(Change::Cordon { node: NodeId(2), cordoned: true });
    model.settle(5);
    assert_eq!(model.state.load_of(NodeId(2)), 0);

    start(&mut model, db);
    model.settle(8);
    let nodes = nodes_of(&model, &[web, app]);
    assert!(nodes[0] != 0 && nodes[0] == nodes[1], "{nodes:?}");
}

#[test]
fn capacity_is_reserved_for_an_affinity_group_once_its_first_vm_has_a_destination() {
    let mut model = cluster();
    let vms = ["a", "b"].map(|name| running_on(&mut model, name, 1));
    for vm in vms {
        join(&mut model, vm, &["shop"], VmPatch::default());
    }
    let rest_mib = model.state.nodes[&NodeId(2)].memory_mib - 256;
    let other = model.create_of("other", rest_mib, 1);
    begin_on(&mut model, vms[0], TaskKind::Migrate, 2);
    model.plan();
    begin_on(&mut model, other, TaskKind::Start, 2);
    model.settle(5);
    assert_eq!(nodes_of(&model, &[vms[0], vms[1], other]), [2, 2, 0]);
}

#[test]
fn a_contradiction_through_two_groups_is_refused_and_changes_nothing() {
    let mut model = cluster();
    let [a, b, link] = ["a", "b", "link"].map(|name| model.create(name));
    assert_eq!(join(&mut model, a, &["left"], apart()), Outcome::Done);
    assert_eq!(join(&mut model, b, &["right"], apart()), Outcome::Done);
    let before = model.state.clone();
    let outcome = join(&mut model, link, &["left", "right"], VmPatch::default());
    assert!(
        matches!(outcome, Outcome::Rejected(it) if it.text.contains("anti-affinity group tier"))
    );
    assert_eq!(model.state, before);
    assert_eq!(join(&mut model, link, &["left"], VmPatch::default()), Outcome::Done);
    let outcome = model.apply(Change::SetVm { vm: link, patch: apart() });
    assert!(matches!(outcome, Outcome::Rejected(_)), "the other order: {outcome:?}");
}

#[test]
fn a_group_has_a_valid_name_and_a_limited_size() {
    let mut model = cluster();
    let vms: Vec<VmId> = (0..=MEMBERS_MAX).map(|it| model.create(&format!("vm-{it}"))).collect();
    assert!(matches!(join(&mut model, vms[0], &["a b"], VmPatch::default()), Outcome::Rejected(_)));
    let joins = |vm: &&VmId| join(&mut model, **vm, &["all"], VmPatch::default()) == Outcome::Done;
    assert_eq!(vms.iter().filter(joins).count(), MEMBERS_MAX);
}

#[test]
fn violations_are_listed_and_one_migration_corrects_two() {
    let mut model = cluster();
    let [a, b] = ["a", "b"].map(|name| running_on(&mut model, name, 1));
    model.apply(Change::SetVm { vm: a, patch: apart() });
    let possible_owners = Some([NodeId(3)].into());
    model.apply(Change::SetVm { vm: b, patch: VmPatch { possible_owners, ..apart() } });
    model.settle(3);
    let rules = |model: &Model, vm: VmId| -> Vec<Rule> {
        model.state.violations(&model.state.vms[&vm]).iter().map(|it| it.rule).collect()
    };
    assert_eq!(rules(&model, a), [Rule::AntiAffinity]);
    assert_eq!(rules(&model, b), [Rule::Owners, Rule::AntiAffinity]);
    enforce(&mut model);
    model.settle(20);
    assert_eq!((nodes_of(&model, &[a, b]), migrations(&model)), (vec![1, 3], 1));
    assert!(rules(&model, a).is_empty() && rules(&model, b).is_empty());
}

#[test]
fn a_violation_that_cannot_be_corrected_begins_no_migration_and_says_why() {
    let mut model = cluster();
    let vm = running_on(&mut model, "a", 1);
    enforce(&mut model);
    model.apply(Change::Cordon { node: NodeId(3), cordoned: true });
    let possible_owners = Some([NodeId(3)].into());
    model.apply(Change::SetVm { vm, patch: VmPatch { possible_owners, ..VmPatch::default() } });
    model.settle(5);
    assert_eq!(migrations(&model), 0);
    let (state, vm) = (&model.state, &model.state.vms[&vm]);
    let remedy = state.remedy_for(vm, &state.violations(vm)[0], true, model.now);
    assert!(remedy.contains("n3 (draining or in maintenance)"), "{remedy}");
}

fn prefers(node: u64, failback: Failback) -> VmPatch {
    let preferred_owners = Some(vec![NodeId(node)]);
    VmPatch { preferred_owners, failback: Some(failback), ..VmPatch::default() }
}

fn rather_apart() -> VmPatch {
    VmPatch { anti_affinity: Some([("tier".into(), Strength::Soft)].into()), ..VmPatch::default() }
}

#[test]
fn a_group_is_placed_by_the_soft_rules_of_all_its_members() {
    for patch in [prefers(3, Failback::Never), rather_apart()] {
        let mut model = cluster();
        let vms = ["a", "b"].map(|name| running_on(&mut model, name, 1));
        let rival = running_on(&mut model, "rival", 2);
        model.apply(Change::SetVm { vm: rival, patch: rather_apart() });
        running_on(&mut model, "other", 3);
        join(&mut model, vms[0], &["shop"], VmPatch::default());
        join(&mut model, vms[1], &["shop"], patch);
        drain(&mut model);
        assert_eq!(nodes_of(&model, &vms), [3, 3]);
    }
}

#[test]
fn a_group_does_not_fail_back_against_the_soft_rule_of_a_member() {
    let mut model = cluster();
    let vms = ["a", "b"].map(|name| running_on(&mut model, name, 1));
    join(&mut model, vms[0], &["shop"], VmPatch::default());
    join(&mut model, vms[1], &["shop"], rather_apart());
    drain(&mut model);
    model.apply(Change::Placement(PlacementChange::Resume { node: N1, return_vms: false }));
    let rival = running_on(&mut model, "rival", 1);
    model.apply(Change::SetVm { vm: rival, patch: rather_apart() });
    model.apply(Change::SetVm { vm: vms[0], patch: prefers(1, Failback::Immediately) });
    model.settle(5);
    assert_eq!(nodes_of(&model, &vms), [2, 2]);
    model.begin(rival, TaskKind::Stop);
    model.settle(8);
    assert_eq!(nodes_of(&model, &vms), [1, 1]);
}

#[test]
fn a_trial_placement_keeps_the_groups_of_new_vms_together() {
    let mut owner = cluster();
    for name in ["a", "b"] {
        let vm = owner.create_of(name, 3_000, 1);
        join(&mut owner, vm, &["shop"], VmPatch::default());
    }
    let (site, tried) = (cluster(), BTreeSet::new());
    let draft = site.state.with_groups_of(owner.state.vms.values());
    let (mut planner, mut placed) = (Planner::new(&draft), 0);
    for vm in owner.state.vms.values() {
        let request =
            PlacementRequest { vm, wanted: None, tried: &tried, leaving: None, task: None };
        if let Ok(choice) = planner.choose(&request) {
            planner.take(choice.node, vm);
            placed += 1;
        }
    }
    assert_eq!(placed, 1, "each fits on a node, but no node has room for both");
}

/// Lets the cluster start the second member of a group whose first runs on n1. Its starts fail on the nodes `broken`.
fn start_member_with_failures(broken: &[u64]) -> (Model, [VmId; 2]) {
    let mut model = Model::new(5);
    model.state.version = version::MAINTENANCE;
    enforce(&mut model);
    let vms = [running_on(&mut model, "a", 1), model.create("b")];
    for vm in vms {
        join(&mut model, vm, &["shop"], VmPatch::default());
    }
    let (vm, by) = (vms[1], Actor::Cluster.into());
    let request = TaskRequest { vm, kind: TaskKind::Start, node: None, by };
    let Outcome::Task(start) = model.apply(Change::BeginTask(request)) else { panic!() };
    for _ in 0..600 {
        // Plan at the time of the next `settle`, so that no attempt begins and ends within it.
        model.now += 250;
        (0..3).for_each(|_| model.plan());
        let step = &model.state.tasks[&start].step;
        if matches!(step, Step::Prepare(attempt) if broken.contains(&attempt.node.0)) {
            model.step(start, Delivery::Refused);
        }
        model.now -= 250;
        model.settle(1);
    }
    (model, vms)
}

#[test]
fn a_group_moves_when_a_member_fails_to_start_on_its_node() {
    let (model, vms) = start_member_with_failures(&[1, 2]);
    assert_eq!((nodes_of(&model, &vms), migrations(&model)), (vec![3, 3], 2));
}

#[test]
fn a_member_that_starts_nowhere_does_not_keep_its_group_moving() {
    let (model, vms) = start_member_with_failures(&[1, 2, 3, 4, 5]);
    assert_eq!((nodes_of(&model, &vms)[1], migrations(&model)), (0, 3));
}

fn end_suspension(model: &mut Model, vm: Option<VmId>) {
    model.apply(Change::Ha(HaChange::Resume { vm, by: "ann".into() }));
    model.settle(8);
}

#[test]
fn failback_and_enforcement_wait_while_failover_is_suspended_but_a_drain_does_not() {
    let owned = VmPatch { possible_owners: Some([N1].into()), ..VmPatch::default() };
    for patch in [prefers(1, Failback::Immediately), owned] {
        for is_of_cluster in [true, false] {
            let mut model = cluster();
            enforce(&mut model);
            let vms = ["a", "b"].map(|name| running_on(&mut model, name, 1));
            for vm in vms {
                join(&mut model, vm, &["shop"], VmPatch::default());
            }
            let suspended = if is_of_cluster { None } else { Some(vms[1]) };
            suspend(&mut model, suspended, 600_000);
            drain(&mut model);
            model.apply(Change::Placement(PlacementChange::Resume { node: N1, return_vms: false }));
            model.apply(Change::SetVm { vm: vms[0], patch: patch.clone() });
            model.settle(8);
            assert_eq!(nodes_of(&model, &vms), [2, 2]);
            end_suspension(&mut model, suspended);
            assert_eq!(nodes_of(&model, &vms), [1, 1]);
        }
    }
}

#[test]
fn the_return_to_a_rebooted_host_waits_for_the_end_of_a_suspension_or_for_an_operator() {
    for is_asked in [false, true] {
        let mut model = cluster();
        model.state.version = version::AUTOMATIC_RETURNS;
        model.state.policy.host_shutdown = HostShutdown::MigrateOrSave;
        model.state.policy.return_after_drain = true;
        let vm = running_on(&mut model, "a", 1);
        suspend(&mut model, None, 600_000);
        let boot_id = model.hosts[&N1].boot;
        let leave = ShutdownChange::Leave { node: N1, boot_id, timeout_ms: 600_000 };
        model.apply(Change::Shutdown(leave));
        model.settle(20);
        model.power_off(N1);
        model.power_on(N1);
        model.settle(20);
        assert_eq!((nodes_of(&model, &[vm]), model.state.return_due(vm)), (vec![2], Some(N1)));
        if is_asked {
            resume(&mut model);
            model.settle(8);
        } else {
            end_suspension(&mut model, None);
        }
        assert_eq!(nodes_of(&model, &[vm]), [1]);
    }
}
