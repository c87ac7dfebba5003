//! Operations on a whole site.

use anyhow::{Result, ensure};
use bellwether_cluster_tests::dr::EAST;
use bellwether_cluster_tests::wait_for;
use serde_json::Value;

use super::{Need, Operation, crashes};
use crate::choice::{Choose, require};
use crate::compare::{items, read, same, text};
use crate::driver::{Scope, Soak};
use crate::model::{Model, Power, Vm};
use crate::release::{V0_3, V0_4};

const SCOPE: Scope = Scope::Site;

pub const OPERATIONS: &[Operation] = &[
    operation!("protection", 4, protection, Need::Release(V0_3)),
    operation!("queries", 2, queries),
    operation!("validate --live and support-bundle", 1, diagnose, Need::Release(V0_3)),
    operation!("cluster set", 1, set),
    operation!("cluster ha", 1, suspend_failover),
    operation!("cluster balance", 1, balance),
    operation!("cluster backup", 1, back_up),
    operation!("cluster rotate-ca", 1, rotate_ca),
    operation!("cluster shutdown and start", 1, shut_down_and_start),
    operation!("cluster shutdown --auto-start", 1, start_after_power_outage, Need::Release(V0_4)),
];

/// Checks `bell protection`. No fault is active between operations, so every configured protection must be ready.
async fn protection(soak: &mut Soak) -> Result<()> {
    let site = soak.vm(|_| true)?.site;
    soak.log(site, "bell protection");
    let is_right = async || {
        let answer = soak.bell(site, "protection").await?;
        let report: Value = answer.out.parse()?;
        same("the exit code", i32::from(report["ok"] != true), answer.code)?;
        check_protection(&soak.model, site, &report).map(Some)
    };
    wait_for("the right answer of `bell protection`", soak.timeout, is_right).await
}

fn check_protection(model: &Model, site: usize, report: &Value) -> Result<()> {
    for vm in model.vms_at(site) {
        let row = items(&report["vms"]).iter().find(|row| row["vm"] == *vm.name);
        let row = row.unwrap_or(&Value::Null);
        // The model does not predict which site's policy covers a replicated VM. That cause is named only if there is
        // no other.
        let is_ready = |protection: &str| {
            let lacks_policy = row[protection].to_string().contains("is in a backup policy at");
            row[protection]["state"] == "ready" || (lacks_policy && vm.is_replicated())
        };
        if vm.is_running() && vm.recovers_from_crash() {
            // West has only one host, so its VMs cannot fail over.
            ensure!(is_ready("failover") == (site == EAST), "the failover of {}: {row}", vm.name);
        }
        let mut backups = model.sites[site].backups.iter();
        let has_backup = backups.any(|it| it.vm.key == vm.key && !it.has_travelled);
        ensure!(is_ready("backup") || !has_backup, "the backup of {}: {row}", vm.name);
        if model.group_of(vm).iter().all(|member| member.can_run()) {
            let is_right = is_ready("replication") == vm.is_replicated();
            ensure!(is_right, "the replication of {}: {row}", vm.name);
        }
    }
    Ok(())
}

async fn queries(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    let of_vm =
        ["explain vm", "vm log", "vm checkpoint list"].map(|it| format!("{it} {}", vm.name));
    let others = [
        "what-if node-down node1",
        "what-if drain node1",
        "event list",
        "node list",
        "storage list",
        "network list",
        "site list",
        "backup repo list",
        "dr plan reports",
    ];
    for line in of_vm.iter().map(String::as_str).chain(others) {
        soak.command(vm.site, line).await?;
    }
    if soak.release >= V0_3 {
        show_volumes(soak, &vm).await?;
        soak.command(vm.site, "storage ceph status").await?;
    }
    // Validate only if all VMs can be protected, because `cluster validate` otherwise exits with 1.
    if vm.site == EAST && soak.model.vms.iter().all(|vm| vm.can_run()) {
        soak.command(EAST, "cluster validate").await?;
    }
    soak.verify(vm.site, SCOPE).await
}

async fn diagnose(soak: &mut Soak) -> Result<()> {
    if soak.model.vms.iter().all(Vm::can_run) {
        soak.command(EAST, "cluster validate --live").await?;
    }
    let file = soak.new_directory(EAST, "bundle")?.join("bundle.tar.gz");
    soak.command(EAST, &format!("support-bundle --to {}", file.display())).await?;
    soak.verify(EAST, SCOPE).await
}

/// Compares `disk show` of a VM's disks, and `image show` of its site's images, with the model.
async fn show_volumes(soak: &mut Soak, vm: &Vm) -> Result<()> {
    for disk in &vm.disks {
        let shown = soak.command(vm.site, &format!("disk show {}", disk.name())).await?;
        same("size in `disk show`", Some(disk.contents.bytes), shown["bytes"].as_u64())?;
        let is_user = items(&shown["used_by"]).iter().any(|it| text(it) == vm.name);
        ensure!(is_user, "`disk show` does not name VM {} as a user: {shown}", vm.name);
    }
    let images = soak.model.sites[vm.site].images.clone();
    for (name, contents) in images {
        let shown = soak.command(vm.site, &format!("image show {name}")).await?;
        same("file in `image show`", contents, read(text(&shown["path"]))?)?;
    }
    Ok(())
}

async fn set(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    let line = soak.rng.one_of([
        "cluster set --migrate-via network",
        "cluster set --migrate-via storage",
        "cluster set --thin-checkpoints on",
        "cluster set --thin-checkpoints off",
        "cluster set --return-after-drain on",
        "cluster set --return-after-drain off",
        "node set node1 --rack r1",
        "node unquarantine node1",
    ])?;
    soak.step(site, line).may_be_refused(line.contains("unquarantine")).changes_nothing().await
}

async fn suspend_failover(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    let option = if soak.rng.one_in(2) { format!("--vm {}", vm.name) } else { String::new() };
    soak.step(vm.site, format!("cluster ha off --for 1h {option}")).changes_nothing().await?;
    soak.step(vm.site, format!("cluster ha on {option}")).changes_nothing().await
}

async fn balance(soak: &mut Soak) -> Result<()> {
    soak.step(EAST, "cluster balance").changes_nothing().await
}

async fn back_up(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    soak.step(site, "cluster backup").changes_nothing().await
}

async fn rotate_ca(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    soak.command(site, "cluster rotate-ca --yes").await?;
    // The cluster refuses to finish the rotation until the other site has a new certificate. `command` retries until
    // then.
    soak.command(site, "cluster rotate-ca --finish --yes").await?;
    soak.verify(site, Scope::BothSites).await
}

/// Shuts a site down, and returns the model for when it has started again.
async fn shut_down(soak: &mut Soak, site: usize, option: &str) -> Result<Model> {
    let mode = soak.rng.one_of(["save", "shutdown"])?;
    let (mut down, mut up) = (soak.model.clone(), soak.model.clone());
    for (down, up) in down.vms.iter_mut().zip(&mut up.vms).filter(|(vm, _)| vm.site == site) {
        if down.is_running() && mode == "shutdown" {
            down.stop();
            up.reboot();
        } else if !down.is_stopped() {
            down.power = Power::Saved;
        }
    }
    let line = format!("cluster shutdown --mode {mode} --yes {option}");
    soak.step(site, line).uninterrupted().changes(|model| *model = down).await?;
    Ok(up)
}

async fn shut_down_and_start(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    let up = shut_down(soak, site, "").await?;
    soak.step(site, "cluster start").uninterrupted().changes(|model| *model = up).await?;
    soak.check_guests(|vm| vm.site == site).await
}

/// The site must stay down until its hosts have rebooted, and then start without a command.
async fn start_after_power_outage(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill)?;
    let site = soak.site();
    let up = shut_down(soak, site, "--auto-start").await?;
    let status = soak.query(site, "cluster status").await?;
    same("the shutdown's phase", "down", text(&status["shutdown"]["phase"]))?;
    same("auto_start", Some(true), status["shutdown"]["auto_start"].as_bool())?;
    crashes::power_cycle(soak, site)?;
    let has_started = |status: Value| same("the shutdown", &Value::Null, &status["shutdown"]);
    soak.until(site, "cluster status", has_started).await?;
    soak.model = up;
    crashes::recover(soak, site).await
}
