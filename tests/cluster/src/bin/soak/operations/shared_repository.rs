//! The other site's cluster uses a site's repository too.

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::faults::FEEDING;

use super::readiness::{self, Protection};
use super::{Need, Operation};
use crate::choice::require;
use crate::driver::{Scope, Soak};
use crate::model::Vm;
use crate::release::{V0_3, V0_4};

const SCOPE: Scope = Scope::BothSites;

pub const OPERATIONS: &[Operation] = &[
    operation!("a key change by another cluster", 1, change_key, Need::Release(V0_3)),
    operation!("a prune in another cluster's restore", 1, prune, Need::Release(V0_3)),
    operation!("backup prune --release-pins-of", 1, release_pins, Need::Release(V0_4)),
];

/// Adds the repository of a VM's site to the other site, as `shared`.
async fn share(soak: &mut Soak, vm: &Vm) -> Result<()> {
    let owner = &soak.pair.sites[vm.site];
    let line = format!("backup repo add shared {}", owner.access(&owner.repository()));
    soak.command(vm.other_site(), &line).await.map(drop)
}

async fn change_key(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    let backup = readiness::back_up(soak, &vm).await?;
    share(soak, &vm).await?;
    let other = vm.other_site();
    let old_key = soak.pair.sites[vm.site].key_file();
    let new_key = soak.new_directory(other, "keys")?.join("key");
    soak.command(other, &format!("backup key generate {}", new_key.display())).await?;
    soak.command(other, &format!("backup repo set shared --key-file {}", new_key.display()))
        .await?;
    readiness::becomes_not_ready(soak, &vm, Protection::Backup).await?;
    soak.command(other, &format!("backup repo set shared --key-file {}", old_key.display()))
        .await?;
    soak.command(other, "backup repo remove shared").await?;
    readiness::is_ready_and_restores(soak, &vm).await?;
    readiness::delete_backups(soak, vm.site, |it| it.id == backup.id).await
}

/// The owner tries to delete a backup while the other cluster restores it instantly. The restore must complete.
async fn prune(soak: &mut Soak) -> Result<()> {
    require(soak.has_failpoints)?;
    let vm = soak.vm(Vm::can_run)?;
    let (site, other) = (vm.site, vm.other_site());
    readiness::delete_backups(soak, site, |it| it.vm.key == vm.key).await?;
    let backup = readiness::back_up(soak, &vm).await?;
    share(soak, &vm).await?;
    let hold = soak.pair.cluster(other).failpoints()?.hold(FEEDING)?;
    let id = vm.id.as_deref().unwrap_or_default();
    let source = format!("{id} --id {} --repo shared", backup.id());
    readiness::restore_probe_instantly(soak, other, &source).await?;
    hold.wait_reached(soak.timeout).await?;
    let deletion = format!("backup delete {} --yes", backup.id());
    ensure!(!soak.attempt(site, &deletion).await?, "a backup that a restore reads was deleted");
    soak.command(site, "backup prune").await?;
    hold.release();
    readiness::check_probe(soak, other, &backup.vm).await?;
    soak.command(site, &deletion).await?;
    soak.command(other, "backup repo remove shared").await?;
    soak.model.sites[site].backups.retain(|it| it.id != backup.id);
    readiness::delete_probe(soak, other).await
}

/// Releases the pins of the other cluster, which is restoring nothing. No backup may disappear.
async fn release_pins(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    let status = soak.query(vm.other_site(), "cluster status").await?;
    let id = status["cluster_id"].as_str().context("the status has no cluster ID")?;
    soak.step(vm.site, format!("backup prune --release-pins-of {id}")).changes_nothing().await
}
