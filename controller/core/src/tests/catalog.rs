//! Storages, volumes, networks and checkpoints of stopped VMs.

use core::net::Ipv4Addr;

use bellwether_types::capability::NETWORKS;
use bellwether_types::vm::{DiskSpec, NicSpec, Spec, VmSpec};
use bellwether_types::{Arbiter, NodeId, VmId};

use super::model::Model;
use crate::command::Change;
use crate::network::address_filter::AddressException;
use crate::network::{Network, Overlay, PortForward};
use crate::placement::explain::next_place;
use crate::storage::catalog::{CatalogChange, CopiedAt, Finished, Volume, VolumeKind, VolumeState};
use crate::tasks::task::TaskRequest;
use crate::vm::profile::{DiskCheckpoint, Edit, Profile, ProfileChange};
use crate::{HardwareChange, Outcome, TaskKind};

fn change(model: &mut Model, change: CatalogChange) -> Outcome {
    model.apply(Change::Catalog(change))
}

#[track_caller]
pub(super) fn assert_refused(outcome: Outcome, cause: &str) {
    assert!(matches!(&outcome, Outcome::Rejected(it) if it.text.contains(cause)), "{outcome:?}");
}

pub(super) fn add_volume(model: &mut Model, kind: VolumeKind, name: &str) -> String {
    let path = format!("/s/{name}.raw");
    let (storage, state) = ("default".into(), VolumeState::Creating);
    let volume = Volume {
        name: name.into(),
        kind,
        storage,
        bytes: 0,
        state,
        created_at: 0,
        source: String::new(),
        pool: String::new(),
        peak_bytes: 0,
        is_from_host: false,
        exported_vm: None,
        has_large_sectors: false,
        export_number: None,
    };
    assert_eq!(
        change(model, CatalogChange::AddVolume { path: path.clone(), volume }),
        Outcome::Done
    );
    path
}

pub(super) fn state_of(model: &Model, path: &str) -> VolumeState {
    model.state.catalog.volumes[path].state
}

/// Creates a VM on these volumes, with a NIC on each network.
pub(super) fn provision(
    model: &mut Model,
    name: &str,
    paths: &[&str],
    copied: Option<CopiedAt>,
) -> (VmId, Outcome) {
    let id = VmId::from_uuid(uuid::Uuid::from_u128(u128::from(model.state.next_event) << 8));
    let disk = |path: &&str| DiskSpec { read_only: path.contains("seed"), ..DiskSpec::raw(path) };
    let spec = Spec::from(VmSpec {
        name: name.into(),
        vcpus: 1,
        memory_mib: 64,
        kernel: Some("/s/kernel".into()),
        initrd: None,
        cmdline: String::new(),
        disks: paths.iter().map(disk).collect(),
        nics: model.state.catalog.networks.values().map(|it| NicSpec::on(&it.bridge)).collect(),
        possible_owners: Default::default(),
        priority: 0,
        restart: Default::default(),
        options: Default::default(),
    });
    let volumes = paths.iter().map(|path| (path.to_string(), 512)).collect();
    let (rules, arbiter, profile) = (Default::default(), Arbiter::Storage, Profile::default());
    (id, model.apply(Change::Provision { id, spec, rules, arbiter, profile, volumes, copied }))
}

/// A cluster of three nodes, and a network with two addresses for VMs. Only the nodes in `managers` can manage
/// networks.
pub(super) fn with_network(managers: &[u64]) -> Model {
    let mut model = Model::new(3);
    for node in managers.iter().copied().map(NodeId) {
        let boot_id = model.state.nodes[&node].boot_id.unwrap();
        model.apply(Change::NoteCapabilities {
            node,
            boot_id,
            capabilities: [NETWORKS.into()].into(),
        });
    }
    let overlay = Overlay::new(true, "10.88.0.0/29".parse().unwrap(), None, 1_450).ok();
    let network = Network { overlay, ..Default::default() };
    change(&mut model, CatalogChange::CreateNetwork { name: "lan".into(), network });
    model
}

fn overlay(model: &Model) -> &Overlay {
    model.state.catalog.networks["lan"].overlay.as_ref().unwrap()
}

pub(super) fn delete(model: &mut Model, vm: VmId) {
    model.begin(vm, TaskKind::Delete);
    model.settle(4);
    assert!(!model.state.vms.contains_key(&vm));
}

#[test]
fn deleting_a_vm_keeps_its_disk_and_deletes_its_cloud_init_seed() {
    let mut model = Model::new(1);
    let (disk, seed) = (
        add_volume(&mut model, VolumeKind::Disk, "d"),
        add_volume(&mut model, VolumeKind::Seed, "seed"),
    );
    let (vm, _) = provision(&mut model, "web", &[&disk, &seed], None);
    assert_refused(
        change(&mut model, CatalogChange::DeleteVolume { path: disk.clone() }),
        "VM web",
    );
    delete(&mut model, vm);
    assert_eq!(
        (state_of(&model, &disk), state_of(&model, &seed)),
        (VolumeState::Ready, VolumeState::Deleting)
    );
}

#[test]
fn a_volume_that_was_cleaned_up_cannot_be_completed() {
    let mut model = Model::new(1);
    let path = add_volume(&mut model, VolumeKind::Disk, "d");
    change(&mut model, CatalogChange::DeleteVolume { path: path.clone() });
    assert_refused(
        provision(&mut model, "web", &[&path], None).1,
        "deleted before it was complete",
    );
}

#[test]
fn a_vm_with_a_writable_image_is_refused_and_its_volume_stays_incomplete() {
    let mut model = Model::new(1);
    let image = add_volume(&mut model, VolumeKind::Image, "debian");
    assert_refused(provision(&mut model, "web", &[&image], None).1, "cannot be written");
    assert_eq!(state_of(&model, &image), VolumeState::Creating);
}

#[test]
fn a_copy_of_a_vm_that_has_run_since_is_refused() {
    let mut model = Model::new(1);
    let vm = model.create("web");
    let copied = CopiedAt { vm, epoch: model.state.vms[&vm].epoch };
    for kind in [TaskKind::Start, TaskKind::Stop] {
        model.begin(vm, kind);
        model.settle(4);
    }
    assert_refused(
        provision(&mut model, "copy", &[], Some(copied)).1,
        "was started, changed or deleted",
    );
}

#[test]
fn a_vm_does_not_start_on_partly_reverted_disks() {
    let mut model = Model::new(1);
    let (disk, copy) = (
        add_volume(&mut model, VolumeKind::Disk, "d"),
        add_volume(&mut model, VolumeKind::Snapshot, "c"),
    );
    let (vm, _) = provision(&mut model, "web", &[&disk], None);
    let profile = |model: &mut Model, change| model.apply(Change::Profile { vm, change });
    let name = || "before".to_owned();
    let checkpoint = DiskCheckpoint {
        name: name(),
        at: 0,
        by: "admin".into(),
        copies: [(disk, copy.clone())].into(),
        ..Default::default()
    };
    let (epoch, volumes) = (model.state.vms[&vm].epoch, Finished::from([(copy.clone(), 512)]));
    profile(&mut model, ProfileChange::AddCheckpoint { checkpoint, epoch, volumes });
    assert_refused(model.begin(vm, TaskKind::Delete), "it has checkpoints (before)");
    assert_refused(model.begin(vm, TaskKind::Delete), "--delete-disks");
    profile(&mut model, ProfileChange::BeginRevert { name: name() });
    assert_refused(model.begin(vm, TaskKind::Start), "not fully reverted");
    assert_refused(
        profile(&mut model, ProfileChange::DeleteCheckpoint { name: name() }),
        "not fully reverted",
    );
    profile(&mut model, ProfileChange::EndRevert { name: name() });
    profile(&mut model, ProfileChange::DeleteCheckpoint { name: name() });
    assert_eq!(state_of(&model, &copy), VolumeState::Deleting);
    assert!(matches!(model.begin(vm, TaskKind::Start), Outcome::Task(_)));
}

#[test]
fn deleting_a_vm_frees_its_dhcp_address_and_removes_its_port_forwards() {
    let mut model = with_network(&[1, 2, 3]);
    let [(a, _), (b, _), (_, third)] =
        ["a", "b", "c"].map(|name| provision(&mut model, name, &[], None));
    assert_refused(third, "no free address in its DHCP range 10.88.0.2-10.88.0.3");
    let hardware = vec![HardwareChange::AddNic(NicSpec::on("bwbr1"))];
    let another = Change::Reconfigure { vm: b, name: None, patch: Default::default(), hardware };
    assert_refused(model.apply(another), "no free address");
    let forward = |port| CatalogChange::AddForward {
        name: "lan".into(),
        forward: PortForward { is_udp: false, port, vm: a, to_port: 22 },
    };
    assert_refused(change(&mut model, forward(7_400)), "cannot be forwarded");
    assert_eq!(change(&mut model, forward(2_222)), Outcome::Done);
    assert_refused(
        change(&mut model, CatalogChange::DeleteNetwork { name: "lan".into() }),
        "has a NIC on it",
    );
    delete(&mut model, a);
    let (c, _) = provision(&mut model, "c", &[], None);
    assert_eq!(
        model.state.vms[&c].profile.attachments[0].address,
        Some(Ipv4Addr::new(10, 88, 0, 2))
    );
    assert_eq!((overlay(&model).forwards.len(), overlay(&model).nodes.len()), (0, 3));
}

#[test]
fn the_gateway_leaves_a_dead_node_and_a_drained_one() {
    let mut model = with_network(&[1, 2, 3]);
    model.settle(1);
    assert_eq!(overlay(&model).gateway, Some(NodeId(1)));
    model.power_off(NodeId(1));
    model.settle(40);
    assert_eq!(overlay(&model).gateway, Some(NodeId(2)));
    model.apply(Change::Cordon { node: NodeId(2), cordoned: true });
    model.settle(1);
    assert_eq!(overlay(&model).gateway, Some(NodeId(3)));
}

#[test]
fn a_vm_on_a_network_runs_only_where_networks_are_managed() {
    let mut model = with_network(&[3]);
    let (vm, _) = provision(&mut model, "web", &[], None);
    model.begin(vm, TaskKind::Start);
    model.settle(4);
    assert_eq!(model.place(vm).runner().unwrap().node, NodeId(3));
}

#[test]
fn moving_the_default_storage_rewrites_paths_and_is_refused_after_a_concurrent_change() {
    let mut model = Model::new(1);
    let disk = add_volume(&mut model, VolumeKind::Disk, "d");
    let (vm, _) = provision(&mut model, "web", &[&disk], None);
    let since_event = model.state.next_event;
    let moved = |since_event| CatalogChange::MoveDefaultStorage { to: "/nfs".into(), since_event };
    assert_refused(change(&mut model, moved(since_event - 1)), "the cluster changed");
    assert_eq!(change(&mut model, moved(since_event)), Outcome::Done);
    assert_eq!(model.state.vms[&vm].spec.kernel, Some("/nfs/kernel".into()));
    assert_eq!(model.state.users_of("/nfs/d.raw").count(), 1);
    assert_eq!(state_of(&model, "/nfs/d.raw"), VolumeState::Ready);
}

#[test]
fn a_nearly_full_storage_is_reported_once() {
    let mut model = Model::new(1);
    let mut note = |percent: u64| {
        let space = CatalogChange::NoteSpace {
            name: "default".into(),
            free_bytes: percent << 20,
            total_bytes: 100 << 20,
        };
        change(&mut model, space) == Outcome::Done
    };
    assert_eq!([50, 9, 5, 12, 16].map(&mut note), [false, true, false, false, true]);
}

#[test]
fn cpu_weight_and_limit_have_a_range_and_outlast_other_edits() {
    let edited = |cpu_weight, cpu_limit_percent| {
        Profile::default().edited(Edit { cpu_weight, cpu_limit_percent, ..Edit::default() })
    };
    let kept = edited(Some(10_000), Some(10)).unwrap().edited(Edit::default()).unwrap();
    assert_eq!((kept.cpu_weight, kept.cpu_limit_percent), (10_000, 10));
    assert_eq!(edited(Some(0), Some(0)).unwrap(), Profile::default());
    assert!(edited(Some(10_001), None).is_err());
    assert!(edited(None, Some(9)).is_err() && edited(None, Some(100_001)).is_err());
}

#[test]
fn tags_and_values_are_single_lines_with_plain_keys() {
    let tag = |key: &str, value: &str| Edit {
        set_tags: [(key.into(), value.into())].into(),
        ..Edit::default()
    };
    let tagged = Profile::default().edited(tag("tier", "web")).unwrap();
    assert!(tagged.has_tag("tier") && tagged.has_tag("tier=web") && !tagged.has_tag("tier=db"));
    assert!(tagged.edited(tag("a b", "")).is_err() && tagged.edited(tag("a", "x\ny=z")).is_err());
}

#[test]
fn a_removed_nic_keeps_its_address_and_rules_while_a_checkpoint_has_it() {
    let mut model = with_network(&[1]);
    let (vm, _) = provision(&mut model, "web", &[], None);
    let change = ProfileChange::SetFirewall { mac: None, rules: vec!["in,drop".parse().unwrap()] };
    model.apply(Change::Profile { vm, change });
    let before = model.state.vms[&vm].profile.clone();
    model.begin(vm, TaskKind::Start);
    model.settle(4);
    let request = TaskRequest { vm, kind: TaskKind::Checkpoint, node: None, by: "admin".into() };
    model.apply(Change::BeginCheckpoint { request, name: "before".into() });
    model.settle(8);
    model.begin(vm, TaskKind::Stop);
    model.settle(4);
    let hardware = vec![HardwareChange::RemoveNic(before.attachments[0].mac)];
    model.apply(Change::Reconfigure { vm, name: None, patch: Default::default(), hardware });
    assert!(model.state.vms[&vm].spec.nics.is_empty());
    assert_eq!(model.state.vms[&vm].profile, before);
}

#[test]
fn naming_an_existing_bridge_excludes_no_node() {
    let mut model = Model::new(1);
    let network = Network { bridge: "br0".into(), ..Default::default() };
    change(&mut model, CatalogChange::CreateNetwork { name: "lan".into(), network });
    let (vm, _) = provision(&mut model, "web", &[], None);
    model.begin(vm, TaskKind::Start);
    model.settle(4);
    assert!(model.place(vm).runner().is_some() && model.state.vms[&vm].profile.uses_networks());
}

#[test]
fn a_purge_deletes_a_vm_its_checkpoints_and_its_disks_in_one_commit_or_nothing() {
    let mut model = Model::new(1);
    let [disk, kept] = ["d", "k"].map(|name| add_volume(&mut model, VolumeKind::Disk, name));
    let copy = add_volume(&mut model, VolumeKind::Snapshot, "c");
    let (vm, _) = provision(&mut model, "web", &[&disk, &kept], None);
    let copies = [(disk.clone(), copy.clone())].into();
    let checkpoint = DiskCheckpoint {
        name: "before".into(),
        at: 0,
        by: "admin".into(),
        copies,
        ..Default::default()
    };
    let (epoch, volumes) = (model.state.vms[&vm].epoch, Finished::from([(copy.clone(), 512)]));
    model.apply(Change::Profile {
        vm,
        change: ProfileChange::AddCheckpoint { checkpoint, epoch, volumes },
    });
    let request = TaskRequest { vm, kind: TaskKind::Delete, node: None, by: "admin".into() };
    let purge = Change::Purge { request, disks: vec![disk.clone()] };
    let states = |model: &Model| [&disk, &copy, &kept].map(|path| state_of(model, path));

    model.begin(vm, TaskKind::Start);
    model.settle(8);
    assert_refused(model.apply(purge.clone()), "is running");
    model.begin(vm, TaskKind::Stop);
    model.settle(8);
    assert_eq!(model.state.vms[&vm].profile.checkpoints.len(), 1);
    assert!(matches!(model.apply(purge), Outcome::Task(_)));
    assert_eq!(states(&model), [VolumeState::Ready; 3]);
    model.settle(4);
    assert!(model.state.vms.is_empty() && model.state.catalog.purged_by.is_empty());
    assert_eq!(states(&model), [VolumeState::Deleting, VolumeState::Deleting, VolumeState::Ready]);
}

#[test]
fn an_address_filter_allows_each_nic_its_lease_and_its_exceptions() {
    let mut model = with_network(&[1]);
    let (web, _) = provision(&mut model, "web", &[], None);
    let mac = model.state.vms[&web].profile.attachments[0].mac;
    let sources = |model: &Model| model.state.allowed_sources(&model.state.vms[&web], mac);
    let filter = |vm, addresses: &str| CatalogChange::SetAddressFilter {
        name: "lan".into(),
        is_on: true,
        exceptions: vec![AddressException { vm, addresses: addresses.parse().unwrap() }],
    };
    assert_eq!(sources(&model), None);
    assert_refused(change(&mut model, filter(web, "fd00::1")), "only IPv4");
    let stranger = model.create("stranger");
    assert_refused(change(&mut model, filter(stranger, "10.88.0.3")), "no NIC on network lan");
    assert_eq!(change(&mut model, filter(web, "10.88.0.3")), Outcome::Done);
    let allowed = sources(&model).unwrap();
    assert_eq!(allowed.lease, Some(Ipv4Addr::new(10, 88, 0, 2)));
    assert_eq!(allowed.exceptions[0].to_string(), "10.88.0.3/32");
    let place = next_place(&model.state, web).unwrap();
    assert!(place.contains("n1 (its release lacks `address-filter`"), "{place}");

    // The floating address is the only one of the range that has no lease.
    assert_refused(provision(&mut model, "db", &[], None).1, "no free address");
    delete(&mut model, web);
    assert!(overlay(&model).filters_addresses && overlay(&model).address_exceptions.is_empty());
}

#[test]
fn exports_keep_their_order_when_the_clock_goes_back() {
    let mut model = Model::new(1);
    model.state.version = crate::version::CLOCK_FREE_EXPIRY;
    model.now += 86_400_000;
    let first = add_volume(&mut model, VolumeKind::Export, "b");
    model.now -= 86_400_000;
    let second = add_volume(&mut model, VolumeKind::Export, "a");
    let numbers = [first, second].map(|path| model.state.catalog.volumes[&path].export_number);
    assert_eq!(numbers, [Some(1), Some(2)]);
}
