//! Tests pools and their quotas. After each command, the invariant checks recount each pool's usage, and compare the
//! result with the total that the state's index keeps.

use bellwether_types::vm::DiskSpec;
use bellwether_types::{VmId, VmPatch};

use super::catalog::{add_volume, assert_refused};
use super::model::Model;
use crate::access::pools::{Amounts, Pool, PoolChange};
use crate::command::Change;
use crate::storage::catalog::{CatalogChange, Volume, VolumeKind};
use crate::tasks::task::TaskRequest;
use crate::{HardwareChange, Outcome, TaskKind};

const MIB: u64 = 1 << 20;

fn set_quota(model: &mut Model, quota: Amounts) {
    let change = PoolChange::Set { name: "dev".into(), pool: Pool { quota, ..Pool::default() } };
    assert_eq!(model.apply(Change::Pool(change)), Outcome::Done);
}

fn assign(model: &mut Model, vm: VmId, pool: &str) -> Outcome {
    model.apply(Change::Pool(PoolChange::Assign { vm, pool: pool.into() }))
}

fn change(model: &mut Model, vm: VmId, change: HardwareChange) -> Outcome {
    let (patch, hardware) = (VmPatch::default(), vec![change]);
    model.apply(Change::Reconfigure { vm, name: None, patch, hardware })
}

fn run(model: &mut Model, vm: VmId, kind: TaskKind) {
    model.begin(vm, kind);
    model.settle(4);
}

fn checkpoint(model: &mut Model, vm: VmId, kind: TaskKind) -> Outcome {
    let request = TaskRequest { vm, kind, node: None, by: "admin".into() };
    model.apply(Change::BeginCheckpoint { request, name: "clean".into() })
}

/// The pool `dev`, with a stopped VM of 256 MiB.
fn pooled(quota: Amounts) -> (Model, VmId) {
    let mut model = Model::new(2);
    set_quota(&mut model, quota);
    let vm = model.create("web");
    assert_eq!(assign(&mut model, vm, "dev"), Outcome::Done);
    (model, vm)
}

/// A complete disk in no pool.
fn disk(model: &mut Model, name: &str, bytes: u64) -> String {
    let path = add_volume(model, VolumeKind::Disk, name);
    model.apply(Change::Catalog(CatalogChange::FinishVolume { path: path.clone(), bytes }));
    path
}

fn memory(memory_mib: u64) -> Amounts {
    Amounts { memory_mib, ..Amounts::default() }
}

#[test]
fn pending_changes_count_and_a_lowered_quota_stops_only_growth() {
    let (mut model, web) = pooled(memory(600));
    run(&mut model, web, TaskKind::Start);
    assert_refused(change(&mut model, web, HardwareChange::MemoryMib(700)), "quota of pool dev");
    assert_eq!(change(&mut model, web, HardwareChange::MemoryMib(512)), Outcome::Done);
    assert_eq!(model.state.used_by_pool("dev").memory_mib, 512);
    let db = model.create("db");
    assert_refused(assign(&mut model, db, "dev"), "needs 256 MiB more");

    set_quota(&mut model, memory(100));
    assert_eq!(change(&mut model, web, HardwareChange::MemoryMib(128)), Outcome::Done);
    assert_eq!(model.state.used_by_pool("dev").memory_mib, 256, "the guest still has it");
    assert_eq!(change(&mut model, web, HardwareChange::Vcpus(2)), Outcome::Done);
    run(&mut model, web, TaskKind::Stop);
    let used = Amounts { vms: 1, vcpus: 2, memory_mib: 128, disk_bytes: 0 };
    assert_eq!(model.state.used_by_pool("dev"), used);
}

#[test]
fn a_disk_joins_its_vms_pool_and_its_peak_size_counts_against_the_quota() {
    let (mut model, web) = pooled(Amounts::disk(10 * MIB));
    let (large, small) = (disk(&mut model, "large", 11 * MIB), disk(&mut model, "small", 4 * MIB));
    let add = |path: &str| HardwareChange::AddDisk(DiskSpec::raw(path));
    assert_refused(change(&mut model, web, add(&large)), "disk space");
    assert_eq!(change(&mut model, web, add(&small)), Outcome::Done);
    assert_eq!(model.state.catalog.volumes[&small].pool, "dev");

    let reserve = |bytes| Change::Pool(PoolChange::Reserve { path: small.clone(), bytes });
    assert_refused(model.apply(reserve(11 * MIB)), "disk space");
    assert_eq!(model.apply(reserve(8 * MIB)), Outcome::Done);
    let volume =
        Volume { name: "new".into(), peak_bytes: 0, ..model.state.catalog.volumes[&small].clone() };
    let new = CatalogChange::AddVolume { path: "/s/new.raw".into(), volume };
    assert_refused(model.apply(Change::Catalog(new)), "disk space");
    for bytes in [9 * MIB, MIB] {
        model.apply(Change::Catalog(CatalogChange::FinishVolume { path: small.clone(), bytes }));
        assert_eq!(model.state.used_by_pool("dev").disk_bytes, 9 * MIB);
    }

    assert_eq!(assign(&mut model, web, ""), Outcome::Done);
    assert_eq!(model.state.used_by_pool("dev"), Amounts::default());
}

#[test]
fn pool_quota_covers_a_checkpoints_disk_space_and_the_memory_of_a_revert() {
    let (mut model, web) = pooled(Amounts::disk(255 * MIB));
    run(&mut model, web, TaskKind::Start);
    assert_refused(checkpoint(&mut model, web, TaskKind::Checkpoint), "disk space");
    set_quota(&mut model, Amounts::disk(256 * MIB));
    assert!(matches!(checkpoint(&mut model, web, TaskKind::Checkpoint), Outcome::Task(_)));
    assert_eq!(model.state.used_by_pool("dev").disk_bytes, 256 * MIB);
    model.settle(4);
    let taken = model.state.vms[&web].checkpoints[0].taken.as_ref().unwrap().bytes;
    assert_eq!(model.state.used_by_pool("dev").disk_bytes, taken);

    run(&mut model, web, TaskKind::Stop);
    change(&mut model, web, HardwareChange::MemoryMib(128));
    set_quota(&mut model, memory(200));
    assert_refused(checkpoint(&mut model, web, TaskKind::Restore), "needs 128 MiB more");
}

#[test]
fn a_checkpoint_does_not_affect_which_pool_a_detached_disk_belongs_to() {
    let (mut model, web) = pooled(Amounts::default());
    let data = disk(&mut model, "data", MIB);
    let add = || HardwareChange::AddDisk(DiskSpec::raw(data.as_str()));
    let remove = || HardwareChange::RemoveDisk(data.as_str().into());
    assert_eq!(change(&mut model, web, add()), Outcome::Done);
    run(&mut model, web, TaskKind::Start);
    assert!(matches!(checkpoint(&mut model, web, TaskKind::Checkpoint), Outcome::Task(_)));
    model.settle(4);
    run(&mut model, web, TaskKind::Stop);
    assert_eq!(change(&mut model, web, remove()), Outcome::Done);

    model.apply(Change::Pool(PoolChange::Set { name: "other".into(), pool: Pool::default() }));
    let db = model.create("db");
    assert_eq!(assign(&mut model, db, "other"), Outcome::Done);
    assert_eq!(change(&mut model, db, add()), Outcome::Done);
    assert_eq!(change(&mut model, db, remove()), Outcome::Done);
    assert_refused(checkpoint(&mut model, web, TaskKind::Restore), "no longer in the same pool");
    assert_eq!(model.state.catalog.volumes[&data].pool, "other");
}

#[test]
fn an_export_leaves_its_pool_when_the_pool_is_deleted() {
    let mut model = Model::new(2);
    set_quota(&mut model, Amounts::default());
    let template = add_volume(&mut model, VolumeKind::Disk, "template");
    for (kind, name) in [(VolumeKind::Export, "ova"), (VolumeKind::Disk, "data")] {
        let template = model.state.catalog.volumes[&template].clone();
        let volume = Volume { name: name.into(), kind, pool: "dev".into(), ..template };
        let add = CatalogChange::AddVolume { path: format!("/s/{name}"), volume };
        assert_eq!(model.apply(Change::Catalog(add)), Outcome::Done);
    }
    let delete = || Change::Pool(PoolChange::Delete { name: "dev".into() });
    assert_refused(model.apply(delete()), "it has the disk data");
    assert_eq!(model.state.catalog.volumes["/s/ova"].pool, "dev");
    model.apply(Change::Catalog(CatalogChange::DeleteVolume { path: "/s/data".into() }));
    assert_eq!(model.apply(delete()), Outcome::Done);
    assert_eq!(model.state.catalog.volumes["/s/ova"].pool, "");
}

#[test]
fn history_stays_with_its_pool_until_the_pool_is_deleted() {
    let (mut model, web) = pooled(Amounts::default());
    let delete = || Change::Pool(PoolChange::Delete { name: "dev".into() });
    assert_refused(model.apply(delete()), "it has VMs");
    run(&mut model, web, TaskKind::Delete);
    model.create("web");
    let history = |model: &Model| {
        let events = model.state.events.iter().filter(|event| event.pool == "dev");
        let tasks = model.state.tasks.values().filter(|task| task.pool == "dev");
        (events.map(|event| event.text.clone()).next_back(), tasks.count())
    };
    assert_eq!(history(&model), (Some("VM web was deleted".into()), 1));
    assert_eq!(model.apply(delete()), Outcome::Done);
    assert_eq!(history(&model), (None, 0));
}
