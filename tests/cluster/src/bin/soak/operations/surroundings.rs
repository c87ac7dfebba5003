//! Faults in what surrounds a cluster: its storage is full, its clocks are wrong, or its power is about to fail.

use std::ffi::CString;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::dr::EAST;
use bellwether_cluster_tests::wait_for;
use rustix::mount::{MountFlags, mount_remount};
use serde_json::Value;

use super::readiness::{self, Protection};
use super::{Need, Operation, crashes, recovery};
use crate::choice::{Choose, require};
use crate::compare::items;
use crate::driver::{Scope, Soak};
use crate::model::{Backup, MIB, Power, Vm};
use crate::release::V0_3;
use crate::setup::STORAGE_MIB;

const SCOPE: Scope = Scope::BothSites;
const DAY_S: i64 = 24 * 60 * 60;

pub const OPERATIONS: &[Operation] = &[
    operation!("a full storage", 1, fill_storage, Need::Release(V0_3), Need::Namespaces),
    operation!(
        "a full recovery site",
        1,
        fill_recovery_site,
        Need::Release(V0_3),
        Need::Namespaces
    ),
    operation!("a clock that jumps", 1, jump_clocks, Need::Release(V0_3)),
    operation!("cluster shutdown in a backup test", 1, shut_down_in_test, Need::Release(V0_3)),
];

fn resize(storage: &Path, bytes: u64) -> Result<()> {
    let options = CString::new(format!("size={bytes}"))?;
    mount_remount(storage, MountFlags::empty(), options.as_c_str()).context("resize the storage")
}

/// Shrinks a site's default storage to the size of its files, and waits until a protection of the VM is not ready.
async fn fill(soak: &mut Soak, site: usize, vm: &Vm, of: Protection) -> Result<()> {
    soak.log(site, &format!("# the default storage is full, until {of:?} is not ready"));
    let storage = soak.pair.cluster(site).storage();
    let what = format!("{of:?} of VM {} to be not ready on a full storage", vm.name);
    wait_for(&what, soak.timeout, async || {
        // Shrink it each time, because the clean-up of an earlier operation may free space. The kernel refuses the
        // size if a file has grown meanwhile.
        let space = rustix::fs::statvfs(storage)?;
        resize(storage, (space.f_blocks - space.f_bfree) * space.f_frsize)?;
        readiness::require_state(soak, vm, of, "not_ready").await.map(Some)
    })
    .await
}

fn make_room(soak: &mut Soak, site: usize) -> Result<()> {
    soak.log(site, "# the default storage has room again");
    resize(soak.pair.cluster(site).storage(), STORAGE_MIB * MIB)
}

async fn fill_storage(soak: &mut Soak) -> Result<()> {
    require(soak.may_kill && soak.model.vms_at(EAST).all(Vm::recovers_from_crash))?;
    let is_on_default = |vm: &Vm| vm.disks[0].storage.as_deref() == Some("default");
    let vm = soak.vm(|vm| vm.site == EAST && vm.is_running() && is_on_default(vm))?;
    fill(soak, EAST, &vm, Protection::Failover).await?;
    make_room(soak, EAST)?;
    readiness::becomes_ready(soak, &vm, Protection::Failover).await?;
    crashes::lose_host_of(soak, &vm, false).await
}

async fn fill_recovery_site(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.is_replicated() && vm.is_running())?;
    let group = soak.model.group_of(&vm);
    require(group.iter().all(|vm| vm.can_run() && vm.power != Power::Paused))?;
    readiness::require_no_policy(soak, &vm)?;
    fill(soak, vm.other_site(), &vm, Protection::Replication).await?;
    make_room(soak, vm.other_site())?;
    readiness::becomes_ready(soak, &vm, Protection::Replication).await?;
    recovery::fail_group_over(soak, &group).await
}

fn set_clocks(soak: &mut Soak, site: usize, offset_s: i64) -> Result<()> {
    soak.log(site, &format!("# the clocks are off by {} days", offset_s / DAY_S));
    for node in soak.pair.cluster(site).nodes() {
        node.set_clock(offset_s)?;
    }
    Ok(())
}

/// A policy that keeps one backup runs while the site's clocks are ahead, and again when they are right. It must keep
/// the second backup.
async fn jump_clocks(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_running)?;
    let (site, days) = (vm.site, soak.rng.one_of([1, 30])?);
    readiness::delete_backups(soak, site, |it| it.vm.key == vm.key).await?;
    if soak.model.sites[site].policy.take().is_some() {
        soak.command(site, "backup policy delete nightly").await?;
    }
    // The leap day may fall into the jump. The policy would then run once more, and still keep one backup.
    let options = format!("--schedule 0~0~29~2~* --keep-last 1 --vm {}", vm.name);
    soak.command(site, &format!("backup policy set nightly {options}")).await?;
    soak.model.sites[site].policy = Some([vm.key].into());
    set_clocks(soak, site, days * DAY_S)?;
    replace_backup(soak, &vm).await?;
    set_clocks(soak, site, 0)?;
    soak.write(&vm).await?;
    replace_backup(soak, &vm).await?;
    readiness::is_ready_and_restores(soak, &vm).await?;
    soak.step(site, "backup policy delete nightly")
        .changes(|model| model.sites[site].policy = None)
        .await
}

/// Runs the policy, and waits until the new backup is the VM's only one.
async fn replace_backup(soak: &mut Soak, vm: &Vm) -> Result<()> {
    let taken = Backup::of(soak.model.vm(vm.key).clone());
    let old =
        Vec::from_iter(soak.model.sites[vm.site].backups.extract_if(.., |it| it.vm.key == vm.key));
    soak.command(vm.site, "backup policy run nightly").await?;
    let is_replaced = |listed: Value| {
        for backup in &old {
            let is_kept = items(&listed).iter().any(|it| it["id"] == backup.id());
            ensure!(!is_kept, "the policy has kept the older backup {}", backup.id());
        }
        Ok(())
    };
    soak.until(vm.site, "backup list", is_replaced).await?;
    soak.model.sites[vm.site].backups.push(taken);
    soak.verify(vm.site, Scope::Site).await
}

/// The test VM must be gone afterwards, and the backup must not be blamed.
async fn shut_down_in_test(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|it| !it.is_quarantined())?;
    let site = vm.site;
    let backup = readiness::back_up(soak, &vm).await?;
    let vms = items(&soak.query(site, "vm list").await?).len();
    let line = format!("backup test {} --latest", vm.name);
    soak.log(site, &format!("bell {line} &"));
    let test = soak.pair.sites[site].spawn(&line).answer();
    tokio::pin!(test);
    let has_test_vm = async || {
        let listed = soak.json(site, "vm list").await?;
        Ok((items(&listed).len() > vms).then_some(()))
    };
    let has_ended = tokio::select! {
        answer = &mut test => answer.map(|_| true)?,
        found = wait_for("the test VM", soak.timeout, has_test_vm) => found.map(|()| false)?,
    };
    soak.shut_down_and_start(site).await?;
    if !has_ended {
        test.await?;
    }
    soak.check_guests(|it| it.site == site).await?;
    soak.verify(site, SCOPE).await?;
    readiness::is_ready_and_restores(soak, &vm).await?;
    readiness::delete_backups(soak, site, |it| it.id == backup.id).await
}
