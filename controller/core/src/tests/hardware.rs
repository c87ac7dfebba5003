//! Hardware changes: when they are applied, and which hardware the guest keeps until then.

use bellwether_types::vm::{DiskSpec, NicSpec};
use bellwether_types::{Arbiter, Balloon, Mac, NodeId, VmId, VmPatch};

use super::model::{Delivery, Model};
use super::scenarios::until;
use crate::command::Change;
use crate::tasks::task::TaskRequest;
use crate::{HardwareChange, Outcome, Place, Rejection, RejectionKind, TaskKind};

fn reconfigure(model: &mut Model, vm: VmId, hardware: Vec<HardwareChange>) -> Outcome {
    model.apply(Change::Reconfigure { vm, name: None, patch: VmPatch::default(), hardware })
}

fn refused(outcome: Outcome) -> Rejection {
    match outcome {
        Outcome::Rejected(rejection) => rejection,
        other => panic!("{other:?}"),
    }
}

fn started(model: &mut Model, name: &str) -> VmId {
    let vm = model.create(name);
    model.begin(vm, TaskKind::Start);
    model.settle(3);
    vm
}

fn memory(model: &Model, vm: VmId) -> u64 {
    model.state.vms[&vm].spec.memory_mib
}

fn larger() -> Vec<HardwareChange> {
    vec![HardwareChange::MemoryMib(512), HardwareChange::Vcpus(2)]
}

#[test]
fn hardware_changes_apply_at_once_to_a_stopped_vm() {
    let mut model = Model::new(2);
    let vm = model.create("web");
    assert_eq!(reconfigure(&mut model, vm, larger()), Outcome::Done);
    assert_eq!((memory(&model, vm), model.state.vms[&vm].changes.len()), (512, 0));
    assert_eq!(reconfigure(&mut model, vm, larger()), Outcome::Unchanged);
    let message = &model.state.events.back().unwrap().text;
    assert_eq!(message, "VM web was reconfigured: 512 MiB of memory, 2 vCPUs");
}

/// This test also checks the hardware of each new VMM, because the model refuses to load memory into a VMM whose
/// hardware differs from that of the VMM that saved it.
#[test]
fn a_running_vm_keeps_its_hardware_across_migration_save_and_failover() {
    let mut model = Model::new(3);
    let vm = started(&mut model, "web");
    assert_eq!(reconfigure(&mut model, vm, larger()), Outcome::Done);
    for kind in [TaskKind::Migrate, TaskKind::Save, TaskKind::Restore] {
        model.begin(vm, kind);
        model.settle(4);
        assert_eq!(memory(&model, vm), 256, "{kind:?}");
    }
    let runner = model.place(vm).runner().unwrap().clone();
    let guest = model.memory(vm);
    model.hand_over(runner.node, vm, runner.epoch);
    model.hosts.get_mut(&runner.node).unwrap().connected = false;
    model.settle(40);
    assert_eq!((model.memory(vm), memory(&model, vm)), (guest, 256));
    let node = model.place(vm).runner().unwrap().node;
    model.power_off(node);
    model.settle(40);
    assert_eq!((model.running(vm).len(), memory(&model, vm)), (1, 256), "it comes back as it was");
    model.begin(vm, TaskKind::Stop);
    model.settle(4);
    assert_eq!((memory(&model, vm), model.state.vms[&vm].changes.len()), (512, 0));
    model.begin(vm, TaskKind::Start);
    model.settle(4);
    assert_eq!(model.running(vm).len(), 1);
}

#[test]
fn setting_the_current_value_cancels_a_pending_change() {
    let mut model = Model::new(1);
    let vm = started(&mut model, "web");
    let disk = || DiskSpec::raw("/d");
    reconfigure(&mut model, vm, vec![HardwareChange::AddDisk(disk()), HardwareChange::Vcpus(4)]);
    assert_eq!(model.state.vms[&vm].changes.len(), 2);
    let back = vec![HardwareChange::RemoveDisk("/d".into()), HardwareChange::Vcpus(1)];
    assert_eq!(reconfigure(&mut model, vm, back), Outcome::Done);
    assert_eq!(model.state.vms[&vm].changes, []);
}

/// A VM may be made smaller so that it fits on a node. That helps a waiting start only if the change applies at once.
#[test]
fn hardware_changes_apply_at_once_to_a_vm_that_waits_for_a_node() {
    let mut model = Model::new(1);
    let vm = model.create_of("big", 4_096, 1);
    started(&mut model, "small");
    model.begin(vm, TaskKind::Start);
    model.settle(2);
    assert!(model.state.vms[&vm].pending.is_some());
    reconfigure(&mut model, vm, vec![HardwareChange::MemoryMib(1_024)]);
    model.settle(4);
    assert_eq!(model.running(vm).len(), 1);
}

pub(super) fn reconfigure_now(
    model: &mut Model,
    vm: VmId,
    hardware: Vec<HardwareChange>,
) -> Outcome {
    let request = TaskRequest { vm, kind: TaskKind::Plug, node: None, by: "admin".into() };
    let (name, patch) = (None, VmPatch::default());
    model.apply(Change::ReconfigureNow { request, name, patch, hardware })
}

fn disks(model: &Model, vm: VmId) -> Vec<String> {
    let disks = model.state.vms[&vm].spec.disks.iter();
    disks.map(|disk| disk.path.display().to_string()).collect()
}

#[test]
fn a_running_vm_hotplugs_disks_and_defers_other_changes() {
    let mut model = Model::new(2);
    let vm = started(&mut model, "web");
    let add = |path| HardwareChange::AddDisk(DiskSpec::raw(path));
    let wanted = vec![add("/a"), add("/b"), HardwareChange::Vcpus(4)];
    assert!(matches!(reconfigure_now(&mut model, vm, wanted), Outcome::Task(_)));
    assert!(model.state.vms[&vm].spec.disks.is_empty(), "the machine has not got them yet");
    // The VM cannot migrate during the hotplug.
    assert_eq!(refused(model.begin(vm, TaskKind::Migrate)).kind, RejectionKind::Conflict);
    model.settle(2);
    assert_eq!(disks(&model, vm), ["/a", "/b"]);
    assert_eq!(model.state.vms[&vm].changes, [HardwareChange::Vcpus(4)]);
    let message = &model.state.events.back().unwrap().text;
    assert_eq!(message, "VM web was reconfigured: add disk /a, add disk /b");
    model.begin(vm, TaskKind::Migrate);
    model.settle(4);
    assert_eq!(model.devices(vm).disks.len(), 2);
    let away = vec![HardwareChange::RemoveDisk("/a".into())];
    assert!(matches!(reconfigure_now(&mut model, vm, away), Outcome::Task(_)));
    model.settle(2);
    assert_eq!(disks(&model, vm), ["/b"]);
    assert_eq!(model.state.vms[&vm].spec.disks[0].options.slot, Some(1), "it stays where it was");
}

#[test]
fn a_failed_unplug_stays_pending_and_can_be_retried() {
    let mut model = Model::new(1);
    let vm = started(&mut model, "web");
    reconfigure_now(&mut model, vm, vec![HardwareChange::AddDisk(DiskSpec::raw("/a"))]);
    model.settle(2);
    model.clinging = true;
    let away = || vec![HardwareChange::RemoveDisk("/a".into())];
    reconfigure_now(&mut model, vm, away());
    model.settle(2);
    assert_eq!(disks(&model, vm), ["/a"]);
    let message = &model.state.events.back().unwrap().text;
    assert_eq!(
        message,
        "VM web has changes pending until its next stop: remove disk /a (hotplug failed: it clings)"
    );
    // Adding the disk again cancels the pending removal.
    let back = vec![HardwareChange::AddDisk(DiskSpec::raw("/a"))];
    assert_eq!(reconfigure_now(&mut model, vm, back), Outcome::Done);
    assert_eq!(model.state.vms[&vm].changes, []);
    reconfigure_now(&mut model, vm, away());
    model.settle(2);
    // A new disk does not take the slot of one whose removal is pending.
    reconfigure_now(&mut model, vm, vec![HardwareChange::AddDisk(DiskSpec::raw("/b"))]);
    model.settle(2);
    assert_eq!(disks(&model, vm), ["/a", "/b"]);
    model.clinging = false;
    assert!(matches!(reconfigure_now(&mut model, vm, away()), Outcome::Task(_)));
    model.settle(2);
    assert_eq!((disks(&model, vm), model.state.vms[&vm].changes.len()), (vec!["/b".into()], 0));
}

/// The node is cut off after the disk is plugged in, but before the leader learns of that. The node then seals the
/// guest and hands it over.
#[test]
fn a_guest_handed_over_during_hotplug_keeps_the_new_disk() {
    let mut model = Model::new(2);
    let vm = started(&mut model, "web");
    reconfigure_now(&mut model, vm, vec![HardwareChange::AddDisk(DiskSpec::raw("/a"))]);
    let task = model.state.vms[&vm].task.unwrap();
    model.step(task, Delivery::AnswerLost);
    let runner = model.place(vm).runner().unwrap().clone();
    let guest = model.memory(vm);
    model.hand_over(runner.node, vm, runner.epoch);
    model.hosts.get_mut(&runner.node).unwrap().connected = false;
    model.settle(40);
    assert_eq!((model.memory(vm), disks(&model, vm)), (guest, vec!["/a".into()]));
    assert_eq!(model.devices(vm).disks.len(), 1);
}

#[test]
fn a_stop_replaces_a_hotplug_task_and_applies_its_changes() {
    let mut model = Model::new(1);
    let vm = started(&mut model, "web");
    reconfigure_now(&mut model, vm, vec![HardwareChange::AddDisk(DiskSpec::raw("/a"))]);
    assert!(matches!(model.begin(vm, TaskKind::Stop), Outcome::Task(_)));
    model.settle(3);
    assert_eq!((model.place(vm), disks(&model, vm)), (&Place::Stopped, vec!["/a".into()]));
    // A VM that is off gets the disk at once, without a hotplug.
    let more = vec![HardwareChange::AddDisk(DiskSpec::raw("/b"))];
    assert_eq!(reconfigure_now(&mut model, vm, more), Outcome::Done);
    assert_eq!(disks(&model, vm).len(), 2);
}

#[test]
fn a_hotplug_that_cannot_begin_says_why_and_can_be_repeated() {
    let mut model = Model::new(1);
    model.state.version = crate::version::TASKS;
    let vm = started(&mut model, "web");
    model.begin(vm, TaskKind::Save);
    model.settle(4);
    let add = || vec![HardwareChange::AddDisk(DiskSpec::raw("/a"))];
    assert_eq!(reconfigure_now(&mut model, vm, add()), Outcome::Done);
    let message = &model.state.events.back().unwrap().text;
    assert!(message.contains("not hotplugged") && message.contains("is not running"), "{message}");
    model.begin(vm, TaskKind::Restore);
    model.settle(6);
    assert!(matches!(reconfigure_now(&mut model, vm, add()), Outcome::Task(_)));
    model.settle(2);
    assert_eq!(disks(&model, vm), ["/a"]);
}

/// A hotplug is pending when the node is lost, so the failover ends by querying the VMM's devices.
#[test]
fn a_stop_replaces_a_failover_that_only_queries_devices() {
    let mut model = Model::new(1);
    let vm = started(&mut model, "web");
    reconfigure(&mut model, vm, vec![HardwareChange::AddDisk(DiskSpec::raw("/a"))]);
    let node = model.place(vm).runner().unwrap().node;
    model.hosts.get_mut(&node).unwrap().connected = false;
    model.settle(12);
    assert!(matches!(model.place(vm), Place::Revoked(_)));
    model.hosts.get_mut(&node).unwrap().connected = true;
    model.report(node);
    until(&mut model, vm, "plug");
    assert_eq!(refused(model.begin(vm, TaskKind::Migrate)).kind, RejectionKind::Conflict);
    assert!(matches!(model.begin(vm, TaskKind::Stop), Outcome::Task(_)));
    model.settle(3);
    assert_eq!((model.place(vm), disks(&model, vm)), (&Place::Stopped, vec!["/a".into()]));
}

#[test]
fn a_changed_specification_is_validated_like_a_new_vm() {
    let mut model = Model::new(1);
    let (web, db) = (started(&mut model, "web"), model.create("db"));
    for (change, expected) in [
        (HardwareChange::MemoryMib(3), "multiple of 2"),
        (HardwareChange::MemoryMib(1 << 20), "the largest node"),
        (HardwareChange::Vcpus(0), "0 vCPUs"),
        (HardwareChange::Kernel(None), "nothing to boot from"),
        (HardwareChange::RemoveDisk("/no".into()), "has no disk /no"),
        (HardwareChange::SetNic(NicSpec::on("br0")), "by its MAC address"),
    ] {
        let text = refused(reconfigure(&mut model, web, vec![change])).text;
        assert!(text.contains(expected), "{text}");
    }
    // A disk whose addition is pending also belongs to its VM.
    let disk = || vec![HardwareChange::AddDisk(DiskSpec::raw("/d"))];
    assert_eq!(reconfigure(&mut model, web, disk()), Outcome::Done);
    assert_eq!(refused(reconfigure(&mut model, db, disk())).kind, RejectionKind::Conflict);
    assert_eq!(refused(reconfigure(&mut model, web, disk())).kind, RejectionKind::AlreadyExists);
    // A command that changes both a VM's rules and its hardware applies all of its changes or none.
    let patch = VmPatch { priority: Some(9), ..VmPatch::default() };
    let hardware = vec![HardwareChange::Vcpus(99)];
    refused(model.apply(Change::Reconfigure { vm: web, name: None, patch, hardware }));
    assert_eq!(model.state.vms[&web].spec.priority, 0);
}

#[test]
fn devices_keep_their_serials_and_macs_when_others_are_removed() {
    let mut model = Model::new(1);
    let vm = model.create("web");
    let disks = ["/a", "/b", "/c"].map(|path| HardwareChange::AddDisk(DiskSpec::raw(path)));
    let nics = [(); 3].map(|()| HardwareChange::AddNic(NicSpec::on("br0")));
    reconfigure(&mut model, vm, disks.into_iter().chain(nics).collect());
    let second = Mac::of(vm, 1);
    let away = vec![HardwareChange::RemoveDisk("/a".into()), HardwareChange::RemoveNic(second)];
    assert_eq!(reconfigure(&mut model, vm, away), Outcome::Done);
    let spec = &model.state.vms[&vm].spec;
    let serials: Vec<_> = spec.disks.iter().zip(0..).map(|(disk, at)| disk.serial_at(at)).collect();
    assert_eq!(serials, ["bellwether-disk1", "bellwether-disk2"]);
    assert_eq!([spec.nics[0].mac, spec.nics[1].mac], [None, Some(Mac::of(vm, 2))]);
    // New devices get unused serial numbers and MAC addresses.
    let (disk, nic) = (DiskSpec::raw("/d"), NicSpec::on("br1"));
    reconfigure(&mut model, vm, vec![HardwareChange::AddDisk(disk), HardwareChange::AddNic(nic)]);
    let spec = &model.state.vms[&vm].spec;
    assert_eq!(spec.disks[2].serial_at(2), "bellwether-disk0");
    assert_eq!(spec.nics[2].mac, Some(second));
}

#[test]
fn a_rename_applies_at_once_and_an_arbiter_change_after_the_vm_stops() {
    let mut model = Model::new(1);
    let (web, _db) = (started(&mut model, "web"), model.create("db"));
    let rename = |name: &str| Change::Reconfigure {
        vm: web,
        name: Some(name.into()),
        patch: VmPatch::default(),
        hardware: vec![HardwareChange::Arbiter(Arbiter::Lease)],
    };
    assert_eq!(refused(model.apply(rename("db"))).kind, RejectionKind::AlreadyExists);
    assert_eq!(refused(model.apply(rename("a b"))).kind, RejectionKind::Invalid);
    assert_eq!(model.apply(rename("shop")), Outcome::Done);
    assert_eq!(model.state.find_vm("shop").map(|vm| vm.id), Some(web));
    assert_eq!(model.state.vms[&web].arbiter(), Arbiter::Storage);
    model.begin(web, TaskKind::Stop);
    model.settle(3);
    assert_eq!(model.state.vms[&web].arbiter(), Arbiter::Lease);
}

#[test]
fn hardware_changes_to_a_saved_vm_stay_pending_until_it_stops() {
    let mut model = Model::new(2);
    let vm = started(&mut model, "web");
    model.begin(vm, TaskKind::Save);
    model.settle(4);
    assert!(matches!(model.place(vm), Place::Sealed { .. }));
    reconfigure(&mut model, vm, larger());
    assert_eq!(memory(&model, vm), 256);
    assert_eq!(model.state.used_on(NodeId(1)).memory_mib, 0);
    model.begin(vm, TaskKind::Restore);
    model.settle(4);
    assert_eq!((model.running(vm).len(), memory(&model, vm)), (1, 256));
    model.begin(vm, TaskKind::Stop);
    model.settle(4);
    assert_eq!(memory(&model, vm), 512);
    model.begin(vm, TaskKind::Delete);
    model.settle(4);
    assert!(model.state.vms.is_empty());
}

#[test]
fn the_balloon_target_applies_at_once_and_is_cleared_if_memory_shrinks_below_it() {
    let mut model = Model::new(1);
    let vm = started(&mut model, "web");
    let target = |model: &Model| model.state.vms[&vm].spec.options.memory_target_mib;
    let ask = |mib| HardwareChange::MemoryTarget(Some(mib));
    let changes = vec![HardwareChange::MemoryMib(128), ask(192)];
    assert_eq!(reconfigure(&mut model, vm, changes), Outcome::Done);
    assert_eq!((target(&model), memory(&model, vm)), (Some(192), 256));
    assert_eq!(model.state.vms[&vm].changes, [HardwareChange::MemoryMib(128)]);
    let more = refused(reconfigure(&mut model, vm, vec![ask(257)]));
    assert!(more.text.contains("give 1 to 256 MiB"), "{more}");
    model.begin(vm, TaskKind::Stop);
    model.settle(4);
    assert_eq!((target(&model), memory(&model, vm)), (None, 128), "it has no more than that");
}

#[test]
fn a_reported_balloon_target_that_differs_from_the_state_is_detected() {
    let mut model = Model::new(1);
    let vm = started(&mut model, "web");
    let node = model.place(vm).runner().unwrap().node;
    let noticed = |model: &mut Model, asked_mib: u64| {
        let mut report = model.observed.nodes[&node].clone();
        report.nonce += 1;
        let target = asked_mib << 20;
        report.vms[0].balloon = Some(Balloon { target, ..Balloon::default() });
        model.observed.take(node, report, &model.state);
        model.observed.asked_otherwise().collect::<Vec<_>>()
    };
    assert_eq!(noticed(&mut model, 0), []);
    reconfigure(&mut model, vm, vec![HardwareChange::MemoryTarget(Some(192))]);
    assert_eq!(noticed(&mut model, 0), [vm]);
    assert_eq!(noticed(&mut model, 64), []);
}
