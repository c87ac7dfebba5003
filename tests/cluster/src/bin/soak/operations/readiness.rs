//! Checks that `bell protection` tells the truth: what it calls ready works, and what is broken is not ready.

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::wait_for;
use serde_json::Value;

use super::vms::await_removal_of_own_files;
use crate::choice::require;
use crate::compare::{items, read, same, text, writable_disks};
use crate::driver::{Scope, Soak};
use crate::model::{Backup, Vm};

/// The name of a VM that an operation restores, examines and deletes again. The model does not know it.
pub const PROBE: &str = "probe";

/// A column of `bell protection`.
#[derive(Clone, Copy, Debug)]
pub enum Protection {
    Failover,
    Backup,
    Replication,
}

async fn state(soak: &Soak, vm: &Vm, protection: Protection) -> Result<Value> {
    // The exit code is 1 while anything is not ready, so take the report regardless.
    let report: Value = soak.bell(vm.site, "protection").await?.out.parse()?;
    let row = items(&report["vms"]).iter().find(|row| row["vm"] == *vm.name);
    let row = row.with_context(|| format!("`bell protection` lacks VM {}", vm.name))?;
    Ok(row[format!("{protection:?}").to_lowercase()].clone())
}

pub async fn require_state(soak: &Soak, vm: &Vm, of: Protection, expected: &str) -> Result<()> {
    let found = state(soak, vm, of).await?;
    ensure!(found["state"] == expected, "{found}");
    Ok(())
}

async fn wait_for_state(soak: &mut Soak, vm: &Vm, of: Protection, expected: &str) -> Result<()> {
    soak.log(vm.site, &format!("bell protection # until {of:?} of {} is {expected}", vm.name));
    let what = format!("{of:?} of VM {} to be {expected}", vm.name);
    wait_for(&what, soak.timeout, async || require_state(soak, vm, of, expected).await.map(Some))
        .await
}

/// Ends the operation if a VM's site has a backup policy, which could make the VM's replication not ready.
pub fn require_no_policy(soak: &Soak, vm: &Vm) -> Result<()> {
    require(soak.model.sites[vm.site].policy.is_none())
}

pub async fn becomes_ready(soak: &mut Soak, vm: &Vm, protection: Protection) -> Result<()> {
    wait_for_state(soak, vm, protection, "ready").await
}

pub async fn becomes_not_ready(soak: &mut Soak, vm: &Vm, protection: Protection) -> Result<()> {
    wait_for_state(soak, vm, protection, "not_ready").await
}

/// A replicated VM that only the other site's policy covers is not ready. Applies the remedy that the report names.
async fn accept_missing_policy(soak: &mut Soak, vm: &Vm) -> Result<()> {
    const REMEDY: &str = "--require-backups off";
    let found = state(soak, vm, Protection::Backup).await?;
    if !text(&found["detail"]).contains(REMEDY) {
        return Ok(());
    }
    let replication = vm.replication.as_ref().context("only a replicated VM needs two policies")?;
    let name = replication.group.as_ref().unwrap_or(&vm.name);
    soak.command(vm.site, &format!("replication set {name} {REMEDY}")).await.map(drop)
}

/// Waits until a VM's backup is called ready, and then requires that `--latest` restores the VM's present data at the
/// first attempt.
pub async fn is_ready_and_restores(soak: &mut Soak, vm: &Vm) -> Result<()> {
    accept_missing_policy(soak, vm).await?;
    becomes_ready(soak, vm, Protection::Backup).await?;
    let line = format!("backup restore {} --latest --as {PROBE}", vm.name);
    ensure!(soak.attempt(vm.site, &line).await?, "a backup that is ready cannot be restored");
    let expected = soak.model.vm(vm.key).clone();
    check_probe(soak, vm.site, &expected).await?;
    delete_probe(soak, vm.site).await
}

/// Backs up one of the site's VMs, if it has one, and checks that the backup is ready and restores.
pub async fn backs_up_and_restores(soak: &mut Soak, site: usize) -> Result<()> {
    let Ok(vm) = soak.vm(|it| it.site == site && !it.is_quarantined()) else { return Ok(()) };
    let backup = back_up(soak, &vm).await?;
    is_ready_and_restores(soak, &vm).await?;
    delete_backups(soak, site, |it| it.id == backup.id).await
}

/// Starts an instant restore as the probe, and returns when its guest runs.
pub async fn restore_probe_instantly(soak: &mut Soak, site: usize, source: &str) -> Result<()> {
    let line = format!("backup restore {source} --as {PROBE} --no-nics --start");
    soak.log(site, &format!("bell {line} &"));
    let _client = soak.pair.sites[site].spawn(&line);
    let is_running = |shown: Value| same("state", "running", text(&shown["state"]));
    soak.until(site, &format!("vm show {PROBE}"), is_running).await
}

/// Waits until the probe's disks are complete, and have the data of this VM.
pub async fn check_probe(soak: &Soak, site: usize, original: &Vm) -> Result<()> {
    let expected = Vec::from_iter(original.disks.iter().map(|disk| disk.contents));
    let has_data = |shown: Value| {
        same("the backup that is being restored", "", text(&shown["restoring_backup"]))?;
        let mut found = Vec::new();
        for disk in writable_disks(&shown) {
            found.push(read(text(&disk["path"]))?);
        }
        same("the restored disks", &expected, &found)
    };
    soak.until(site, &format!("vm show {PROBE}"), has_data).await
}

pub async fn delete_probe(soak: &mut Soak, site: usize) -> Result<()> {
    let shown = soak.query(site, &format!("vm show {PROBE}")).await?;
    if shown["state"] != "stopped" {
        soak.command(site, &format!("vm stop {PROBE} --yes")).await?;
    }
    soak.command(site, &format!("vm delete {PROBE} --delete-disks --yes")).await?;
    await_removal_of_own_files(soak, site, &shown).await?;
    soak.verify(site, Scope::Site).await
}

/// Backs up a VM, and returns the backup.
pub async fn back_up(soak: &mut Soak, vm: &Vm) -> Result<Backup> {
    let taken = Backup::of(soak.model.vm(vm.key).clone());
    soak.command(vm.site, &format!("backup create {}", vm.name)).await?;
    soak.model.sites[vm.site].backups.push(taken);
    soak.verify(vm.site, Scope::Site).await?;
    soak.model.sites[vm.site].backups.last().cloned().context("the model has no backup")
}

/// Deletes the backups of a site for which `is_deleted` is true.
pub async fn delete_backups(
    soak: &mut Soak,
    site: usize,
    is_deleted: impl Fn(&Backup) -> bool,
) -> Result<()> {
    let deleted =
        Vec::from_iter(soak.model.sites[site].backups.extract_if(.., |it| is_deleted(it)));
    for backup in deleted {
        soak.command(site, &format!("backup delete {} --yes", backup.id())).await?;
    }
    soak.verify(site, Scope::Site).await
}
