//! Checks the `values` options in the `.proto` files, which list the words that a field may hold, against the Rust
//! types that produce and parse those words.

use std::collections::BTreeSet;

use bellwether_core::access::auth::Permission;
use bellwether_core::maintenance::shutdown::ShutdownPhase;
use bellwether_core::placement::policy::HostShutdown;
use bellwether_core::placement::violations::Rule;
use bellwether_core::saga::direct::Via;
use bellwether_core::state::Level;
use bellwether_core::storage::catalog::VolumeState;
use bellwether_core::tasks::cluster_task::ClusterTaskKind;
use bellwether_core::tasks::work::Operation;
use bellwether_core::{Desired, TaskKind};
use bellwether_types::vm::{BootDevice, DiskBus, Display, Firmware, MachineType, NicModel};
use bellwether_types::{
    Arbiter, CpuModel, Discard, DiskCache, DiskErrorPolicy, DiskFormat, LinkState, MemberRole,
    NodePhase, PreCopy, Spoofing, Strength, VmState, audit,
};

use crate::base::caller::CallerKind;

/// Lists the names of an enum's variants. The macro fails to compile if a variant is left out.
macro_rules! names {
    ($type:ident: $($variant:ident)+) => {
        [$($type::$variant),+].map(|it| match it { $($type::$variant)|+ => it.as_str() })
    };
}

fn declared(field: &str) -> BTreeSet<String> {
    let words = bellwether_schema::values(&bellwether_schema::field_named(field).unwrap());
    words.into_iter().filter(|word| !word.is_empty()).collect()
}

fn set<'a>(names: impl IntoIterator<Item = &'a str>) -> BTreeSet<String> {
    names.into_iter().map(str::to_owned).collect()
}

#[test]
fn declared_values_match_the_rust_enums() {
    let check = |field: &str, names: &[&str]| {
        assert_eq!(declared(field), set(names.iter().copied()), "{field}");
    };
    check("Vm.state", VmState::NAMES);
    check("Vm.arbiter", Arbiter::NAMES);
    check("Node.phase", NodePhase::NAMES);
    check("VmSpec.cpu", CpuModel::NAMES);
    check("Disk.format", DiskFormat::NAMES);
    check("Disk.on_error", DiskErrorPolicy::NAMES);
    check("Disk.discard", Discard::NAMES);
    check("Disk.cache", DiskCache::NAMES);
    check("Disk.bus", DiskBus::NAMES);
    check("Nic.spoofing", Spoofing::NAMES);
    check("Nic.link", LinkState::NAMES);
    check("Nic.model", NicModel::NAMES);
    check("Hardware.machine", MachineType::NAMES);
    check("Hardware.firmware", Firmware::NAMES);
    check("Hardware.display", Display::NAMES);
    check("Hardware.boot_order", BootDevice::NAMES);
    check("AuditEntry.outcome", &audit::OUTCOMES);
    check("ClusterSettings.host_shutdown", &HostShutdown::ALL.map(HostShutdown::as_str));
    check("Permission.name", &Vec::from_iter(Permission::ALL.iter().map(|it| it.name())));
    check("Vm.desired", &names!(Desired: Running Stopped Saved));
    check("Event.level", &names!(Level: Info Warn Error));
    check("ClusterSettings.migrate_via", &names!(Via: Storage Network));
    check("RuleViolation.rule", &names!(Rule: Owners AntiAffinity Affinity));
    check("Volume.state", &names!(VolumeState: Creating Ready Deleting));
    check("ShutdownStatus.phase", &names!(ShutdownPhase: Stopping Down Starting));
    check("Groups.groups", &names!(Strength: Soft Hard));
    check("VmRules.pre_copy", &names!(PreCopy: Finish GiveUp Never SlowDown));
    check("RemoveMemberRequest.role", &names!(MemberRole: Controller Agent));
    let callers = names!(CallerKind:
        Anonymous Certificate Token Local Ldap Oidc
    );
    check("AuditEntry.kind", &callers);
}

#[test]
fn declared_task_kinds_and_operations_match_the_code() {
    let of_vms = names!(TaskKind:
        Start Stop Shutdown Migrate Save Restore Failover Settle Delete Discard SavePacked
        Plug Checkpoint DeleteCheckpoint MoveDisk Protect
    );
    let of_cluster = names!(ClusterTaskKind: Maintain ClusterShutdown ClusterStart Work RotateCa);
    let operations = names!(Operation:
        Copy Create CreateDisk Clone DiskCheckpoint Revert MoveDisk MoveStorage RestoreBackup
        Upload Download Backup Verify Prune DeleteBackup Switchover SiteFailover RecoveryTest
        RecoveryPlan Reboot Import Export Validate AddCephDisk RemoveCephDisk CopyBackups TestRestore AddLun
        DeleteCheckpoint DeletePlan DeleteVm
    );
    // The three operations that are filtered out here never run as tasks.
    let operations = operations
        .into_iter()
        .filter(|it| !["delete-checkpoint", "delete-plan", "delete-vm"].contains(it));
    let operations = set(operations);
    assert_eq!(declared("Placement.kind"), set(of_vms));
    assert_eq!(declared("Task.operation"), operations);

    // These operations copy disks, so their tasks all have the kind `copy`.
    let copies = set([
        "create",
        "create-disk",
        "clone",
        "disk-checkpoint",
        "revert",
        "move-disk",
        "move-storage",
        "restore-backup",
    ]);
    let mut kinds = set(of_vms.into_iter().chain(of_cluster));
    kinds.extend(operations.difference(&copies).cloned());
    assert_eq!(declared("Task.kind"), kinds);
}
