//! Maps each type of the core to its message. A field or variant that is missing here is a compile error.

use std::net::Ipv4Addr;

use bellwether_core::backup::{
    BackupChange, Backups, Correction, DeletedVm, LastBackup, Location, Policy, PolicyJob,
    PolicySettings, Replacement, Repository, RestoreTest, Restoring, Retention, RunStep, Runs,
    SecondCopy, Secrets,
};
use bellwether_core::command::{Change, Redemption, Registration};
use bellwether_core::fencing::storage_access::{AccessUpdate, StorageAccess};
use bellwether_core::fencing::watchdog::{NodeWatchdog, Promise};
use bellwether_core::network::address_filter::AddressException;
use bellwether_core::network::{Network, Overlay, PortForward};
use bellwether_core::placement::topology::{DomainKind, Labels, Topology, TopologyChange};
use bellwether_core::standby::{FaultTolerance, Standby, Unprotected};
use bellwether_core::state::{Cluster, Dirtying, Event, Level, Placed, Token, TokenUse, Wait};
use bellwether_core::storage::catalog::{
    Catalog, CatalogChange, CopiedAt, Storage, Volume, VolumeKind, VolumeState,
};
use bellwether_core::tasks::task::{LogLine, Retry, TaskRequest, Then};
use bellwether_core::vm::checkpoint::Taken;
use bellwether_core::vm::hardware::Plugged;
use bellwether_core::vm::monitor::{Monitor, Verdict};
use bellwether_core::vm::profile::{
    Attachment, DiskCheckpoint, Edit, Profile, ProfileChange, Quarantine,
};
use bellwether_core::{
    Attempt, Checkpoint, Command, Desired, HardwareChange, Liveness, Member, Node, Place, Runner,
    Step, StepEvent, Task, TaskKind, Vm,
};
use bellwether_types::network::FirewallRule;
use bellwether_types::vm::{
    DiskBus, DiskOptions, DiskSpec, NicModel, NicOptions, NicSpec, VmOptions, VmSpec,
};
use bellwether_types::{
    Arbiter, ClusterPatch, ClusterSettings, CpuModel, Discard, DiskCache, DiskErrorPolicy,
    DiskFormat, DiskLimits, Failback, FenceProof, LinkState, Mac, MemberRole, NodeId, Ports,
    PreCopy, Processor, RestartLimit, RestartPolicy, Spoofing, StateFileRef, Strength, VmPatch,
    VmRules, WatchdogBound,
};

use crate::{Convert, DecodeError, pb};

// values.proto

enumeration!(MemberRole { Controller, Agent });
message!(Ports => Ports { api, raft, join, agent });
message!(Member => Member { id, name, address, ports });
enumeration!(DomainKind { Site, Rack });
enumeration!(Arbiter { Storage, Lease });
enumeration!(RestartPolicy { Restart, Never });
enumeration!(CpuModel { Common, Host, V2, V3, V4 });
message!(Processor => Processor { vendor, features, address_bits, tsc_khz, scales_tsc });
enumeration!(DiskFormat { Raw, Qcow2 });
enumeration!(DiskErrorPolicy { Stop, Report });
enumeration!(Discard { Unmap, Ignore });
enumeration!(DiskCache { None, Host });
message!(DiskLimits => DiskLimits { mib_s, iops, burst_ms });
enumeration!(DiskBus { Virtio, Sata, Cdrom, Nvram });
message!(DiskOptions => DiskOptions { serial, on_error, discard, limits, cache, slot, bus });
message!(DiskSpec => DiskSpec { path, format, read_only, options });
enumeration!(LinkState { Up, Down });
enumeration!(Spoofing { Deny, Allow });
enumeration!(NicModel { Virtio, E1000 });
message!(NicOptions => NicOptions { tap, vlan, mbit_s, spoofing, isolated, link, slot, model });
message!(NicSpec => NicSpec { bridge, mac, options });
message!(VmOptions => VmOptions { cpu, oem_strings, memory_target_mib, hardware });
message!(VmSpec => VmSpec {
    name, vcpus, memory_mib, kernel, initrd, cmdline, disks, nics, possible_owners, priority, restart,
    options,
});
oneof!(HardwareChange => HardwareChange in hardware_change {
    MemoryMib(mib), Vcpus(count), Kernel(path), Initrd(path), Cmdline(text), AddDisk(disk),
    SetDisk(disk), RemoveDisk(path), AddNic(nic), SetNic(nic), RemoveNic(mac), Arbiter(arbiter),
    Cpu(model), OemStrings(strings), MemoryTarget(mib), Firmware(firmware), Display(display), Tpm(has),
    Hyperv(has), BootOrder(order), Machine(machine), Revision(revision), SecureBoot(is_on), UpdateFirmware,
    MaxVcpus(count), MaxMemoryMib(mib), AddLargeDisk(disk), Setting(assignment),
});
oneof!(Failback => Failback in failback { Never, Immediately, Within { from, to } });
enumeration!(Strength { Soft, Hard });
enumeration!(PreCopy { Finish, GiveUp, Never, SlowDown });
message!(RestartLimit => RestartLimit { times, period_s });
message!(VmRules => VmRules {
    preferred_owners, failback, anti_affinity, start_after, restart_limit, pre_copy, downtime_ms,
});
oneof!(FenceProof => FenceProof in fence_proof {
    Released { node, boot_id },
    HandedOver { node },
    Rebooted { node, old, new },
    Storage { holder, epoch },
    Power { device },
    Watchdog { waited_ms },
    Operator { who },
});
message!(StateFileRef => StateFileRef { path, hash, epoch, bytes });
message!(WatchdogBound => WatchdogBound { watchdog_ms, pet_ms, stop_ms });
oneof!(Promise => Promise in promise { Ok(bound), Err(reason) });
message!(NodeWatchdog => NodeWatchdog { boot_id, nonce, promise });
message!(Dirtying => Dirtying { bytes_per_s, bandwidth_bytes_per_s, at });
enumeration!(TaskKind {
    Start,
    Stop,
    Shutdown,
    Migrate,
    Save,
    Restore,
    Failover,
    Settle,
    Delete,
    Discard,
    SavePacked,
    Plug,
    Checkpoint,
    DeleteCheckpoint,
    MoveDisk,
    Protect,
});

// backup.proto

message!(Backups => Backups { repositories, policies, deleted_vms });
message!(DeletedVm => DeletedVm { id, name, quarantine, heir, pool, is_encrypted });
message!(Repository => Repository {
    id, location, secrets, damaged, revision, checked_revision, deleting, newest_damaged, verification_error,
    needs_verification, misdated,
});
message!(Location => Location { path, s3_url, s3_region, s3_ca_pem, lock_s });
message!(Secrets => Secrets { key, s3_access_key_id, s3_secret_access_key });
message!(Policy => Policy { settings, backups, verifications, tests });
message!(PolicySettings => PolicySettings {
    repository, vms, tags, schedule, time_zone, keep, bytes_per_s, verify_schedule, together, no_freeze, vm_ids,
    copy, test_schedule, test_wait_s, pools, all_vms,
});
message!(SecondCopy => SecondCopy { repository, keep });
message!(RestoreTest => RestoreTest { backup, backup_at, at, error });
message!(Retention => Retention { last, hourly, daily, weekly, monthly });
enumeration!(PolicyJob { Backup, Verify, Test });
message!(Runs => Runs { handled_until, is_running, is_owed, is_making_up, last_at, last_error });
oneof!(RunStep => RunStep in run_step { Begin, End { error }, Miss, Interrupt, Rewind });
message!(LastBackup => LastBackup { id, at, consistency, raised_order });
message!(Correction => Correction { vm, from, to });

/// An empty `repository` is stored for disks that are filled from images.
impl Convert<pb::Restoring> for Restoring {
    fn to_wire(&self) -> pb::Restoring {
        let Self { repository, backup, files, error } = self;
        pb::Restoring {
            repository: repository.clone().unwrap_or_default(),
            backup: backup.clone(),
            files: Convert::to_wire(files),
            error: error.clone(),
        }
    }

    fn from_wire(wire: pb::Restoring) -> Result<Self, DecodeError> {
        let repository = if wire.repository.is_empty() { None } else { Some(wire.repository) };
        Ok(Self {
            repository,
            backup: wire.backup,
            files: Convert::from_wire(wire.files)?,
            error: wire.error,
        })
    }
}
required!(Restoring => pb::Restoring);

message!(Replacement => Replacement {
    disks, kernel, initrd, cmdline, hardware, ext, volumes, restoring, source, predecessors,
});
oneof!(BackupChange => BackupChange in backup_change {
    AddRepository { name, repository },
    RemoveRepository { name },
    SetSecrets { name, id, secrets },
    NoteCopied { repository, vms },
    NoteTest { vm, test },
    BeginDeletion { repository, backups },
    CorrectLast { repository, revision, corrections, deleted },
    NoteVerified { repository, count, damaged, is_complete },
    NoteVerificationFailure { repository, error },
    NoteDamage { repository, backups },
    ClearDamage { repository, backups, vms },
    RequestVerification { repository },
    NoteDates { repository, misdated, cleared },
    SetPolicy { name, settings, now },
    DeletePolicy { name },
    AdvanceRun { policy, job, step, now },
    NoteBackup { vm, repository, backup },
    NoteFailure { vm, repository, error },
    ReplaceDisks { vm, replacement },
    NoteFeed { vm, error },
    EndRestore { vm, backup },
    Inherit { vm, deleted, predecessors },
});

// catalog.proto

message!(Catalog => Catalog {
    storages, low_on_space, volumes, networks, last_network, quarantined, purged_by, encrypting,
});
message!(Storage => Storage { path, marker });
enumeration!(VolumeKind { Disk, Image, Seed, Snapshot, Kernel, Nvram, Upload, Export });
enumeration!(VolumeState { Creating, Ready, Deleting });
message!(Volume => Volume {
    name, kind, storage, bytes, state, created_at, source, pool, peak_bytes, is_from_host, exported_vm,
    has_large_sectors, export_number,
});
message!(CopiedAt => CopiedAt { vm, epoch });
message!(Network => Network { bridge, vlan, overlay, firewall });
message!(Overlay => Overlay { id, nat, subnet, first, last, mtu, gateway, nodes, forwards, filters_addresses, address_exceptions });
message!(AddressException => AddressException { vm, addresses });
pair!((NodeId, Ipv4Addr) => NodeAddress { node, address });
message!(PortForward => PortForward { is_udp, port, vm, to_port });
oneof!(CatalogChange => CatalogChange in catalog_change {
    AddStorage { name, storage },
    RemoveStorage { name },
    SetEncryption { name, encrypt },
    NoteSpace { name, free_bytes, total_bytes },
    MoveDefaultStorage { to, since_event },
    AddVolume { path, volume },
    FinishVolume { path, bytes },
    DeleteVolume { path },
    ForgetVolume { path },
    RenameDisk { path, name },
    CreateNetwork { name, network },
    DeleteNetwork { name },
    SetGateway { name, node },
    AddForward { name, forward },
    RemoveForward { name, is_udp, port },
    SetFirewall { name, rules },
    SetAddressFilter { name, is_on, exceptions },
});
message!(Profile => Profile {
    tags, description, values, heartbeat_restart_s, heartbeat_lost, attachments, firewalls, quarantine,
    checkpoints, reverting, last_backups, backup_error, restoring, thaw_overdue, pool, checkpoint_reserve_bytes,
    cpu_weight, cpu_limit_percent, affinity, disk_move, generation_seed, seed_before_revert, monitor, application,
    fault_tolerance, test_task, restore_test, invalid_copies,
});
enumeration!(FaultTolerance { Off, SlowDown, Drop });
message!(Attachment => Attachment { mac, network, address });
pair!((Mac, Vec<FirewallRule>) => NicFirewall { mac, rules });
message!(Quarantine => Quarantine { allow });
message!(DiskCheckpoint => DiskCheckpoint {
    name, at, by, copies, secure_firmware, is_adopted, may_be_unfinished,
});
message!(Edit => Edit {
    set_tags, remove_tags, description, set_values, remove_values, heartbeat_restart_s, cpu_weight, cpu_limit_percent,
    monitor, fault_tolerance,
});
message!(Monitor => Monitor { command, interval_s, failures, start_period_s, restart, delays_dependents });
message!(Verdict => Verdict { epoch, is_healthy });
oneof!(ProfileChange => ProfileChange in profile_change {
    Edit(edit),
    NoteHeartbeat { lost },
    NoteApplication { verdict, detail },
    NoteMachine { epoch, keeps_firmware, clock_offset_minutes },
    SetFirewall { mac, rules },
    SetQuarantine { quarantine, by },
    AddCheckpoint { checkpoint, epoch, volumes },
    BeginRevert { name },
    EndRevert { name },
    DeleteCheckpoint { name },
    NoteThaw { overdue },
    NoteInvalidCopies { reasons },
    NoteNoStandby { lost, why, is_planned },
});

// state.proto; `State` itself is in state.rs

message!(Cluster => Cluster { id, name, storage });
message!(ClusterSettings => ClusterSettings {
    reserve_nodes, quarantine_exits, quarantine_window_s, quarantine_s, pre_copy_mib_s,
});
message!(Topology => Topology { hosts, reserve });
message!(Labels => Labels { site, rack });
pair!((MemberRole, u64) => RemovedMember { role, id });
pair!(([u8; 32], Token) => TokenEntry { hash, token });
message!(Token => Token { role, expires_at, used_by, for_host, kept_for, host_secret_hash, last_use });
message!(TokenUse => TokenUse { role, member, key_hash });
oneof!(Liveness => Liveness in liveness { Joining, Online, Unknown { since }, Fenced { proof } });
message!(StorageAccess => StorageAccess { lost, beats, trial });
message!(Node => Node {
    id, name, address, agent_port, liveness, cordoned, boot_id, past_boots, memory_mib, vcpus, version,
    losses, quarantined_until, watchdog, access, processor, capabilities,
});
enumeration!(Desired { Stopped, Running, Saved });
message!(Runner => Runner { node, epoch, boot_id });
oneof!(Place => Place in place { Stopped, Runner(runner), Sealed { file, sealer }, Revoked(runner) });
message!(Placed => Placed { node, at, task, kind, by, why, is_named });
oneof!(Wait => Wait in wait { Paused(reason), Suspension, Destination, Other });
message!(Taken => Taken { at, file, bytes, spec, shown, needs, disk_bytes });
message!(Checkpoint => Checkpoint { name, task, by, taken, is_coming_back, is_thin });
message!(Vm => Vm {
    id, spec, desired, paused, epoch, place, task, last_proof, pending, failures, retry_at, changed_at,
    rules, restarts, halted, placed, arbiter, dirtying, changes, shown, to_show, checkpoints, untouched,
    to_place, needs, profile, wait, quick_reboots, standby, unprotected,
});
message!(Standby => Standby { vmm, primary, task, since, failures });
message!(Unprotected => Unprotected { why, at, failures, has_failed });
message!(Attempt => Attempt { node, epoch });
enumeration!(Then { Retry, Fail, Done });
oneof!(Step => Step in step {
    Choose,
    Prepare(attempt),
    TakeOver(attempt),
    Seal(attempt),
    Load(attempt),
    Activate { attempt, from, file },
    Reap { attempt, error },
    ClaimBack { source, sealed, file, error },
    Abandon { attempt, error, then },
    AskGuest,
    AwaitGuest { until },
    Release(runner),
    Purge(node),
    PreCopy(attempt),
    Plug { ask },
    Checkpoint,
    BringBack(attempt),
    CopyDisk,
    SettleDisk { switch },
    Resume { attempt, from, file, term },
    Cancel(error),
    Protect(attempt),
});
message!(LogLine => LogLine { at, text, is_proof });
message!(Task => Task {
    id, kind, vm, vm_name, by, step, step_no, retry_at, wanted, tried, failures, source, destination,
    proof, outcome, since, created_at, ended_at, measures, log, pool, is_cancelled, via, exit, results, warning,
    continues_guest,
});
enumeration!(Level { Info, Warn, Error });
message!(Event => Event { seq, at, level, vm, node, task, text, pool, vm_id, summary, incident });

// command.proto

message!(Command => Command { at, change });
oneof!(Change => Change in change {
    InitCluster { id, name, storage, first },
    CreateToken { hash, role, expires_at },
    RedeemToken { hash, role, name, address, ports },
    CreateHostToken { hash, expires_at },
    RedeemTokenForBoth { hash, name, address, ports, host_secret_hash },
    RedeemTokenWithKey(redemption),
    RegisterNode(registration),
    NodeUnknown { node, boot_id, last_contact },
    NodeOnline { node, boot_id },
    Cordon { node, cordoned },
    ConfirmDown { node, who },
    CreateVm { id, spec, rules, arbiter },
    BeginTask(request),
    Advance { task, step_no, event },
    SetPaused { vm, paused },
    SetVm { vm, patch },
    SetCluster { patch },
    LiftQuarantine { node, by },
    Begin { request, because },
    NoteWatchdog { node, said },
    SwitchedOff { node, boot_id, device },
    Stays { vm, node, why },
    GuestHeld { vm, node, why },
    NoteDirtying { vm, dirtying },
    NoteAccess { node, boot_id, news },
    Reconfigure { vm, name, patch, hardware },
    NoteProcessor { node, boot_id, processor },
    SetLink { vm, mac, link },
    ReconfigureNow { request, name, patch, hardware },
    BeginCheckpoint { request, name },
    BeginThinCheckpoint { request, name },
    RemoveMember { role, id, by },
    RaiseVersion { to, supported_by },
    NoteCapabilities { node, boot_id, capabilities },
    Topology(change),
    Catalog(change),
    Profile { vm, change },
    Purge { request, disks },
    Provision { id, spec, rules, arbiter, profile, volumes, copied },
    Backup(change),
    Dr(change),
    Auth(change),
    Directory(change),
    Pool(change),
    Audit(change),
    Notification(change),
    Ceph(change),
    ManagedCeph(change),
    Lun(change),
    Identity(change),
    Maintain(change),
    Recovery(change),
    Placement(change),
    DiskMove(change),
    Ha(change),
    Readiness(change),
    Shutdown(change),
    CancelTask { task, by },
    WorkStep { task, step, change },
} as { Work: Copy });
oneof!(TopologyChange => TopologyChange in topology_change {
    Label { host, site, rack },
    Reserve { kind, patch },
});
message!(Redemption => Redemption { hash, role, name, address, ports, host_secret_hash, key_hash });
message!(Registration => Registration {
    node, name, boot_id, address, agent_port, memory_mib, vcpus, version, replaces,
});
message!(TaskRequest => TaskRequest { vm, kind, node, by });
message!(VmPatch => VmPatch {
    possible_owners, priority, restart, preferred_owners, failback, anti_affinity, start_after,
    restart_limit, pre_copy, downtime_ms,
});
message!(ClusterPatch => ClusterPatch {
    reserve_nodes, quarantine_exits, quarantine_window_s, quarantine_s, pre_copy_mib_s,
});
oneof!(AccessUpdate => AccessNews in access_news { Lost(why), Back, Beats, BeatsNoMore, Tried(result) });
enumeration!(Retry { OtherNode, Never });
message!(Plugged => Devices { disks, nics });
oneof!(StepEvent => StepEvent in step_event {
    Chosen { node },
    NoNode { reason },
    Proven(proof),
    Reinstated,
    Prepared,
    Held,
    Busy { holder },
    Sealed { file, measures },
    Loaded { measures },
    Activated { measures },
    ClaimedBack { measures },
    Released { proof, reason },
    Asked { until },
    GuestEnded,
    Purged,
    Failed { error, retry },
    RunnerLost { node },
    TimedOut,
    Placed { node, why },
    HeldWithState { file },
    PreCopied { measures },
    Plugged { has, problems },
    Kept { file, bytes, measures },
    BroughtBack,
    NotBroughtBack { error, retry },
    SealedFor { file, term, measures },
    Adopted,
    HeldUnresumed { file },
    ShutOut,
    DiskCopied { bytes },
    DiskSettled,
    Protected,
});
