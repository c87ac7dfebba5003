//! Operations that start, stop, save and migrate VMs, or make a guest write to its disk.

use anyhow::Result;
use bellwether_cluster_tests::dr::EAST;

use super::{Need, Operation};
use crate::choice::{Choose, require};
use crate::driver::{Scope, Soak};
use crate::model::{Power, Vm};
use crate::release::V0_3;
use crate::settings::PRE_COPY;

const SCOPE: Scope = Scope::Vms;

pub const OPERATIONS: &[Operation] = &[
    operation!("guest write", 20, write),
    operation!("vm start", 20, start),
    operation!("vm stop", 6, stop),
    operation!("vm shutdown", 5, shut_down),
    operation!("vm reboot", 2, reboot),
    operation!("vm reboot --detach", 1, reboot_detached, Need::Release(V0_3)),
    operation!("vm pause", 2, pause),
    operation!("vm resume", 10, resume),
    operation!("vm save", 4, save),
    operation!("vm restore", 8, restore),
    operation!("vm discard", 3, discard),
    operation!("vm migrate", 6, migrate),
    operation!("task cancel", 2, cancel_migration),
];

/// The command that stops a VM, or `None` if it is already stopped.
pub fn power_off_command(vm: &Vm) -> Option<String> {
    match vm.power {
        Power::Stopped => None,
        Power::Saved => Some(format!("vm discard {} --yes", vm.name)),
        Power::Running | Power::Paused => Some(format!("vm stop {} --yes", vm.name)),
    }
}

pub async fn power_off(soak: &mut Soak, vm: &Vm) -> Result<()> {
    let Some(line) = power_off_command(vm) else { return Ok(()) };
    soak.step(vm.site, line).changes_vm(vm, Vm::stop).await
}

async fn write(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_running)?;
    soak.write(&vm).await
}

async fn start(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.is_stopped() && vm.can_run())?;
    soak.step(vm.site, format!("vm start {}", vm.name)).changes_vm(&vm, Vm::boot).await
}

async fn stop(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| matches!(vm.power, Power::Running | Power::Paused))?;
    power_off(soak, &vm).await
}

async fn discard(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.power == Power::Saved)?;
    power_off(soak, &vm).await
}

async fn shut_down(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_running)?;
    soak.step(vm.site, format!("vm shutdown {}", vm.name)).changes_vm(&vm, Vm::stop).await
}

fn choose_reboot(soak: &mut Soak) -> Result<(Vm, String)> {
    let vm = soak.vm(Vm::is_running)?;
    let line = format!("vm reboot {} --yes {}", vm.name, soak.rng.option("--stop", 2));
    Ok((vm, line))
}

/// Reboots a VM. A cancelled reboot can leave the VM off, and repeating the command then starts it.
async fn reboot(soak: &mut Soak) -> Result<()> {
    let (vm, line) = choose_reboot(soak)?;
    soak.step(vm.site, line).changes_vm(&vm, Vm::reboot).await
}

async fn reboot_detached(soak: &mut Soak) -> Result<()> {
    let (vm, line) = choose_reboot(soak)?;
    soak.step(vm.site, line).changes_when_detached(|model| model.vm(vm.key).reboot()).await
}

async fn change(soak: &mut Soak, verb: &str, from: Power, to: Power) -> Result<()> {
    let vm = soak.vm(|vm| vm.power == from)?;
    soak.step(vm.site, format!("vm {verb} {}", vm.name)).changes_vm(&vm, |vm| vm.power = to).await
}

async fn pause(soak: &mut Soak) -> Result<()> {
    change(soak, "pause", Power::Running, Power::Paused).await
}

async fn resume(soak: &mut Soak) -> Result<()> {
    change(soak, "resume", Power::Paused, Power::Running).await
}

async fn save(soak: &mut Soak) -> Result<()> {
    let verb = soak.rng.one_of(["save", "save --compress"])?;
    change(soak, verb, Power::Running, Power::Saved).await
}

async fn restore(soak: &mut Soak) -> Result<()> {
    change(soak, "restore", Power::Saved, Power::Running).await
}

async fn migrate(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.site == EAST && matches!(vm.power, Power::Running | Power::Paused))?;
    let via = soak.rng.one_of(["storage", "network"])?;
    if soak.rng.one_in(4) {
        soak.command(vm.site, &format!("vm migrate {} --dry-run", vm.name)).await?;
    }
    let line = format!("vm migrate {} --via {via}", vm.name);
    if via == "network" && vm.settings.get(PRE_COPY).is_some_and(|it| it == "never") {
        soak.refused(vm.site, &line).await?;
        return require(false);
    }
    soak.step(vm.site, line).changes_nothing().await?;
    soak.check_guests(|it| it.key == vm.key).await
}

/// Starts a migration and cancels it. The migration is rate-limited, but may still finish before the cancellation.
async fn cancel_migration(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.site == EAST && vm.is_running())?;
    soak.command(EAST, "cluster set --pre-copy-mib-s 1").await?;
    let started = soak.command(EAST, &format!("vm migrate {} --no-wait", vm.name)).await?;
    let is_cancelled = soak.attempt(EAST, &format!("task cancel {}", started["task_id"])).await?;
    soak.step(EAST, "cluster set --pre-copy-mib-s 0").changes_nothing().await?;
    soak.check_guests(|it| it.key == vm.key).await?;
    require(is_cancelled)
}
