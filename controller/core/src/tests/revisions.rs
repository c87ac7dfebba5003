//! Machine revisions and what came with them: growth, the kept firmware, sector sizes and application monitors.

use bellwether_types::capability::{
    MACHINE_REVISION_2, MACHINE_REVISION_3, REVISED_HARDWARE, REVISED_HARDWARE_3, SECURE_BOOT, UEFI,
};
use bellwether_types::vm::{DiskSpec, Firmware, MachineType, Revision};
use bellwether_types::{ClusterPatch, NodeId, VmId, VmPatch};

use super::catalog::assert_refused;
use super::model::Model;
use super::pc::{change, cluster, creation, run, spec, with_nvram};
use crate::HardwareChange as To;
use crate::access::auth::{AuthChange, CustomRole};
use crate::access::pools::{Amounts, Pool, PoolChange};
use crate::command::Change;
use crate::vm::hardware::needs::{Need, unmet};
use crate::vm::monitor::{Monitor, Verdict};
use crate::vm::profile::{DiskCheckpoint, Edit, ProfileChange};
use crate::{Outcome, TaskKind};

const NEW: &[&str] = &[MACHINE_REVISION_2, REVISED_HARDWARE, UEFI];

/// A stopped VM with one vCPU and 256 MiB.
fn growable(model: &mut Model, name: &str) -> VmId {
    let mut spec = spec(name);
    (spec.ext.revision, spec.ext.max_vcpus, spec.ext.max_memory_mib) = (Revision::Second, 4, 8192);
    let (id, change) = creation(model, spec);
    assert_eq!(model.apply(change), Outcome::Done);
    id
}

fn size(model: &Model, vm: VmId) -> (u32, u64) {
    let spec = &model.state.vms[&vm].spec;
    (spec.vcpus, spec.memory_mib)
}

fn node_of(model: &Model, vm: VmId) -> Option<NodeId> {
    model.state.vms[&vm].runs_on()
}

#[test]
fn a_running_vm_grows_at_once_and_shrinks_at_its_next_stop() {
    let mut model = cluster(&[NEW, NEW]);
    let vm = growable(&mut model, "db");
    run(&mut model, vm, TaskKind::Start);
    assert_refused(
        change(&mut model, vm, vec![To::Vcpus(2), To::MemoryMib(300)]),
        "steps of 128 MiB",
    );
    assert_refused(change(&mut model, vm, vec![To::Vcpus(5)]), "--max-vcpus");
    assert_eq!(size(&model, vm), (1, 256));
    change(&mut model, vm, vec![To::Vcpus(3), To::MemoryMib(512)]);
    change(&mut model, vm, vec![To::MemoryMib(128)]);
    run(&mut model, vm, TaskKind::Migrate);
    let (node, epoch) = model.running(vm)[0];
    model.kill_vmm(node, vm, epoch);
    model.settle(8);
    assert!(model.running(vm)[0].1 > epoch);
    assert_eq!(size(&model, vm), (3, 512));
    run(&mut model, vm, TaskKind::Stop);
    assert_eq!(size(&model, vm), (3, 128));
}

#[test]
fn growth_needs_room_in_the_pool_the_node_and_the_reserve() {
    let mut model = cluster(&[NEW, NEW]);
    let [db, web] = ["db", "web"].map(|name| growable(&mut model, name));
    for vm in [db, web] {
        run(&mut model, vm, TaskKind::Start);
    }
    assert_refused(change(&mut model, db, vec![To::MemoryMib(8192)]), "has room for");
    let patch = ClusterPatch { reserve_nodes: Some(1), ..ClusterPatch::default() };
    model.apply(Change::SetCluster { patch });
    change(&mut model, db, vec![To::MemoryMib(3072)]);
    assert_refused(change(&mut model, web, vec![To::MemoryMib(2048)]), "loss of 1 node");

    let pool = Pool { quota: Amounts { vcpus: 2, ..Amounts::default() }, ..Pool::default() };
    model.apply(Change::Pool(PoolChange::Set { name: "dev".into(), pool }));
    model.apply(Change::Pool(PoolChange::Assign { vm: web, pool: "dev".into() }));
    assert_refused(change(&mut model, web, vec![To::Vcpus(3)]), "quota of pool dev");
    change(&mut model, web, vec![To::Vcpus(2)]);
    assert_eq!(model.state.used_by_pool("dev").vcpus, 2);
    assert_eq!([size(&model, db), size(&model, web)], [(1, 3072), (2, 256)]);
}

#[test]
fn revision_3_needs_version_4_and_an_upgraded_agent_and_vmm() {
    let only_vmm = [NEW, &[MACHINE_REVISION_3]].concat();
    let upgraded = [NEW, &[MACHINE_REVISION_3, REVISED_HARDWARE_3]].concat();
    let mut model = cluster(&[NEW, only_vmm.as_slice(), upgraded.as_slice()]);
    let mut mixed = model.state.clone();
    mixed.version = crate::version::THIRD_REVISION;
    assert_eq!(mixed.default_revision(true), Revision::Second);
    let mut third = spec("win");
    third.ext.revision = Revision::Third;
    let (vm, creation) = creation(&model, third);
    assert_eq!(creation.min_version(), crate::version::THIRD_REVISION);
    assert_eq!(model.apply(creation), Outcome::Done);
    run(&mut model, vm, TaskKind::Start);
    assert_eq!(node_of(&model, vm), Some(NodeId(3)));
    let spec = &model.state.vms[&vm].spec;
    for node in [NodeId(1), NodeId(2)] {
        assert_eq!(unmet(spec, false, &model.state.nodes[&node]), Some(Need::ThirdRevision));
    }

    let mut state = cluster(&[upgraded.as_slice()]).state.clone();
    state.version = crate::version::THIRD_REVISION;
    assert_eq!(state.default_revision(true), Revision::Third);
    assert_eq!(state.default_revision(false), Revision::Second);
    state.version = crate::version::REVISIONS;
    assert_eq!(state.default_revision(true), Revision::Second);
}

#[test]
fn a_machine_changes_only_once_it_is_stopped_and_then_avoids_older_nodes() {
    let mut model = cluster(&[&[], NEW]);
    assert_eq!(model.state.newest_revision(), Revision::First);
    let vm = model.create("old");
    assert_refused(change(&mut model, vm, vec![To::MaxVcpus(2)]), "--machine virt-1.2");
    run(&mut model, vm, TaskKind::Start);
    change(&mut model, vm, vec![To::Machine(MachineType::Pc1), To::Revision(Revision::Second)]);
    for (kind, name) in
        [(TaskKind::Save, "virt-1.1"), (TaskKind::Restore, "virt-1.1"), (TaskKind::Stop, "pc-1.2")]
    {
        run(&mut model, vm, kind);
        assert_eq!(model.state.vms[&vm].spec.machine_name().to_string(), name);
    }
    run(&mut model, vm, TaskKind::Start);
    assert_eq!(node_of(&model, vm), Some(NodeId(2)));
}

#[test]
fn a_vm_that_keeps_its_firmware_needs_none_from_its_node() {
    let mut model = cluster(&[NEW, &[NEW, &[SECURE_BOOT]].concat()]);
    let vm = growable(&mut model, "win");
    with_nvram(&mut model, vm, To::Firmware(Firmware::Uefi));
    change(&mut model, vm, vec![To::SecureBoot(true)]);
    let lack = |it: &Model| unmet(&it.state.vms[&vm].spec, true, &it.state.nodes[&NodeId(1)]);
    run(&mut model, vm, TaskKind::Start);
    assert_eq!(lack(&model), Some(Need::SecureBoot));
    let epoch = model.running(vm)[0].1;
    let note = ProfileChange::NoteMachine { epoch, keeps_firmware: true, clock_offset_minutes: 60 };
    model.apply(Change::Profile { vm, change: note.clone() });
    change(&mut model, vm, vec![To::UpdateFirmware]);
    assert_eq!(lack(&model), None);
    run(&mut model, vm, TaskKind::Stop);
    assert_eq!(model.apply(Change::Profile { vm, change: note }), Outcome::Unchanged, "it is late");
    assert_eq!(lack(&model), Some(Need::SecureBoot));
}

#[test]
fn a_revert_to_disks_without_the_kept_firmware_needs_one_from_the_node() {
    let mut model = cluster(&[NEW]);
    let vm = growable(&mut model, "win");
    with_nvram(&mut model, vm, To::Firmware(Firmware::Uefi));
    let apply = |model: &mut Model, change| {
        assert_eq!(model.apply(Change::Profile { vm, change }), Outcome::Done);
    };
    for name in ["empty", "booted"] {
        let checkpoint = DiskCheckpoint { name: name.into(), ..Default::default() };
        let epoch = model.state.vms[&vm].epoch;
        apply(
            &mut model,
            ProfileChange::AddCheckpoint { checkpoint, epoch, volumes: <_>::default() },
        );
        model.state.vms.get_mut(&vm).unwrap().spec.ext.keeps_firmware = true;
    }
    for (name, keeps) in [("booted", true), ("empty", false)] {
        apply(&mut model, ProfileChange::BeginRevert { name: name.into() });
        apply(&mut model, ProfileChange::EndRevert { name: name.into() });
        assert_eq!(model.state.vms[&vm].spec.ext.keeps_firmware, keeps, "{name}");
    }
}

#[test]
fn the_sector_size_belongs_to_the_disk_and_not_to_its_slot() {
    let mut model = cluster(&[NEW]);
    let vm = growable(&mut model, "db");
    let is_large = |it: &Model, path: &str| it.state.vms[&vm].spec.has_large_sectors(path.as_ref());
    change(&mut model, vm, vec![To::AddLargeDisk(DiskSpec::raw("/s/a"))]);
    change(
        &mut model,
        vm,
        vec![To::SetDisk(DiskSpec { read_only: true, ..DiskSpec::raw("/s/a") })],
    );
    assert!(is_large(&model, "/s/a") && !is_large(&model, "/s/db.raw"));
    assert_refused(
        change(&mut model, vm, vec![To::RemoveDisk("/s/db.raw".into())]),
        "BIOS cannot boot",
    );
    change(&mut model, vm, vec![To::RemoveDisk("/s/a".into())]);
    change(&mut model, vm, vec![To::AddDisk(DiskSpec::raw("/s/b"))]);
    assert!(!is_large(&model, "/s/b"));
}

#[test]
fn a_dependent_vm_waits_for_a_passed_check_of_the_present_runner() {
    let mut model = Model::new(1);
    let (db, web) = (model.create("db"), model.create("web"));
    let patch = VmPatch { start_after: Some([db].into()), ..VmPatch::default() };
    model.apply(Change::SetVm { vm: web, patch });
    let monitor =
        Some(Monitor { command: "true".into(), delays_dependents: true, ..Monitor::default() });
    model.apply(Change::Profile {
        vm: db,
        change: ProfileChange::Edit(Edit { monitor, ..Edit::default() }),
    });
    run(&mut model, db, TaskKind::Start);
    let old = model.running(db)[0].1;
    run(&mut model, db, TaskKind::Stop);
    run(&mut model, db, TaskKind::Start);
    let new = model.running(db)[0].1;
    run(&mut model, web, TaskKind::Start);
    for (epoch, is_healthy) in [(old, true), (new, false), (new, false), (new, true)] {
        assert_eq!(node_of(&model, web), None);
        let change = ProfileChange::NoteApplication {
            verdict: Verdict { epoch, is_healthy },
            detail: "why".into(),
        };
        model.apply(Change::Profile { vm: db, change });
        model.settle(4);
    }
    assert!(node_of(&model, web).is_some());
    let count = |text| model.state.events.iter().filter(|it| it.text.contains(text)).count();
    assert_eq!([count("db has failed: why"), count("db is healthy again")], [1, 1]);
}

#[test]
fn a_role_with_a_permission_that_release_0_2_lacks_waits_for_the_upgrade() {
    let mut model = Model::new(1);
    model.state.version = 2;
    for name in ["vm.monitor", "volume.fetch"] {
        let role = CustomRole { description: String::new(), permissions: [name.into()].into() };
        let change = Change::Auth(AuthChange::SetRole { name: "ops".into(), role });
        assert_eq!(change.min_version(), 3);
        assert!(matches!(model.apply(change), Outcome::Rejected(_)));
    }
}
