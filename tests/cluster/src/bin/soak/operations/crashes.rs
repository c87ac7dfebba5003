//! Operations that kill processes and hosts between commands. The `faults` module kills them during commands.

use anyhow::{Context, Result};
use bellwether_cluster_tests::dr::EAST;
use bellwether_cluster_tests::wait_for;
use serde_json::Value;

use super::{Need, Operation};
use crate::choice::require;
use crate::compare::{items, same, text};
use crate::driver::{Scope, Soak};
use crate::model::Vm;
use crate::release::{V0_3, V0_4};

const SCOPE: Scope = Scope::BothSites;

pub const OPERATIONS: &[Operation] = &[
    operation!("kill the leader", 1, kill_leader),
    operation!("kill the agents", 1, kill_agents),
    operation!("kill a VMM", 1, kill_vmm),
    operation!("vm protect", 2, kill_primary, Need::Release(V0_3)),
    operation!("kill a host", 1, kill_host),
    operation!("kill a site", 1, kill_site),
    operation!("node confirm-down", 1, confirm_host_down),
    operation!("dr confirm", 2, boot_site_without_link),
];

pub async fn recover(soak: &mut Soak, site: usize) -> Result<()> {
    soak.wait_whole(site).await?;
    soak.check_guests(|vm| vm.site == site).await?;
    soak.verify(site, SCOPE).await
}

async fn kill_leader(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill)?;
    let site = soak.site();
    let leader = soak.leader(site).await?;
    soak.log(site, "# the leader is killed");
    soak.kill_controller(site, leader)?;
    recover(soak, site).await
}

async fn kill_agents(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill)?;
    let site = soak.site();
    soak.log(site, "# the agents are killed");
    soak.kill_agents(site)?;
    recover(soak, site).await
}

/// The number of the node that runs a VM.
async fn home(soak: &Soak, vm: &Vm) -> Result<usize> {
    let shown = soak.query(vm.site, &format!("vm show {}", vm.name)).await?;
    soak.pair.cluster(vm.site).number_of(text(&shown["node"]))
}

async fn kill_vmm(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.is_running() && vm.recovers_from_crash())?;
    let home = home(soak, &vm).await?;
    soak.log(vm.site, &format!("# the VMM of {} is killed", vm.name));
    soak.cluster(vm.site).kill_vmm(home, vm.id.as_deref().unwrap_or_default());
    soak.model.vm(vm.key).boot();
    recover(soak, vm.site).await
}

/// Protects a VM, migrates it and kills its VMM. The protection ends again, so that every other crash means a boot.
async fn kill_primary(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.site == EAST && vm.is_running() && vm.recovers_from_crash())?;
    let protect = format!("vm protect {}", vm.name);
    soak.step(EAST, &protect).changes_nothing().await?;
    soak.step(EAST, format!("vm migrate {}", vm.name)).changes_nothing().await?;
    let shown = soak.command(EAST, &protect).await?;
    let home = soak.cluster(EAST).number_of(text(&shown["node"]))?;
    soak.log(EAST, &format!("# the primary of {} is killed", vm.name));
    soak.cluster(EAST).kill_vmm(home, text(&shown["id"]));
    let has_taken_over = |now: Value| same("node", &shown["standby"]["node"], &now["node"]);
    soak.until(EAST, &format!("vm show {}", vm.name), has_taken_over).await?;
    soak.step(EAST, format!("vm unprotect {}", vm.name)).changes_nothing().await?;
    recover(soak, EAST).await
}

async fn kill_host(soak: &mut Soak) -> Result<()> {
    lose_host(soak, false).await
}

async fn confirm_host_down(soak: &mut Soak) -> Result<()> {
    lose_host(soak, true).await
}

async fn lose_host(soak: &mut Soak, is_suspended: bool) -> Result<()> {
    require(soak.may_kill && soak.model.vms_at(EAST).all(Vm::recovers_from_crash))?;
    let vm = soak.vm(|vm| vm.site == EAST && vm.is_running())?;
    lose_host_of(soak, &vm, is_suspended).await
}

/// Powers off a VM's host, and powers it on again only when its VMs run elsewhere. If `is_suspended` is set, automatic
/// failover is off, so an operator has to confirm that the host is down.
pub async fn lose_host_of(soak: &mut Soak, vm: &Vm, is_suspended: bool) -> Result<()> {
    let number = home(soak, vm).await?;
    for vm in Vec::from_iter(soak.model.vms_at(EAST).filter(|vm| vm.is_running()).cloned()) {
        if home(soak, &vm).await? == number {
            soak.model.vm(vm.key).boot();
        }
    }
    if is_suspended {
        soak.command(EAST, "cluster ha off --for 1h").await?;
    }
    soak.log(EAST, &format!("# node{number}, the host of {}, loses power", vm.name));
    soak.cluster(EAST).node(number).power_off();
    if is_suspended {
        let is_unknown = |node: Value| same("phase", "unknown", text(&node["phase"]));
        soak.until(EAST, &format!("node show node{number}"), is_unknown).await?;
        soak.command(EAST, &format!("node confirm-down node{number} --confirm node{number}"))
            .await?;
    }
    let has_moved = async || Ok(home(soak, vm).await.ok().filter(|now| *now != number));
    wait_for("the failover", soak.timeout, has_moved).await?;
    soak.check_guests(|vm| vm.site == EAST).await?;
    if is_suspended {
        soak.command(EAST, "cluster ha on").await?;
    }
    let incident =
        if soak.release >= V0_4 { Some(incident_of(soak, vm, number).await?) } else { None };
    soak.log(EAST, &format!("# node{number} boots"));
    soak.cluster(EAST).node(number).power_on()?;
    if let Some(show) = incident {
        soak.until(EAST, &show, |it| same("the incident is over", true, it["ended_ms"] != 0))
            .await?;
    }
    recover(soak, EAST).await
}

/// Waits until a host's open incident says that the VM runs again. Returns the command that shows it.
async fn incident_of(soak: &Soak, vm: &Vm, number: usize) -> Result<String> {
    let of_host = |all: Value| {
        let is_it = |it: &&Value| it["host"] == format!("node{number}") && it["ended_ms"] == 0;
        Ok(items(&all).iter().find(is_it).context("the host has no open incident")?["id"].clone())
    };
    let show = format!("incident show {}", soak.until(EAST, "incident list", of_host).await?);
    let has_recovered = |incident: Value| {
        let found = items(&incident["vms"]).iter().find(|it| it["vm"] == vm.name);
        same("state", "recovered", text(&found.context("the incident lacks the VM")?["state"]))
    };
    soak.until(EAST, &show, has_recovered).await?;
    Ok(show)
}

pub fn power_cycle(soak: &mut Soak, site: usize) -> Result<()> {
    soak.log(site, "# all hosts lose power, and boot");
    let cluster = soak.cluster(site);
    cluster.power_off();
    (1..=cluster.nodes().len()).try_for_each(|number| cluster.node(number).power_on())?;
    soak.model.vms.iter_mut().filter(|vm| vm.site == site && vm.is_running()).for_each(Vm::boot);
    Ok(())
}

async fn kill_site(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    require(soak.may_kill && soak.model.vms_at(site).all(Vm::recovers_from_crash))?;
    power_cycle(soak, site)?;
    recover(soak, site).await
}

/// Power-cycles a site while the link between the sites is cut. A replicated VM then starts only after an operator
/// confirms that this site still owns it.
async fn boot_site_without_link(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.is_replicated() && vm.is_running())?;
    require(soak.may_kill && soak.model.vms_at(vm.site).all(Vm::recovers_from_crash))?;
    soak.cut_link(vm.site);
    power_cycle(soak, vm.site)?;
    let name = vm.replication_name();
    let is_unconfirmed = |status: Value| same("state", "unconfirmed", text(&status[0]["state"]));
    soak.until(vm.site, &format!("replication status {name}"), is_unconfirmed).await?;
    soak.command(vm.site, &format!("dr confirm {name} --yes")).await?;
    soak.check_guests(|it| it.key == vm.key).await?;
    soak.restore_link(vm.site);
    recover(soak, vm.site).await
}
