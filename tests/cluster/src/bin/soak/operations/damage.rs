//! Damages the packs of a repository, and the key files of a replica.

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::backup::files_below;

use super::readiness::{self, PROBE, Protection};
use super::{Need, Operation, disks, recovery, replication};
use crate::choice::{Choose, require};
use crate::compare::{items, text};
use crate::driver::{Scope, Soak};
use crate::model::{Contents, Vm};
use crate::release::V0_3;
use crate::setup::STORAGES;

const SCOPE: Scope = Scope::BothSites;
/// The distance between damaged bytes of a pack. Every chunk with data is longer, even when compressed.
const DAMAGE_EVERY_BYTES: usize = 64;

pub const OPERATIONS: &[Operation] = &[
    operation!("damaged packs", 1, damage_packs, Need::Release(V0_3)),
    operation!("a damaged key file", 1, damage_key_files, Need::Release(V0_3)),
];

fn has_data(vm: &Vm) -> bool {
    vm.disks.iter().any(|disk| disk.contents != Contents::zeros(disk.contents.bytes))
}

/// A command finds that a backup is damaged. The backup is then not ready, and the VM's next one is whole.
async fn damage_packs(soak: &mut Soak) -> Result<()> {
    // The test of a quarantined VM's backup is refused before it reads any data.
    let vm = soak.vm(|it| has_data(it) && !it.is_quarantined())?;
    let site = vm.site;
    readiness::delete_backups(soak, site, |_| true).await?;
    let damaged = readiness::back_up(soak, &vm).await?;
    soak.log(site, "# the packs are damaged");
    for pack in files_below(&soak.pair.sites[site].repository().join("packs")) {
        let mut bytes = fs::read(&pack)?;
        // The pack's index is at its end. Spare it, so that only reading the data shows the damage.
        let half = bytes.len() / 2;
        for byte in bytes[..half].iter_mut().step_by(DAMAGE_EVERY_BYTES) {
            *byte ^= 1;
        }
        fs::write(&pack, bytes)?;
    }
    let second = soak.new_directory(site, "second-repository")?;
    let access = soak.pair.sites[site].access(&second);
    soak.command(site, &format!("backup repo add second {access}")).await?;
    let reader = soak.rng.one_of([
        format!("backup restore {} --latest --repo main --as {PROBE}", vm.name),
        format!("backup copy {} --from main --to second", vm.name),
        format!("backup test {} --latest --repo main", vm.name),
        "backup verify --repo main".to_owned(),
    ])?;
    ensure!(!soak.attempt(site, &reader).await?, "`bell {reader}` has missed the damage");
    soak.command(site, "backup repo remove second").await?;
    readiness::becomes_not_ready(soak, &vm, Protection::Backup).await?;

    readiness::back_up(soak, &vm).await?;
    readiness::delete_backups(soak, site, |it| it.id == damaged.id).await?;
    soak.command(site, "backup prune").await?;
    soak.command(site, "backup verify").await?;
    readiness::is_ready_and_restores(soak, &vm).await
}

/// A replica whose key files are damaged is not ready, and a failover is refused. Once they are back, it works.
async fn damage_key_files(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.is_running() && vm.can_run() && !vm.is_replicated())?;
    // The damage must not reach another VM's replica.
    let has_keys = |vm: &Vm| vm.is_replicated() && vm.disks.iter().any(|disk| disk.is_encrypted);
    require(!soak.model.vms.iter().any(has_keys))?;
    readiness::require_no_policy(soak, &vm)?;
    if !vm.disks[0].is_encrypted {
        disks::encrypt_disk(soak, &vm, &vm.disks[0]).await?;
    }
    let vm = soak.model.vm(vm.key).clone();
    replication::enable_for(soak, std::slice::from_ref(&vm), None).await?;
    let (vm, site) = (soak.model.vm(vm.key).clone(), vm.other_site());
    readiness::becomes_ready(soak, &vm, Protection::Replication).await?;

    let mut originals = Vec::new();
    for file in key_files_of_replicas(soak, site).await? {
        let bytes = fs::read(&file)?;
        fs::write(&file, Vec::from_iter(bytes.iter().map(|byte| !byte)))?;
        originals.push((file, bytes));
    }
    ensure!(!originals.is_empty(), "the replica of an encrypted disk has no key file");
    soak.log(site, "# the replica's key files are damaged");
    readiness::becomes_not_ready(soak, &vm, Protection::Replication).await?;
    soak.cut_link(vm.site);
    for option in ["--dry-run", "--yes"] {
        let line = format!("dr failover {} {option}", vm.name);
        ensure!(!soak.attempt(site, &line).await?, "`bell {line}` was not refused");
    }
    soak.restore_link(vm.site);

    soak.log(site, "# the replica's key files are put back");
    for (file, bytes) in originals {
        fs::write(file, bytes)?;
    }
    readiness::becomes_ready(soak, &vm, Protection::Replication).await?;
    recovery::fail_group_over(soak, &[vm]).await
}

/// The key files on a site's storages that belong to none of its disks.
async fn key_files_of_replicas(soak: &Soak, site: usize) -> Result<Vec<PathBuf>> {
    let disks = soak.query(site, "disk list").await?;
    let mut files = files_below(soak.pair.cluster(site).storage());
    files.extend(files_below(&soak.file(site, STORAGES[1])));
    files.retain(|file| file.to_string_lossy().ends_with(".luks.key"));
    for disk in items(&disks) {
        let own = PathBuf::from(format!("{}.key", text(&disk["path"])));
        files.retain(|file| *file != own);
    }
    Ok(files)
}
