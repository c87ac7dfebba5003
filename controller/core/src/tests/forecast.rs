//! Forecasts, compared with what then happens in the test model, which the forecast knows nothing about.

use std::collections::BTreeSet;

use bellwether_types::{ClusterPatch, NodeId, PreCopy, Strength, VmId, VmPatch, VmRules};

use super::model::Model;
use crate::command::Change;
use crate::placement::explain;
use crate::placement::forecast::{DirtyRate, Forecast, Pace, Scenario, forecast, migration};
use crate::state::Dirtying;
use crate::tasks::task::TaskRequest;
use crate::{StepEvent, TaskKind, Timing};

pub(super) fn of(model: &Model, scenario: Scenario) -> Forecast {
    forecast(&model.state, &Timing::default(), &Pace::default(), scenario, model.now)
}

fn nodes(numbers: &[u64]) -> BTreeSet<NodeId> {
    numbers.iter().map(|number| NodeId(*number)).collect()
}

fn busy(nodes: u64, vms: usize) -> (Model, Vec<VmId>) {
    let mut model = Model::new(nodes);
    let vms: Vec<VmId> = (0..vms).map(|n| model.create(&format!("vm-{n:02}"))).collect();
    for vm in &vms {
        model.begin(*vm, TaskKind::Start);
    }
    model.settle(4);
    (model, vms)
}

#[test]
fn the_forecast_of_a_node_loss_matches_the_actual_failover() {
    let (mut model, vms) = busy(4, 13);
    let before = model.state.clone();
    let result = of(&model, Scenario::NodesDown(nodes(&[1, 2])));
    assert_eq!(model.state, before, "asking changes nothing");
    assert!(result.finished && result.stuck.is_empty(), "{result:?}");
    let lost: usize = [1, 2].iter().map(|n| model.state.vms_of(NodeId(*n)).count()).sum();
    assert_eq!(result.moves.len(), lost);
    // The downtime is the detection timeout, then the prepare, the takeover and the start, each with its commit.
    for one in &result.moves {
        assert!((1_500..2_500).contains(&one.downtime_ms), "{one:?}");
    }
    model.power_off(NodeId(1));
    model.power_off(NodeId(2));
    model.settle(20);
    for vm in vms {
        let name = &model.state.vms[&vm].spec.name;
        let moved = result.moves.iter().find(|one| one.vm == *name).map(|one| one.to);
        let expected = moved.or(before.vms[&vm].place.runner().map(|runner| runner.node));
        assert_eq!(model.place(vm).runner().map(|runner| runner.node), expected, "{name}");
    }
    let unknown = result.nodes.iter().filter(|node| node.phase == "unknown").count();
    assert_eq!(unknown, 2);
}

#[test]
fn vms_that_fit_nowhere_are_listed_with_the_reason() {
    let (model, _) = busy(2, 14);
    let result = of(&model, Scenario::NodesDown(nodes(&[2])));
    // The remaining node has 8 vCPUs, and its own VMs use 7. So only 1 of the 7 lost VMs fits there.
    assert_eq!((result.moves.len(), result.stuck.len()), (1, 6));
    assert!(result.stuck[0].reason.contains("n1 (0 vCPUs free, 1 needed)"), "{result:?}");
    let left = result.nodes.iter().find(|node| node.node == NodeId(1)).unwrap();
    assert_eq!((left.before.vcpus, left.after.vcpus), (1, 0));
}

#[test]
fn a_drain_forecast_respects_the_limit_of_parallel_migrations() {
    let (model, _) = busy(3, 12);
    let result = of(&model, Scenario::Drain(nodes(&[3])));
    assert_eq!(result.moves.len(), 4);
    assert!(
        result.moves.iter().all(|one| one.kind == TaskKind::Migrate && one.downtime_ms < 1_000)
    );
    // Two at a time: the third begins when one of the first two has come up.
    assert!(result.moves[2].at_ms > result.moves[1].at_ms, "{result:?}");
    let drained = result.nodes.iter().find(|node| node.node == NodeId(3)).unwrap();
    assert_eq!((drained.phase, drained.after.vms), ("maintenance", 0));
}

#[test]
fn a_sampled_dirty_rate_overrides_that_of_the_last_pre_copy() {
    let (mut model, vms) = busy(3, 5);
    let vm = vms[0];
    let effort = |model: &Model, sampled| {
        let request = TaskRequest { vm, kind: TaskKind::Migrate, node: None, by: "admin".into() };
        let (timing, pace) = (Timing::default(), Pace::default());
        migration(&model.state, &timing, &pace, request, sampled, model.now).effort.unwrap()
    };
    let rate = |mib_s: u64, working_set_bytes| {
        Some(DirtyRate { bytes_per_s: mib_s << 20, working_set_bytes, in_use_bytes: None })
    };
    assert!(effort(&model, rate(2_000, Some(8 << 20))).converges);
    let wild = effort(&model, rate(2_000, None));
    assert!(!wild.converges && wild.is_bandwidth_assumed, "{wild:?}");
    let dirtying =
        Dirtying { bytes_per_s: 2_000 << 20, bandwidth_bytes_per_s: 500 << 20, at: model.now };
    model.apply(Change::NoteDirtying { vm, dirtying });
    assert!(!effort(&model, None).converges);
    let calm = effort(&model, rate(0, None));
    assert!(calm.converges && !calm.is_bandwidth_assumed, "{calm:?}");
    let sparse = rate(0, None).map(|rate| DirtyRate { in_use_bytes: Some(9 << 20), ..rate });
    assert_eq!((calm.bytes, effort(&model, sparse).bytes), (256 << 20, 9 << 20));
}

#[test]
fn a_migration_dry_run_matches_the_actual_migration() {
    let (mut model, vms) = busy(3, 5);
    let vm = vms[0];
    let plan = |model: &Model, node| {
        let request = TaskRequest { vm, kind: TaskKind::Migrate, node, by: "admin".into() };
        migration(&model.state, &Timing::default(), &Pace::default(), request, None, model.now)
    };
    let before = model.state.clone();
    let result = plan(&model, None);
    assert_eq!(model.state, before, "asking changes nothing");
    let effort = result.effort.unwrap();
    assert!(result.refusals.is_empty() && effort.converges, "{result:?}");
    assert_eq!((effort.rounds, effort.bytes, effort.dirtying), (1, 256 << 20, None));
    let here = model.place(vm).runner().unwrap().node;
    assert!(plan(&model, Some(here)).refusals[0].contains("already"));

    // The last pre-copy wrote only 9 MiB. The forecast must still assume all of the guest's memory, because the guest
    // may fill it before the next migration.
    let measures = [
        ("precopy_bytes", 9 << 20),
        ("dirty_bytes_per_s", 2_000 << 20),
        ("bandwidth_bytes_per_s", 1_000 << 20),
    ];
    move_with(&mut model, vm, &measures);
    assert_eq!(model.place(vm).runner().unwrap().node, result.to.unwrap());

    let patch = VmPatch { pre_copy: Some(PreCopy::GiveUp), ..VmPatch::default() };
    model.apply(Change::SetVm { vm, patch });
    let result = plan(&model, None);
    assert!(result.effort.unwrap().bytes >= 256 << 20, "{result:?}");
    model.apply(Change::SetPaused { vm, paused: true });
    assert!(plan(&model, None).refusals[0].contains("bell vm resume"));
}

#[test]
fn a_slow_destination_lowers_the_throughput_of_the_next_forecast() {
    let after_waiting = |held_back_us| {
        let (mut model, vms) = busy(3, 5);
        let vm = vms[0];
        let measures = [
            ("precopy_bytes", 1_000 << 20),
            ("dirty_bytes_per_s", 400 << 20),
            ("bandwidth_bytes_per_s", 1_000 << 20),
            ("held_back_us", held_back_us),
        ];
        move_with(&mut model, vm, &measures);
        let request = TaskRequest { vm, kind: TaskKind::Migrate, node: None, by: "admin".into() };
        let pace = Pace::measured(&model.state);
        let plan = migration(&model.state, &Timing::default(), &pace, request, None, model.now);
        (pace.destination_bytes_per_s, plan.effort.unwrap().converges)
    };
    assert_eq!(after_waiting(0), (None, true));
    assert_eq!(after_waiting(3_000_000), (Some(250 << 20), false));
}

/// Migrates a VM, with a pre-copy that reports these measurements.
fn move_with(model: &mut Model, vm: VmId, measures: &[(&str, u64)]) {
    model.begin(vm, TaskKind::Migrate);
    super::scenarios::until(model, vm, "pre-copy");
    let task = model.state.vms[&vm].task.unwrap();
    let step_no = model.state.tasks[&task].step_no;
    let measures = measures.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect();
    model.apply(Change::Advance { task, step_no, event: StepEvent::PreCopied { measures } });
    model.settle(8);
}

#[test]
fn a_vm_that_is_to_be_added_is_placed_or_refused() {
    let (mut model, vms) = busy(2, 4);
    let mut spec = model.state.vms[&vms[0]].spec.clone();
    spec.name = "new".into();
    let add = |spec: &bellwether_types::vm::Spec| {
        Scenario::AddVm(Box::new((spec.clone(), VmRules::default(), <_>::default())))
    };
    let result = of(&model, add(&spec));
    assert_eq!((result.moves[0].vm.as_str(), result.moves[0].from), ("new", None));
    let patch = ClusterPatch { reserve_nodes: Some(1), ..ClusterPatch::default() };
    model.apply(Change::SetCluster { patch });
    spec.vcpus = 6;
    let result = of(&model, add(&spec));
    assert!(result.refused.unwrap().contains("loss of 1 node"));
}

#[test]
fn a_forecast_applies_placement_rules() {
    let (mut model, vms) = busy(3, 3);
    for vm in &vms {
        let anti_affinity = Some([("web".to_owned(), Strength::Hard)].into());
        let patch = VmPatch { anti_affinity, ..VmPatch::default() };
        model.apply(Change::SetVm { vm: *vm, patch });
    }
    let result = of(&model, Scenario::NodesDown(nodes(&[1])));
    assert_eq!(result.stuck.len(), 1);
    assert!(result.stuck[0].reason.contains("group web"), "{result:?}");
}

#[test]
fn a_placement_is_explained() {
    let (mut model, vms) = busy(3, 3);
    let vm = vms[0];
    let here = model.place(vm).runner().unwrap().node;
    let other = NodeId(here.0 % 3 + 1);
    model.apply(Change::Cordon { node: other, cordoned: true });
    let record = &model.state.vms[&vm];
    let placed = record.placed.as_ref().unwrap();
    assert_eq!((placed.node, placed.kind), (here, TaskKind::Start));
    assert!(placed.why.contains("MiB"), "{}", placed.why);
    let judged = explain::nodes_for(&model.state, record);
    assert_eq!(judged.len(), 3);
    let reason = judged.iter().find(|(node, _)| *node == other).unwrap().1.clone().unwrap_err();
    assert_eq!(reason.to_string(), "draining or in maintenance");
    assert!(explain::next_place(&model.state, vm).unwrap().starts_with("it would be placed on n"));
}

#[test]
fn a_failover_is_explained_by_the_loss_of_its_node() {
    let (mut model, vms) = busy(3, 3);
    let vm = vms[0];
    let node = model.place(vm).runner().unwrap().node;
    model.apply(crate::command::Change::SetCluster {
        patch: bellwether_types::ClusterPatch { pre_copy_mib_s: Some(9), ..Default::default() },
    });
    let unrelated = model.state.events.back().unwrap().text.clone();
    model.power_off(node);
    model.settle(20);
    let task = model.state.vms[&vm].placed.as_ref().unwrap().task;
    let task = &model.state.tasks[&task];
    assert!(task.log[0].text.contains("is unreachable"), "{:?}", task.log);
    let events: Vec<&str> =
        explain::events_of(&model.state, task).map(|event| event.text.as_str()).collect();
    assert!(!events.contains(&unrelated.as_str()), "{events:?}");
    let lost = format!("n{node} is unreachable");
    assert!(events.iter().any(|text| text.starts_with(&lost)), "{events:?}");
    let others = format!("VM {}", model.state.vms[&vms[1]].spec.name);
    assert!(!events.iter().any(|text| text.starts_with(&others)), "{events:?}");
}

#[test]
fn a_drain_forecast_lists_the_vms_that_cannot_leave_with_reasons() {
    let (mut model, _) = busy(2, 6);
    let [pinned, paused, free] =
        model.state.vms_of(NodeId(1)).map(|vm| vm.id).collect::<Vec<_>>()[..]
    else {
        panic!("three VMs run on n1");
    };
    let patch = VmPatch { possible_owners: Some(nodes(&[1])), ..VmPatch::default() };
    model.apply(Change::SetVm { vm: pinned, patch });
    model.apply(Change::SetPaused { vm: paused, paused: true });
    let result = of(&model, Scenario::Drain(nodes(&[1])));
    assert_eq!((result.moves.len(), result.stuck.len()), (1, 2), "{result:?}");
    assert_eq!(result.moves[0].vm, model.state.vm_name(free));
    for (vm, rule) in [(pinned, "possible owners"), (paused, "bell vm resume")] {
        let stays = result.stuck.iter().find(|it| it.vm == model.state.vm_name(vm)).unwrap();
        assert!(
            stays.reason.starts_with("keeps running on n1: ") && stays.reason.contains(rule),
            "{stays:?}"
        );
    }
}
