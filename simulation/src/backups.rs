//! Random requests about backup repositories, policies and restores. They are sent alongside the requests of
//! [`crate::provisioning`], and use the VMs and volumes that it creates.
//!
//! The oracle checks that a refusal has no effect, and that nothing refers to a removed repository. It also checks that
//! a VM keeps its disks while they are only partly restored.

use bellwether_core::backup::{
    BackupChange, Correction, LastBackup, Location, PolicyJob, PolicySettings, Replacement,
    Repository, RestoreTest, Restoring, RunStep, SecondCopy, Secrets,
};
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::CatalogChange;
use bellwether_core::{HardwareChange, State, Vm, version};
use bellwether_types::VmPatch;
use bellwether_types::vm::DiskSpec;

use crate::provisioning::{VOLUME_BYTES, any_vm, any_volume};
use crate::rng::Rng;

const REPOSITORIES: [&str; 2] = ["near", "far"];
const POLICY: &str = "nightly";
const BACKUP: &str = "0123456789abcdef";

pub fn request(state: &State, rng: &mut Rng) -> Option<(&'static str, Change)> {
    let name = REPOSITORIES[rng.index(REPOSITORIES.len())].to_owned();
    let (vm, path) = (any_vm(state, rng), any_volume(state, rng));
    let is_by_id = state.version >= version::BY_ID;
    let can_recover = state.version >= version::BACKUP_RECOVERY;
    let (step, change) = match rng.below(14) {
        0 | 1 => ("add-repository", add_repository(name)),
        2 => ("remove-repository", BackupChange::RemoveRepository { name }),
        3 => {
            let tags = ["backup".to_owned()].into();
            let vms = vm.iter().map(|vm| vm.spec.name.clone()).collect();
            let other = REPOSITORIES[rng.index(REPOSITORIES.len())].to_owned();
            let copy = (can_recover && other != name)
                .then(|| SecondCopy { repository: other, keep: <_>::default() });
            let mut settings =
                PolicySettings { repository: name, copy, ..PolicySettings::default() };
            let can_be_wide = state.version >= version::WIDE_POLICIES;
            if can_be_wide && rng.permille(250) {
                settings.all_vms = true;
            } else {
                (settings.vms, settings.tags) = (vms, tags);
                if can_be_wide && rng.permille(500) {
                    settings.pools.insert(crate::access::POOL.into());
                }
            }
            (
                "set-policy",
                BackupChange::SetPolicy { name: POLICY.into(), settings, now: rng.next() },
            )
        }
        4 => ("delete-policy", BackupChange::DeletePolicy { name: POLICY.into() }),
        5 => {
            let steps =
                [RunStep::Begin, RunStep::Miss, RunStep::Interrupt, RunStep::End { error: None }];
            let (policy, step) = (POLICY.into(), rng.pick(&steps)?.clone());
            (
                "run",
                BackupChange::AdvanceRun { policy, job: PolicyJob::Backup, step, now: rng.next() },
            )
        }
        6 => {
            let at = rng.next();
            let is_raised =
                state.version >= bellwether_core::version::BACKUP_ORDER && at.is_multiple_of(2);
            let raised_order = is_raised.then_some(at | 1);
            let backup =
                LastBackup { id: BACKUP.into(), at, consistency: "crash".into(), raised_order };
            ("back-up", BackupChange::NoteBackup { vm: vm?.id, repository: name, backup })
        }
        7 => prune(state, vm?, name)?,
        8 => {
            let (vm, disk) = (vm?.id, vm?.spec.disks.first()?.path.clone());
            let hardware = vec![
                HardwareChange::RemoveDisk(disk),
                HardwareChange::AddDisk(DiskSpec::raw(path?)),
            ];
            let patch = VmPatch::default();
            return Some(("swap-disk", Change::Reconfigure { vm, name: None, patch, hardware }));
        }
        9 if is_by_id => {
            let name = format!("renamed-{}", rng.below(3));
            return Some((
                "rename-disk",
                Change::Catalog(CatalogChange::RenameDisk { path: path?, name }),
            ));
        }
        10 if is_by_id => match state.backups.deleted_vms.back().zip(vm) {
            Some((old, vm)) => (
                "inherit",
                BackupChange::Inherit { vm: vm.id, deleted: old.id, predecessors: <_>::default() },
            ),
            None => verify(state, name)?,
        },
        11 if state.version >= version::MISDATED_BACKUPS
            && vm.is_some_and(|it| it.profile.last_backups.contains_key(&name)) =>
        {
            dates(state, name)?
        }
        12 if state.version >= version::READ_DAMAGE && rng.below(2) == 0 => {
            damage(state, vm?, name)?
        }
        13 if can_recover => recovery(vm?, name, rng),
        _ => restore(vm?, name, path?, is_by_id),
    };
    Some((step, Change::Backup(change)))
}

fn add_repository(name: String) -> BackupChange {
    let repository = Repository {
        id: name.clone(),
        location: Location { path: format!("/{name}"), ..Location::default() },
        secrets: Secrets { key: vec![1; 32], ..Secrets::default() },
        ..Repository::default()
    };
    BackupChange::AddRepository { name, repository }
}

/// A change of the key, the end of a copy, or the result of a restore test.
fn recovery(vm: &Vm, name: String, rng: &mut Rng) -> (&'static str, BackupChange) {
    match rng.below(3) {
        0 => {
            // An empty key is refused.
            let secrets = Secrets { key: vec![2; 32 * rng.index(4)], ..Secrets::default() };
            ("set-secrets", BackupChange::SetSecrets { id: name.clone(), name, secrets })
        }
        1 => ("copied", BackupChange::NoteCopied { repository: name, vms: [vm.id].into() }),
        _ => {
            let error = vm.profile.restore_test.is_none().then(|| "no agent".into());
            let test = RestoreTest {
                backup: BACKUP.into(),
                backup_at: rng.below(3),
                at: rng.next(),
                error,
            };
            ("tested", BackupChange::NoteTest { vm: vm.id, test })
        }
    }
}

/// Generates a doubt, damage that a read has found, or the verification that disproves it.
fn damage(state: &State, vm: &Vm, repository: String) -> Option<(&'static str, BackupChange)> {
    let backups = [BACKUP.to_owned()].into();
    let known = state.backups.repositories.get(&repository)?;
    let change = if !known.needs_verification {
        BackupChange::RequestVerification { repository }
    } else if known.damaged.is_empty() {
        BackupChange::NoteDamage { repository, backups }
    } else {
        BackupChange::ClearDamage { repository, backups, vms: [vm.id].into() }
    };
    Some(("damage", change))
}

/// Generates the finding that a backup's date is wrong, or withdraws it.
fn dates(state: &State, repository: String) -> Option<(&'static str, BackupChange)> {
    let cleared = state.backups.repositories.get(&repository)?.misdated.clone();
    let misdated = if cleared.is_empty() { [BACKUP.to_owned()].into() } else { <_>::default() };
    Some(("dates", BackupChange::NoteDates { repository, misdated, cleared }))
}

/// Generates the result of a verification. Failures and successes alternate.
fn verify(state: &State, repository: String) -> Option<(&'static str, BackupChange)> {
    let change = match state.repository(&repository).ok()?.1.verification_error {
        None => BackupChange::NoteVerificationFailure { repository, error: "bad index".into() },
        Some(_) => BackupChange::NoteVerified {
            repository,
            count: 1,
            damaged: <_>::default(),
            is_complete: true,
        },
    };
    Some(("verify", change))
}

/// Generates the next of the two changes that delete the VM's backups. The first begins the deletion, and the second
/// clears the record of the VM's last backup.
fn prune(state: &State, vm: &Vm, repository: String) -> Option<(&'static str, BackupChange)> {
    let &Repository { revision, checked_revision, .. } = state.repository(&repository).ok()?.1;
    let backups = [BACKUP.to_owned()].into();
    if revision == checked_revision {
        return Some(("begin-deletion", BackupChange::BeginDeletion { repository, backups }));
    }
    let from = vm.profile.last_backups.get(&repository).cloned();
    let corrections = vec![Correction { vm: vm.id, from, to: None }];
    Some((
        "correct",
        BackupChange::CorrectLast { repository, revision, corrections, deleted: backups },
    ))
}

/// The next step of an instant restore.
fn restore(
    vm: &Vm,
    repository: String,
    path: String,
    is_by_id: bool,
) -> (&'static str, BackupChange) {
    let backup = BACKUP.to_owned();
    if vm.profile.restoring.is_some() {
        return ("end-restore", BackupChange::EndRestore { vm: vm.id, backup });
    }
    let files = [(path.clone(), "disk-0".to_owned())].into();
    let old = vm.spec.disks.first().filter(|_| is_by_id).map(|it| it.path.display().to_string());
    let replacement = Replacement {
        ext: <_>::default(),
        predecessors: old.into_iter().map(|old| (path.clone(), old)).collect(),
        disks: vec![DiskSpec::raw(&path)],
        kernel: None,
        initrd: None,
        cmdline: String::new(),
        hardware: Default::default(),
        volumes: [(path, VOLUME_BYTES)].into(),
        restoring: Some(Restoring { repository: Some(repository), backup, files, error: None }),
        source: Default::default(),
    };
    ("begin-restore", BackupChange::ReplaceDisks { vm: vm.id, replacement })
}
