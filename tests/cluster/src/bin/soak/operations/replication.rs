//! Enables, changes and disables replications and recovery plans.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::dr::{EAST, WEST};
use serde_json::Value;

use super::Operation;
use super::backups::{backup, local_vm};
use crate::OVERDUE_AFTER;
use crate::choice::{Choose, require};
use crate::compare::{compare_checkpoints, items};
use crate::driver::{SITE_NAMES, Scope, Soak};
use crate::model::{Backup, Model, Replication, Vm};

const SCOPE: Scope = Scope::Replicas;
const GROUP_NAMES: [&str; 2] = ["office", "shop"];
pub const PLAN: &str = "everything";

pub const OPERATIONS: &[Operation] = &[
    operation!("replication enable", 6, enable),
    operation!("replication enable --group", 2, enable_group),
    operation!("replication enable into a group", 5, add_to_group),
    operation!("replication enable --seed", 2, enable_with_seed),
    operation!("replication disable --force", 1, disable_without_link),
    operation!("replication set", 1, set),
    operation!("replication pause and resume", 2, pause_and_resume),
    operation!("replication disable", 3, disable),
    operation!("dr plan apply", 3, apply_plan),
];

/// Waits until the replica has a recovery point that was taken after this call.
pub async fn catch_up(soak: &Soak, vm: &Vm) -> Result<()> {
    let (started, line) = (Instant::now(), format!("replication status {}", vm.replication_name()));
    let has_point = async || {
        let (waited, status) = (started.elapsed(), soak.json(vm.other_site(), &line).await?);
        let age = status[0]["achieved_rpo_ms"].as_u64().map(Duration::from_millis);
        ensure!(status[0]["state"] == "receiving" && age.is_some_and(|it| it < waited), "{status}");
        Ok(Some(()))
    };
    bellwether_cluster_tests::wait_for("the replica to catch up", soak.timeout, has_point).await
}

pub async fn enable_for(soak: &mut Soak, vms: &[Vm], group: Option<&str>) -> Result<()> {
    let (site, to) = (vms[0].site, SITE_NAMES[vms[0].other_site()]);
    let names = Vec::from_iter(vms.iter().map(|vm| vm.name.as_str())).join(" ");
    let option = group.map(|name| format!("--group {name}")).unwrap_or_default();
    let line = format!("replication enable {names} {option} --to {to} --rpo 2s --wait");
    let member = soak.model.vms.iter().find(|vm| group.is_some() && vm.group() == group);
    let home = member.and_then(|vm| vm.replication.as_ref()).map_or(site, |it| it.home);
    let replication = Replication { group: group.map(String::from), home, standby: None };
    let effect = |model: &mut Model| {
        vms.iter().for_each(|vm| model.vm(vm.key).replication = Some(replication.clone()));
    };
    soak.step(site, line).changes(effect).await
}

async fn enable(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| !vm.is_replicated())?;
    enable_for(soak, &[vm], None).await
}

async fn enable_group(soak: &mut Soak) -> Result<()> {
    let first = soak.vm(|vm| !vm.is_replicated())?;
    let second =
        soak.vm(|vm| !vm.is_replicated() && vm.site == first.site && vm.key != first.key)?;
    let is_free = |name: &&str| soak.model.vms.iter().all(|vm| vm.group() != Some(name));
    let group = soak.rng.one_of(GROUP_NAMES.into_iter().filter(is_free))?;
    enable_for(soak, &[first, second], Some(group)).await
}

async fn add_to_group(soak: &mut Soak) -> Result<()> {
    // Consistency groups rarely arise by chance. If the run is far advanced and there is no group, create one.
    if soak.performed >= OVERDUE_AFTER && soak.model.vms.iter().all(|vm| vm.group().is_none()) {
        enable_group(soak).await?;
    }
    let member = soak.vm(|vm| vm.group().is_some())?;
    let vm = soak.vm(|vm| !vm.is_replicated() && vm.site == member.site)?;
    enable_for(soak, std::slice::from_ref(&vm), member.group()).await?;
    catch_up(soak, &member).await
}

/// Enables a replication that is seeded from a backup. The VM's disks may have changed since that backup.
async fn enable_with_seed(soak: &mut Soak) -> Result<()> {
    let backed_up =
        |model: &Model, it: &Backup| local_vm(model, it).is_some_and(|vm| !vm.is_replicated());
    let key = backup(soak, backed_up)?.vm.key;
    let vm = soak.vm(|vm| vm.key == key)?;
    let (owner, to) = (&soak.pair.sites[vm.site], vm.other_site());
    let add = format!("backup repo add carried {}", owner.access(&owner.repository()));
    soak.command(to, &add).await?;
    let options = format!("--to {} --rpo 2s --seed carried --wait", SITE_NAMES[to]);
    soak.command(vm.site, &format!("replication enable {} {options}", vm.name)).await?;
    soak.command(to, "backup repo remove carried").await?;
    soak.model.vm(key).replication =
        Some(Replication { group: None, home: vm.site, standby: None });
    soak.verify(vm.site, SCOPE).await
}

async fn disable_without_link(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_replicated)?;
    let group = soak.model.group_of(&vm);
    require(group.iter().all(|vm| vm.standby().is_none()))?;
    delete_plans_of(soak, &group).await?;
    soak.cut_link(vm.site);
    for site in [vm.site, vm.other_site()] {
        let line = format!("replication disable {} --force --yes", vm.replication_name());
        soak.command(site, &line).await?;
    }
    soak.restore_link(vm.site);
    group.iter().for_each(|member| soak.model.vm(member.key).replication = None);
    soak.verify(vm.site, SCOPE).await
}

async fn set(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_replicated)?;
    let option =
        soak.rng.one_of(["--compare", "--journal 10m", "--limit 50M", "--freeze-every 1h"])?;
    let line = format!("replication set {} {option}", vm.replication_name());
    soak.step(vm.site, line).changes_nothing().await
}

async fn pause_and_resume(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_replicated)?;
    soak.command(vm.site, &format!("replication pause {}", vm.replication_name())).await?;
    if vm.is_running() {
        soak.write(&vm).await?;
    }
    soak.command(vm.site, &format!("replication resume {}", vm.replication_name())).await?;
    soak.verify(vm.site, SCOPE).await
}

async fn disable(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_replicated)?;
    disable_for(soak, &vm).await
}

async fn delete_plans_of(soak: &mut Soak, vms: &[Vm]) -> Result<()> {
    for site in [EAST, WEST] {
        let plan = soak.model.sites[site].plan.as_ref();
        if plan.is_some_and(|plan| vms.iter().any(|vm| plan.contains(&vm.key))) {
            let step = soak.step(site, format!("dr plan delete {PLAN}"));
            step.changes(|model| model.sites[site].plan = None).await?;
        }
    }
    Ok(())
}

pub async fn disable_for(soak: &mut Soak, vm: &Vm) -> Result<()> {
    let group = soak.model.group_of(vm);
    delete_plans_of(soak, &group).await?;
    let effect = |model: &mut Model| {
        for member in &group {
            let vm = model.vm(member.key);
            vm.replication = None;
            vm.checkpoints.retain(|it| it.vm.site == member.site);
        }
    };
    let line = format!("replication disable {} --yes", vm.replication_name());
    let is_kept = |vm: &&Vm| vm.checkpoints.iter().any(|it| it.vm.site != vm.site);
    if !group.iter().any(|vm| is_kept(&vm)) {
        return soak.step(vm.site, line).changes(effect).await;
    }
    soak.command(vm.site, &line).await?;
    let is_gone = |list: Value| {
        ensure!(items(&list).iter().all(|it| it["name"] != vm.replication_name()), "{list}");
        Ok(())
    };
    soak.until(vm.other_site(), "replication status", is_gone).await?;
    for member in group.iter().filter(is_kept) {
        delete_standby(soak, member).await?;
    }
    effect(&mut soak.model);
    soak.verify(vm.site, SCOPE).await
}

/// Deletes a VM's stopped copy at the other site. Disabling the replication leaves that copy behind if it has
/// checkpoints.
async fn delete_standby(soak: &mut Soak, vm: &Vm) -> Result<()> {
    let (site, id) = (vm.other_site(), vm.id.as_deref().unwrap_or_default());
    let listed = soak.query(site, "vm list").await?;
    let standby = items(&listed).iter().find(|it| it["id"] == id).unwrap_or(&Value::Null);
    compare_checkpoints(vm, site, standby).context("after the replication has ended")?;
    for checkpoint in vm.checkpoints.iter().filter(|it| it.vm.site == site) {
        soak.command(site, &format!("vm checkpoint delete {id} {} --yes", checkpoint.name)).await?;
    }
    soak.command(site, &format!("vm delete {id} --yes")).await.map(drop)
}

/// Applies a recovery plan that contains all VMs replicated to one site. Each VM gets its own tier.
pub async fn apply_plan(soak: &mut Soak) -> Result<()> {
    let site = soak.vm(Vm::is_replicated)?.other_site();
    let vms = Vec::from_iter(soak.model.vms_at(1 - site).filter(|it| it.is_replicated()).cloned());
    require(!vms.is_empty())?;
    let tier = |vm: &Vm| format!("[[tier]]\nname = 'tier-{}'\nvms = ['{}']\n", vm.key, vm.name);
    let plan = format!("name = '{PLAN}'\n{}", String::from_iter(vms.iter().map(tier)));
    soak.log(site, &format!("# plan.toml: {plan}"));
    let line = format!("dr plan apply {}", soak.write_file(site, "plan.toml", plan)?);
    let keys = vms.iter().map(|vm| vm.key).collect();
    soak.step(site, line).changes(|model| model.sites[site].plan = Some(keys)).await
}
