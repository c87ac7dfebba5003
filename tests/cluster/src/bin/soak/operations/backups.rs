//! Backups, repositories and the backup policy.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::{tool, wait_for};
use serde_json::Value;
use tokio::process::Command;

use super::restores::is_testable;
use super::{Need, Operation};
use crate::choice::{Choose, require};
use crate::compare::{items, read, same, text};
use crate::driver::{Scope, Soak};
use crate::model::{Backup, Model, Vm};
use crate::release::{V0_3, V0_4};

const SCOPE: Scope = Scope::Site;
const BACKUPS_MAX: usize = 6;

pub const OPERATIONS: &[Operation] = &[
    operation!("backup create", 10, create),
    operation!("backup list", 3, list),
    operation!("backup export", 3, export),
    operation!("backup serve", 1, serve, Need::Program("qemu-img")),
    operation!("backup cancel", 2, cancel),
    operation!("backup repo add and remove", 1, add_and_remove_repository),
    operation!("backup copy and key change", 2, copy, Need::Release(V0_3)),
    operation!("backup test", 2, test, Need::Release(V0_3)),
    operation!("backup files", 1, files, Need::Release(V0_3), Need::Program("guestfish")),
    operation!("backup policy on schedule", 1, run_policy),
    operation!("backup policy run", 2, run_now, Need::Release(V0_3)),
    operation!("backup policy for all VMs", 1, run_for_all, Need::Release(V0_4)),
    operation!("backup policy for a pool", 1, run_for_pool, Need::Release(V0_4)),
    operation!("backup verify", 1, verify),
    operation!("backup prune", 2, prune),
    operation!("backup delete", 2, delete),
    operation!("backup policy set", 2, set_policy),
    operation!("backup policy delete", 1, delete_policy),
];

pub fn backup(soak: &mut Soak, fits: impl Fn(&Model, &Backup) -> bool) -> Result<Backup> {
    let all = soak.model.sites.iter().flat_map(|site| &site.backups);
    let weight = |it: &&Backup| if soak.focus == Some(it.vm.key) { 3 } else { 1 };
    soak.rng.weighted(all.filter(|it| fits(&soak.model, it)), weight).cloned()
}

/// The VM from which a backup was taken, if that VM exists and is at the backup's site.
pub fn local_vm<'a>(model: &'a Model, backup: &Backup) -> Option<&'a Vm> {
    model.find(backup.vm.key).filter(|vm| vm.site == backup.vm.site)
}

/// Chooses how a command refers to a backup's VM: by name or by ID, but always by ID if the name could be ambiguous.
fn name_or_id(soak: &mut Soak, backup: &Backup) -> String {
    let (model, name) = (&soak.model, &backup.last_name);
    let mut others =
        model.sites[backup.vm.site].backups.iter().filter(|it| it.vm.key != backup.vm.key);
    let is_deleted = model.find(backup.vm.key).is_none() && !model.has_name(name);
    let is_unique = others.all(|it| it.last_name != *name && it.vm.name != *name);
    let has_stayed = !backup.has_travelled;
    let is_clear = local_vm(model, backup).is_some() || (is_deleted && is_unique && has_stayed);
    if soak.rng.one_in(3) || !is_clear {
        backup.vm.id.clone().unwrap_or_default()
    } else {
        name.clone()
    }
}

/// The arguments that select a backup.
pub fn selection(soak: &mut Soak, backup: &Backup) -> String {
    let vm = name_or_id(soak, backup);
    let mut all = soak.model.sites[backup.vm.site].backups.iter();
    let newest = all.rfind(|it| it.vm.key == backup.vm.key);
    if newest.is_some_and(|it| it.id == backup.id) {
        format!("{vm} --latest")
    } else {
        format!("{vm} --id {}", backup.id())
    }
}

async fn create(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    require(soak.model.sites[vm.site].backups.len() < BACKUPS_MAX)?;
    let other = soak.rng.one_of(soak.model.vms_at(vm.site))?.clone();
    let is_group = soak.rng.one_in(3) && other.key != vm.key;
    let (site, vms) = (vm.site, if is_group { vec![vm, other] } else { vec![vm] });
    let names = Vec::from_iter(vms.iter().map(|vm| vm.name.as_str())).join(" ");
    let option = soak.rng.one_of(["", "", "--no-freeze", "--compare"])?;
    let taken = vms.into_iter().map(Backup::of);
    let step = soak.step(site, format!("backup create {names} {option}"));
    // A group's backups are committed one by one. An interruption could leave only some of them, so do not interrupt.
    let step = if is_group { step.uninterrupted() } else { step };
    step.changes(|model| model.sites[site].backups.extend(taken)).await
}

async fn list(soak: &mut Soak) -> Result<()> {
    let backup = backup(soak, |_, _| true)?;
    let (site, line) = (backup.vm.site, format!("backup list {}", name_or_id(soak, &backup)));
    let listed = soak.command(site, &line).await?;
    let shown = soak.command(site, &format!("backup show {}", backup.id())).await?;
    same("the VM of the backup", backup.vm.id.as_deref(), shown["vm_id"].as_str())?;
    let own = soak.model.sites[site].backups.iter().filter(|it| it.vm.key == backup.vm.key);
    // Listing by name also shows the backups of deleted VMs that had the same name, so filter those out.
    let is_namesake = |it: &&Value| it["vm_exists"] == false && it["vm_id"] != shown["vm_id"];
    let found = items(&listed).iter().filter(|it| !is_namesake(it)).map(|it| text(&it["id"]));
    same("the listed backups", Vec::from_iter(own.map(Backup::id)), found.collect())
}

async fn export(soak: &mut Soak) -> Result<()> {
    let backup = backup(soak, |_, _| true)?;
    let selection = selection(soak, &backup);
    check_export(soak, &backup, &selection).await
}

async fn check_export(soak: &mut Soak, backup: &Backup, selection: &str) -> Result<()> {
    let to = soak.new_directory(backup.vm.site, "export")?;
    let line = format!("backup export {selection} --to {}", to.display());
    soak.command(backup.vm.site, &line).await?;
    let spec: Value = std::fs::read_to_string(to.join("vm.json"))?.parse()?;
    let disks = items(&spec["disks"]).iter().filter(|disk| disk["read_only"] != true);
    let found = disks.map(|disk| read(text(&disk["path"]))).collect::<Result<Vec<_>>>()?;
    same("the exported disks", backup.vm.disks.iter().map(|disk| disk.contents).collect(), found)
}

async fn serve(soak: &mut Soak) -> Result<()> {
    let backup = backup(soak, |_, _| true)?;
    let (site, directory) = (backup.vm.site, soak.new_directory(backup.vm.site, "serve")?);
    let (socket, copy) = (directory.join("socket"), directory.join("copy"));
    let line = format!("backup serve {} --socket {}", selection(soak, &backup), socket.display());
    soak.log(site, &format!("bell {line} &"));
    let _server = soak.pair.sites[site].spawn(&line);
    let uri = format!("nbd+unix:///disk-0?socket={}", socket.display());
    wait_for("a copy of the served disk", soak.timeout, async || {
        let mut convert = Command::new(tool("qemu-img")?);
        let output = convert.args(["convert", "-f", "raw", &uri]).arg(&copy).output().await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(Some(()))
    })
    .await?;
    same("the served disk", backup.vm.disks[0].contents, read(&copy.display().to_string())?)
}

/// Starts a backup and cancels it. The bandwidth limit makes the backup take minutes, so it cannot finish first.
async fn cancel(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_running)?;
    soak.write(&vm).await?;
    soak.command(vm.site, &format!("backup create {} --bandwidth 1K --no-wait", vm.name)).await?;
    let step = soak.step(vm.site, format!("backup cancel {}", vm.name));
    step.uninterrupted().changes_nothing().await
}

async fn add_and_remove_repository(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    let access = soak.pair.sites[site].access(&soak.new_directory(site, "spare-repository")?);
    soak.command(site, &format!("backup repo add spare {access}")).await?;
    soak.step(site, "backup repo remove spare").uninterrupted().changes_nothing().await
}

/// Copies a VM's backups to a new repository, changes its key, and compares one copy.
async fn copy(soak: &mut Soak) -> Result<()> {
    let backup = backup(soak, |_, _| true)?;
    let (site, vm) = (backup.vm.site, name_or_id(soak, &backup));
    let directory = soak.new_directory(site, "second-repository")?;
    let (access, key) = (soak.pair.sites[site].access(&directory), directory.join("key"));
    soak.command(site, &format!("backup repo add second {access}")).await?;
    let copied = soak.command(site, &format!("backup copy {vm} --from main --to second")).await?;
    soak.command(site, &format!("backup key generate {}", key.display())).await?;
    soak.command(site, &format!("backup repo set second --key-file {}", key.display())).await?;
    let copy = items(&copied["backups"]).iter().find(|it| it["copy_of"] == backup.id());
    let id = text(&copy.context("the backup was not copied")?["id"]);
    check_export(soak, &backup, &format!("{vm} --id {id} --repo second")).await?;
    soak.step(site, "backup repo remove second").uninterrupted().changes_nothing().await
}

async fn test(soak: &mut Soak) -> Result<()> {
    let backup = backup(soak, is_testable)?;
    let line = format!("backup test {}", selection(soak, &backup));
    soak.step(backup.vm.site, line).changes_nothing().await
}

/// The test guest has no file system, so this checks only that its disks are opened.
async fn files(soak: &mut Soak) -> Result<()> {
    let backup = backup(soak, |_, _| true)?;
    let line = format!("backup files list {}", selection(soak, &backup));
    soak.pair.sites[backup.vm.site].refused(&line, "no file system was found").await.map(drop)
}

async fn verify(soak: &mut Soak) -> Result<()> {
    let site = backup(soak, |_, _| true)?.vm.site;
    soak.step(site, "backup verify").changes_nothing().await
}

/// Prunes backups. Retention counts the backups of each VM together, even if the VM was renamed between them.
async fn prune(soak: &mut Soak) -> Result<()> {
    let site = backup(soak, |_, _| true)?.vm.site;
    let (mut kept, mut seen) = (soak.model.sites[site].backups.clone(), BTreeSet::new());
    kept.reverse();
    kept.retain(|it| seen.insert(it.vm.key));
    kept.reverse();
    let step = soak.step(site, "backup prune --keep-last 1");
    step.changes(|model| model.sites[site].backups = kept).await
}

async fn delete(soak: &mut Soak) -> Result<()> {
    let backup = backup(soak, |_, _| true)?;
    let (site, line) = (backup.vm.site, format!("backup delete {} --yes", backup.id()));
    soak.step(site, line).changes(|it| it.sites[site].backups.retain(|it| it.id != backup.id)).await
}

/// Sets a backup policy that is due only on a leap day, so that the model need not know the time.
async fn set_policy(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    let line = format!("backup policy set nightly --schedule 0~0~29~2~* --vm {}", vm.name);
    soak.step(vm.site, line).changes(|it| it.sites[vm.site].policy = Some([vm.key].into())).await
}

async fn delete_policy(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    require(soak.model.sites[site].policy.is_some())?;
    let step = soak.step(site, "backup policy delete nightly");
    step.changes(|model| model.sites[site].policy = None).await
}

/// Makes the backup policy run once, at the next full minute. The policy skips VMs that have moved to the other site.
async fn run_policy(soak: &mut Soak) -> Result<()> {
    const SETUP_S: u64 = 10;
    // Waiting up to a minute for the policy's schedule would take up much of a short soak test. So run the policy only
    // once the test has performed many other operations.
    const OPERATIONS_BEFORE: u32 = 150;
    require(soak.performed >= OPERATIONS_BEFORE)?;
    let site = soak.vm(|_| true)?.site;
    let known = soak.model.vms.iter().filter(|vm| vm.site == site || vm.standby().is_some());
    let (keys, ids): (BTreeSet<_>, Vec<_>) =
        known.map(|vm| (vm.key, vm.id.clone().unwrap_or_default())).unzip();
    let minute = (SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() + SETUP_S) / 60 + 1;
    let schedule = format!("--schedule {}~{}~*~*~* --time-zone UTC", minute % 60, minute / 60 % 24);
    let options = format!("{} --vm {}", soak.rng.option("--together", 2), ids.join(" "));
    let set =
        soak.command(site, &format!("backup policy set nightly {schedule} {options}")).await?;
    soak.model.sites[site].policy = Some(keys);
    let due = UNIX_EPOCH + Duration::from_secs(minute * 60);
    if set["next_run_ms"].as_u64() == Some(minute * 60_000) {
        tokio::time::sleep(due.duration_since(SystemTime::now()).unwrap_or_default()).await;
        let taken = Vec::from_iter(soak.model.vms_at(site).cloned().map(Backup::of));
        soak.model.sites[site].backups.extend(taken);
        return soak.verify(site, SCOPE).await;
    }
    // The machine was too slow to set the policy before its scheduled minute, so end the operation as not done.
    require(false)
}

/// Runs a policy for all VMs, and deletes it, so that the model need not predict which VMs it covers later.
async fn run_for_all(soak: &mut Soak) -> Result<()> {
    let site = soak.vm(|_| true)?.site;
    let vms = Vec::from_iter(soak.model.vms_at(site).cloned());
    run_once(soak, site, "--all-vms", vms).await
}

async fn run_for_pool(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    soak.command(vm.site, "pool create team").await?;
    soak.command(vm.site, &format!("pool add team {}", vm.name)).await?;
    run_once(soak, vm.site, "--pool team", vec![vm.clone()]).await?;
    soak.command(vm.site, &format!("pool remove team {}", vm.name)).await?;
    soak.step(vm.site, "pool delete team --yes").uninterrupted().changes_nothing().await
}

/// Sets, runs and deletes a policy whose options `selection` should cover `vms`.
async fn run_once(soak: &mut Soak, site: usize, selection: &str, vms: Vec<Vm>) -> Result<()> {
    soak.command(site, &format!("backup policy set nightly --schedule @yearly {selection}"))
        .await?;
    soak.model.sites[site].policy = Some(vms.iter().map(|vm| vm.key).collect());
    soak.command(site, "backup policy run nightly").await?;
    soak.model.sites[site].backups.extend(vms.into_iter().map(Backup::of));
    soak.verify(site, SCOPE).await?;
    let step = soak.step(site, "backup policy delete nightly").uninterrupted();
    step.changes(|model| model.sites[site].policy = None).await
}

async fn run_now(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    soak.command(
        vm.site,
        &format!("backup policy set nightly --schedule @yearly --vm {}", vm.name),
    )
    .await?;
    soak.model.sites[vm.site].policy = Some([vm.key].into());
    soak.command(vm.site, "backup policy run nightly").await?;
    soak.model.sites[vm.site].backups.push(Backup::of(vm.clone()));
    soak.verify(vm.site, SCOPE).await
}
