//! Commands that would lose data or break a rule. Each must be refused, and change nothing.

use anyhow::Result;

use super::{Need, Operation};
use crate::choice::Choose;
use crate::compare::same;
use crate::driver::{SITE_NAMES, Scope, Soak};
use crate::model::{Model, Vm};
use crate::release::{V0_3, V0_4};
use crate::settings::{SETTINGS, Setting};
use crate::setup::BASE_IMAGE;

const SCOPE: Scope = Scope::BothSites;

pub const OPERATIONS: &[Operation] = &[
    operation!("refusal at the VM's site", 8, at_own_site),
    operation!("refusal at the other site", 3, at_other_site),
    operation!("refusal of a setting at the other site", 3, set_at_other_site, Need::Release(V0_4)),
];

async fn at_own_site(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    let mut lines = mistakes(&soak.model, &vm);
    if soak.release >= V0_3 {
        let ceph = [
            "add-disk node1 /dev/null",
            "remove-disk node1 --all",
            "replace-disk node1 osd.0 --with /dev/null",
        ];
        lines.extend(ceph.map(|it| format!("storage ceph {it}")));
    }
    if soak.release >= V0_4 {
        // No node sees this LUN.
        let lun = "--lun 36001405a900000000000000000000000";
        lines.extend([format!("storage add san {lun}"), format!("storage move default {lun}")]);
    }
    if soak.release >= V0_4 && vm.is_replicated() {
        // `CheckDeleteVm` must refuse this before the VM is shut down.
        let absent = format!("[[vms]]\nname = \"{}\"\nstate = \"absent\"\n", vm.name);
        let file = soak.write_file(vm.site, "absent.toml", absent)?;
        lines.push(format!("apply --yes -f {file}"));
    }
    let line = soak.rng.one_of(lines)?;
    soak.refused(vm.site, &line).await
}

fn mistakes(model: &Model, vm: &Vm) -> Vec<String> {
    let (name, disk) = (&vm.name, vm.disks[0].name());
    let mut lines = vec![
        format!("vm create {name} --image {BASE_IMAGE} --no-nic"),
        format!("vm create thief --memory 32M --disk size=1M --disk name={disk}"),
        format!("vm clone {name} {name}"),
        format!("vm checkpoint restore {name} unknown --stop --yes"),
        format!("vm disk add {name} size=1M,storage=unknown"),
        format!("vm set {name} --priority 1 --after unknown"),
        format!("disk create {disk} --size 1M"),
        format!("disk delete {disk} --yes"),
    ];
    for other in model.vms_at(vm.site).filter(|other| other.key != vm.key) {
        lines.push(format!("vm set {name} --priority 1 --name {}", other.name));
        lines.push(format!("vm disk add {} name={disk}", other.name));
    }
    if vm.disks[0].contents.bytes > crate::model::MIB {
        lines.push(format!("disk resize {disk} --size 1M"));
    }
    if vm.is_running() || vm.is_replicated() {
        lines.push(format!("vm delete {name} --delete-disks --yes"));
    } else if vm.local_checkpoints().next().is_some() {
        lines.push(format!("vm delete {name} --yes"));
    }
    if vm.is_replicated() {
        let to = SITE_NAMES[vm.other_site()];
        lines.push(format!("replication enable {name} --group again --to {to}"));
    }
    if vm.is_running() {
        lines.push(format!("backup restore {name} --latest --replace"));
        let revert = |it: &crate::model::Checkpoint| {
            format!("vm checkpoint restore {name} {} --yes", it.name)
        };
        lines.extend(vm.local_checkpoints().map(revert));
    }
    lines
}

/// Tries to change a VM at the site that has only a stopped copy of it. That copy is a replica, so the changes must be
/// refused.
async fn at_other_site(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.standby().is_some())?;
    let id = vm.id.as_deref().unwrap_or_default();
    let mut lines = vec![
        format!("vm start {id}"),
        format!("vm delete {id} --delete-disks --yes"),
        format!("vm set {id} --memory 64M"),
        format!("vm disk add {id} size=1M"),
        format!("backup restore {id} --latest --replace"),
        format!("replication disable {} --yes", vm.replication_name()),
    ];
    for checkpoint in &vm.checkpoints {
        // `bell` calls `CheckRevert` only for a checkpoint that exists.
        if soak.release >= V0_4 && checkpoint.vm.site != vm.site && checkpoint.vm.is_running() {
            lines.push(format!("vm checkpoint restore {id} {} --stop --yes", checkpoint.name));
        }
    }
    let line = soak.rng.one_of(lines)?;
    soak.refused(vm.other_site(), &line).await
}

/// Tries to change a setting that the next failback would replace. No other operation sets these values, because a
/// command that changes nothing is accepted.
async fn set_at_other_site(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.standby().is_some())?;
    let id = vm.id.as_deref().unwrap_or_default();
    let option = soak.rng.one_of([
        "--priority 7",
        "--downtime-ms 700",
        "--tag tier=7",
        "--description elsewhere",
        "--cpu-weight 700",
    ])?;
    let (site, show) = (vm.other_site(), format!("vm show {id}"));
    let before = soak.query(site, &show).await?;
    soak.refused(site, &format!("vm set {id} {option}")).await?;
    // The model does not have the settings of the stopped copy.
    let after = soak.query(site, &show).await?;
    for Setting { pointer, .. } in SETTINGS {
        same(pointer, before.pointer(pointer), after.pointer(pointer))?;
    }
    Ok(())
}
