//! Dirty rates that pre-copies measure, and their effect on placement and forecasts.

use bellwether_types::{NodeId, PreCopy, VmId, VmPatch};

use super::model::Model;
use crate::command::Change;
use crate::placement::explain;
use crate::placement::forecast::{Pace, Scenario, forecast};
use crate::state::{ALL, Dirtying};
use crate::tasks::task::Measures;
use crate::{StepEvent, TaskKind, Timing};

/// Sets a guest's dirty rate to this percentage of the storage bandwidth.
fn changes(model: &mut Model, vm: VmId, percent: u64) {
    let (bytes_per_s, bandwidth_bytes_per_s) = ((10 * percent) << 20, 1_000 << 20);
    let dirtying = Dirtying { bytes_per_s, bandwidth_bytes_per_s, at: model.now };
    model.apply(Change::NoteDirtying { vm, dirtying });
}

fn node_of(model: &Model, vm: VmId) -> NodeId {
    model.place(vm).runner().unwrap().node
}

fn start(model: &mut Model, vm: VmId) -> NodeId {
    model.begin(vm, TaskKind::Start);
    model.settle(4);
    node_of(model, vm)
}

/// The VMs `small` and `large` run on different nodes. If only memory and vCPUs counted, the VM `third` would always be
/// placed on the same node as `small`.
#[test]
fn a_guest_with_a_high_dirty_rate_goes_to_the_node_with_the_lowest() {
    for percent in [0, 90] {
        let mut model = Model::new(2);
        let (small, large) = (model.create("small"), model.create_of("large", 2_048, 1));
        let third = model.create("third");
        changes(&mut model, small, percent);
        changes(&mut model, third, percent);
        assert_ne!(start(&mut model, small), start(&mut model, large));
        let joined = if percent == 0 { small } else { large };
        assert_eq!(start(&mut model, third), node_of(&model, joined), "{percent} %");
        let near_small = explain::nodes_for(&model.state, &model.state.vms[&large]);
        let free = near_small.into_iter().find_map(|(_, judged)| judged.ok()).unwrap();
        assert_eq!(free.dirty_permyriad, percent * 100);
    }
}

#[test]
fn a_pre_copy_records_the_dirty_rate_and_deleting_the_vm_clears_it() {
    let mut model = Model::new(2);
    let vm = model.create("web");
    start(&mut model, vm);
    model.begin(vm, TaskKind::Migrate);
    super::scenarios::until(&mut model, vm, "pre-copy");
    let task = model.state.vms[&vm].task.unwrap();
    let step_no = model.state.tasks[&task].step_no;
    let measures = [("dirty_bytes_per_s", 30), ("bandwidth_bytes_per_s", 40)];
    let measures: Measures = measures.map(|(name, value)| (name.to_owned(), value)).into();
    let event = StepEvent::PreCopied { measures };
    model.apply(Change::Advance { task, step_no, event });
    assert_eq!(model.state.vms[&vm].dirty_permyriad(), 7_500);
    model.settle(20);
    assert_eq!(model.state.used_on(node_of(&model, vm)).dirty_permyriad, 7_500);
    for kind in [TaskKind::Stop, TaskKind::Delete] {
        model.begin(vm, kind);
        model.settle(20);
    }
    assert!(model.state.vms.is_empty());
}

#[test]
fn a_forecast_shows_that_a_high_dirty_rate_slows_or_prevents_migration() {
    let moved = |percent, how| {
        let mut model = Model::new(2);
        let vm = model.create_of("web", 1_024, 1);
        let node = start(&mut model, vm);
        changes(&mut model, vm, percent);
        let patch = VmPatch { pre_copy: Some(how), ..VmPatch::default() };
        model.apply(Change::SetVm { vm, patch });
        let scenario = Scenario::Drain([node].into());
        let predicted =
            forecast(&model.state, &Timing::default(), &Pace::default(), scenario, model.now);
        predicted.moves.first().map(|one| (one.at_ms, one.downtime_ms))
    };
    let (calm, busy) = (moved(0, PreCopy::Finish).unwrap(), moved(75, PreCopy::Finish).unwrap());
    let longer = busy.0 - calm.0;
    assert!((2_800..3_400).contains(&longer), "nearly four times as much is written: {longer}");
    assert!(busy.1 <= calm.1 + 50, "{busy:?} {calm:?}");
    let whole = ALL / 100;
    assert!(
        moved(whole, PreCopy::Finish).unwrap().1 >= calm.1 + 1_024,
        "the guest is paused for the copy"
    );
    assert_eq!(moved(whole, PreCopy::GiveUp), None);
}

/// Each attempt writes all of the guest's memory to the storage, so the migration must not be retried every few seconds
/// (simulation seed 165).
#[test]
fn a_drain_skips_a_guest_with_too_high_a_dirty_rate_and_records_why() {
    let mut model = Model::new(2);
    let vm = model.create("web");
    let node = start(&mut model, vm);
    let how = |how| VmPatch { pre_copy: Some(how), ..VmPatch::default() };
    model.apply(Change::SetVm { vm, patch: how(PreCopy::GiveUp) });
    changes(&mut model, vm, 100);
    model.apply(Change::Cordon { node, cordoned: true });
    model.settle(20);
    assert_eq!(node_of(&model, vm), node);
    assert!(model.state.tasks.values().all(|task| task.kind != TaskKind::Migrate));
    let pending = model.state.vms[&vm].pending.clone().unwrap();
    assert!(pending.contains("dirty rate exceeds"), "{pending}");
    model.apply(Change::SetVm { vm, patch: how(PreCopy::Finish) });
    model.settle(20);
    assert_ne!(node_of(&model, vm), node);
}
