use std::collections::{BTreeMap, BTreeSet};

use bellwether_core::dr::{Install, ReplicaVm, Replication, Role};
use bellwether_core::network::{Network, Overlay};
use bellwether_core::readiness::{ProbeResult, Status as Readiness};
use bellwether_core::state::{Cluster, Index};
use bellwether_core::storage::catalog::{Storage, Volume, VolumeKind, VolumeState};
use bellwether_core::vm::profile::{Attachment, Quarantine};
use bellwether_core::{Liveness, Node, State, Vm};
use bellwether_proto::v1;
use bellwether_types::capability::{MACHINE_PC_1, NETWORKS, PC_HARDWARE};
use bellwether_types::vm::{DiskSpec, NicSpec};
use bellwether_types::{ClusterId, Mac, NodeId, VmId, VmRules};
use prost::Message;
use uuid::Uuid;

use super::described::{Described, from_peer};
use super::files::{Layout, Origins, first_paths, origins, take_first_origins};
use super::local::LocalVm;
use super::receive::Memory;
use super::rehearsal::{Rehearsal, Round};
use super::{arrival, install, local_vm, points, quarantine, rehearsal, replica, stream};
use crate::backup::record;
use crate::base::error::{Error, ErrorKind};
use crate::dr::plans::fixtures::{PEER, peer};

const ID: &str = "00000000-0000-0000-0000-000000000009";
const WEB: VmId = VmId::from_uuid(Uuid::from_u128(7));

fn cluster(id: ClusterId, storage: &str) -> State {
    let cluster = Some(Cluster { id, name: "c".into(), storage: storage.into() });
    State { cluster, ..State::default() }
}

/// The recovery site, with one node and the network `lan` on this subnet.
fn here(subnet: &str) -> State {
    let mut state = cluster(ClusterId::from_uuid(Uuid::from_u128(2)), "/here");
    let joining = Node::joining(NodeId(1), "n1".into(), String::new(), 1);
    let (liveness, capabilities) = (Liveness::Online, [NETWORKS.to_owned()].into());
    let node = Node { liveness, capabilities, memory_mib: 128, vcpus: 4, ..joining };
    state.nodes.insert(node.id, node);
    let overlay = Some(Overlay::new(true, subnet.parse().unwrap(), None, 1450).unwrap());
    let lan = Network { bridge: "bwbr1".into(), overlay, ..Default::default() };
    state.catalog.networks.insert("lan".into(), lan);
    state.dr.sites.insert(PEER, peer());
    state
}

fn replication() -> Replication {
    let (name, vms) = ("web".into(), [(WEB, ReplicaVm::default())].into());
    Replication { name, vms, generation: 3, ..Replication::new(ID.into(), PEER, false) }
}

/// A VM with a kernel and a disk in this directory, and the address 10.1.0.9 on `lan`.
fn web(directory: &str) -> Vm {
    let (name, kernel) = ("web".into(), format!("{directory}/kernel"));
    let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
    let mut vm = Vm::new(WEB, spec.try_into().unwrap(), VmRules::default(), 0);
    vm.spec.disks = vec![DiskSpec::raw(format!("{directory}/disk"))];
    vm.spec.nics = vec![NicSpec::on("theirs0")];
    vm.spec.possible_owners = [NodeId(1)].into();
    let (mac, address) = (Mac::of(WEB, 0), "10.1.0.9".parse().ok());
    vm.profile.attachments = vec![Attachment { mac, network: "lan".into(), address }];
    vm
}

/// A VM as the other site sends it.
fn sent(vm: &Vm) -> v1::ReplicaVm {
    let there = cluster(PEER, "/there");
    let file = |it: v1::BackupSource| v1::ReplicaFile {
        name: it.name,
        slot: it.slot,
        bytes: 4096,
        original: "/there/original".into(),
        file: it.file,
        ..Default::default()
    };
    v1::ReplicaVm {
        vm_id: vm.id.to_string(),
        name: vm.spec.name.clone(),
        description: record::of(&there, vm).encode_to_vec(),
        files: record::sources(&there, vm).into_iter().map(file).collect(),
        runs: true,
        ..Default::default()
    }
}

fn add(state: &mut State, vm: Vm) {
    state.vms.insert(vm.id, vm);
    state.index = Index::of(state);
}

fn add_volume(state: &mut State, path: &str) {
    let volume = Volume {
        name: "web-0".into(),
        kind: VolumeKind::Disk,
        storage: "default".into(),
        bytes: 4096,
        state: VolumeState::Ready,
        created_at: 0,
        source: String::new(),
        pool: String::new(),
        peak_bytes: 0,
        is_from_host: false,
        exported_vm: None,
        has_large_sectors: false,
        export_number: None,
    };
    state.catalog.volumes.insert(path.into(), volume);
}

fn local(state: &State, vm: &Vm, plan: Option<&v1::RecoveryPlan>) -> Result<LocalVm, Error> {
    let sent = sent(vm);
    local_vm(state, &replication(), &sent, &Described::of(&sent).unwrap().placeholders(), plan)
}

fn address(vm: &LocalVm) -> Option<String> {
    vm.profile.attachments[0].address.map(|it| it.to_string())
}

fn place(state: &State, vm: &Vm, old: &ReplicaVm, before: &Origins) -> ReplicaVm {
    let (layout, sent) = (Layout { state, id: ID, peer: PEER }, sent(vm));
    layout.place(&sent, &Described::of(&sent).unwrap(), old, before, 5).unwrap()
}

fn plain_path(name: &str) -> String {
    format!("/here/replicas/{ID}/{WEB}.{name}")
}

#[test]
fn a_vm_arrives_without_the_paths_bridges_and_nodes_of_the_other_site() {
    let vm = local(&here("10.1.0.0/24"), &web("/there"), None).unwrap();
    assert!(!format!("{:?}", vm.spec).contains("/there"));
    assert!(vm.spec.possible_owners.is_empty());
    assert_eq!(vm.spec.nics, [NicSpec { mac: Some(Mac::of(WEB, 0)), ..NicSpec::on("bwbr1") }]);
    assert_eq!(address(&vm).as_deref(), Some("10.1.0.9"));
}

#[test]
fn a_plain_bridge_or_tap_needs_a_mapping() {
    for nic in ["bridge=br7", "tap=br7"] {
        let (mut state, mut vm) = (here("10.1.0.0/24"), web("/there"));
        (vm.spec.nics, vm.profile.attachments) = (vec![nic.parse().unwrap()], Vec::new());
        let refused = local(&state, &vm, None).unwrap_err();
        assert!(
            refused.message().contains("RECOVERY-SITE site set main --map-network br7="),
            "{refused}"
        );
        state.dr.sites.get_mut(&PEER).unwrap().networks.insert("br7".into(), "lan".into());
        let nics = local(&state, &vm, None).unwrap().spec.base.nics;
        assert_eq!((nics[0].bridge.as_str(), nics[0].options.tap.as_str()), ("bwbr1", ""));
    }
}

#[test]
fn a_trunk_arrives_only_on_a_bridge_of_a_site_that_allows_any_network() {
    let (mut state, mut vm) = (here("10.1.0.0/24"), web("/there"));
    vm.spec.nics = vec!["bridge=theirs0,trunk=10".parse().unwrap()];
    let refused = local(&state, &vm, None).unwrap_err();
    assert!(refused.message().contains("has no VLANs"), "{refused}");

    let office = Network { bridge: "br0".into(), ..Default::default() };
    state.catalog.networks.insert("office".into(), office);
    state.dr.sites.get_mut(&PEER).unwrap().networks.insert("lan".into(), "office".into());
    state.version = bellwether_core::version::TRUNKS - 1;
    let refused = local(&state, &vm, None).unwrap_err();
    assert!(refused.message().contains("needs cluster version 4"), "{refused}");
    state.version += 1;
    let nics = local(&state, &vm, None).unwrap().spec.base.nics;
    assert_eq!((nics[0].bridge.as_str(), nics[0].trunk()), ("br0", "10".parse().ok()));

    state.dr.sites.get_mut(&PEER).unwrap().only_mapped_networks = true;
    let refused = local(&state, &vm, None).unwrap_err();
    assert!(refused.message().contains("only mapped networks"), "{refused}");
}

#[test]
fn a_site_can_be_limited_to_mapped_networks() {
    let (mut state, vm) = (here("10.1.0.0/24"), web("/there"));
    state.dr.sites.get_mut(&PEER).unwrap().only_mapped_networks = true;
    let refused = local(&state, &vm, None).unwrap_err();
    assert!(refused.message().contains("only mapped networks"), "{refused}");
    let networks = BTreeMap::from([("lan".to_owned(), "lan".to_owned())]);
    let plan = v1::RecoveryPlan { networks: networks.clone(), ..Default::default() };
    local(&state, &vm, Some(&plan)).unwrap();

    // A VM may keep a network that it had here before, but that has no mapping, only if its replication was enabled at
    // this site (`is_home`).
    add(&mut state, web("/here"));
    assert!(local(&state, &vm, None).is_err());
    let (home, sent) = (Replication { is_home: true, ..replication() }, sent(&vm));
    local_vm(&state, &home, &sent, &Described::of(&sent).unwrap().placeholders(), None).unwrap();

    state.dr.sites.get_mut(&PEER).unwrap().networks = networks;
    assert_eq!(local(&state, &vm, None).unwrap().spec.nics[0].bridge, "bwbr1");
}

#[test]
fn a_name_and_an_address_that_are_taken_are_replaced() {
    let mut state = here("10.1.0.0/24");
    add(&mut state, Vm { id: VmId::from_uuid(Uuid::from_u128(8)), ..web("/other") });
    let vm = local(&state, &web("/there"), None).unwrap();
    assert_eq!((vm.spec.name.as_str(), address(&vm)), ("web-main", None));
}

#[test]
fn a_returning_vm_keeps_its_local_owners_and_bridge_and_takes_the_new_name() {
    let (mut state, mut kept) = (here("10.1.0.0/24"), web("/here"));
    state.catalog.networks.clear();
    (kept.spec.name, kept.spec.nics) = ("old".into(), vec![NicSpec::on("br3")]);
    kept.profile.attachments.clear();
    add(&mut state, kept);
    let spec = local(&state, &web("/there"), None).unwrap().spec;
    assert_eq!((spec.name.as_str(), spec.nics[0].bridge.as_str()), ("web", "br3"));
    assert_eq!(spec.possible_owners, BTreeSet::from([NodeId(1)]));
}

#[test]
fn a_plans_address_becomes_a_dhcp_lease_or_a_guest_value() {
    let addresses = [("web".to_owned(), "10.2.0.20/24".to_owned())].into();
    let (plan, vm) = (v1::RecoveryPlan { addresses, ..Default::default() }, web("/there"));
    let mut state = here("10.2.0.0/24");
    assert_eq!(address(&local(&state, &vm, Some(&plan)).unwrap()).as_deref(), Some("10.2.0.20"));
    assert!(local(&here("10.3.0.0/24"), &vm, Some(&plan)).is_err());
    state.catalog.networks.get_mut("lan").unwrap().overlay = None;
    let bridged = local(&state, &vm, Some(&plan)).unwrap();
    assert_eq!(bridged.profile.values["dr.address"], "10.2.0.20/24");
}

#[test]
fn a_switchover_needs_capacity_and_a_warm_one_needs_the_same_addresses() {
    let check =
        |state: &State, vm: &Vm, cold| arrival::check_vms(state, &replication(), &[sent(vm)], cold);
    let mut vm = web("/there");
    check(&here("10.1.0.0/24"), &vm, false).unwrap();
    check(&here("10.2.0.0/24"), &vm, true).unwrap();
    assert!(check(&here("10.2.0.0/24"), &vm, false).unwrap_err().message().contains("--cold"));
    vm.spec.memory_mib = 256;
    assert!(check(&here("10.1.0.0/24"), &vm, true).is_err());
}

#[test]
fn a_switchover_loses_no_cd_and_no_pending_change() {
    let check = |state: &State, vm: &Vm, cold| {
        // The owner has the image too.
        let (mut there, mut sent) = (cluster(PEER, "/there"), sent(vm));
        add_image(&mut there, "/there/cd");
        sent.description = record::of(&there, vm).encode_to_vec();
        arrival::check_vms(state, &replication(), &[sent], cold)
            .map_err(|it| it.message().to_owned())
    };
    let (mut state, mut vm) = (here("10.1.0.0/24"), web("/there"));
    vm.changes = vec![bellwether_core::HardwareChange::Vcpus(2)];
    assert!(check(&state, &vm, false).unwrap_err().contains("cannot keep the pending changes"));
    state.version = bellwether_core::version::BY_ID;
    check(&state, &vm, false).unwrap();

    vm.spec.options.hardware.machine = bellwether_types::vm::MachineType::Pc1;
    vm.spec.disks.push("path=/there/cd,format=raw,readonly,bus=cdrom".parse().unwrap());
    let node = state.nodes.get_mut(&NodeId(1)).unwrap();
    node.capabilities.extend([MACHINE_PC_1, PC_HARDWARE].map(String::from));
    assert!(check(&state, &vm, true).unwrap_err().contains("import the same image there"));
    add_image(&mut state, "/here/cd");
    check(&state, &vm, false).unwrap();
}

fn add_image(state: &mut State, path: &str) {
    add_volume(state, path);
    state.catalog.volumes.get_mut(path).unwrap().kind = VolumeKind::Image;
}

#[test]
fn a_point_must_have_exactly_the_expected_vms_and_files() {
    let state = here("10.1.0.0/24");
    let passes = |change: fn(&mut v1::ReplicaVm)| {
        let mut vms = [sent(&web("/there"))];
        change(&mut vms[0]);
        let described = from_peer(&state, &vms, Some([WEB].into()));
        described.and_then(|all| all[0].check_files(&vms[0])).is_ok()
    };
    assert!(passes(|_| {}));
    assert!(!passes(|vm| vm.vm_id = ID.into()));
    assert!(!passes(|vm| vm.files[0].name = "../disk-0".into()));
    assert!(!passes(|vm| vm.files[0].slot = None));
    assert!(!passes(|vm| vm.files[0].bytes = u64::MAX));
    assert!(!passes(|vm| vm.files.truncate(1)));
    assert!(!passes(|vm| vm.epoch = u64::MAX));
}

#[test]
fn a_new_replica_gets_local_paths_on_the_mapped_storage() {
    let mut state = here("10.1.0.0/24");
    let (id, name, vms) = (ID.into(), "web".into(), vec![sent(&web("/there"))]);
    let mut request = v1::CreateReplicaRequest { id, name, vms, ..Default::default() };
    state.dr.sites.get_mut(&PEER).unwrap().storages.insert("default".into(), "slow".into());
    let refused = replica::first_files(&state, PEER, &request).unwrap_err();
    assert!(refused.message().contains("--map-storage default="), "{refused}");

    let slow = Storage { path: "/slow".into(), marker: "m".into() };
    state.catalog.storages.insert("slow".into(), slow);
    let placed = replica::first_files(&state, PEER, &request).unwrap();
    Layout { state: &state, id: ID, peer: PEER }.direct(WEB, &mut request.vms[0], &placed[&WEB]);
    let disk = &request.vms[0].files[0];
    assert_eq!(disk.file.as_ref().unwrap().path, format!("/slow/replicas/{ID}/{WEB}.disk-0"));
    assert!(request.vms[0].files.iter().all(|file| file.original.is_empty()));

    add(&mut state, web("/here"));
    let refused = replica::first_files(&state, PEER, &request).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::AlreadyExists);
}

#[test]
fn a_refused_replica_names_the_earlier_copy_as_this_site_does() {
    let (mut state, mut kept) = (here("10.1.0.0/24"), web("/here"));
    let (id, name, vms) = (ID.into(), "web".into(), vec![sent(&web("/there"))]);
    let request = v1::CreateReplicaRequest { id, name, vms, ..Default::default() };
    kept.spec.name = "shop".into();
    add(&mut state, kept.clone());
    let refused = replica::first_files(&state, PEER, &request).unwrap_err();
    assert!(!refused.message().contains("shop"), "{refused}");

    state.dr.replications.insert(ID.into(), Replication { name: "shop".into(), ..replication() });
    add(&mut state, kept);
    let refused = replica::first_files(&state, PEER, &request).unwrap_err();
    assert!(refused.message().contains("still has VM shop"), "{refused}");
    assert!(refused.message().contains("`bell replication disable shop --force`"), "{refused}");
}

#[test]
fn a_disk_that_replaces_another_does_not_overwrite_a_volume() {
    let (mut state, mut theirs) = (here("10.1.0.0/24"), web("/there"));
    add(&mut state, web("/here"));
    add_volume(&mut state, "/here/disk");
    add_volume(&mut state, &plain_path("disk-0"));
    let (point, vms) = replica::as_replica(&state, &replication()).unwrap();
    let kernel = &point.vms[0].files[1];
    assert_eq!(kernel.original, "/here/kernel");
    assert_eq!(kernel.file.as_ref().unwrap().path, plain_path("kernel"));

    let before = origins(&[Described::of(&sent(&theirs)).unwrap()]);
    let same = place(&state, &theirs, &vms[&WEB], &before);
    assert_eq!(same.files["disk-0"].path, "/here/disk");
    assert_eq!(place(&state, &theirs, &same, &before), same);
    theirs.spec.disks[0].path = "/there/other".into();
    let replaced = place(&state, &theirs, &same, &before);
    assert_eq!(replaced.files["disk-0"].path, plain_path("disk-0.2"));
    assert_eq!(replaced.files["disk-0@5"].path, "/here/disk");

    let removing = Replication { vms: [(WEB, replaced)].into(), ..replication() };
    let spare = replica::spare_files(&state, &removing).into_iter().map(|file| file.path);
    assert_eq!(Vec::from_iter(spare), [plain_path("disk-0.2"), plain_path("kernel")]);
}

#[test]
fn a_disk_that_is_replaced_before_the_first_reverse_point_does_not_overwrite_a_volume() {
    let (mut state, theirs) = (here("10.1.0.0/24"), web("/there"));
    add(&mut state, web("/here"));
    let (_, kept) = replica::as_replica(&state, &replication()).unwrap();
    let first_point = |first_disks: Vec<DiskSpec>| {
        let (mut there, mut owned) = (cluster(PEER, "/there"), replication());
        owned.vms.insert(WEB, ReplicaVm { first_disks, ..ReplicaVm::default() });
        there.dr.replications.insert(ID.into(), owned);
        add(&mut there, theirs.clone());
        let mut vms = [v1::ReplicaVm { first_paths: first_paths(&there, WEB), ..sent(&theirs) }];
        let described = [Described::of(&vms[0]).unwrap()];
        let before = take_first_origins(&mut vms, &described);
        place(&state, &theirs, &kept[&WEB], &before).files
    };
    assert_eq!(first_point(theirs.spec.disks.clone())["disk-0"].path, "/here/disk");
    for first_disks in [vec![DiskSpec::raw("/there/detached")], Vec::new()] {
        let files = first_point(first_disks);
        assert_eq!(files["disk-0"].path, plain_path("disk-0"));
        assert_eq!(files["disk-0@5"].path, "/here/disk");
    }
}

#[test]
fn recovery_point_files_become_volumes_and_removed_disks_are_listed_as_spare() {
    let (state, mut theirs) = (here("10.1.0.0/24"), web("/there"));
    theirs.spec.disks.push(DiskSpec::raw("/there/second"));
    let both = place(&state, &theirs, &ReplicaVm::default(), &Origins::new());
    theirs.spec.disks.pop();
    let placed = place(&state, &theirs, &both, &Origins::new());
    let mut vm = v1::ReplicaVm { epoch: 4, ..sent(&theirs) };
    Layout { state: &state, id: ID, peer: PEER }.direct(WEB, &mut vm, &placed);
    let point = Some(points::encode(v1::ReplicaPoint { vms: vec![vm], ..Default::default() }));
    let role = arriving_with(point, BTreeMap::new());
    let arriving = Replication { role, vms: [(WEB, placed)].into(), ..replication() };
    let (new, spare) = install::build(&state, &arriving, WEB).unwrap();
    let kinds = Vec::from_iter(new.volumes.values().map(|volume| volume.kind));
    assert_eq!(kinds, [VolumeKind::Disk, VolumeKind::Kernel]);
    assert_eq!(new.spec.disks, [DiskSpec::raw(plain_path("disk-0"))]);
    assert_eq!((new.start, new.epoch.0), (true, 4));
    assert_eq!(Vec::from_iter(spare.into_iter().map(|file| file.path)), [plain_path("disk-1")]);
}

fn arriving_with(point: Option<Vec<u8>>, quarantines: quarantine::Quarantines) -> Role {
    Role::Arriving { number: 0, point, start: true, installed: BTreeSet::new(), quarantines }
}

#[test]
fn any_leader_installs_a_vm_with_the_quarantine_of_a_later_point() {
    let (state, mut theirs) = (here("10.1.0.0/24"), web("/there"));
    let placed = place(&state, &theirs, &ReplicaVm::default(), &Origins::new());
    let point = |theirs: &Vm| {
        let mut vm = sent(theirs);
        Layout { state: &state, id: ID, peer: PEER }.direct(WEB, &mut vm, &placed);
        v1::ReplicaPoint { vms: vec![vm], ..Default::default() }
    };
    let chosen = point(&theirs);
    theirs.profile.quarantine = Some(Quarantine { allow: vec!["10.0.5.0/24".parse().unwrap()] });
    let later = quarantine::later(&chosen, &point(&theirs));
    let role = arriving_with(Some(points::encode(chosen)), later.clone());
    let arriving = Replication { role, vms: [(WEB, placed)].into(), ..replication() };
    for (can_keep, no_start, expected) in [
        (true, false, "stays quarantined"),
        (false, true, "loses its quarantine"),
        (false, false, "add --no-start"),
    ] {
        let request = v1::FailoverRequest { no_start, ..Default::default() };
        let notes = super::failover::quarantine_notes(&arriving, &later, can_keep, &request);
        assert_eq!(notes.is_ok(), can_keep || no_start);
        assert!(format!("{notes:?}").contains(expected), "{notes:?}");
    }
    let Install { profile, start, .. } = install::build(&state, &arriving, WEB).unwrap().0;
    assert_eq!((profile.quarantine, start), (theirs.profile.quarantine, true));
    assert_eq!(profile.firewalls, theirs.profile.firewalls);
}

#[test]
fn an_arriving_disk_keeps_its_name_if_that_is_free() {
    let (mut state, theirs) = (here("10.1.0.0/24"), web("/there"));
    let mut record = record::of(&cluster(PEER, "/there"), &theirs);
    record.disks[0].name = "root".into();
    let mut vm = v1::ReplicaVm { description: record.encode_to_vec(), ..sent(&theirs) };
    let placed = place(&state, &theirs, &ReplicaVm::default(), &Origins::new());
    Layout { state: &state, id: ID, peer: PEER }.direct(WEB, &mut vm, &placed);
    let point = Some(points::encode(v1::ReplicaPoint { vms: vec![vm], ..Default::default() }));
    let role = arriving_with(point, BTreeMap::new());
    let arriving = Replication { role, vms: [(WEB, placed)].into(), ..replication() };
    let name = |state: &State| {
        install::build(state, &arriving, WEB).unwrap().0.volumes[&plain_path("disk-0")].name.clone()
    };
    assert_eq!(name(&state), "root");
    add_volume(&mut state, "/here/other");
    state.catalog.volumes.get_mut("/here/other").unwrap().name = "root".into();
    state.index = Index::of(&state);
    assert_eq!(name(&state), "web-0");
}

#[test]
fn a_quarantined_vm_does_not_return_to_an_unfiltered_tap_device() {
    let (mut state, mut kept, mut theirs) = (here("10.1.0.0/24"), web("/here"), web("/there"));
    state.catalog.networks.clear();
    (kept.spec.nics, kept.profile.attachments) = (vec!["tap=tap7".parse().unwrap()], Vec::new());
    add(&mut state, kept);
    assert_eq!(local(&state, &theirs, None).unwrap().spec.nics[0].options.tap, "tap7");
    theirs.profile.quarantine = Some(Quarantine { allow: Vec::new() });
    assert!(local(&state, &theirs, None).unwrap_err().message().contains("--map-network"));
}

#[test]
fn a_mover_cannot_give_an_arriving_vm_other_files() {
    let (mut state, theirs) = (here("10.1.0.0/24"), web("/there"));
    add(&mut state, web("/here"));
    let placed = place(&state, &theirs, &ReplicaVm::default(), &Origins::new());
    let arrives = |disk: &str, kernel: &str, memory: &str| {
        let mut vm = sent(&theirs);
        for (file, path) in vm.files.iter_mut().zip([disk, kernel]) {
            (file.file, file.slot) = (Some(v1::FileRef { storage: None, path: path.into() }), None);
        }
        let file = v1::StateFile { path: memory.into(), hash: vec![0; 32], epoch: 4, bytes: 1 };
        vm.memory = (!memory.is_empty()).then_some(file);
        let point = Some(points::encode(v1::ReplicaPoint { vms: vec![vm], ..Default::default() }));
        let role = arriving_with(point, BTreeMap::new());
        let arriving = Replication { role, vms: [(WEB, placed.clone())].into(), ..replication() };
        let built = install::build(&state, &arriving, WEB);
        built.inspect_err(|it| assert!(it.message().contains("not one of its"), "{it}")).is_ok()
    };
    let (disk, kernel) = (plain_path("disk-0"), plain_path("kernel"));
    assert!(arrives(&disk, &kernel, &format!("/here/state/{WEB}.4.1.state")));
    assert!(arrives(&disk, &plain_path("kernel.new"), ""));
    assert!(arrives("/here/disk", "/here/kernel", ""));
    assert!(!arrives("/here/kernel", &kernel, ""));
    for path in ["/here/other".to_owned(), format!("/here/replicas/{ID}/../../other")] {
        assert!(!arrives(&path, &kernel, "") && !arrives(&disk, &path, ""), "{path}");
    }
    for name in [format!("{ID}.4.1"), format!("{WEB}.3.1"), format!("{WEB}.4./../1")] {
        assert!(!arrives(&disk, &kernel, &format!("/here/state/{name}.state")), "{name}");
    }
    for name in ["4.+1.state", "4.01.state", "4.1.direct", "4.1.state/"] {
        assert!(!arrives(&disk, &kernel, &format!("/here/state/{WEB}.{name}")), "{name}");
    }
}

/// The VMs that the failover readiness test builds from a replica of this VM.
fn rehearsed(state: &State, theirs: &Vm) -> Result<Vec<rehearsal::Arriving>, Error> {
    let (placed, mut vm) =
        (place(state, theirs, &ReplicaVm::default(), &Origins::new()), sent(theirs));
    Layout { state, id: ID, peer: PEER }.direct(theirs.id, &mut vm, &placed);
    let (id, vms) = (theirs.spec.name.clone(), [(theirs.id, placed)].into());
    let point = v1::ReplicaPoint { vms: vec![vm], ..Default::default() };
    rehearsal::arriving(state, &Replication { id, vms, ..replication() }, &point, None)
}

#[test]
fn a_replica_is_ready_only_with_its_networks_and_a_node_that_passes_the_test() {
    let (mut state, mut rehearsal) = (here("10.1.0.0/24"), Rehearsal::default());
    let round = |rehearsal: &Rehearsal| {
        let mut round = Round::default();
        rehearsal.place(&state, rehearsed(&state, &web("/there")).unwrap(), 0, &mut round);
        round
    };
    let Round { results, due } = round(&rehearsal);
    let (probe, vm) = &due[0];
    assert_eq!(results["web"].as_str(), "unknown");
    assert_eq!(vm.spec.disks, [DiskSpec::raw(plain_path("disk-0"))]);
    rehearsal.record(*probe, vm, 0, ProbeResult::Passed);
    assert!(round(&rehearsal).results["web"].is_ready() && round(&rehearsal).due.is_empty());
    rehearsal.record(*probe, vm, 0, ProbeResult::Failed("no bridge".into()));
    let failed = Readiness::NotReady("VM web could not start on n1: no bridge".into());
    assert_eq!(round(&rehearsal).results["web"], failed);

    state.catalog.networks.clear();
    let refused = rehearsed(&state, &web("/there")).err().unwrap();
    assert!(refused.message().contains("has no network lan"), "{refused}");
}

#[test]
fn the_replicas_of_one_site_must_fit_together() {
    let (state, mut round) = (here("10.1.0.0/24"), Round::default());
    let large = |number: u128, name: &str| {
        let mut vm = Vm { id: VmId::from_uuid(Uuid::from_u128(number)), ..web("/there") };
        (vm.spec.name, vm.spec.memory_mib) = (name.into(), 96);
        (vm.spec.nics, vm.profile.attachments) = (Vec::new(), Vec::new());
        rehearsed(&state, &vm).unwrap()
    };
    let vms = [large(7, "a"), large(8, "b")].into_iter().flatten().collect();
    Rehearsal::default().place(&state, vms, 0, &mut round);
    assert_eq!(round.results["a"].as_str(), "unknown");
    assert!(round.results["b"].detail().contains("MiB of memory free"), "{:?}", round.results);
}

#[test]
fn a_lack_of_room_refuses_a_switchover_but_no_failover() {
    let (state, mut large) = (here("10.1.0.0/24"), web("/there"));
    large.spec.memory_mib = 4096;
    for (takeover, expected) in [
        (super::Takeover::Switchover, Some("not_ready")),
        (super::Takeover::Failover { start: true, force: false }, Some("unknown")),
        (super::Takeover::Failover { start: false, force: false }, None),
    ] {
        let (mut vms, mut round) = (rehearsed(&state, &large).unwrap(), Round::default());
        takeover.adapt(&mut vms[0]);
        Rehearsal::default().place(&state, vms, 0, &mut round);
        assert_eq!(round.due.is_empty(), matches!(takeover, super::Takeover::Switchover));
        assert_eq!(round.results.get("web").map(Readiness::as_str), expected, "{takeover:?}");
    }
}

#[test]
fn a_failover_tests_the_key_although_no_node_has_room() {
    let (state, mut large) = (here("10.1.0.0/24"), web("/there"));
    large.spec.memory_mib = 4096;
    for start in [true, false] {
        let (mut vms, mut rehearsal) = (rehearsed(&state, &large).unwrap(), Rehearsal::default());
        super::Takeover::Failover { start, force: false }.adapt(&mut vms[0]);
        let round = |rehearsal: &Rehearsal| {
            let mut round = Round::default();
            rehearsal.place(&state, vms.clone(), 0, &mut round);
            round
        };
        let (probe, vm) = round(&rehearsal).due.remove(0);
        rehearsal.record(probe, &vm, 0, ProbeResult::Passed);
        let Round { results, due } = round(&rehearsal);
        assert!(due.is_empty());
        assert_eq!(results.get("web").map(Readiness::as_str), start.then_some("unknown"));
        rehearsal.record(probe, &vm, 0, ProbeResult::Failed("damaged key".into()));
        let failed = Readiness::NotReady("VM web could not start on n1: damaged key".into());
        assert_eq!(round(&rehearsal).results["web"], failed);
    }
}

#[test]
fn a_replica_records_its_networks_from_cluster_version_3_on() {
    for (version, networks) in [(2, vec![]), (3, vec!["lan"])] {
        let state = State { version, ..here("10.1.0.0/24") };
        let placed = place(&state, &web("/there"), &ReplicaVm::default(), &Origins::new());
        assert_eq!(Vec::from_iter(placed.networks), networks);
    }
}

#[test]
fn only_a_seeded_replica_of_the_same_generation_takes_a_stream() {
    let code = |replication, generation| {
        let open = v1::StreamOpen { generation, ..Default::default() };
        stream::check_open(replication, &open).err().map(|error| error.kind())
    };
    assert_eq!(code(Some(replication()), 3), None);
    assert_eq!(code(None, 3), Some(ErrorKind::NotFound));
    assert_eq!(code(Some(replication()), 1), Some(ErrorKind::Refused));
    assert_eq!(code(Some(replication()), 5), Some(ErrorKind::Aborted));
    let seeding = Replication { seed_repository: "r".into(), ..replication() };
    assert_eq!(code(Some(seeding), 3), Some(ErrorKind::Aborted));
    let owner = Replication { role: Role::Owner, ..replication() };
    assert_eq!(code(Some(owner), 3), Some(ErrorKind::Refused));
}

#[test]
fn a_state_file_is_limited_by_the_memory_and_the_quota() {
    let mut state = here("10.1.0.0/24");
    let fits = |state: &State, vm: &str, end| {
        Memory::default().reach(state, &replication(), vm, end).is_ok()
    };
    let web = WEB.to_string();
    assert!(fits(&state, &web, 200 << 20));
    assert!(!fits(&state, &web, 6 << 30) && !fits(&state, ID, 1));
    state.dr.sites.get_mut(&PEER).unwrap().quota_bytes = 100 << 20;
    assert!(!fits(&state, &web, 200 << 20));
}
