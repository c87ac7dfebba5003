//! Tests what an operator of the pool `dev` may do, in a cluster that also has a VM in the pool `dev-eu`.

use bellwether_core::access::auth::BuiltInRole;
use bellwether_core::command::Change;
use bellwether_core::network::Network;
use bellwether_core::placement::planner::{NoNode, Reason};
use bellwether_core::readiness::{Protection, ReadinessChange};
use bellwether_core::state::Index;
use bellwether_core::storage::catalog::VolumeState;
use bellwether_core::vm::profile::{self, Profile};
use bellwether_core::{Desired, HardwareChange, Node, Place};
use bellwether_proto::v1;
use bellwether_schema::{operation, operations};
use bellwether_types::vm::DiskSpec;
use bellwether_types::{
    Arbiter, DiskFormat, Mac, NodeId, StateFileRef, Strength, TaskId, VmId, VmRules,
};
use prost::Message;
use uuid::Uuid;

use super::check::{Target, target};
use super::*;
use crate::base::error::{Error, ErrorKind};
use crate::storage::{new_volumes, volumes};

fn operator(pool: Option<&str>, permission: Permission) -> Scope {
    let mut rights = Rights::default();
    rights.add(BuiltInRole::Operator.permissions(), pool);
    Scope { rights: Arc::new(rights), permission }
}

fn vm(number: u128, name: &str, pool: &str) -> Vm {
    let (name, kernel) = (name.into(), "/boot/kernel".into());
    let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
    let id = VmId::from_uuid(Uuid::from_u128(number));
    let mut vm = Vm::new(id, spec.try_into().unwrap(), VmRules::default(), 0);
    vm.profile.pool = pool.into();
    vm
}

fn cluster() -> State {
    let mut state = State::default();
    let (networks, images) = (["lan".to_owned()].into(), ["debian".to_owned()].into());
    state.pools.all.insert("dev".into(), Pool { networks, images, ..Pool::default() });
    state.pools.all.insert("dev-eu".into(), Pool::default());
    state.nodes.insert(NodeId(1), Node::joining(NodeId(1), "n1".into(), String::new(), 1));
    for (name, bridge) in [("lan", "br0"), ("dmz", "br1")] {
        let network = Network { bridge: bridge.into(), ..Default::default() };
        state.catalog.networks.insert(name.into(), network);
    }
    for (kind, name, pool) in [
        (VolumeKind::Disk, "own", "dev"),
        (VolumeKind::Disk, "theirs", "dev-eu"),
        (VolumeKind::Snapshot, "snapshot", "dev"),
        (VolumeKind::Image, "debian", ""),
        (VolumeKind::Image, "windows", ""),
    ] {
        let volume = new_volumes::volume(kind, name, "", "");
        let volume = Volume { pool: pool.into(), state: VolumeState::Ready, ..volume };
        state.catalog.volumes.insert(format!("/s/{name}"), volume);
    }
    state.vms.extend([vm(1, "web", "dev"), vm(2, "secret", "dev-eu")].map(|vm| (vm.id, vm)));
    state.index = Index::of(&state);
    state
}

#[test]
fn every_pooled_rpc_is_known_and_all_others_are_refused() {
    let (state, mut rights) = (cluster(), Rights::default());
    rights.pools.insert("dev".into(), BuiltInRole::Admin.permissions());
    let rights = Arc::new(rights);
    for operation in operations() {
        let path = &operation.grpc_path;
        assert_eq!(target(operation).is_some(), operation.pooled, "{path}");
        let Some(permission) = Permission::from_name(&operation.permission) else { continue };
        let scope = Scope { rights: Arc::clone(&rights), permission };
        let check = |vm: &str| {
            let request = v1::VmRequest { vm: vm.into() }.encode_to_vec();
            scope.check_request(&state, operation, &request).map_err(|error| error.kind())
        };
        match target(operation) {
            None => assert_eq!(check("web"), Err(ErrorKind::Denied), "{path}"),
            Some(Target::Vm) => {
                assert_eq!(operation.method.input().get_field(1).unwrap().name(), "vm", "{path}");
                assert_eq!(
                    (check("web"), check("secret")),
                    (Ok(()), Err(ErrorKind::NotFound)),
                    "{path}"
                );
            }
            Some(Target::Task | Target::Handler) => {}
        }
    }
}

#[test]
fn a_field_can_need_a_second_permission() {
    let check = |scope: Scope, rpc: &str, request: Vec<u8>| {
        let operation = operation(&format!("/bellwether.v1.{rpc}")).unwrap();
        scope.check_request(&cluster(), operation, &request).is_ok()
    };
    let start = || v1::StartVmRequest { vm: "web".into(), node: "n1".into() }.encode_to_vec();
    assert!(check(operator(None, Permission::VmPower), "Admin/StartVm", start()));
    assert!(!check(operator(Some("dev"), Permission::VmPower), "Admin/StartVm", start()));
    for mode in ["test", "failover", "switchover"] {
        let run = v1::RunRecoveryPlanRequest { mode: mode.into(), ..Default::default() };
        let (scope, rpc) = (operator(None, Permission::DrTest), "RecoveryPlans/RunRecoveryPlan");
        assert_eq!(check(scope, rpc, run.encode_to_vec()), mode == "test");
    }
    let mut rights = Rights::default();
    rights.add([Permission::BackupRestore], None);
    let restorer = Scope { rights: Arc::new(rights), permission: Permission::BackupRestore };
    for (start, replace) in [(false, false), (true, false), (false, true)] {
        let restore = v1::RestoreBackupRequest { start, replace, ..Default::default() };
        let is_allowed = check(restorer.clone(), "Backups/RestoreBackup", restore.encode_to_vec());
        assert_eq!(is_allowed, !start && !replace);
    }
    let mut rights = Rights::default();
    rights.add([Permission::NetworkManage], None);
    let manager = Scope { rights: Arc::new(rights), permission: Permission::NetworkManage };
    for firewall in [Vec::new(), vec!["in,drop".to_owned()]] {
        let create = v1::CreateNetworkRequest { firewall, ..Default::default() };
        let is_allowed = check(manager.clone(), "Networks/CreateNetwork", create.encode_to_vec());
        assert_eq!(is_allowed, create.firewall.is_empty());
    }
}

type Edit = fn(&mut Vm);

fn disk(vm: &mut Vm, path: &str, format: DiskFormat) {
    vm.spec.disks.push(DiskSpec { format, read_only: true, ..DiskSpec::raw(path) });
}

fn nic(vm: &mut Vm, options: &str) {
    vm.spec.nics.push(options.parse().unwrap());
}

fn group(vm: &mut Vm, name: &str) {
    vm.rules.anti_affinity.insert(name.into(), Strength::Hard);
}

/// Each edit, and whether the pool's operator and the cluster's operator may make it.
const EDITS: [(Edit, [bool; 2]); 22] = [
    (|vm| disk(vm, "/s/own", DiskFormat::Raw), [true, true]),
    (|vm| disk(vm, "/s/debian", DiskFormat::Raw), [true, true]),
    (|vm| disk(vm, "/s/theirs", DiskFormat::Raw), [false, true]),
    (|vm| disk(vm, "/s/windows", DiskFormat::Raw), [false, true]),
    (|vm| disk(vm, "/s/own", DiskFormat::Qcow2), [false, false]),
    (|vm| disk(vm, "/s/snapshot", DiskFormat::Raw), [false, false]),
    (|vm| disk(vm, "/s/own/../file", DiskFormat::Raw), [false, false]),
    (|vm| vm.spec.kernel = Some("/s/file".into()), [false, false]),
    (|vm| vm.spec.initrd = Some("/s/own".into()), [false, false]),
    (|vm| nic(vm, "bridge=br0"), [true, true]),
    (|vm| nic(vm, "bridge=br1"), [false, true]),
    (|vm| nic(vm, "bridge=br0,mac=02:00:5e:10:00:01"), [false, true]),
    (|vm| nic(vm, "bridge=br0,vlan=7"), [false, false]),
    (|vm| nic(vm, "bridge=br0,trunk=7"), [false, false]),
    (|vm| nic(vm, "bridge=br0,spoofing=allow"), [false, false]),
    (|vm| nic(vm, "tap=tap0"), [false, false]),
    (|vm| vm.spec.priority = 1, [false, true]),
    (|vm| vm.arbiter = Arbiter::Lease, [false, true]),
    (|vm| vm.rules.preferred_owners = vec![NodeId(1)], [false, true]),
    (|vm| group(vm, "dev-web"), [true, true]),
    (|vm| group(vm, "dev-eu-web"), [false, true]),
    (|vm| vm.profile.affinity = [("theirs".into(), Strength::Hard)].into(), [false, true]),
];

#[test]
fn an_edit_may_add_only_permitted_resources_but_may_keep_existing_ones() {
    let (state, before) = (cluster(), vm(1, "web", "dev"));
    let editors = [Some("dev"), None].map(|pool| operator(pool, Permission::VmEdit));
    for (index, (edit, expected)) in EDITS.into_iter().enumerate() {
        let mut after = before.clone();
        edit(&mut after);
        let may = |scope: &Scope, before: &Vm| scope.check_vm(&state, Some(before), &after).is_ok();
        assert_eq!(editors.each_ref().map(|scope| may(scope, &before)), expected, "edit {index}");
        assert!(may(&editors[0], &after) && may(&Scope::unlimited(), &before), "edit {index}");
    }
}

#[test]
fn a_pools_user_gets_no_more_cpu_time_than_the_vm_was_given() {
    let editors = [Some("dev"), None].map(|pool| operator(pool, Permission::VmEdit));
    for (had, wanted, is_allowed) in [
        ((0, 0), (Some(100), Some(50)), true),
        ((0, 0), (Some(101), None), false),
        ((300, 50), (Some(300), Some(50)), true),
        ((300, 50), (Some(0), None), true),
        ((300, 50), (Some(301), None), false),
        ((300, 50), (None, Some(51)), false),
        ((300, 50), (None, Some(0)), false),
    ] {
        let old = Profile { cpu_weight: had.0, cpu_limit_percent: had.1, ..Profile::default() };
        let (cpu_weight, cpu_limit_percent) = wanted;
        let edit = profile::Edit { cpu_weight, cpu_limit_percent, ..Default::default() };
        let may = editors.each_ref().map(|scope| scope.check_edit(&old, &edit).is_ok());
        assert_eq!(may, [is_allowed, true], "{had:?} to {wanted:?}");
    }
}

#[test]
fn a_pools_user_cannot_bypass_the_firewall_rules_of_a_nic() {
    let (state, mut before) = (cluster(), vm(1, "web", "dev"));
    nic(&mut before, "bridge=br0");
    nic(&mut before, "bridge=br1");
    before.profile.firewalls = vec![(Mac::of(before.id, 0), vec!["in,drop".parse().unwrap()])];
    let editors = [Some("dev"), None].map(|pool| operator(pool, Permission::VmEdit));
    let edits: [(Edit, bool); 5] = [
        (|vm| vm.spec.vcpus = 2, true),
        (|vm| vm.spec.nics.truncate(1), true),
        (|vm| vm.spec.nics.clear(), false),
        (|vm| nic(vm, "bridge=br0"), false),
        (|vm| vm.spec.nics[1].bridge = "br0".into(), false),
    ];
    for (index, (edit, is_allowed)) in edits.into_iter().enumerate() {
        let mut after = before.clone();
        edit(&mut after);
        let may = |scope: &Scope| scope.check_vm(&state, Some(&before), &after).is_ok();
        assert_eq!(editors.each_ref().map(may), [is_allowed, true], "edit {index}");
    }
}

#[test]
fn a_host_file_cannot_be_made_writable_or_kept_after_its_removal() {
    let (state, scope) = (cluster(), operator(None, Permission::VmEdit));
    let mut old = vm(1, "web", "dev");
    disk(&mut old, "/srv/file", DiskFormat::Raw);
    let mut writable = old.clone();
    writable.spec.disks[0].read_only = false;
    assert!(scope.check_vm(&state, Some(&old), &writable).is_err());
    let changes = vec![HardwareChange::RemoveDisk("/srv/file".into())];
    assert!(scope.check_vm(&state, Some(&Vm { changes, ..old.clone() }), &old).is_err());
}

#[test]
fn a_clone_does_not_keep_a_file_whose_removal_is_pending() {
    let scope = operator(None, Permission::VmEdit);
    let with = |change| Vm { changes: vec![change], ..vm(1, "web", "dev") };
    let removing = with(HardwareChange::RemoveDisk("/srv/file".into()));
    assert!(scope.check_clone_source(&removing).is_err());
    assert!(Scope::unlimited().check_clone_source(&removing).is_ok());
    assert!(scope.check_clone_source(&with(HardwareChange::Vcpus(2))).is_ok());
}

#[test]
fn a_refused_copy_of_a_saved_vm_does_not_suggest_a_shutdown() {
    let mut saved = vm(1, "web", "dev");
    let file = StateFileRef { path: "/state".into(), hash: [0; 32], epoch: saved.epoch, bytes: 1 };
    saved.place = Place::Sealed { file, sealer: None };
    saved.desired = Desired::Saved;
    saved.changes = vec![HardwareChange::RemoveDisk("/srv/file".into())];
    let pending = operator(None, Permission::VmEdit).check_clone_source(&saved).unwrap_err();
    assert!(pending.message().contains("`bell vm restore web`"), "{pending}");

    saved.task = Some(TaskId(7));
    let busy = volumes::at_rest(&saved).unwrap_err();
    assert!(busy.message().contains("`bell task wait 7`"), "{busy}");
}

#[test]
fn only_an_editor_sees_the_values_that_a_guest_reports() {
    let values = [("key".to_owned(), "secret".to_owned())].into();
    let guest = Some(v1::GuestInfo { values, ..Default::default() });
    let vm = v1::Vm { pool: "dev".into(), guest, ..Default::default() };
    let shown = |scope: Scope| scope.censor_vm(&cluster(), vm.clone()).guest.unwrap().values.len();
    let viewer = Scope { rights: Arc::new(Rights::default()), permission: Permission::VmView };
    assert_eq!((shown(viewer), shown(operator(Some("dev"), Permission::VmView))), (0, 1));
}

#[test]
fn messages_hide_node_names_and_vms_of_other_pools() {
    let (state, scope) = (cluster(), operator(Some("dev"), Permission::VmView));
    let reasons = vec![("n1".to_owned(), Reason::Apart { group: "theirs".into() })];
    let no_node = NoNode { vm: "web".into(), barred: None, waits_for: None, reasons }.to_string();
    for (text, shown) in [
        (no_node.as_str(), "cannot place VM web: no node is eligible"),
        ("VM web is running on n1, not on n10.", "VM web is running on (hidden), not on n10."),
        ("the secret disk belongs to VM secret", "the secret disk belongs to VM (hidden)"),
        ("a start dependency of web, secret; ü", "a start dependency of web, (hidden); ü"),
    ] {
        assert_eq!(scope.censor(&state, text, ""), shown);
        assert_eq!(Scope::unlimited().censor(&state, text, ""), text);
    }
    let reused = "VM secret was deleted";
    assert_eq!(scope.censor(&state, reused, "secret"), reused);
}

#[test]
fn texts_and_errors_name_disks_and_show_no_host_path() {
    let (state, scope) = (cluster(), operator(Some("dev"), Permission::VmView));
    let no_path = "10.0.0.0/24, a /24, 5 MiB/s, https://example.com/a, I/O, 1 / 2";
    for (text, shown) in [
        ("add disk /s/own, remove disk /s/debian.", "add disk own, remove disk debian."),
        ("/s/theirs /s/windows /s/snapshot /s/none", "(hidden) (hidden) (hidden) (hidden)"),
        ("sealed in /s/state/ü.1 (7 bytes)", "sealed in (hidden) (7 bytes)"),
        ("open /dev/disk/by-path/ip-1:3260: I/O error", "open (hidden): I/O error"),
        ("`/srv/a b` or \"/s/own\" (/srv/my disks/a)", "`(hidden)` or \"own\" ((hidden))"),
        ("run `bell x path=/s/own`", "run `bell x path=own`"),
        (no_path, no_path),
    ] {
        let event = v1::Event { text: text.into(), ..Default::default() };
        assert_eq!(scope.censoring(&state).event(event).text, shown);
        let task = v1::Task { results: vec![text.into()], ..Default::default() };
        assert_eq!(scope.censoring(&state).task(task).results, [shown]);
        for code in [ErrorKind::NotFound, ErrorKind::Refused] {
            assert_eq!(scope.censor_error(&state, Error::new(code, text)).message(), shown);
        }
        assert_eq!(operator(None, Permission::VmView).censor(&state, text, ""), text);
    }
}

#[test]
fn a_user_of_a_pool_sees_the_source_and_expiry_only_of_an_export() {
    let (state, scope) = (cluster(), operator(Some("dev"), Permission::VmView));
    let shown = |kind, pool: &str| {
        let volume = new_volumes::volume(kind, "copy", "", "VM web");
        let volume = Volume { pool: pool.into(), created_at: 5, ..volume };
        let view = volumes::view(&scope, &state, "/s/copy", &volume);
        scope.sees_volume(&state, &volume).then_some((view.source, view.expires_ms))
    };
    assert_eq!(shown(VolumeKind::Export, "dev"), Some(("VM web".to_owned(), 86_400_005)));
    assert_eq!(shown(VolumeKind::Export, "dev-eu"), None);
    assert_eq!(shown(VolumeKind::Disk, "dev"), Some((String::new(), 0)));
}

#[test]
fn a_user_of_a_pool_is_not_told_why_a_vm_is_not_ready() {
    let text = "VM web is not ready to be restored from a backup: repository nas is unreachable";
    let mut state = cluster();
    let lost = vec![(state.find_vm("web").unwrap().id, "repository nas is unreachable".into())];
    let (protection, regained, ended) = (Protection::Backup, Vec::new(), Vec::new());
    let change = Change::Readiness(ReadinessChange::Announce { protection, lost, regained, ended });
    state.apply(bellwether_core::Command { at: 0, change });
    let event = crate::base::view::event(state.events.back().unwrap());
    let shown = |scope: &Scope, event| scope.censoring(&state).event(event).text;
    assert_eq!(shown(&Scope::unlimited(), event.clone()), text);
    let of_pool = operator(Some("dev"), Permission::VmView);
    assert_eq!(shown(&of_pool, event), "VM web is not ready to be restored from a backup");

    let alike = "disk own is not ready to use: it is being copied";
    assert_eq!(shown(&of_pool, v1::Event { text: alike.into(), ..Default::default() }), alike);
}
