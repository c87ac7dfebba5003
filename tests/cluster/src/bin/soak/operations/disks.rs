//! Managed disks and storages.

use anyhow::{Result, ensure};
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::wait_for;
use serde_json::json;

use super::{Need, Operation};
use crate::choice::{Choose, require};
use crate::compare::{items, text};
use crate::driver::{Scope, Soak};
use crate::faults::Fault;
use crate::model::{Contents, Disk, Limits, MIB, Model, Power, Vm};
use crate::release::{V0_3, V0_4};
use crate::settings::{QUARANTINE_ALLOW, QUARANTINED};
use crate::setup::STORAGES;

const SCOPE: Scope = Scope::Vms;
const DISKS_MAX: usize = 3;
const DETACHED_MAX: usize = 3;
const DISK_BYTES_MAX: u64 = 4 * MIB;

pub const OPERATIONS: &[Operation] = &[
    operation!("disk create", 1, create),
    operation!("disk import", 2, import),
    operation!("disk resize", 4, resize),
    operation!("disk rename", 4, rename, Need::Release(V0_3)),
    operation!("disk delete", 4, delete),
    operation!("vm disk add size=", 3, add_new),
    operation!("vm disk add name=", 5, attach),
    operation!("vm disk remove", 4, remove),
    operation!("vm disk set", 2, set),
    operation!("vm disk set --keep", 2, set_one_limit, Need::Release(V0_4)),
    operation!("vm disk move", 4, move_to_other_storage),
    operation!("vm disk move --all", 2, move_all),
    operation!("vm disk move --encrypt", 4, encrypt, Need::Release(V0_3)),
    operation!("storage set --encrypt", 1, create_by_default, Need::Release(V0_3)),
    operation!("cluster recovery-key --replace", 1, rotate_key, Need::Release(V0_3)),
    operation!("a definition", 2, define, Need::Release(V0_3)),
    operation!("vm disk accept", 2, accept),
    operation!("storage add and remove", 1, add_and_remove_storage),
];

fn add_detached(model: &mut Model, site: usize, name: &str, contents: Contents) {
    let disk = Disk { key: model.new_key(), ..Disk::new(Some(name), contents) };
    model.sites[site].detached.push(disk);
}

/// Chooses a site that may get another detached disk, and a name for that disk.
fn new_detached(soak: &mut Soak) -> Result<(usize, String)> {
    let site = soak.site();
    require(soak.model.sites[site].detached.len() < DETACHED_MAX)?;
    Ok((site, soak.free_disk_name(site)?))
}

/// Chooses a detached disk that is not part of any checkpoint.
fn unused(soak: &mut Soak, site: usize) -> Result<Disk> {
    let detached = soak.model.sites[site].detached.iter();
    soak.rng.one_of(detached.filter(|disk| !soak.model.is_in_checkpoint(disk))).cloned()
}

fn attached(soak: &mut Soak, fits: impl Fn(&Vm) -> bool) -> Result<(Vm, Disk)> {
    let vm = soak.vm(fits)?;
    let disk = soak.rng.one_of(&vm.disks)?.clone();
    Ok((vm, disk))
}

async fn create(soak: &mut Soak) -> Result<()> {
    let (site, name) = new_detached(soak)?;
    let line = format!("disk create {name} --size 1M --storage {}", soak.rng.one_of(STORAGES)?);
    soak.step(site, line).changes(|it| add_detached(it, site, &name, Contents::zeros(MIB))).await
}

async fn import(soak: &mut Soak) -> Result<()> {
    let ((site, name), data) = (new_detached(soak)?, soak.random_disk());
    let file = soak.write_file(site, "import.raw", &data)?;
    let line = format!("disk import {file} --format raw --name {name}");
    let fault = Fault::UPLOAD_LOSES_CLIENT.sometimes(soak);
    let failed_before = last_failed_upload(soak, site).await?;
    let step = soak.step(site, line).with_fault(fault);
    step.changes(|it| add_detached(it, site, &name, Contents::of(&data))).await?;
    if fault.is_some() {
        let failed = last_failed_upload(soak, site).await?;
        ensure!(failed <= failed_before, "the upload was not resumed: task {failed} has failed");
    }
    Ok(())
}

/// The ID of the newest upload task that has failed, or 0.
async fn last_failed_upload(soak: &Soak, site: usize) -> Result<u64> {
    let tasks = soak.query(site, "task list --all").await?;
    let failed =
        items(&tasks).iter().filter(|it| it["operation"] == "upload" && it["outcome"] == "failed");
    Ok(failed.filter_map(|it| it["id"].as_u64()).max().unwrap_or_default())
}

async fn resize(soak: &mut Soak) -> Result<()> {
    let (vm, disk) = attached(soak, Vm::is_running_or_stopped)?;
    let (name, bytes) = (disk.name(), disk.contents.bytes + MIB);
    require(bytes <= DISK_BYTES_MAX)?;
    let line = soak.rng.one_of([
        format!("disk resize {name} --size {}M", bytes / MIB),
        format!("vm disk resize {} {name} {}M", vm.name, bytes / MIB),
    ])?;
    soak.step(vm.site, line).changes(|model| model.disk(disk.key).contents.bytes = bytes).await
}

async fn rename(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    let disk = soak.rng.one_of(soak.model.disks_at(site))?.clone();
    let name = soak.free_disk_name(site)?;
    let line = format!("disk rename {} {name}", disk.name());
    soak.step(site, line).changes(|model| model.disk(disk.key).name = Some(name)).await
}

async fn delete(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    let disk = unused(soak, site)?;
    let effect = |model: &mut Model| model.sites[site].detached.retain(|it| it.key != disk.key);
    soak.step(site, format!("disk delete {} --yes", disk.name())).changes(effect).await
}

async fn add_new(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.takes_devices() && vm.disks.len() < DISKS_MAX)?;
    let name = soak.free_disk_name(vm.site)?;
    let effect = |model: &mut Model| {
        let disk = Disk { key: model.new_key(), ..Disk::new(Some(&name), Contents::zeros(MIB)) };
        model.vm(vm.key).disks.push(disk);
    };
    let line = format!("vm disk add {} size=1M,name={name}", vm.name);
    soak.step(vm.site, line).uninterrupted().changes(effect).await
}

async fn attach(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.takes_devices() && vm.disks.len() < DISKS_MAX)?;
    let disk = unused(soak, vm.site)?;
    require(vm.is_stopped() || !disk.is_quarantined)?;
    let line = format!("vm disk add {} name={}", vm.name, disk.name());
    let effect = |model: &mut Model| {
        if disk.is_quarantined {
            let settings = &mut model.vm(vm.key).settings;
            settings.insert(QUARANTINED, json!(true));
            settings.remove(QUARANTINE_ALLOW);
        }
        model.set_disks(vm.key, [&vm.disks[..], &[disk]].concat());
    };
    soak.step(vm.site, line).changes(effect).await
}

async fn remove(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.takes_devices() && vm.disks.len() > 1)?;
    let mut disks = vm.disks.clone();
    let disk = disks.remove(soak.rng.one_of(1..disks.len())?);
    let line = format!("vm disk remove {} {}", vm.name, disk.name());
    soak.step(vm.site, line).changes(|model| model.set_disks(vm.key, disks)).await
}

async fn set(soak: &mut Soak) -> Result<()> {
    let (vm, disk) = attached(soak, Vm::is_stopped)?;
    let (iops, mib_s) = if disk.limits.iops == 5000 { (9000, 900) } else { (5000, 500) };
    let bandwidth = if soak.release >= V0_3 && !soak.rng.one_in(3) {
        format!("bandwidth={mib_s}M")
    } else {
        format!("mib-s={mib_s}")
    };
    let line = format!("vm disk set {} name={},iops={iops},{bandwidth}", vm.name, disk.name());
    let limits = Limits { iops, mib_s };
    soak.step(vm.site, line).changes(|model| model.disk(disk.key).limits = limits).await
}

/// Changes the limit on operations. The limit on bandwidth must stay.
async fn set_one_limit(soak: &mut Soak) -> Result<()> {
    let (vm, disk) = attached(soak, Vm::is_stopped)?;
    let iops = if disk.limits.iops == 6000 { 8000 } else { 6000 };
    let line = format!("vm disk set {} name={},iops={iops} --keep", vm.name, disk.name());
    soak.step(vm.site, line).changes(|model| model.disk(disk.key).limits.iops = iops).await
}

async fn move_to_other_storage(soak: &mut Soak) -> Result<()> {
    let (vm, disk) = attached(soak, Vm::is_running_or_stopped)?;
    let to = other_storage(&disk);
    let line = format!("vm disk move {} {} --to {to}", vm.name, disk.name());
    soak.step(vm.site, line).changes(|model| model.disk(disk.key).move_to(to)).await
}

async fn move_all(soak: &mut Soak) -> Result<()> {
    let (vm, disk) = attached(soak, Vm::is_running_or_stopped)?;
    let to = other_storage(&disk);
    let effect = |vm: &mut Vm| {
        let moved = vm.disks.iter_mut().filter(|disk| disk.storage.as_deref() != Some(to));
        moved.for_each(|disk| disk.move_to(to));
    };
    let line = format!("vm disk move {} --all --to {to}", vm.name);
    soak.step(vm.site, line).changes_vm(&vm, effect).await
}

async fn encrypt(soak: &mut Soak) -> Result<()> {
    let (vm, disk) = attached(soak, Vm::is_running_or_stopped)?;
    require(!disk.is_encrypted)?;
    encrypt_disk(soak, &vm, &disk).await
}

pub async fn encrypt_disk(soak: &mut Soak, vm: &Vm, disk: &Disk) -> Result<()> {
    let line = format!("vm disk move {} {} --encrypt", vm.name, disk.name());
    let key = disk.key;
    let encrypted = Disk { path: None, is_encrypted: true, ..disk.clone() };
    soak.step(vm.site, line).changes(|model| *model.disk(key) = encrypted).await
}

async fn create_by_default(soak: &mut Soak) -> Result<()> {
    let ((site, name), storage) = (new_detached(soak)?, soak.rng.one_of(STORAGES)?);
    soak.command(site, &format!("storage set {storage} --encrypt on")).await?;
    let (key, plain) = (soak.model.new_key(), Disk::new(Some(&name), Contents::zeros(MIB)));
    let step = soak.step(site, format!("disk create {name} --size 1M --storage {storage}"));
    step.changes(|it| it.sites[site].detached.push(Disk { key, is_encrypted: true, ..plain }))
        .await?;
    soak.command(site, &format!("storage set {storage} --encrypt off")).await.map(drop)
}

async fn rotate_key(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    soak.log(site, "cluster recovery-key --replace");
    soak.pair.sites[site].new_recovery_key().await?;
    soak.pair.sites[site].keys_are_current().await?;
    soak.verify(site, SCOPE).await
}

fn other_storage(disk: &Disk) -> &'static str {
    STORAGES[usize::from(disk.storage.as_deref() == Some(STORAGES[0]))]
}

async fn accept(soak: &mut Soak) -> Result<()> {
    let (vm, disk) = attached(soak, |vm| vm.power == Power::Saved)?;
    let line = format!("vm disk accept {} {} --yes", vm.name, disk.name());
    soak.step(vm.site, line).changes_nothing().await
}

async fn add_and_remove_storage(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    let path = soak.new_directory(site, "spare")?;
    soak.command(site, &format!("storage add spare --path {}", path.display())).await?;
    soak.command(site, "storage remove spare").await?;
    soak.verify(site, SCOPE).await
}

/// Reads a VM's definition, and applies it with a moved disk. Nothing else may change.
async fn define(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_running_or_stopped)?;
    let disk = soak.rng.one_of(vm.disks.first())?;
    let token = soak.command(vm.site, "token create soak --role admin").await?;
    soak.log(vm.site, &format!("POST /definitions/apply for {}", vm.name));
    wait_for("the definition to be applied", soak.timeout, async || {
        let rest = Rest::new(soak.pair.cluster(vm.site), 1)?.with_token(text(&token["token"]));
        let mut read = rest.post("/api/v1/definitions/plan", json!({ "vm": vm.id })).await?;
        ensure!(read.status == 200, "{}", read.text);
        read.json["current"]["disks"][0]["storage"] = other_storage(disk).into();
        let reply = rest
            .post("/api/v1/definitions/apply", json!({ "definition": read.json["current"] }))
            .await?;
        ensure!(reply.status == 200, "{}", reply.text);
        Ok(Some(()))
    })
    .await?;
    soak.command(vm.site, "token revoke soak").await?;
    soak.model.disk(disk.key).move_to(other_storage(disk));
    soak.verify(vm.site, SCOPE).await
}
