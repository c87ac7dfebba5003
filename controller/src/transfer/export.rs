//! Writes a VM as an OVA on a storage, from where a client downloads it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::Vm;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{CatalogChange, CopiedAt, Volume, VolumeKind, VolumeState};
use bellwether_core::tasks::work::Target;
use bellwether_proto::v1;
use bellwether_types::Epoch;
use bellwether_types::vm::DiskBus;
use bellwether_types::vm::settings::Setting;
use prost::Message;

use super::movers::{self, stored_bytes};
use crate::backup::mover;
use crate::base::clock;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::base::{agents, files};
use crate::scope::lookup::find_vm;
use crate::scope::{Requester, Scope};
use crate::storage::new_volumes::{self, NewVolumes};
use crate::storage::volumes::{EXPORT_KEPT_MS, as_finished, at_rest};
use crate::tasks::job::run_task;
use crate::tasks::{Begin, Job, Step, Task, job};
use crate::transfer::download::check_may_read;
use crate::transfer::movers::require_conversions;
use crate::vms::profile::describe_vm;

pub const EXPORT: Job = job!(Export, write_ova);

const EXPIRY_INTERVAL: Duration = Duration::from_secs(600);
/// For how long a new leader keeps an export that is old by its date.
const EXPIRY_GRACE_MS: u64 = 3_600_000;
/// Exports count against no quota, so the users of a pool can keep only this many.
const PER_POOL_MAX: usize = 8;

pub async fn export_vm(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::ExportRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    run_task(controller, requester, &EXPORT, &request).await
}

async fn write_ova(
    controller: &Controller,
    requester: &Requester,
    mut request: v1::ExportRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    require_conversions(controller)?;
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    request.vm = vm.id.to_string();
    if vm.has_encrypted_disk() {
        return Err(Error::refused(format!(
            "VM {0} is encrypted, and an OVA would put its plaintext on a storage; download its disks in the console, or use \
             `bell backup export`",
            vm.spec.name
        )));
    }
    at_rest(&vm)?;
    let copied = CopiedAt { vm: vm.id, epoch: Epoch(task.once("epoch", vm.epoch.0).await?) };
    controller.state().check_unchanged(copied).map_err(refusal)?;
    let (mut job, storages, notes) =
        plan_export(controller, &requester.scope, &vm, &mut request.storage, task)?;
    let (name, pool) = (&vm.spec.name, vm.profile.pool.clone());
    let subject = format!("export of VM {name}");
    let (targets, stored) = (vec![Target::Vm(vm.id)], request.encode_to_vec());
    task.begin(Begin { subject, pool: pool.clone(), targets, request: stored }).await?;
    let (own_name, source) = (format!("{name}-{}", task.suffix()), format!("VM {name}"));
    let volume = new_volumes::volume(VolumeKind::Export, &own_name, &request.storage, &source);
    let is_from_host = job.disks.iter().flat_map(|it| &it.file).any(|it| it.storage.is_none());
    let mut new = NewVolumes::of_task(task);
    let written = async {
        if requester.scope.is_delegated() && !task.is_resumed {
            make_room(controller, &pool).await?;
        }
        let volume = Volume { pool, is_from_host, exported_vm: Some(vm.id), ..volume };
        let target = new.add("the OVA", volume, None).await?;
        job.target = Some(target.file.clone());
        let storages = Vec::from_iter(storages.iter().map(String::as_str));
        let write = || async {
            if stored_bytes(&target).await? == 0 {
                movers::run(task, &storages, Some(&vm.spec), mover::Job::Export(job.clone()))
                    .await?;
            }
            stored_bytes(&target).await
        };
        let (bytes, path) = (task.retry_while_locked(write).await?, target.file.path.clone());
        controller.state().check_unchanged(copied).map_err(refusal)?;
        new.finished.insert(path.clone(), bytes);
        let volume = Some(as_finished(controller, &requester.scope, &new, &path)?);
        let done = v1::WorkProgress { volume, vm_id: request.vm, notes, ..Default::default() };
        let finish = Change::Catalog(CatalogChange::FinishVolume { path, bytes });
        new.commit(Step::result(done.clone()), finish).await.map(|_| done)
    };
    let written = written.await;
    new.settle(written).await
}

/// Deletes the pool's oldest export if the pool has reached its limit of exports.
async fn make_room(controller: &Controller, pool: &str) -> Result<(), Error> {
    // Only exports without a number are compared by date. A date in the future is from an earlier leader, so that
    // export is older than those of this one.
    let now_ms = controller.clock.now_ms();
    let order = |it: &Volume| (it.export_number, Reverse(clock::age_ms(it.created_at, now_ms)));
    let mut kept: Vec<_> = (controller.state().catalog.volumes.iter())
        .filter(|(_, it)| it.kind == VolumeKind::Export && it.pool == pool)
        .filter(|(_, it)| it.state != VolumeState::Deleting)
        .map(|(path, it)| (it.state != VolumeState::Ready, order(it), path.clone()))
        .collect();
    kept.sort();
    if kept.len() < PER_POOL_MAX {
        return Ok(());
    }
    match kept.first() {
        Some((false, _, path)) => files::delete_volume(controller, path).await,
        _ => Err(Error::exhausted(format!(
            "pool {pool} has {PER_POOL_MAX} exports under way; wait for one, see `bell task list`"
        ))),
    }
}

/// Returns the export job (whose target file is not set yet), the storages that the job uses, and the warnings. If
/// `storage` is empty, sets it to the storage of the VM's first disk, or else to the default storage.
fn plan_export(
    controller: &Controller,
    scope: &Scope,
    vm: &Vm,
    storage: &mut String,
    task: &Task,
) -> Result<(v1::ExportJob, Vec<String>, Vec<String>), Error> {
    let (state, pool) = (controller.state(), &vm.profile.pool);
    let shown = describe_vm(controller, scope, &state, vm);
    let spec = shown.spec.clone().unwrap_or_default();
    let (mut disks, mut storages) = (Vec::new(), Vec::new());
    for v1::Disk { path, format, .. } in shown.hard_disks() {
        check_may_read(scope, &state, path)?;
        storages.push(state.storage_of(Path::new(path)).to_owned());
        disks.push(v1::ExportedDisk {
            file: Some(files::file_ref(&state, path)),
            format: format.clone(),
        });
    }
    if storage.is_empty() {
        *storage =
            storages.first().cloned().unwrap_or_else(|| state.storage_of(Path::new("")).into());
    } else if !task.is_resumed {
        state.storage(storage).map_err(refusal)?;
        scope.check_storage(&state, pool, storage)?;
    }
    storages.push(storage.clone());
    let (appliance, storage) = (Some(appliance(&shown, &spec)), agents::storage(&state));
    Ok((v1::ExportJob { appliance, disks, target: None, storage }, storages, losses(&shown, &spec)))
}

/// Deletes the exports that nobody has deleted within a day. Runs while this controller leads.
pub async fn expire(controller: Arc<Controller>) {
    let mut first_seen_ms = BTreeMap::<String, u64>::new();
    loop {
        let (mut paths, now_ms) = (Vec::new(), controller.clock.now_ms());
        let earlier = std::mem::take(&mut first_seen_ms);
        for (path, volume) in controller.state().catalog.volumes.iter() {
            if (volume.kind, volume.state) != (VolumeKind::Export, VolumeState::Ready) {
                continue;
            }
            let seen_ms = earlier.get(path).copied().unwrap_or(now_ms);
            first_seen_ms.insert(path.clone(), seen_ms);
            if is_expired(volume.created_at, seen_ms, now_ms) {
                paths.push(path.clone());
            }
        }
        for path in paths {
            if let Err(status) = files::delete_volume(&controller, &path).await {
                tracing::warn!(path, error = status.message(), "cannot delete an expired export");
            }
        }
        tokio::time::sleep(EXPIRY_INTERVAL).await;
    }
}

/// Whether an export has expired. Another leader may have dated it, and either leader's clock may be wrong, so the time
/// since this leader first saw it counts too.
fn is_expired(created_ms: u64, seen_ms: u64, now_ms: u64) -> bool {
    let is_old = now_ms.saturating_sub(created_ms.min(seen_ms)) > EXPORT_KEPT_MS;
    is_old && now_ms.saturating_sub(seen_ms) >= EXPIRY_GRACE_MS
}

/// Returns a warning for each setting that the export loses, if the guest or its network would notice the loss.
fn losses(vm: &v1::Vm, spec: &v1::VmSpec) -> Vec<String> {
    // The pattern names every field, so that adding a field fails to compile until someone decides how to export it
    // (ADR 0053).
    #[rustfmt::skip]
    let v1::Vm {
        state_file, quarantined, networks,
        // These fields are exported.
        spec: _, seed: _,
        // Settings of this cluster, which an OVA has no place for.
        rules: _, arbiter: _, tags: _, description: _, values: _, heartbeat_restart_s: _, cpu_weight: _,
        cpu_limit_percent: _, quarantine_allow: _, pool: _, next_spec: _, next_changes: _, next_arbiter: _,
        cdrom_image: _, second_cdrom_image: _, monitor: _, fault_tolerance: _,
        // Status fields, not settings.
        id: _, desired: _, state: _, reason: _, epoch: _, node: _, task: _, fence_proof: _, pending: _, guest_agent: _,
        checkpoints: _, balloon: _, addresses: _, guest: _, managed_disks: _, last_backup_ms: _,
        filling_image: _,
        last_backup_repository: _, restoring_backup: _, failover_suspension: _, violations: _, standby: _,
    } = vm;
    let mut warnings = Vec::new();
    let mut warn = |what: &str| warnings.push(format!("An OVA cannot hold {what}"));
    if *quarantined || networks.iter().any(|nic| !nic.firewall.is_empty()) {
        warn("a quarantine or firewall rules: the exported VM has none");
    }
    if spec.disks.iter().any(|disk| disk.bus == DiskBus::Nvram.as_str()) {
        warn("UEFI variables or TPM state: the guest loses its boot entries and sealed keys");
    }
    if spec.hardware.as_ref().is_some_and(|it| it.secure_boot) {
        warn("the setting Secure Boot: turn it on again after the import");
    }
    if spec.disks.iter().any(|disk| disk.has_large_sectors() == Ok(true)) {
        warn("a sector size of 4096: the guest finds no partitions on such a disk");
    }
    if !spec.kernel.is_empty() {
        warn(&format!(
            "the kernel file {}: the exported VM boots only if a disk has a boot loader",
            spec.kernel
        ));
    }
    for setting in Setting::named() {
        if let Some(text) = spec.settings.get(setting.name) {
            warn(&format!("the {} {text}: set it again after the import", setting.label));
        }
    }
    if state_file.is_some() {
        warn("saved memory: the disks are as after a power loss");
    }
    warnings
}

fn appliance(vm: &v1::Vm, spec: &v1::VmSpec) -> v1::Appliance {
    #[rustfmt::skip]
    let v1::VmSpec {
        name, vcpus, memory_mib, nics, hardware, disks: _,
        // An OVA cannot represent these settings.
        kernel: _, initrd: _, cmdline: _, possible_owners: _, priority: _, restart: _, cpu: _, oem_strings: _,
        memory_target_mib: _, machine_revision: _, max_vcpus: _, max_memory_mib: _, added_memory_mib: _,
        keeps_firmware: _, clock_offset_minutes: _, settings: _,
    } = spec;
    let network = |nic: &v1::Nic| {
        let named = vm.networks.iter().find(|it| it.mac == nic.mac).map(|it| &it.network);
        let mut names = named.into_iter().chain([&nic.bridge, &nic.tap]);
        names.find(|name| !name.is_empty()).cloned().unwrap_or_default()
    };
    v1::Appliance {
        name: name.clone(),
        vcpus: *vcpus,
        memory_mib: *memory_mib,
        networks: nics.iter().map(network).collect(),
        hardware: hardware.clone(),
        disk_bus: vm.hard_disks().next().map(|it| it.bus.clone()).unwrap_or_default(),
        nic_model: nics.first().map(|it| it.model.clone()).unwrap_or_default(),
        cloud_init: !vm.seed.is_empty(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use bellwether_import::{Devices, Machine};
    use bellwether_types::vm::{BootDevice, Display, Firmware, Hardware, MachineType, NicModel};

    use super::*;

    #[test]
    fn a_wrong_clock_neither_deletes_an_export_at_once_nor_keeps_it_longer() {
        let day = EXPORT_KEPT_MS;
        assert!(!is_expired(day, day, 2 * day) && is_expired(day, day, 2 * day + 1));
        assert!(!is_expired(day, 30 * day, 30 * day), "this leader's clock is ahead");
        assert!(is_expired(30 * day, day, 2 * day + 1), "the last leader's clock was ahead");
    }

    #[test]
    fn an_ova_keeps_the_documented_settings() {
        let hardware = Hardware {
            machine: MachineType::Pc1,
            firmware: Firmware::Uefi,
            display: Display::Vga,
            tpm: true,
            hyperv: true,
            boot_order: vec![BootDevice::Network],
        };
        let disk = |path: &str, bus: &str| v1::Disk {
            path: path.into(),
            bus: bus.into(),
            ..<_>::default()
        };
        let spec = v1::VmSpec {
            name: "web".into(),
            vcpus: 2,
            memory_mib: 128,
            kernel: "/kernel".into(),
            disks: vec![
                disk("/seed", ""),
                disk("/cd", "cdrom"),
                disk("/nvram", "nvram"),
                disk("/root", "sata"),
            ],
            nics: vec![v1::Nic { bridge: "br0".into(), model: "e1000".into(), ..<_>::default() }],
            hardware: Some((&hardware).into()),
            ..<_>::default()
        };
        let vm = v1::Vm {
            spec: Some(spec.clone()),
            seed: "/seed".into(),
            quarantined: true,
            state_file: Some(<_>::default()),
            networks: vec![v1::NicNetwork { network: "lan".into(), ..<_>::default() }],
            ..<_>::default()
        };
        let devices = Devices { hardware, disk_bus: DiskBus::Sata, nic_model: NicModel::E1000 };
        let (name, networks) = ("web".into(), vec!["lan".into()]);
        assert_eq!(
            Machine::from(&appliance(&vm, &spec)),
            Machine { name, vcpus: 2, memory_mib: 128, networks, devices, cloud_init: true }
        );
        assert!(vm.hard_disks().map(|disk| &disk.path).eq(["/root"]));
        let warnings = losses(&vm, &spec).join("\n");
        for lost in ["quarantine", "TPM state", "/kernel", "saved memory"] {
            assert!(warnings.contains(lost), "{warnings}");
        }
    }
}
