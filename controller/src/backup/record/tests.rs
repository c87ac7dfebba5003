use bellwether_core::dr::{ReplicaVm, Replication};
use bellwether_core::network::{Network, Overlay, PortForward};
use bellwether_core::standby::FaultTolerance;
use bellwether_core::state::{Cluster, Index};
use bellwether_core::vm::monitor::Monitor;
use bellwether_core::vm::portable::Purpose;
use bellwether_core::vm::profile::{Attachment, Edit, Profile, Quarantine};
use bellwether_core::{HardwareChange, Node, version};
use bellwether_types::vm::settings::{Assignment, Setting, Values};
use bellwether_types::vm::{
    BootDevice, Display, Firmware, Hardware, MachineType, NicSpec, Revision, VmOptions, VmSpec,
};
use bellwether_types::{
    Arbiter, ClusterId, CpuModel, Failback, Mac, NodeId, PreCopy, RestartLimit, RestartPolicy,
    Strength, VmId, VmRules,
};
use prost::Message;
use uuid::Uuid;

use super::*;
use crate::dr::incoming::local_vm;

fn with_every_extension(base: VmSpec) -> Spec {
    let mut spec = Spec::from(base);
    let ext = &mut spec.ext;
    ext.revision = Revision::Second;
    (ext.max_vcpus, ext.max_memory_mib, ext.clock_offset_minutes) = (8, 4096, 60);
    ext.large_sectors.insert(0);
    spec
}

fn id(number: u128) -> VmId {
    VmId::from_uuid(Uuid::from_u128(number << 64 | number))
}

/// A cluster with node 1, and the network `lan` on this bridge.
fn cluster(number: u128, bridge: &str) -> State {
    let id = ClusterId::from_uuid(Uuid::from_u128(number));
    let cluster = Some(Cluster { id, name: "c".into(), storage: "/s".into() });
    let mut state = State { cluster, ..State::default() };
    state.nodes.insert(NodeId(1), Node::joining(NodeId(1), "n1".into(), String::new(), 1));
    let lan = Network { bridge: bridge.into(), ..Default::default() };
    state.catalog.networks.insert("lan".into(), lan);
    state
}

fn web() -> Vm {
    let (name, kernel) = ("web".into(), "/k".into());
    let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
    let mut vm = Vm::new(id(7), spec.try_into().unwrap(), VmRules::default(), 0);
    vm.spec.disks = vec![DiskSpec { read_only: true, ..DiskSpec::raw("/a") }, DiskSpec::raw("/b")];
    vm.spec.disks[1].options.slot = Some(5);
    vm.spec.nics = vec![NicSpec::on("br0")];
    vm.spec.possible_owners = [NodeId(1)].into();
    vm.rules.preferred_owners = vec![NodeId(1)];
    vm.rules.restart_limit = Some(RestartLimit { times: 2, period_s: 60 });
    let mac = Mac::of(vm.id, 0);
    vm.profile.tags = [("tier".into(), "web".into())].into();
    (vm.profile.cpu_weight, vm.profile.cpu_limit_percent) = (200, 150);
    vm.profile.attachments = vec![Attachment { mac, network: "lan".into(), address: None }];
    vm.profile.firewalls = vec![(mac, vec!["in,drop".parse().unwrap()])];
    vm
}

#[test]
fn only_writable_disks_are_read_through_the_vmm() {
    let sources = sources(&cluster(1, "br0"), &web());
    let found = Vec::from_iter(sources.iter().map(|it| (it.name.as_str(), it.slot)));
    assert_eq!(found, [("disk-0", None), ("disk-5", Some(5)), ("kernel", None)]);
}

#[test]
fn under_its_old_name_a_vm_keeps_its_rules_and_addresses() {
    let (state, old) = (cluster(1, "br0"), web());
    let (new, _, notes) =
        revive(&state, &of(&state, &old), id(8), "web", Nics::OldAddresses, Purpose::Restore)
            .unwrap();
    assert_eq!(new.spec.nics[0].mac, Some(Mac::of(old.id, 0)));
    assert_eq!(new.spec.map(|it| VmSpec { nics: old.spec.nics.clone(), ..it }), old.spec);
    assert_eq!(new.profile, old.profile);
    assert_eq!((new.rules, notes), (old.rules, Vec::new()));
}

#[test]
fn a_restore_in_another_cluster_drops_owner_nodes_and_remaps_bridges() {
    let (record, mut other) = (of(&cluster(1, "br0"), &web()), cluster(2, "br9"));
    let (new, _, notes) =
        revive(&other, &record, id(8), "copy", Nics::NewAddresses, Purpose::RestoreAs).unwrap();
    assert!(new.spec.possible_owners.is_empty() && new.rules.preferred_owners.is_empty());
    assert_eq!((&new.spec.nics, notes.len()), (&vec![NicSpec::on("br9")], 1));
    assert_eq!(new.profile.firewall(Mac::of(id(8), 0)).len(), 1);
    other.catalog.networks.clear();
    let refused =
        revive(&other, &record, id(8), "web", Nics::OldAddresses, Purpose::Restore).unwrap_err();
    assert!(refused.message().contains("--no-nics"), "{refused}");
    let (bare, ..) =
        revive(&other, &record, id(8), "web", Nics::Omitted, Purpose::Restore).unwrap();
    assert!(bare.spec.nics.is_empty() && bare.profile.firewalls.is_empty());
}

const DB: u128 = 6;

/// Returns cluster 1 and a VM whose settings all differ from the defaults. The cluster also has the VM that this one
/// starts after. The VM boots a kernel directly, which rules out UEFI and a boot order, so those have a test of their
/// own.
fn with_every_setting() -> (State, PortableVm) {
    let mac = Mac::of(id(7), 0);
    let hardware = Hardware {
        machine: MachineType::Pc1,
        firmware: Firmware::Bios,
        display: Display::Vga,
        tpm: true,
        hyperv: true,
        boot_order: Vec::new(),
    };
    let disk = |text: &str| text.parse().unwrap();
    let oem_strings = vec!["a".into()];
    let spec = VmSpec {
        name: "web".into(),
        vcpus: 2,
        memory_mib: 128,
        kernel: Some("/kernel".into()),
        initrd: Some("/initrd".into()),
        cmdline: "quiet".into(),
        disks: vec![
            disk("path=/disk-0,format=raw,serial=ROOT"),
            disk("path=/disk-1,format=raw,bus=nvram"),
        ],
        nics: vec![
            format!("bridge=br0,mac={mac},mbit-s=10,isolated=yes,link=down").parse().unwrap(),
        ],
        possible_owners: [NodeId(1)].into(),
        priority: 5,
        restart: RestartPolicy::Never,
        options: VmOptions {
            cpu: CpuModel::V2,
            oem_strings,
            memory_target_mib: Some(64),
            hardware,
        },
    };
    let rules = VmRules {
        preferred_owners: vec![NodeId(1)],
        failback: Failback::Immediately,
        anti_affinity: [("apart".into(), Strength::Hard)].into(),
        start_after: [id(DB)].into(),
        restart_limit: Some(RestartLimit { times: 2, period_s: 60 }),
        pre_copy: PreCopy::GiveUp,
        downtime_ms: 20,
    };
    let (address, firewall) =
        ("10.1.0.9".parse().ok(), vec!["in,accept,tcp,port=22".parse().unwrap()]);
    let portable = PortableVm {
        spec: with_every_extension(spec),
        monitor: Some(Monitor { command: "true".into(), restart: true, ..Monitor::default() }),
        profile_settings: profile_settings(FaultTolerance::Drop),
        changes: every_portable_change(mac),
        rules,
        affinity: [("near".into(), Strength::Soft)].into(),
        arbiter: Arbiter::Lease,
        tags: [("tier".into(), "web".into())].into(),
        values: [("role".into(), "front".into())].into(),
        nics: vec![NicSettings { mac, network: "lan".into(), address, firewall }],
        forwards: vec![Forward { network: "lan".into(), is_udp: true, port: 53, to_port: 5353 }],
        quarantine: Some(Quarantine { allow: vec!["10.0.5.0/24".parse().unwrap()] }),
        pool: "shop".into(),
        generation_seed: 5,
    };
    let mut state = site(1);
    add(&mut state, portable.clone().into_vm(id(7)).0);
    add(
        &mut state,
        Vm::new(
            id(DB),
            web().spec.map(|it| VmSpec { name: "db".into(), ..it }),
            VmRules::default(),
            0,
        ),
    );
    let overlay = state.catalog.networks.get_mut("lan").unwrap().overlay.as_mut().unwrap();
    overlay.forwards.push(PortForward { is_udp: true, port: 53, vm: id(7), to_port: 5353 });
    (state, portable)
}

fn profile_settings(fault_tolerance: FaultTolerance) -> Values {
    let profile = Profile {
        description: "the shop".into(),
        heartbeat_restart_s: 30,
        cpu_weight: 200,
        cpu_limit_percent: 150,
        fault_tolerance,
        ..Profile::default()
    };
    profile.setting_values()
}

fn every_portable_change(mac: Mac) -> Vec<HardwareChange> {
    use HardwareChange as To;
    vec![
        To::MemoryMib(256),
        To::Vcpus(4),
        To::Cmdline("debug".into()),
        To::Arbiter(Arbiter::Storage),
        To::Cpu(CpuModel::V3),
        To::OemStrings(Vec::new()),
        To::Display(Display::default()),
        To::Hyperv(false),
        To::BootOrder(Vec::new()),
        To::RemoveNic(mac),
    ]
}

/// A cluster whose `lan` is a NAT network, and which replicates both VMs as one group with the other test cluster.
fn site(number: u128) -> State {
    let mut state = State { version: version::BY_ID, ..cluster(number, "br0") };
    let overlay = Overlay::new(true, "10.1.0.0/24".parse().unwrap(), None, 1450).ok();
    state.catalog.networks.get_mut("lan").unwrap().overlay = overlay;
    let peer = ClusterId::from_uuid(Uuid::from_u128(3 - number));
    let vms = [DB, 7].map(|vm| (id(vm), ReplicaVm::default())).into();
    state
        .dr
        .replications
        .insert("r".into(), Replication { vms, ..Replication::new("r".into(), peer, number == 1) });
    state.index = Index::of(&state);
    state
}

fn add(state: &mut State, vm: Vm) {
    state.vms.insert(vm.id, vm);
    state.index = Index::of(state);
}

fn record_of_web(state: &State) -> v1::BackedUpVm {
    of(state, &state.vms[&id(7)])
}

/// The VM's portable form in a cluster without port forwards.
fn portable(vm: &Vm) -> PortableVm {
    PortableVm::of(&State::default(), vm)
}

/// Returns the VM that a replica site would create from `record`, and the notes on how that VM differs from the
/// original.
fn arrive(state: &State, record: &v1::BackedUpVm) -> (Vm, String) {
    let name = record.spec.as_ref().unwrap().name.clone();
    let sent = v1::ReplicaVm {
        vm_id: id(7).to_string(),
        name,
        description: record.encode_to_vec(),
        ..<_>::default()
    };
    let paths =
        ["disk-0", "disk-1", KERNEL, INITRD].map(|name| (name.to_owned(), format!("/{name}")));
    let it = local_vm(state, &state.dr.replications["r"], &sent, &paths.into(), None).unwrap();
    let (arbiter, changes, profile) = (it.arbiter, it.changes, it.profile);
    (Vm { arbiter, changes, profile, ..Vm::new(id(7), it.spec, it.rules, 0) }, it.notes.join("; "))
}

#[test]
fn clone_and_restore_keep_the_documented_settings() {
    let (mut state, all) = with_every_setting();
    assert_eq!(PortableVm::of(&state, &state.vms[&id(7)]), all);
    let record = record_of_web(&state);
    let stopped = PortableVm { changes: Vec::new(), forwards: Vec::new(), ..all.clone() };
    let mut new_guest = stopped.clone();
    (new_guest.spec.nics[0].mac, new_guest.nics[0].address) = (None, None);
    new_guest.nics[0].mac = Mac::of(id(8), 0);

    let (mut clone, forwards) = all.clone().for_purpose(Purpose::Clone).into_vm(id(8));
    assert_eq!((portable(&clone), forwards), (new_guest.clone(), Vec::new()));
    // The clone cannot have both affinity and anti-affinity with its source.
    assert!(state.check_affinity(&clone).is_err());
    assert_eq!(state.drop_conflicting_rules(&mut clone).len(), 1);
    assert_eq!((state.check_affinity(&clone), &clone.rules), (Ok(()), &all.rules));

    // The dependency is found by its ID, although another VM has taken its name.
    state.vms.remove(&id(7));
    let db = state.vms[&id(DB)].clone();
    add(
        &mut state,
        Vm { spec: db.spec.clone().map(|it| VmSpec { name: "old".into(), ..it }), ..db.clone() },
    );
    add(&mut state, Vm { id: id(9), ..db });
    let (copy, forwards, _) =
        revive(&state, &record, id(8), "web", Nics::NewAddresses, Purpose::RestoreAs).unwrap();
    assert_eq!(
        (portable(&copy), forwards),
        (PortableVm { pool: String::new(), ..new_guest }, Vec::new())
    );
    let (again, forwards, notes) =
        revive(&state, &record, id(8), "web", Nics::OldAddresses, Purpose::Restore).unwrap();
    assert_eq!(
        (portable(&again), forwards),
        (PortableVm { pool: String::new(), ..stopped }, all.forwards)
    );
    assert_eq!(notes, ["hardware changes that were pending at the backup were dropped"]);
}

#[test]
fn uefi_and_boot_order_are_preserved_for_a_vm_without_a_kernel() {
    let (mut state, _) = with_every_setting();
    let vm = state.vms.get_mut(&id(7)).unwrap();
    (vm.spec.kernel, vm.spec.initrd, vm.spec.cmdline, vm.changes) = <_>::default();
    (vm.spec.ext.secure_boot, vm.spec.ext.keeps_firmware) = (true, true);
    let hardware = &mut vm.spec.options.hardware;
    (hardware.firmware, hardware.boot_order) = (Firmware::Uefi, vec![BootDevice::Network]);
    let (hardware, record) = (hardware.clone(), record_of_web(&state));
    let clone = portable(&state.vms[&id(7)]).for_purpose(Purpose::Clone).into_vm(id(8)).0;
    let restored =
        revive(&state, &record, id(8), "copy", Nics::NewAddresses, Purpose::RestoreAs).unwrap().0;
    for copy in [clone, restored, arrive(&site(2), &record).0] {
        assert_eq!(copy.spec.options.hardware, hardware);
        assert!(copy.spec.ext.secure_boot && copy.spec.ext.keeps_firmware);
    }
}

#[test]
fn test_copy_and_checkpoint_keep_the_documented_settings() {
    let (state, all) = with_every_setting();
    let test = PortableVm {
        monitor: None,
        profile_settings: profile_settings(FaultTolerance::Off),
        spec: all.spec.clone().map(|it| VmSpec { priority: 0, ..it }),
        changes: Vec::new(),
        rules: VmRules { restart_limit: all.rules.restart_limit, ..VmRules::default() },
        affinity: <_>::default(),
        arbiter: Arbiter::Storage,
        tags: <_>::default(),
        forwards: Vec::new(),
        pool: String::new(),
        ..all.clone()
    };
    assert_eq!(all.clone().for_purpose(Purpose::Test), test);

    let mut today = state.vms[&id(DB)].clone();
    today.spec.possible_owners.clear();
    let (name, restart) = ("db".into(), RestartPolicy::Restart);
    let reverted = all.spec.clone().map(|it| VmSpec {
        name,
        possible_owners: [].into(),
        priority: 0,
        restart,
        ..it
    });
    assert_eq!(today.spec_of(&all.spec), reverted);
}

#[test]
fn every_setting_follows_a_vm_to_the_other_site_every_time() {
    let (mut home, all) = with_every_setting();
    let mut away = site(2);
    let (arrived, notes) = arrive(&away, &record_of_web(&home));
    let returned = PortableVm { forwards: Vec::new(), pool: String::new(), ..all };
    let mut expected = returned.clone();
    (expected.spec.possible_owners, expected.rules.preferred_owners) = <_>::default();
    assert_eq!(portable(&arrived), expected);
    assert!(notes.contains("port forwards stay"), "{notes}");

    // The home site still has a stale copy of the VM. That copy has another name, and lacks all of these settings
    // except the owners.
    add(&mut away, arrived);
    let mut stale = Vm::new(id(7), web().spec, VmRules::default(), 0);
    (stale.spec.name, stale.rules.preferred_owners) = ("former".into(), vec![NodeId(1)]);
    add(&mut home, stale);
    let (back, _) = arrive(&home, &record_of_web(&away));
    assert_eq!(portable(&back), returned);

    // Removing a setting is replicated too.
    add(&mut home, back);
    let vm = away.vms.get_mut(&id(7)).unwrap();
    (vm.profile.quarantine, vm.rules, vm.changes) = (None, VmRules::default(), Vec::new());
    let (back, notes) = arrive(&home, &record_of_web(&away));
    assert!(
        back.profile.quarantine.is_none()
            && back.rules.start_after.is_empty()
            && back.changes.is_empty()
    );
    assert!(notes.contains("its quarantine ends"), "{notes}");
}

#[test]
fn a_name_generated_at_the_other_site_is_dropped_on_failback() {
    let (home, _) = with_every_setting();
    let (cluster_id, peer_name) = (cluster_id(&site(2)), "east".into());
    let mut record = v1::BackedUpVm { cluster_id, peer_name, ..record_of_web(&home) };
    for (theirs, ours) in
        [("web-east", "web"), ("web-east-2", "web"), ("db", "web"), ("web-old", "web-old")]
    {
        record.spec.as_mut().unwrap().name = theirs.into();
        assert_eq!(arrive(&home, &record).0.spec.name, ours);
    }
}

#[test]
fn a_quarantine_is_not_lifted_by_release_0_2() {
    let (home, all) = with_every_setting();
    // The older release reads only these fields of the record, and writes only these when it sends the VM back.
    let old = v1::BackedUpVm {
        is_complete: false,
        quarantined: false,
        quarantine_allow: Vec::new(),
        pending: None,
        forwards: Vec::new(),
        start_after_ids: Vec::new(),
        peer_name: String::new(),
        ..record_of_web(&home)
    };
    assert_eq!(old.networks[0].firewall, ["in,drop", "out,drop", "in,accept,tcp,port=22"]);
    let (back, _) = arrive(&home, &old);
    assert_eq!(
        (back.profile.quarantine, back.changes, back.rules),
        (all.quarantine, all.changes, all.rules)
    );
}

#[test]
fn a_pending_change_that_names_a_file_does_not_reach_the_other_site() {
    let (mut home, _) = with_every_setting();
    home.vms.get_mut(&id(7)).unwrap().changes = vec![HardwareChange::Kernel(Some("/new".into()))];
    let mut record = record_of_web(&home);
    let (arrived, notes) = arrive(&site(2), &record);
    assert!(
        arrived.changes.is_empty() && notes.contains("loses pending changes: kernel /new"),
        "{notes}"
    );
    record.pending = Some(v1::HardwareChanges { kernel: Some("/new".into()), ..<_>::default() });
    assert!(read(&site(2), &record, "web").is_err());
}

#[test]
fn a_named_setting_reaches_the_copies_that_keep_it_or_the_record_is_refused() {
    for setting in Setting::named() {
        let (mut home, _) = with_every_setting();
        let example = setting.parse(setting.example).unwrap();
        home.vms.get_mut(&id(7)).unwrap().spec.set_setting(setting, &example);
        let mut record = record_of_web(&home);
        let refused = read(&home, &record, "web").err().unwrap();
        assert!(refused.message().contains("needs cluster version"), "{refused}");
        // Releases 0.2 and 0.3 make this check of a record, and their data movers drop the map.
        let edit = Edit { set_values: record.values.clone(), ..Edit::default() };
        assert!(Profile::default().edited(edit).is_err());
        record.spec.as_mut().unwrap().settings.clear();

        home.version = version::LATEST;
        let away = State { version: version::LATEST, ..site(2) };
        let clone = portable(&home.vms[&id(7)]).for_purpose(Purpose::Clone).into_vm(id(8)).0;
        let mut copies =
            vec![(Purpose::Clone, clone), (Purpose::Replica, arrive(&away, &record).0)];
        for purpose in [Purpose::Restore, Purpose::RestoreAs, Purpose::Test] {
            let revived = revive(&home, &record, id(8), "copy", Nics::Omitted, purpose);
            copies.push((purpose, revived.unwrap().0));
        }
        for (purpose, copy) in copies {
            let is_kept = copy.spec.ext.settings.get(setting) == Some(&example);
            assert_eq!(is_kept, setting.kept_by.contains(&purpose), "{setting:?}, {purpose:?}");
            assert!(copy.profile.values.keys().all(|key| !key.contains(setting.name)));
        }
    }
}

#[test]
fn a_pending_named_setting_follows_a_vm_to_a_site_that_can_keep_it() {
    for setting in Setting::named() {
        let (mut home, _) = with_every_setting();
        let change = Assignment::named(setting.name, setting.example).unwrap();
        let changes = vec![HardwareChange::Setting(change)];
        home.vms.get_mut(&id(7)).unwrap().changes = changes.clone();
        let record = v1::BackedUpVm { pending: None, ..record_of_web(&home) };
        assert!(read(&site(2), &record, "web").is_err());
        let away = State { version: version::LATEST, ..site(2) };
        assert_eq!(arrive(&away, &record).0.changes, changes);
    }
}

#[test]
fn a_record_with_a_setting_of_a_later_release_is_refused() {
    let (home, _) = with_every_setting();
    let mut record = record_of_web(&home);
    record.spec.as_mut().unwrap().settings.insert("colour".into(), "red".into());
    let refused = read(&home, &record, "web").err().unwrap();
    assert!(refused.message().contains("no setting `colour`"), "{refused}");
}
