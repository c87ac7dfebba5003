//! Checkpoints, with and without memory.

use anyhow::Result;

use super::Operation;
use super::power::power_off;
use crate::choice::{Choose, require};
use crate::driver::{Scope, Soak};
use crate::model::{Checkpoint, Disk, Model, Vm};
use crate::settings::{self, CDROM, MEMORY_TARGET};

const SCOPE: Scope = Scope::Vms;
const NAMES: [&str; 2] = ["before", "clean"];

pub const OPERATIONS: &[Operation] = &[
    operation!("vm checkpoint create", 5, create),
    operation!("vm checkpoint restore, with memory", 5, revert_with_memory),
    operation!("vm checkpoint restore, disks only", 5, revert_disks),
    operation!("vm checkpoint delete", 5, delete),
];

async fn create(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_running_or_stopped)?;
    take(soak, &vm).await
}

pub async fn take(soak: &mut Soak, vm: &Vm) -> Result<()> {
    let is_free = |name: &&str| vm.local_checkpoints().all(|it| it.name != *name);
    let name = soak.rng.one_of(NAMES.into_iter().filter(is_free))?;
    let then = Vm { checkpoints: Vec::new(), ..vm.clone() };
    let checkpoint = Checkpoint { name: name.into(), vm: then, has_travelled: false };
    let kind = soak.rng.one_of(["--thin", "--thin", "--full", ""])?;
    let line = format!("vm checkpoint create {} --name {name} {kind}", vm.name);
    soak.step(vm.site, line).changes_vm(vm, |vm| vm.checkpoints.push(checkpoint)).await
}

fn checkpoint(soak: &mut Soak, fits: impl Fn(&Vm, &Vm) -> bool) -> Result<(Vm, Checkpoint)> {
    let vm = soak.vm(|vm| vm.local_checkpoints().any(|it| fits(vm, &it.vm)))?;
    let checkpoint =
        soak.rng.one_of(vm.local_checkpoints().filter(|it| fits(&vm, &it.vm)))?.clone();
    Ok((vm, checkpoint))
}

fn has_disks_of(vm: &Vm, then: &Vm) -> bool {
    then.disks.iter().all(|disk| vm.disks.iter().any(|it| it.key == disk.key))
}

/// The VM is already off. With `--stop`, `bell` still calls `CheckRevert`, which must accept what the revert accepts.
fn revert_command(soak: &mut Soak, vm: &Vm, checkpoint: &Checkpoint) -> String {
    let stop = soak.rng.option("--stop", 2);
    format!("vm checkpoint restore {} {} --yes {stop}", vm.name, checkpoint.name)
}

/// Reverts a VM to a checkpoint with memory. This reverts its disks, NICs and hardware, but not its other settings.
async fn revert_with_memory(soak: &mut Soak) -> Result<()> {
    let (vm, checkpoint) = checkpoint(soak, |vm, then| then.is_running() && vm.can_run())?;
    let then = &checkpoint.vm;
    require(!checkpoint.has_travelled || has_disks_of(&vm, then))?;
    let reverted = |disk: &Disk| {
        let now = soak.model.disks_at(vm.site).find(|it| it.key == disk.key)?;
        let disk = Disk { contents: disk.contents, limits: disk.limits, ..now.clone() };
        Some(disk).filter(|it| !it.is_quarantined)
    };
    let disks = Vec::from_iter(then.disks.iter().filter_map(reverted));
    require(disks.len() == then.disks.len())?;
    power_off(soak, &vm).await?;
    let effect = |model: &mut Model| {
        model.set_disks(vm.key, disks);
        let vm = model.vm(vm.key);
        vm.next = settings::only_hardware(&then.settings);
        vm.settings.extend(vm.next.clone());
        vm.settings.extend([CDROM, MEMORY_TARGET].map(|it| (it, then.settings[it].clone())));
        (vm.power, vm.writes, vm.nics) = (then.power, then.writes, then.nics.clone());
    };
    let line = revert_command(soak, &vm, &checkpoint);
    let step = soak.step(vm.site, line);
    step.may_be_refused(checkpoint.has_travelled).changes(effect).await?;
    soak.check_guests(|it| it.key == vm.key).await
}

async fn revert_disks(soak: &mut Soak) -> Result<()> {
    let fits = |vm: &Vm, then: &Vm| then.is_stopped() && has_disks_of(vm, then);
    if checkpoint(soak, fits).is_err() {
        let vm = soak.vm(Vm::is_stopped)?;
        take(soak, &vm).await?;
    }
    let (vm, checkpoint) = checkpoint(soak, fits)?;
    power_off(soak, &vm).await?;
    let effect = |model: &mut Model| {
        checkpoint.vm.disks.iter().for_each(|it| model.disk(it.key).contents = it.contents);
    };
    let line = revert_command(soak, &vm, &checkpoint);
    let step = soak.step(vm.site, line);
    step.may_be_refused(checkpoint.has_travelled).changes(effect).await
}

async fn delete(soak: &mut Soak) -> Result<()> {
    let (vm, Checkpoint { name, .. }) = checkpoint(soak, |_, _| true)?;
    let line = format!("vm checkpoint delete {} {name} --yes", vm.name);
    let is_other = |it: &Checkpoint| it.name != name || it.vm.site != vm.site;
    soak.step(vm.site, line).changes_vm(&vm, |vm| vm.checkpoints.retain(is_other)).await
}
