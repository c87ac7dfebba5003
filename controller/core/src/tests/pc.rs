//! The hardware of the machine type `pc-1`: the CD drive, the NVRAM disk, and the nodes that can run it.

use std::path::Path;

use bellwether_types::capability::{MACHINE_PC_1, PC_HARDWARE, TPM, UEFI};
use bellwether_types::vm::{
    DiskBus, DiskSpec, Display, Firmware, Hardware, MachineType, Spec, VmSpec,
};
use bellwether_types::{Arbiter, NodeId, VmId, VmPatch};

use super::catalog::{add_volume, assert_refused, delete, state_of};
use super::model::Model;
use crate::command::Change;
use crate::placement::planner;
use crate::storage::catalog::{CatalogChange, VolumeKind, VolumeState};
use crate::tasks::task::TaskRequest;
use crate::vm::hardware::drives::{append, disk_on, take_cd};
use crate::{HardwareChange, Outcome, Place, TaskKind, saga, version};

/// A cluster with one node for each list of extra capabilities. Every node supports the machine type `pc-1`.
pub(super) fn cluster(nodes: &[&[&str]]) -> Model {
    let mut model = Model::new(nodes.len() as u64);
    for (node, more) in (1..).map(NodeId).zip(nodes) {
        let boot_id = model.hosts[&node].boot;
        let all = more.iter().chain(&[MACHINE_PC_1, PC_HARDWARE]);
        let capabilities = all.map(|name| name.to_string()).collect();
        model.apply(Change::NoteCapabilities { node, boot_id, capabilities });
    }
    model
}

pub(super) fn spec(name: &str) -> Spec {
    let mut spec = Spec::from(VmSpec {
        name: name.into(),
        vcpus: 1,
        memory_mib: 256,
        kernel: None,
        initrd: None,
        cmdline: String::new(),
        disks: vec![DiskSpec::raw(format!("/s/{name}.raw"))],
        nics: Vec::new(),
        possible_owners: Default::default(),
        priority: 0,
        restart: Default::default(),
        options: Default::default(),
    });
    spec.options.hardware = Hardware { machine: MachineType::Pc1, ..Default::default() };
    spec
}

pub(super) fn creation(model: &Model, spec: Spec) -> (VmId, Change) {
    let id = VmId::from_uuid(uuid::Uuid::from_u128(u128::from(model.state.next_event) << 8));
    (id, Change::CreateVm { id, spec, rules: Default::default(), arbiter: Arbiter::Storage })
}

fn create(model: &mut Model, name: &str) -> VmId {
    let (id, change) = creation(model, spec(name));
    assert_eq!(model.apply(change), Outcome::Done);
    id
}

pub(super) fn run(model: &mut Model, vm: VmId, kind: TaskKind) {
    model.begin(vm, kind);
    model.settle(4);
}

pub(super) fn change(model: &mut Model, vm: VmId, hardware: Vec<HardwareChange>) -> Outcome {
    let request = TaskRequest { vm, kind: TaskKind::Plug, node: None, by: "admin".into() };
    let (name, patch) = (None, VmPatch::default());
    let outcome = model.apply(Change::ReconfigureNow { request, name, patch, hardware });
    model.settle(4);
    outcome
}

fn insert(model: &mut Model, vm: VmId, path: Option<&str>) {
    let changes = model.state.vms[&vm].cd_changes(path.map(Path::new), false);
    let outcome = change(model, vm, changes);
    assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
}

fn cd(model: &Model, vm: VmId) -> Option<&str> {
    model.state.vms[&vm].spec.disk_on(DiskBus::Cdrom)?.path.to_str()
}

/// Makes a change that needs NVRAM, together with a new volume for it, as the API does.
pub(super) fn with_nvram(model: &mut Model, vm: VmId, wanted: HardwareChange) -> (String, Outcome) {
    let path = add_volume(
        model,
        VolumeKind::Nvram,
        &format!("nvram-{}", model.state.catalog.volumes.len()),
    );
    let nvram = HardwareChange::AddDisk(disk_on(DiskBus::Nvram, &path));
    (path, change(model, vm, vec![wanted, nvram]))
}

#[test]
fn running_vms_share_an_image_that_cannot_be_deleted_while_it_is_in_a_drive() {
    let mut model = cluster(&[&[]]);
    let path = add_volume(&mut model, VolumeKind::Image, "debian");
    model.apply(Change::Catalog(CatalogChange::FinishVolume { path: path.clone(), bytes: 2048 }));
    let vms = ["a", "b"].map(|name| create(&mut model, name));
    for vm in vms {
        run(&mut model, vm, TaskKind::Start);
        insert(&mut model, vm, Some(&path));
        assert!(model.devices(vm).disks.contains(&path.clone().into()));
    }
    let deletion = Change::Catalog(CatalogChange::DeleteVolume { path });
    insert(&mut model, vms[0], Some("/s/other.iso"));
    assert_refused(model.apply(deletion.clone()), "VM b");
    insert(&mut model, vms[1], None);
    assert_eq!((cd(&model, vms[0]), cd(&model, vms[1])), (Some("/s/other.iso"), None));
    assert_eq!(model.apply(deletion), Outcome::Done);
}

#[test]
fn inserting_the_cd_again_cancels_its_pending_ejection() {
    let mut model = cluster(&[&[]]);
    let vm = create(&mut model, "web");
    insert(&mut model, vm, Some("/s/a.iso"));
    change(&mut model, vm, vec![HardwareChange::AddDisk(DiskSpec::raw("/s/data.raw"))]);
    run(&mut model, vm, TaskKind::Start);
    run(&mut model, vm, TaskKind::Save);
    insert(&mut model, vm, Some("/s/b.iso"));
    assert_eq!(model.state.vms[&vm].changes.len(), 2);
    insert(&mut model, vm, Some("/s/a.iso"));
    assert_eq!(model.state.vms[&vm].changes, []);
}

#[test]
fn the_other_disks_keep_their_slots_without_the_cd() {
    let mut spec = spec("web");
    append(&mut spec, disk_on(DiskBus::Cdrom, "/s/a.iso"));
    append(&mut spec, DiskSpec::raw("/s/data.raw"));
    let cd = take_cd(&mut spec, false).unwrap();
    assert_eq!(
        (spec.disks[1].slot_at(1), spec.disks[1].serial_at(1)),
        (2, "bellwether-disk2".into())
    );
    append(&mut spec, cd);
    assert_eq!((spec.disks[2].slot_at(2), spec.validate()), (1, Ok(())));
}

#[test]
fn sata_disks_and_a_tpm_wait_for_the_next_start() {
    let mut model = cluster(&[&[TPM]]);
    let vm = create(&mut model, "web");
    run(&mut model, vm, TaskKind::Start);
    change(&mut model, vm, vec![HardwareChange::AddDisk(disk_on(DiskBus::Sata, "/s/sata.raw"))]);
    let (nvram, _) = with_nvram(&mut model, vm, HardwareChange::Tpm(true));
    assert_eq!((model.devices(vm).disks.len(), model.state.vms[&vm].changes.len()), (1, 3));
    assert_eq!(state_of(&model, &nvram), VolumeState::Ready);
    run(&mut model, vm, TaskKind::Stop);
    run(&mut model, vm, TaskKind::Start);
    change(&mut model, vm, vec![HardwareChange::RemoveDisk("/s/sata.raw".into())]);
    assert_eq!((model.devices(vm).disks.len(), model.state.vms[&vm].changes.len()), (3, 1));
}

#[test]
fn the_nvram_disk_cannot_be_removed_while_needed_and_is_deleted_with_its_vm() {
    let mut model = cluster(&[&[UEFI]]);
    let vm = create(&mut model, "web");
    let uefi = HardwareChange::Firmware(Firmware::Uefi);
    assert_refused(change(&mut model, vm, vec![uefi.clone()]), "needs its NVRAM disk");
    let (unused, outcome) = with_nvram(&mut model, vm, HardwareChange::Tpm(true));
    assert_refused(outcome, "n1 (cannot emulate a TPM; install the package swtpm");
    assert_eq!(state_of(&model, &unused), VolumeState::Creating, "the leader cleans this up");
    let (nvram, _) = with_nvram(&mut model, vm, uefi);
    let removal = HardwareChange::RemoveDisk(nvram.clone().into());
    assert_refused(change(&mut model, vm, vec![removal]), "needs its NVRAM disk");
    let as_disk = HardwareChange::SetDisk(DiskSpec::raw(&nvram));
    assert_refused(change(&mut model, vm, vec![as_disk]), "has bus=nvram");
    delete(&mut model, vm);
    assert_eq!(state_of(&model, &nvram), VolumeState::Deleting);
}

#[test]
fn firmware_is_needed_to_boot_but_not_to_migrate() {
    let mut model = cluster(&[&[], &[UEFI]]);
    let vm = create(&mut model, "web");
    with_nvram(&mut model, vm, HardwareChange::Firmware(Firmware::Uefi));
    run(&mut model, vm, TaskKind::Start);
    assert_eq!(model.state.vms[&vm].runs_on(), Some(NodeId(2)));
    assert_eq!(model.state.unmet_needs().len(), 1);
    run(&mut model, vm, TaskKind::Migrate);
    assert_eq!(model.state.vms[&vm].runs_on(), Some(NodeId(1)));
    run(&mut model, vm, TaskKind::Migrate);
    model.power_off(NodeId(2));
    model.settle(40);
    let pending = model.state.vms[&vm].pending.clone().unwrap_or_default();
    assert!(pending.contains("n1 (has no UEFI firmware; install the package ovmf"), "{pending}");
    // A VMM that only takes the VM's locks, to get a fence proof, needs none of the VM's PC hardware.
    let mut stopped = model.state.vms[&vm].clone();
    assert!(matches!(stopped.place, Place::Revoked(_)));
    stopped.desired = crate::Desired::Stopped;
    let plain = saga::proof_only_spec(&stopped).unwrap();
    assert_eq!((plain.validate(), plain.pc_feature(), plain.disks.len()), (Ok(()), None, 2));
}

#[test]
fn a_pc_needs_an_upgraded_cluster_and_memory_for_its_devices() {
    let mut old = Model::new(1);
    let (_, creation) = creation(&old, spec("web"));
    assert_eq!(creation.min_version(), version::PC);
    assert_refused(old.apply(creation), "n1 (lacks the machine type pc-1; upgrade it)");

    let mut model = cluster(&[&[UEFI]]);
    let vm = create(&mut model, "web");
    with_nvram(&mut model, vm, HardwareChange::Firmware(Firmware::Uefi));
    change(&mut model, vm, vec![HardwareChange::Display(Display::Vga)]);
    run(&mut model, vm, TaskKind::Start);
    let node = &model.state.nodes[&NodeId(1)];
    assert_eq!(planner::free(&model.state, node).memory_mib, 4_096 - 256 - 16 - 4);
}
