//! Moves of disks to another storage.

use bellwether_types::vm::DiskSpec;
use bellwether_types::{TaskId, VmId, VmPatch};

use super::catalog::{add_volume, assert_refused, state_of};
use super::model::{Delivery, Model};
use crate::command::Change;
use crate::storage::catalog::VolumeState::{Creating, Deleting, Ready};
use crate::storage::catalog::{CatalogChange, VolumeKind};
use crate::storage::disk_move::{DiskMoveChange, Relocation};
use crate::tasks::task::TaskRequest;
use crate::{HardwareChange, Outcome, Step, StepEvent, TaskKind, version};

const BYTES: u64 = 1 << 20;

/// A VM with two managed disks, and a target for each.
fn setup(is_running: bool) -> (Model, VmId, Vec<Relocation>) {
    let mut model = Model::new(2);
    model.state.version = version::MAINTENANCE;
    let vm = model.create("web");
    let disks = ["a", "b"].map(|name| {
        let from = add_volume(&mut model, VolumeKind::Disk, name);
        let path = from.clone();
        model.apply(Change::Catalog(CatalogChange::FinishVolume { path, bytes: BYTES }));
        assert_eq!(
            change(&mut model, vm, HardwareChange::AddDisk(DiskSpec::raw(&from))),
            Outcome::Done
        );
        Relocation { from, to: add_volume(&mut model, VolumeKind::Disk, &format!("{name}-new")) }
    });
    if is_running {
        model.begin(vm, TaskKind::Start);
        model.settle(3);
    }
    (model, vm, disks.into())
}

fn change(model: &mut Model, vm: VmId, change: HardwareChange) -> Outcome {
    let (patch, hardware) = (VmPatch::default(), vec![change]);
    model.apply(Change::Reconfigure { vm, name: None, patch, hardware })
}

fn request(model: &mut Model, vm: VmId, disks: &[Relocation], keep_source: bool) -> Outcome {
    let (disks, by) = (disks.to_vec(), "admin".into());
    model.apply(Change::DiskMove(DiskMoveChange::Begin {
        vm,
        disks,
        keep_source,
        bytes_per_s: 0,
        by,
    }))
}

#[track_caller]
fn begin(model: &mut Model, vm: VmId, disks: &[Relocation]) -> TaskId {
    match request(model, vm, disks, false) {
        Outcome::Task(task) => task,
        other => panic!("{other:?}"),
    }
}

fn paths(model: &Model, vm: VmId) -> Vec<&str> {
    model.state.vms[&vm].spec.disks.iter().filter_map(|disk| disk.path.to_str()).collect()
}

fn cancel(model: &mut Model, task: TaskId) -> Outcome {
    model.apply(Change::CancelTask { task, by: "admin".into() })
}

#[test]
fn a_source_is_deleted_only_after_the_runner_has_switched_and_its_name_stays_with_the_disk() {
    let (mut model, vm, disks) = setup(true);
    let (a, b, task) = (&disks[0], &disks[1], begin(&mut model, vm, &disks));
    model.step(task, Delivery::Done);
    assert_eq!(paths(&model, vm), [&a.to, &b.from]);
    assert_eq!([&a.from, &a.to, &b.to].map(|it| state_of(&model, it)), [Ready, Ready, Creating]);
    for path in [a.from.clone(), b.to.clone()] {
        let deleted = model.apply(Change::Catalog(CatalogChange::DeleteVolume { path }));
        assert_refused(deleted, "a disk move uses it");
    }
    model.settle(1);
    assert_eq!(model.state.tasks[&task].outcome, Some(Ok(())));
    assert_eq!(paths(&model, vm), [&a.to, &b.to]);
    assert_eq!([&a.from, &b.from].map(|it| state_of(&model, it)), [Deleting; 2]);
    assert_eq!(model.state.find_volume(VolumeKind::Disk, "a").unwrap().0, &a.to);
}

#[test]
fn cancelling_a_disk_move_keeps_switched_disks_and_deletes_the_other_copies() {
    for (steps, moved) in [(0, 0), (1, 1), (2, 1)] {
        let (mut model, vm, disks) = setup(true);
        let task = begin(&mut model, vm, &disks);
        (0..steps).for_each(|_| _ = model.step(task, Delivery::Done));
        assert_eq!(cancel(&mut model, task), Outcome::Done);
        model.settle(1);
        let error = model.state.tasks[&task].outcome.clone().unwrap().unwrap_err();
        assert!(model.state.tasks[&task].is_cancelled, "{error}");
        for (index, Relocation { from, to }) in disks.iter().enumerate() {
            let (used, unused) = if index < moved { (to, from) } else { (from, to) };
            assert_eq!((paths(&model, vm)[index], state_of(&model, unused)), (&**used, Deleting));
        }
    }
    let (mut model, vm, disks) = setup(true);
    let task = begin(&mut model, vm, &disks[..1]);
    model.step(task, Delivery::Done);
    assert_refused(cancel(&mut model, task), "already been switched");
    let (mut model, vm, disks) = setup(true);
    let task = begin(&mut model, vm, &disks);
    model.step(task, Delivery::Refused);
    assert_refused(cancel(&mut model, task), "already failed");
}

#[test]
fn a_reinstated_runner_gets_the_disk_move_decision_before_any_other_task() {
    for switch in [false, true] {
        let (mut model, vm, disks) = setup(true);
        let (disk, task) = (&disks[0], begin(&mut model, vm, &disks));
        if switch {
            model.step(task, Delivery::Done);
        }
        let (step_no, node) = (model.state.tasks[&task].step_no, model.running(vm)[0].0);
        model.apply(Change::Advance { task, step_no, event: StepEvent::RunnerLost { node } });
        model.settle(1);
        let unused = if switch { &disk.from } else { &disk.to };
        assert_ne!(state_of(&model, unused), Deleting);
        assert_refused(model.begin(vm, TaskKind::Migrate), "is being moved");
        model.settle(2);
        let last = model.state.tasks.values().next_back().unwrap();
        assert_eq!((&last.step, &last.outcome), (&Step::SettleDisk { switch }, &Some(Ok(()))));
        assert_eq!([unused, &disks[1].to].map(|it| state_of(&model, it)), [Deleting; 2]);
        assert_eq!(model.state.vms[&vm].profile.disk_move, None);
    }
}

#[test]
fn after_a_crash_or_a_stop_the_vm_has_the_committed_file_and_the_other_is_deleted() {
    for (is_switched, crashes) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut model, vm, disks) = setup(true);
        let (Relocation { from, to }, task) = (&disks[0], begin(&mut model, vm, &disks[..1]));
        if is_switched {
            model.step(task, Delivery::Done);
        }
        let (node, epoch) = model.running(vm)[0];
        if crashes {
            model.kill_vmm(node, vm, epoch)
        } else {
            assert!(matches!(model.begin(vm, TaskKind::Stop), Outcome::Task(_)))
        }
        let (used, unused) = if is_switched { (to, from) } else { (from, to) };
        assert_ne!(state_of(&model, unused), Deleting, "there is no proof yet");
        model.settle(20);
        assert_eq!((paths(&model, vm)[0], state_of(&model, unused)), (&**used, Deleting));
        assert_eq!(model.running(vm).len(), usize::from(crashes));
    }
}

#[test]
fn the_copy_of_a_stopped_vm_counts_only_if_the_vm_has_not_run_since() {
    let (mut model, vm, disks) = setup(false);
    let epoch = model.state.vms[&vm].epoch;
    let mut copied = |disk: &Relocation| {
        let (disk, keep_source) = (disk.clone(), true);
        model.apply(Change::DiskMove(DiskMoveChange::Copied {
            vm,
            epoch,
            disk,
            bytes: BYTES,
            keep_source,
        }))
    };
    assert_eq!(copied(&disks[0]), Outcome::Done);
    assert_refused(copied(&disks[1]), "started, changed or deleted");
    assert_eq!(paths(&model, vm), [&disks[0].to, &disks[1].from]);
    assert_eq!(model.state.find_volume(VolumeKind::Disk, "a-new").unwrap().0, &disks[0].from);
}

#[test]
fn pending_changes_saved_state_and_checkpoints_prevent_a_disk_move() {
    let (mut model, vm, disks) = setup(true);
    change(&mut model, vm, HardwareChange::RemoveDisk(disks[1].from.clone().into()));
    assert_refused(request(&mut model, vm, &disks, false), "pending changes");

    let (mut model, vm, disks) = setup(true);
    model.begin(vm, TaskKind::Save);
    model.settle(3);
    assert_refused(request(&mut model, vm, &disks, false), "bell vm restore web");

    let (mut model, vm, disks) = setup(true);
    let take = TaskRequest { vm, kind: TaskKind::Checkpoint, node: None, by: "admin".into() };
    model.apply(Change::BeginCheckpoint { request: take, name: "before".into() });
    model.settle(3);
    assert_refused(request(&mut model, vm, &disks, false), "checkpoint delete web before");

    let (mut model, vm, disks) = setup(true);
    begin(&mut model, vm, &disks);
    let removal = HardwareChange::RemoveDisk(disks[1].from.clone().into());
    assert_refused(change(&mut model, vm, removal), "is being moved");
}
