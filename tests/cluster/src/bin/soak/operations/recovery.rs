//! Switchovers, failovers and test failovers, of one replication or of a recovery plan.

use anyhow::Result;
use bellwether_types::vm::settings::Purpose;

use super::replication::{PLAN, apply_plan, catch_up};
use super::{Operation, checkpoints};
use crate::choice::{Choose, NothingDone, require};
use crate::compare::{items, text};
use crate::driver::{SITE_NAMES, Scope, Soak};
use crate::faults::Fault;
use crate::model::{Model, Power, Vm};
use crate::settings::{self, PRODUCTION_ONLY};

const SCOPE: Scope = Scope::Replicas;

pub const OPERATIONS: &[Operation] = &[
    operation!("dr switchover", 8, switch_over),
    operation!("dr failback", 3, fail_back),
    operation!("dr failover", 4, fail_over),
    operation!("dr failover --point", 3, fail_over_to_earlier_point),
    operation!("dr test", 3, test),
    operation!("dr plan run --switchover", 3, switch_plan_over),
    operation!("dr plan run --failover", 2, fail_plan_over),
    operation!("dr plan run --test", 2, test_plan),
];

/// Chooses a replication in which no VM is paused, and returns its VMs.
fn group(soak: &mut Soak, fits: impl Fn(&Vm) -> bool) -> Result<Vec<Vm>> {
    let vm = soak.vm(|vm| vm.is_replicated() && fits(vm))?;
    let group = soak.model.group_of(&vm);
    require(group.iter().all(|vm| vm.power != Power::Paused))?;
    Ok(group)
}

/// Chooses a site's recovery plan, and returns the plan's VMs. They must all be at the other site, and none may be
/// paused.
fn planned(soak: &mut Soak) -> Result<Vec<Vm>> {
    let site = soak.rng.one_of((0..2).filter(|site| soak.model.sites[*site].plan.is_some()))?;
    let keys = soak.model.sites[site].plan.iter().flatten();
    let vms = Vec::from_iter(keys.filter_map(|key| soak.model.find(*key).cloned()));
    // If a VM has joined a consistency group since the plan was made, the whole group is recovered with it.
    let mut vms = Vec::from_iter(vms.iter().flat_map(|vm| soak.model.group_of(vm)));
    vms.sort_by_key(|vm| vm.key);
    vms.dedup_by_key(|vm| vm.key);
    require(vms.iter().all(|vm| vm.site != site && vm.power != Power::Paused))?;
    Ok(vms)
}

/// Moves VMs to the other site in the model. They keep all their settings, but their checkpoints and backups stay
/// behind.
fn change_sites(model: &mut Model, vms: &[Vm], arrive: impl Fn(&mut Vm)) {
    for old in vms {
        let backups = model.sites[old.site].backups.iter_mut();
        backups.filter(|it| it.vm.key == old.key).for_each(|it| it.has_travelled = true);
        let vm = model.vm(old.key);
        vm.site = old.other_site();
        vm.checkpoints.iter_mut().for_each(|it| it.has_travelled = true);
        vm.disks
            .iter_mut()
            .for_each(|disk| (disk.name, disk.storage, disk.path) = (None, None, None));
        if let Some(replication) = &mut vm.replication {
            replication.standby = Some(old.name.clone());
        }
        arrive(vm);
    }
}

async fn switch(
    soak: &mut Soak,
    vms: &[Vm],
    site: usize,
    line: &str,
    fault: Option<Fault>,
) -> Result<()> {
    let is_cold = soak.rng.one_in(3) && vms.iter().all(Vm::is_running_or_stopped);
    let line = format!("{line} {}", if is_cold { "--cold" } else { "" });
    let arrive = |vm: &mut Vm| {
        if is_cold && vm.is_running() {
            vm.reboot();
        }
    };
    soak.step(site, line).with_fault(fault).changes(|model| change_sites(model, vms, arrive)).await
}

async fn switch_over(soak: &mut Soak) -> Result<()> {
    let (vms, site) = (group(soak, |_| true)?, soak.site());
    let (name, to) = (vms[0].replication_name(), SITE_NAMES[vms[0].other_site()]);
    switch(soak, &vms, site, &format!("dr switchover {name} --to {to}"), None).await
}

async fn fail_back(soak: &mut Soak) -> Result<()> {
    let is_away = |vm: &Vm| vm.replication.as_ref().is_some_and(|it| it.home != vm.site);
    let (vms, site) = (group(soak, is_away)?, soak.site());
    switch(soak, &vms, site, &format!("dr failback {}", vms[0].replication_name()), None).await
}

async fn switch_plan_over(soak: &mut Soak) -> Result<()> {
    let vms = planned(soak)?;
    let line = format!("dr plan run {PLAN} --switchover");
    let fault = Fault::PLAN_IS_CANCELLED.sometimes(soak);
    switch(soak, &vms, vms[0].other_site(), &line, fault).await
}

async fn fail_over(soak: &mut Soak) -> Result<()> {
    let vms = group(soak, |_| true)?;
    fail_group_over(soak, &vms).await
}

pub async fn fail_group_over(soak: &mut Soak, vms: &[Vm]) -> Result<()> {
    let line = format!("dr failover {} --yes", vms[0].replication_name());
    cut_and_fail_over(soak, vms, &line, Vm::is_running).await
}

async fn fail_over_to_earlier_point(soak: &mut Soak) -> Result<()> {
    let vms = group(soak, |_| true)?;
    require(vms[0].is_running())?;
    let name = vms[0].replication_name();
    catch_up(soak, &vms[0]).await?;
    let points = soak.query(vms[0].other_site(), &format!("replication points {name}")).await?;
    let newest = items(&points).iter().filter_map(|it| it["number"].as_u64()).max();
    soak.write(&vms[0]).await?;
    let line = format!("dr failover {name} --point {} --yes", newest.unwrap_or_default());
    cut_and_fail_over(soak, &vms, &line, Vm::is_running).await
}

async fn fail_plan_over(soak: &mut Soak) -> Result<()> {
    let vms = planned(soak)?;
    require(vms.iter().all(Vm::can_run))?;
    cut_and_fail_over(soak, &vms, &format!("dr plan run {PLAN} --failover --yes"), |_| true).await
}

/// Cuts the link between the sites, and fails the VMs over. Only the writes made after the cut are lost.
async fn cut_and_fail_over(
    soak: &mut Soak,
    vms: &[Vm],
    line: &str,
    starts: fn(&Vm) -> bool,
) -> Result<()> {
    let (from, to) = (vms[0].site, vms[0].other_site());
    for vm in vms {
        catch_up(soak, vm).await?;
    }
    soak.cut_link(from);
    if vms[0].is_running() {
        soak.write(&vms[0]).await?;
        soak.model.vm(vms[0].key).disks.clone_from(&vms[0].disks);
    }
    soak.command(to, line).await?;
    soak.restore_link(from);
    change_sites(&mut soak.model, vms, |vm| {
        let is_started = starts(vm);
        let pending = vm.pending();
        vm.stop();
        if is_started {
            vm.boot();
            // The model does not predict whether this boot applies the pending hardware changes. Those changes must not
            // be lost, though.
            vm.settings.retain(|pointer, _| !pending.contains(pointer));
        }
    });
    soak.verify(to, SCOPE).await?;
    for vm in vms {
        let (vm, name) = (soak.model.vm(vm.key).clone(), vm.replication_name());
        catch_up(soak, &vm).await?;
        let points = soak.query(from, &format!("replication points {name}")).await?;
        for point in items(&points).iter().filter(|it| it["kind"] == "unreplicated") {
            let line = format!("replication points {name} --delete {}", point["number"]);
            soak.command(from, &line).await?;
        }
    }
    Ok(())
}

async fn test(soak: &mut Soak) -> Result<()> {
    let vms = group(soak, |_| true)?;
    run_test(soak, &vms, &format!("dr test {}", vms[0].replication_name())).await
}

async fn test_plan(soak: &mut Soak) -> Result<()> {
    if planned(soak).is_err() {
        apply_plan(soak).await?;
    }
    let vms = planned(soak)?;
    run_test(soak, &vms, &format!("dr plan run {PLAN} --test")).await
}

/// Runs a test failover. The test copies must have the originals' disk contents, and must be removed afterwards,
/// whatever was done with them.
async fn run_test(soak: &mut Soak, vms: &[Vm], line: &str) -> Result<()> {
    // Skip VMs with NICs: a test copy's NIC needs a managed network, which the soak test does not have.
    require(vms.iter().all(|vm| vm.can_run() && vm.nics.is_empty()))?;
    let (site, originals) = (vms[0].other_site(), soak.model.vms.len());
    for vm in vms {
        catch_up(soak, vm).await?;
    }
    let effect = |model: &mut Model| {
        for vm in vms {
            let mut copy = Vm { site, ..vm.copy(&format!("{}-test", vm.name), Purpose::Test) };
            let defaults = settings::defaults().into_iter();
            copy.settings.extend(defaults.filter(|(it, _)| PRODUCTION_ONLY.contains(it)));
            copy.boot();
            model.add(copy);
        }
    };
    soak.step(site, format!("{line} --keep 1h")).uninterrupted().changes(effect).await?;
    let copy = soak.model.vms.get(originals).ok_or(NothingDone)?.clone();
    match soak.rng.below(3) {
        0 => soak.write(&copy).await?,
        1 => checkpoints::take(soak, &copy).await?,
        _ => {}
    }
    let tests = soak.query(site, "dr tests").await?;
    let line = format!("dr end-test {}", text(&tests[0]["name"]));
    soak.step(site, line).changes(|model| model.vms.truncate(originals)).await
}
