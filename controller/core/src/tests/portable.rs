//! Settings that follow a VM or its disks through deletions, restores and reverts.

use bellwether_types::vm::{DiskBus, DiskSpec, NicSpec};
use bellwether_types::{Mac, VmId};

use super::catalog::{add_volume, assert_refused, delete, provision, with_network};
use super::model::Model;
use crate::command::Change;
use crate::state::Index;
use crate::storage::catalog::{CatalogChange, VolumeKind};
use crate::tasks::task::TaskRequest;
use crate::vm::hardware::drives::disk_on;
use crate::vm::portable::PortableVm;
use crate::vm::profile::{DiskCheckpoint, ProfileChange, Quarantine};
use crate::{HardwareChange, Outcome, TaskKind, Vm, version};

/// A cluster of this version with the VM `web` on a network, and the path of its disk.
fn with_vm(version: u32) -> (Model, VmId, String) {
    let mut model = with_network(&[1, 2, 3]);
    model.state.version = version;
    let disk = add_volume(&mut model, VolumeKind::Disk, "d");
    let (vm, _) = provision(&mut model, "web", &[&disk], None);
    (model, vm, disk)
}

fn profile(model: &mut Model, vm: VmId, change: ProfileChange) -> Outcome {
    model.apply(Change::Profile { vm, change })
}

fn reconfigure(model: &mut Model, vm: VmId, hardware: Vec<HardwareChange>) -> Outcome {
    model.apply(Change::Reconfigure { vm, name: None, patch: <_>::default(), hardware })
}

fn quarantine(model: &mut Model, vm: VmId, is_on: bool) {
    let quarantine = is_on.then(|| Quarantine { allow: Vec::new() });
    let change = ProfileChange::SetQuarantine { quarantine, by: "admin".into() };
    assert_eq!(profile(model, vm, change), Outcome::Done);
}

fn is_quarantined(model: &Model, vm: VmId) -> bool {
    model.state.vms[&vm].profile.quarantine.is_some()
}

fn run(model: &mut Model, vm: VmId, kind: TaskKind) {
    assert!(matches!(model.begin(vm, kind), Outcome::Task(_)));
    model.settle(4);
}

fn checkpoint(model: &mut Model, vm: VmId, kind: TaskKind) {
    let request = TaskRequest { vm, kind, node: None, by: "admin".into() };
    let begun = model.apply(Change::BeginCheckpoint { request, name: "c".into() });
    assert!(matches!(begun, Outcome::Task(_)), "{begun:?}");
    model.settle(6);
}

#[test]
fn a_quarantine_stays_with_the_disk_of_a_deleted_vm_until_it_is_released() {
    for (version, stays) in [(version::CATALOG, false), (version::BY_ID, true)] {
        let (mut model, vm, disk) = with_vm(version);
        quarantine(&mut model, vm, true);
        delete(&mut model, vm);
        let (next, _) = provision(&mut model, "next", &[&disk], None);
        assert_eq!(is_quarantined(&model, next), stays);
        if stays {
            quarantine(&mut model, next, false);
        }
        delete(&mut model, next);
        let (last, _) = provision(&mut model, "last", &[&disk], None);
        assert!(!is_quarantined(&model, last));
    }
}

#[test]
fn a_quarantine_stays_with_a_disk_that_is_detached_or_shared() {
    let read_only = |path: &str| DiskSpec { read_only: true, ..DiskSpec::raw(path) };
    for is_shared in [false, true] {
        let (mut model, vm, disk) = with_vm(version::BY_ID);
        quarantine(&mut model, vm, true);
        let change = if is_shared {
            HardwareChange::SetDisk(read_only(&disk))
        } else {
            HardwareChange::RemoveDisk(disk.clone().into())
        };
        assert_eq!(reconfigure(&mut model, vm, vec![change]), Outcome::Done);
        let (other, _) = provision(&mut model, "other", &[], None);
        let add = HardwareChange::AddDisk(read_only(&disk));
        let nic = HardwareChange::RemoveNic(Mac::of(other, 0));
        let tap = HardwareChange::AddNic("tap=tap7".parse().unwrap());
        assert_refused(reconfigure(&mut model, other, vec![nic, tap, add.clone()]), "quarantined");
        assert!(!is_quarantined(&model, other));
        assert_eq!(reconfigure(&mut model, other, vec![add]), Outcome::Done);
        assert!(is_quarantined(&model, other));
    }
}

#[test]
fn a_restored_vm_gets_its_address_only_if_that_is_free() {
    let (mut model, vm, _) = with_vm(version::BY_ID);
    let address = |model: &Model, vm| model.state.vms[&vm].profile.attachments[0].address;
    let restore = |model: &mut Model, mut portable: PortableVm, number| {
        (portable.spec.name, portable.spec.disks) = (format!("r{number}"), Vec::new());
        let id = VmId::from_uuid(uuid::Uuid::from_u128(number));
        let Vm { spec, rules, arbiter, profile, .. } = portable.into_vm(id).0;
        let (volumes, copied) = <_>::default();
        model.apply(Change::Provision { id, spec, rules, arbiter, profile, volumes, copied });
        id
    };
    let portable = PortableVm::of(&model.state, &model.state.vms[&vm]);
    let second = restore(&mut model, portable, 1);
    assert_ne!(address(&model, second), address(&model, vm));
    let (portable, old) =
        (PortableVm::of(&model.state, &model.state.vms[&second]), address(&model, second));
    delete(&mut model, vm);
    delete(&mut model, second);
    let again = restore(&mut model, portable, 2);
    assert_eq!(address(&model, again), old);
}

#[test]
fn a_revert_restores_the_size_of_a_disk_and_names_the_rules_that_are_lost() {
    let (mut model, vm, disk) = with_vm(version::BY_ID);
    run(&mut model, vm, TaskKind::Start);
    checkpoint(&mut model, vm, TaskKind::Checkpoint);
    run(&mut model, vm, TaskKind::Stop);
    model.apply(Change::Catalog(CatalogChange::FinishVolume { path: disk.clone(), bytes: 4096 }));
    let (old, new) = (Mac::of(vm, 0), Mac::of(vm, 9));
    let nic = NicSpec { mac: Some(new), ..NicSpec::on("br0") };
    reconfigure(&mut model, vm, vec![HardwareChange::RemoveNic(old), HardwareChange::AddNic(nic)]);
    profile(
        &mut model,
        vm,
        ProfileChange::SetFirewall { mac: None, rules: vec!["in,drop".parse().unwrap()] },
    );

    let now = &model.state.vms[&vm];
    let changes =
        model.state.revert_changes(now, now.checkpoints[0].taken.as_ref().unwrap()).join("; ");
    assert!(changes.contains(&format!("the firewall rules of NIC {new} are removed")), "{changes}");
    assert!(changes.contains(&format!("NIC {old} has no firewall rules")), "{changes}");
    checkpoint(&mut model, vm, TaskKind::Restore);
    assert_eq!((model.running(vm).len(), model.state.catalog.volumes[&disk].bytes), (1, 512));
}

#[test]
fn a_disk_only_checkpoint_reverts_the_vms_current_nvram_disk() {
    let (mut model, vm, disk) = with_vm(version::BY_ID);
    let mut volume = |kind, name| {
        let path = add_volume(&mut model, kind, name);
        model
            .apply(Change::Catalog(CatalogChange::FinishVolume { path: path.clone(), bytes: 512 }));
        path
    };
    let [old, new] = ["old", "new"].map(|name| volume(VolumeKind::Nvram, name));
    let [of_disk, of_nvram] = ["a", "b"].map(|name| volume(VolumeKind::Snapshot, name));
    let copies = [(disk.clone(), of_disk.clone()), (old, of_nvram.clone())].into();
    // Set up the state that a restore with `--replace` leaves.
    let it = model.state.vms.get_mut(&vm).unwrap();
    it.profile.checkpoints.push(DiskCheckpoint {
        name: "c".into(),
        at: 0,
        by: String::new(),
        copies,
        ..Default::default()
    });
    it.spec.disks = vec![DiskSpec::raw("/restored"), disk_on(DiskBus::Nvram, &new)];
    model.state.index = Index::of(&model.state);

    let begin = || ProfileChange::BeginRevert { name: "c".into() };
    assert_refused(profile(&mut model, vm, begin()), "`bell vm disk add web name=d`");
    assert_refused(profile(&mut model, vm, begin()), "`bell vm disk remove web /restored`");
    model.state.vms.get_mut(&vm).unwrap().spec.disks[0].path = disk.clone().into();
    model.state.index = Index::of(&model.state);
    assert_eq!(profile(&mut model, vm, begin()), Outcome::Done);
    assert_eq!(
        model.state.revert_copies(&model.state.vms[&vm], "c"),
        [(disk, of_disk), (new, of_nvram)]
    );
}

#[test]
fn a_generation_lasts_until_the_vm_goes_back_in_time() {
    for (version, is_recorded) in [(version::CATALOG, false), (version::GUESTS, true)] {
        let (mut model, vm, disk) = with_vm(version);
        let seed = |model: &Model| model.state.vms[&vm].profile.generation_seed;
        let mut seeds = vec![seed(&model)];
        run(&mut model, vm, TaskKind::Start);
        checkpoint(&mut model, vm, TaskKind::Checkpoint);
        for kind in [TaskKind::Migrate, TaskKind::Save, TaskKind::Restore, TaskKind::Stop] {
            run(&mut model, vm, kind);
        }
        assert_eq!(seed(&model), seeds[0]);

        checkpoint(&mut model, vm, TaskKind::Restore);
        seeds.push(seed(&model));
        run(&mut model, vm, TaskKind::Stop);
        let path = add_volume(&mut model, VolumeKind::Snapshot, "copy");
        let copies = [(disk, path.clone())].into();
        model.apply(Change::Catalog(CatalogChange::FinishVolume { path, bytes: 512 }));
        let of_disks = DiskCheckpoint {
            name: "d".into(),
            at: 0,
            by: String::new(),
            copies,
            ..Default::default()
        };
        model.state.vms.get_mut(&vm).unwrap().profile.checkpoints.push(of_disks);
        // The new leader's clock is behind.
        model.now = 1;
        let revert = ProfileChange::BeginRevert { name: "d".into() };
        assert_eq!(profile(&mut model, vm, revert), Outcome::Done);
        seeds.push(seed(&model));
        assert_eq!(seeds.is_sorted_by(|a, b| a < b), is_recorded, "{seeds:?}");
        assert_eq!(seeds == [0; 3], !is_recorded);
    }
}

#[test]
fn a_vm_that_is_restored_with_its_id_begins_a_generation() {
    let (mut model, id, _) = with_vm(version::GUESTS);
    let portable = PortableVm::of(&model.state, &model.state.vms[&id]);
    delete(&mut model, id);
    let Vm { spec, rules, arbiter, profile, .. } = portable.clone().into_vm(id).0;
    let (volumes, copied) = <_>::default();
    model.apply(Change::Provision { id, spec, rules, arbiter, profile, volumes, copied });
    assert!(model.state.vms[&id].profile.generation_seed > portable.generation_seed);
}
