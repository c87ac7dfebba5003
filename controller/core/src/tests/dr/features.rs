//! How replication interacts with names, networks, start dependencies, checkpoints and disk moves.

use bellwether_types::VmPatch;

use super::*;
use crate::dr::SiteEdit;
use crate::network::Network;
use crate::storage::catalog::CatalogChange;
use crate::storage::disk_move::{DiskMoveChange, Relocation};
use crate::tasks::task::TaskRequest;
use crate::tests::catalog::{add_volume, assert_refused, state_of};

fn take_checkpoint(model: &mut Model, vm: VmId) {
    let request = TaskRequest { vm, kind: TaskKind::Checkpoint, node: None, by: "admin".into() };
    model.apply(Change::BeginCheckpoint { request, name: "before".into() });
    model.settle(3);
}

#[test]
fn a_replication_follows_the_name_of_its_vm() {
    let (mut a, _, vm) = upgraded_sites();
    let (name, patch) = (Some("shop".into()), VmPatch::default());
    a.apply(Change::Reconfigure { vm, name, patch, hardware: Vec::new() });
    a.create("web");
    assert_eq!(a.state.find_replicated_vm("shop").unwrap().1, vm);
    assert!(a.state.find_replication("web").is_err());
}

#[test]
fn a_stopped_copy_can_take_only_the_name_at_the_owner_site() {
    let (mut a, mut b, vm) = upgraded_sites();
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    let rename = |name: &str| Change::Reconfigure {
        vm,
        name: Some(name.into()),
        patch: VmPatch::default(),
        hardware: Vec::new(),
    };
    let mut vms = a.replication().vms.clone();
    vms.get_mut(&vm).unwrap().name = "shop".into();
    a.once(DrChange::SetFiles { id: id(), generation: a.replication().generation, vms });
    assert_refused(a.apply(rename("other")), "site b owns");
    a.state.version = crate::version::BY_ID;
    assert_refused(a.apply(rename("shop")), "site b owns");
    a.state.version = crate::version::COPY_NAMES;
    assert_eq!(a.apply(rename("shop")), Outcome::Done);
    assert_eq!(a.state.find_vm("shop").unwrap().id, vm);
}

#[test]
fn a_network_cannot_be_deleted_while_a_replica_needs_it() {
    let (_, mut b, vm) = upgraded_sites();
    for name in ["lan", "dr-lan"] {
        let network = Network { bridge: name.into(), ..Default::default() };
        b.state.catalog.networks.insert(name.into(), network);
    }
    let mut vms = files(vm, DISK_AT_B, GIB);
    vms.get_mut(&vm).unwrap().networks.insert("lan".into());
    b.once(DrChange::SetFiles { id: id(), generation: 1, vms });
    let delete = |name: &str| Change::Catalog(CatalogChange::DeleteNetwork { name: name.into() });
    assert_refused(b.apply(delete("lan")), "replica of VM web");
    let networks = [("lan".into(), "dr-lan".into())].into();
    b.once(DrChange::EditSite { site: cluster(1), edit: SiteEdit { networks, ..<_>::default() } });
    assert_refused(b.apply(delete("dr-lan")), "--map-network lan=");
    assert_eq!(b.apply(delete("lan")), Outcome::Done);
}

#[test]
fn a_start_dependency_that_switches_over_alone_warns_and_is_then_ignored() {
    let (mut a, mut b, vm) = upgraded_sites();
    let app = a.create("app");
    let patch = VmPatch { start_after: Some([vm].into()), ..VmPatch::default() };
    a.apply(Change::SetVm { vm: app, patch });
    let warnings = a.state.separated_dependencies(a.replication());
    assert!(warnings[0].starts_with("VM app starts after VM web"), "{warnings:?}");
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    a.begin(app, TaskKind::Start);
    a.settle(3);
    assert_eq!(a.running(app).len(), 1);
}

#[test]
fn a_switchover_warns_of_the_backups_that_it_ends() {
    let (mut a, _, vm) = upgraded_sites();
    assert!(a.state.interrupted_policies(a.replication()).is_empty());
    let mut policy = crate::backup::Policy::default();
    policy.settings.vm_ids.insert(vm);
    a.state.backups.policies.insert("nightly".into(), policy);
    let warnings = a.state.interrupted_policies(a.replication());
    assert!(warnings[0].starts_with("backup policy nightly skips"), "{warnings:?}");
    let mut covered = a.replication().clone();
    covered.vms.get_mut(&vm).unwrap().has_policy_at_peer = true;
    assert!(a.state.interrupted_policies(&covered).is_empty());
}

#[test]
fn a_vm_with_a_policy_at_the_other_site_needs_one_here_unless_that_is_waived() {
    let (a, mut b, vm) = upgraded_sites();
    b.state.version = crate::version::SITE_SAFEGUARDS;
    let web = &a.state.vms[&vm];
    assert_eq!(b.state.missing_backup_policy(web), None);
    let mut vms = files(vm, DISK_AT_B, GIB);
    vms.get_mut(&vm).unwrap().has_policy_at_peer = true;
    b.once(DrChange::SetFiles { id: id(), generation: 1, vms });
    assert!(b.state.missing_backup_policy(web).unwrap().contains("in a backup policy at a,"));

    let mut policy = crate::backup::Policy::default();
    policy.settings.vm_ids = b.state.resolve_vms(vec!["web".into()], &Default::default()).0;
    assert_eq!(b.state.vm_label(vm), "web");
    b.state.backups.policies.insert("nightly".into(), policy);
    assert_eq!(b.state.missing_backup_policy(web), None);

    b.state.backups.policies.clear();
    let settings = crate::dr::Settings { are_backups_optional: true, ..Default::default() };
    let waive = DrChange::Configure {
        id: id(),
        generation: 1,
        name: "web".into(),
        settings,
        is_paused: false,
    };
    assert_eq!(waive.min_version(), crate::version::SITE_SAFEGUARDS);
    b.once(waive);
    assert_eq!(b.state.missing_backup_policy(web), None);
}

#[test]
fn a_switchover_warns_of_the_network_rules_that_it_leaves_behind() {
    let (mut a, _, vm) = upgraded_sites();
    for (name, rules) in [("lan", 1), ("open", 0), ("unused", 1)] {
        let firewall = vec!["in,drop".parse().unwrap(); rules];
        let network = Network { bridge: name.into(), vlan: 0, overlay: None, firewall };
        a.state.catalog.networks.insert(name.into(), network);
    }
    let nics = ["lan", "open"].map(bellwether_types::vm::NicSpec::on);
    a.state.vms.entry(vm).and_modify(|vm| vm.spec.nics = nics.into());
    let warnings = a.state.abandoned_firewalls(a.replication());
    assert!(matches!(&warnings[..], [only] if only.contains("network lan")), "{warnings:?}");
}

#[test]
fn a_checkpoint_stays_if_the_other_site_has_replaced_its_disk() {
    let (mut a, mut b, vm) = upgraded_sites();
    take_checkpoint(&mut a, vm);
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    let mut replaced = Model::new(0);
    replaced.state = a.state.clone();
    switch(&mut b, &mut a, vm, [DISK_AT_B, DISK_AT_A]);
    replaced.promote();
    replaced.once(replaced.install(arriving(&a.state.vms[&vm], "/s/replicas/new.disk-0")));
    assert_eq!(Vec::from_iter(replaced.state.vms[&vm].checkpoint_names()), ["before"]);
    assert_eq!(
        replaced.state.catalog.volumes[DISK_AT_A].state,
        crate::storage::catalog::VolumeState::Ready
    );
}

#[test]
fn the_only_copy_of_a_checkpoint_outlives_the_replication() {
    let (mut a, mut b, vm) = upgraded_sites();
    take_checkpoint(&mut a, vm);
    let app = a.create("app");
    let patch = VmPatch { start_after: Some([vm].into()), ..VmPatch::default() };
    a.apply(Change::SetVm { vm: app, patch });
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    a.once(DrChange::Remove { id: id(), generation: 2 });
    assert_eq!(a.do_duties(), Duty::RemoveFiles);
    assert!(
        a.state.vms[&app].rules.start_after.is_empty(),
        "it would wait for a copy that stays stopped"
    );
    a.once(DrChange::Removed { id: id() });
    a.settle(3);
    assert_eq!(Vec::from_iter(a.state.vms[&vm].checkpoint_names()), ["before"]);
    assert_eq!((a.running(vm).len(), a.events(Level::Warn, "checkpoints (before)")), (0, 1));
}

#[test]
fn checkpoints_and_the_replication_follow_a_moved_disk() {
    let (mut a, mut b, vm) = upgraded_sites();
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    take_checkpoint(&mut b, vm);
    let move_disk = |model: &mut Model, from: &str| {
        model.begin(vm, TaskKind::Stop);
        model.settle(3);
        let to = add_volume(model, VolumeKind::Disk, "moved");
        let (disk, epoch) = (Relocation { from: from.into(), to }, model.state.vms[&vm].epoch);
        let copied = DiskMoveChange::Copied { vm, epoch, disk, bytes: GIB, keep_source: false };
        model.apply(Change::DiskMove(copied))
    };
    assert_refused(move_disk(&mut a, DISK_AT_A), "site b owns web");
    assert_eq!(move_disk(&mut b, DISK_AT_B), Outcome::Done);
    let moved = &b.state.vms[&vm];
    let taken = moved.checkpoints[0].taken.as_ref().unwrap();
    assert_eq!(taken.spec.disks, moved.spec.disks);
    assert!(taken.needs.contains(bellwether_types::capability::MOVED_CHECKPOINT));
    assert_eq!(b.replication().vms[&vm].first_disks, moved.spec.disks);
    assert_eq!(state_of(&b, DISK_AT_B), VolumeState::Deleting);
}

#[test]
fn a_switchover_keeps_the_generation_id_and_a_failover_does_not() {
    let seed = |site: &Model, vm| site.state.vms[&vm].profile.generation_seed;
    let (mut a, mut b, vm) = upgraded_sites();
    a.state.vms.get_mut(&vm).unwrap().profile.generation_seed = 7;
    switch(&mut a, &mut b, vm, [DISK_AT_A, DISK_AT_B]);
    assert_eq!(seed(&b, vm), 7);

    let (a, mut b, vm) = upgraded_sites();
    take_over(&a, &mut b, vm);
    assert!(seed(&b, vm) > seed(&a, vm));

    let (mut a, _, vm) = upgraded_sites();
    let before = seed(&a, vm);
    a.seal_for_switchover(vm);
    a.once(a.surrender(vm));
    a.once(failover(1));
    assert!(seed(&a, vm) > before);
}
