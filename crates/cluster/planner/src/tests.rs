use bellwether_types::vm::MachineType;
use bellwether_types::vm::settings::{Value, table};

use super::*;
use crate::wanted::MIB;

const FILE: Options = Options { moves_disks: false, wording: Wording::File };
const DEFINITION: Options = Options { moves_disks: true, wording: Wording::Definition };
const FIRST_MAC: &str = "02:00:00:00:09:00";

fn volume(name: &str, mib: u64) -> Volume {
    let path = format!("/{name}");
    Volume {
        name: name.into(),
        path,
        storage: "fast".into(),
        bytes: mib * MIB,
        ..Volume::default()
    }
}

/// A running VM with the plain disks `web-0` and `data` of 8 MiB, and NICs on the networks `a` and `b`.
fn web() -> CurrentVm {
    let vm = v1::Vm {
        id: "00000000-0000-7000-8000-000000000009".into(),
        tags: [("owner".into(), "kim".into())].into(),
        ..Default::default()
    };
    let mut spec = v1::VmSpec { name: "web".into(), ..Default::default() };
    let mut disks = Vec::new();
    for volume in [volume("web-0", 8), volume("data", 8)] {
        let disk = v1::Disk { path: volume.path.clone(), iops: 5, ..Default::default() };
        spec.disks.push(disk.clone());
        disks.push(AttachedDisk { disk, volume: Some(volume) });
    }
    for network in ["a", "b"] {
        spec.nics.push(v1::Nic { network: network.into(), ..Default::default() });
    }
    CurrentVm {
        spec: spelled_out(&vm, &spec),
        vm,
        power: Power::Running,
        disks,
        ..CurrentVm::default()
    }
}

fn disk(id: DiskId) -> WantedDisk {
    WantedDisk {
        id,
        existing: None,
        image: None,
        size: None,
        storage: None,
        options: DiskOptions::default(),
    }
}

fn named(name: &str) -> WantedDisk {
    disk(DiskId::Name(name.into()))
}

fn with_disks(disks: Vec<WantedDisk>) -> WantedVm {
    WantedVm { disks: Some(disks), ..WantedVm::default() }
}

fn on(network: &str) -> WantedNic {
    WantedNic { place: Some(Place::Network(network.into())), ..WantedNic::default() }
}

fn plan_nics(nics: Vec<WantedNic>) -> Plan {
    plan(&WantedVm { nics: Some(nics), ..WantedVm::default() }, &web(), DEFINITION)
}

#[test]
fn what_is_unspecified_is_left_alone() {
    let listed = WantedVm {
        nics: Some(vec![WantedNic::default(), WantedNic::default()]),
        ..with_disks(vec![named("data"), named("web-0")])
    };
    for options in [FILE, DEFINITION] {
        for wanted in [&WantedVm::default(), &listed] {
            let plan = plan(wanted, &web(), options);
            assert!(plan.lines.all().is_empty(), "{plan:?}");
            assert!(plan.disks.change.is_empty() && plan.nics.change.is_empty(), "{plan:?}");
            assert!(plan.problems.is_empty(), "{plan:?}");
        }
    }
}

#[test]
fn an_empty_list_removes_everything() {
    let wanted =
        WantedVm { tags: Some([].into()), nics: Some(Vec::new()), ..with_disks(Vec::new()) };
    let plan = plan(&wanted, &web(), FILE);
    assert_eq!(plan.lines.settings.0, ["tags: owner=kim -> none"]);
    assert_eq!(plan.edit.remove_tags, ["owner"]);
    assert_eq!(plan.disks.remove[1].id, "/data");
    assert_eq!(plan.disks.remove[1].line, "detach disk data, and keep its data");
    assert_eq!(plan.nics.remove[0].id, FIRST_MAC);
}

#[test]
fn each_setting_goes_into_the_request_that_changes_it() {
    let mut wanted = WantedVm::default();
    wanted.settings.insert(&table::VCPUS, Value::Number(2));
    wanted.settings.insert(&table::PRIORITY, Value::Number(3));
    wanted.settings.insert(&table::DESCRIPTION, Value::Text("shop".into()));
    wanted.settings.insert(&table::CLOCK_OFFSET, Value::Offset(60));
    let plan = plan(&wanted, &web(), FILE);
    assert_eq!(plan.hardware.vcpus, Some(2));
    assert_eq!(plan.rules.priority, Some(3));
    assert_eq!(plan.edit.description(), "shop");
    assert_eq!(
        plan.lines.all(),
        ["vcpus: 1 -> 2", "priority: 0 -> 3", "description: none -> shop"]
    );
    assert_eq!(plan.ignored, ["clock_offset_minutes"].into());
}

#[test]
fn a_setting_is_shown_as_a_user_writes_it() {
    for (setting, line) in [
        (&table::MAX_VCPUS, "max_vcpus: 8 -> none"),
        (&table::MEMORY_TARGET, "memory_target_mib: 512 -> all"),
        (&table::HEARTBEAT_RESTART, "heartbeat_restart: 60s -> off"),
        (&table::CPU_WEIGHT, "cpu_weight: 200 -> default"),
        (&table::CPU_LIMIT, "cpu_limit: 150% -> off"),
        (&table::SMBIOS_UUID, "smbios_uuid: 4c4c4544-0042-3510-8054-b4c04f4d3732 -> default"),
    ] {
        let (mut current, mut wanted) = (web(), WantedVm::default());
        current.settings.insert(setting, setting.parse(setting.example).unwrap());
        wanted.settings.insert(setting, setting.default_value());
        assert_eq!(plan(&wanted, &current, FILE).lines.all(), [line]);
    }
}

#[test]
fn a_vm_that_is_deleted_gets_no_other_change() {
    let wanted = WantedVm { power: Some(Power::Absent), ..with_disks(Vec::new()) };
    assert_eq!(plan(&wanted, &web(), DEFINITION).lines.all(), ["state: running -> absent"]);
    assert_eq!(plan(&wanted, &CurrentVm::default(), DEFINITION).power, None);
}

#[test]
fn the_order_of_possible_owners_does_not_count() {
    let current = CurrentVm { possible_owners: vec!["2".into(), "10".into()], ..web() };
    let lines = |nodes: &str| {
        let possible_owners = Some(nodes.split(' ').map(str::to_owned).collect());
        plan(&WantedVm { possible_owners, ..WantedVm::default() }, &current, FILE).lines.all()
    };
    assert!(lines("10 2 2").is_empty());
    assert_eq!(lines("10 3"), ["possible_owners: 2, 10 -> 3, 10"]);
}

#[test]
fn a_new_machine_type_keeps_the_revision_if_one_is_wanted() {
    let mut current = web();
    current.spec.machine_revision = 2;
    let mut wanted = WantedVm { machine: Some(MachineType::Pc1), ..WantedVm::default() };
    assert_eq!(plan(&wanted, &current, FILE).hardware.machine_revision, 0);
    wanted.machine_revision = Some(MachineRevision::AtLeast(1));
    let plan = plan(&wanted, &current, FILE);
    assert_eq!(plan.hardware.machine_revision, 2);
    assert_eq!(plan.lines.all(), ["machine: virt-1 -> pc-1"]);
}

#[test]
fn a_monitor_is_added_whole_and_changed_in_part() {
    let monitor = v1::ApplicationMonitor {
        command: Some("check".into()),
        start_period_s: Some(0),
        ..Default::default()
    };
    let wanted = WantedVm { monitor: Some(monitor.clone()), ..WantedVm::default() };
    let mut current = web();
    assert_eq!(plan(&wanted, &current, FILE).edit.monitor, Some(monitor.clone()));
    current.vm.monitor =
        Some(v1::ApplicationMonitor { start_period_s: Some(9), failures: Some(3), ..monitor });
    let changes = v1::ApplicationMonitor { start_period_s: Some(0), ..Default::default() };
    assert_eq!(plan(&wanted, &current, FILE).edit.monitor, Some(changes));
}

#[test]
fn a_disk_grows_but_does_not_shrink() {
    let mut current = web();
    current.disks[1].volume = Some(Volume { bytes: 8 * MIB - 512, ..volume("data", 0) });
    let resize = |size| {
        let data = WantedDisk { size: Some(size), ..named("data") };
        plan(&with_disks(vec![disk(DiskId::First), data]), &current, DEFINITION)
    };
    assert!(resize(Size::Mib(8)).lines.all().is_empty());
    assert_eq!(resize(Size::Bytes(8 * MIB)).disks.grow[0].bytes, 8 * MIB);
    assert_eq!(resize(Size::Mib(9)).lines.all(), ["disk data: size_mib: 8 -> 9"]);
    assert_eq!(resize(Size::Mib(7)).problems[0].to_string(), "disk data cannot shrink");
}

#[test]
fn disks_are_moved_only_if_the_options_say_so() {
    let data = WantedDisk { storage: Some("slow".into()), ..named("data") };
    let wanted = WantedVm { encrypt: Some(true), ..with_disks(vec![named("web-0"), data]) };

    let moving = plan(&wanted, &web(), DEFINITION);
    assert_eq!(moving.lines.all(), ["encrypt: false -> true", "disk data: storage: fast -> slow"]);
    assert!(moving.disks.moves[0].all && moving.disks.moves[0].encrypt);
    assert_eq!(moving.disks.moves[1].storage, "slow");

    let staying = plan(&wanted, &web(), FILE);
    assert!(staying.disks.moves.is_empty());
    assert_eq!(staying.ignored, ["storage"].into());
    assert_eq!(staying.problems, [Problem::PlainDisk { vm: "web".into() }]);
}

#[test]
fn a_missing_disk_is_attached_if_it_exists_and_created_otherwise() {
    let size = Some(Size::Mib(4));
    let old = WantedDisk { existing: Some(volume("old", 2)), size, ..named("old") };
    let wanted = with_disks(vec![old, WantedDisk { size, ..named("new") }]);
    let growth = "disk old: size_mib: 2 -> 4";

    let of_file = plan(&wanted, &CurrentVm::default(), FILE);
    assert_eq!(of_file.lines.all(), ["attach disk old", growth, "add an empty disk of 4 MiB"]);
    assert!(of_file.disks.grow.is_empty());
    assert_eq!(of_file.disks.grow_added.len(), 1);

    let of_definition = plan(&wanted, &CurrentVm::default(), DEFINITION);
    assert_eq!(
        of_definition.lines.all(),
        ["attach the existing disk old", growth, "create disk new"]
    );
}

#[test]
fn a_disk_that_cannot_be_recognised_or_attached_is_a_problem() {
    let problems = |disks| plan(&with_disks(disks), &web(), DEFINITION).problems;
    assert_eq!(problems(vec![named("data"), named("data")]), [Problem::IndistinctDisks]);
    assert_eq!(problems(vec![named("data"), disk(DiskId::First)]), [Problem::IndistinctDisks]);
    assert_eq!(problems(vec![disk(DiskId::First), named("web-0")]), [Problem::NoFirstDisk]);

    let existing = Some(Volume { is_taken: true, ..volume("db-0", 8) });
    let taken = WantedDisk { existing, ..named("db-0") };
    assert_eq!(problems(vec![taken]), [Problem::DiskIsTaken { disk: "db-0".into() }]);

    let resized = WantedDisk { size: Some(Size::Mib(16)), ..disk(DiskId::Next) };
    assert!(matches!(problems(vec![resized])[..], [Problem::AmbiguousDisks { .. }]));
}

#[test]
fn a_changed_disk_keeps_its_other_options_and_its_sector_size() {
    let change = |options| {
        let data = WantedDisk { options, ..named("data") };
        plan(&with_disks(vec![named("web-0"), data]), &web(), FILE)
    };
    let on_sata = change(DiskOptions { bus: Some("sata".into()), ..DiskOptions::default() });
    assert_eq!(on_sata.lines.all(), ["disk data: bus: virtio -> sata"]);
    assert_eq!(on_sata.disks.change[0].iops, 5);

    let on_virtio = change(DiskOptions { bus: Some("virtio".into()), ..DiskOptions::default() });
    assert!(on_virtio.disks.change.is_empty());

    let large = change(DiskOptions { sector_bytes: Some(4096), ..DiskOptions::default() });
    assert_eq!(large.problems, [Problem::SectorSize { disk: "data".into() }]);
}

#[test]
fn a_nic_is_recognised_by_its_address_then_its_network_then_its_position() {
    assert_eq!(plan_nics(vec![on("b"), on("a")]).nics.partners, [Some(1), Some(0)]);
    assert_eq!(plan_nics(vec![on("c"), on("a")]).nics.partners, [Some(1), Some(0)]);

    let moved = WantedNic { mac: Some(FIRST_MAC.into()), ..on("b") };
    let plan = plan_nics(vec![on("b"), moved]);
    assert_eq!(plan.lines.all(), [format!("NIC {FIRST_MAC}: network: a -> b")]);
    assert_eq!(plan.nics.change[0].position, 1);

    let other = WantedNic { mac: Some("02:00:5e:10:00:01".into()), ..on("a") };
    assert_eq!(plan_nics(vec![other]).nics.add, [0]);
}

#[test]
fn a_balloon_target_of_the_whole_memory_equals_none() {
    let mut current = web();
    current.settings.insert(&table::MEMORY, Value::Number(512));
    current.settings = current.settings.with_defaults();
    for (target_mib, changes) in [(512, 0), (256, 1)] {
        let mut wanted = WantedVm::default();
        wanted.settings.insert(&table::MEMORY_TARGET, Value::Number(target_mib));
        assert_eq!(plan(&wanted, &current, DEFINITION).lines.all().len(), changes);
    }
}

#[test]
fn guest_values_change_one_by_one_and_are_never_shown() {
    let pairs = |all: [(&str, &str); 2]| all.map(|(key, value)| (key.into(), value.into())).into();
    let mut current = web();
    current.vm.values = pairs([("kept", "secret"), ("old", "secret")]);
    assert!(plan(&WantedVm::default(), &current, DEFINITION).lines.all().is_empty());
    let values = Some(pairs([("kept", "secret"), ("new", "secret")]));
    let plan = plan(&WantedVm { values, ..WantedVm::default() }, &current, DEFINITION);
    assert_eq!(plan.lines.all(), ["set the guest value new", "remove the guest value old"]);
    assert_eq!(Vec::from_iter(plan.edit.set_values.keys()), ["new"]);
    assert_eq!(plan.edit.remove_values, ["old"]);
}

#[test]
fn the_order_of_preferred_owners_counts() {
    let current = CurrentVm { preferred_owners: vec!["a".into(), "b".into()], ..web() };
    let lines = |nodes: &str| {
        let preferred_owners = Some(nodes.split(' ').map(str::to_owned).collect());
        plan(&WantedVm { preferred_owners, ..WantedVm::default() }, &current, FILE).lines.all()
    };
    assert!(lines("a b").is_empty());
    assert_eq!(lines("b a"), ["preferred_owners: a, b -> b, a"]);
}

#[test]
fn the_plan_of_a_definition_never_shows_a_monitors_command() {
    let monitor = |command: &str| {
        Some(v1::ApplicationMonitor { command: Some(command.into()), ..Default::default() })
    };
    let mut current = web();
    current.vm.monitor = monitor("old");
    let planned = |command: &str, options: Options| {
        plan(&WantedVm { monitor: monitor(command), ..WantedVm::default() }, &current, options)
    };
    assert_eq!(planned("new", DEFINITION).lines.all(), ["set the monitor's command"]);
    assert_eq!(planned("new", DEFINITION).edit.monitor, monitor("new"));
    assert_eq!(planned("", DEFINITION).lines.all(), ["remove the monitor"]);
    assert!(planned("old", DEFINITION).lines.all().is_empty());
    assert_eq!(planned("new", FILE).lines.all(), ["monitor: old -> new"]);
}
