//! Commands that change repositories and policies, and record backups and restores. See [`crate::backup`].

use std::collections::BTreeSet;
use std::path::Path;

use bellwether_types::VmId;
use bellwether_types::text::shorten;
use bellwether_types::vm::VmSpec;

use super::{
    BackupChange, Correction, DAMAGED_MAX, LastBackup, POLICIES_MAX, PolicyJob, PolicySettings,
    Predecessors, REPOSITORIES_MAX, Replacement, Repository, RestoreTest, Restoring, RunStep,
    Secrets,
};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection, RejectionKind, in_field};
use crate::state::{Level, State, Vm};
use crate::storage::catalog::{VolumeKind, VolumeState, check_name};
use crate::version::BY_ID;
use crate::vm::profile::Profile;

const ERROR_CHARS_MAX: usize = 1_000;
/// How many damaged backups an event names.
const NAMED_MAX: usize = 8;

impl State {
    pub(crate) fn change_backups(&mut self, at: u64, change: BackupChange) -> Applied {
        use BackupChange as To;
        match change {
            To::AddRepository { name, repository } => self.add_repository(at, name, repository),
            To::RemoveRepository { name } => self.remove_repository(at, &name),
            To::SetSecrets { name, id, secrets } => self.set_secrets(at, &name, &id, secrets),
            To::NoteCopied { repository, vms } => {
                let repository = self.repository_mut(&repository)?;
                repository.newest_damaged.retain(|id| !vms.contains(id));
                repository.revision += 1;
                Ok(Outcome::Done)
            }
            To::NoteTest { vm, test } => self.note_test(at, vm, test),
            To::BeginDeletion { repository, backups } => self.begin_deletion(&repository, backups),
            To::CorrectLast { repository, revision, corrections, deleted } => {
                self.correct_last(&repository, revision, corrections, &deleted)
            }
            To::NoteVerified { repository, count, damaged, is_complete } => {
                self.note_verified(at, &repository, count, damaged, is_complete)
            }
            To::NoteVerificationFailure { repository, error } => {
                self.note_verification_failure(at, &repository, &error)
            }
            To::NoteDamage { repository, backups } => self.note_damage(at, &repository, &backups),
            To::RequestVerification { repository } => {
                self.repository_mut(&repository)?.needs_verification = true;
                Ok(Outcome::Done)
            }
            To::ClearDamage { repository, backups, vms } => {
                self.clear_damage(&repository, &backups, &vms)
            }
            To::NoteDates { repository, misdated, cleared } => {
                let known = &mut self.repository_mut(&repository)?.misdated;
                known.retain(|id| !cleared.contains(id));
                known.extend(misdated);
                Ok(Outcome::Done)
            }
            To::SetPolicy { name, settings, now } => self.set_policy(at, name, settings, now),
            To::DeletePolicy { name } => match self.backups.policies.remove(&name) {
                Some(_) => self.done(at, format!("backup policy {name} was deleted")),
                None => Err(Rejection::not_found(format!(
                    "there is no backup policy `{name}`; see `bell backup policy list`"
                ))),
            },
            To::AdvanceRun { policy, job, step, now } => {
                self.advance_run(at, &policy, job, step, now)
            }
            To::NoteBackup { vm, repository, backup } => {
                self.note_backup(at, vm, repository, backup)
            }
            To::NoteFailure { vm, repository, error } => self.note(at, vm, |name, profile| {
                let error = shorten(&error, ERROR_CHARS_MAX);
                let text = format!("the backup of VM {name} to {repository} failed: {error}");
                profile.backup_error = Some(error);
                Some((Level::Error, text))
            }),
            To::ReplaceDisks { vm, replacement } => self.replace_disks(at, vm, replacement),
            To::NoteFeed { vm, error } => self.note_feed(at, vm, error),
            To::EndRestore { vm, backup } => self.note(at, vm, |name, profile| {
                let ended = profile.restoring.take_if(|it| it.backup == backup);
                let origin =
                    ended.map_or(format!("restored from backup {backup}"), |it| it.origin());
                if profile.restoring.is_some() {
                    return None;
                }
                Some((Level::Info, format!("VM {name} was {origin}")))
            }),
            To::Inherit { vm, deleted, predecessors } => {
                Ok(self.inherit(at, vm, deleted, &predecessors))
            }
        }
    }

    /// Changes a VM's profile with the closure `change`, which is also given the VM's name. The closure returns the
    /// event to log, or `None` if it changed nothing.
    fn note(
        &mut self,
        at: u64,
        id: VmId,
        change: impl FnOnce(&str, &mut Profile) -> Option<(Level, String)>,
    ) -> Applied {
        let event = self.vms.get_mut(&id).and_then(|vm| change(&vm.spec.name, &mut vm.profile));
        let Some((level, text)) = event else { return Ok(Outcome::Unchanged) };
        self.event(at, level, EventSubject::vm(id), text);
        Ok(Outcome::Done)
    }

    fn repository_mut(&mut self, name: &str) -> Result<&mut Repository, Rejection> {
        self.backups.repositories.get_mut(name).ok_or_else(|| no_repository(name))
    }

    /// Checks that the repository exists. Unlike [`State::repository`], it does not accept an empty name.
    fn check_repository_known(&self, name: &str) -> Result<(), Rejection> {
        self.backups.repositories.get(name).map(drop).ok_or_else(|| no_repository(name))
    }

    /// Checks that a repository can be added. Its ID may still be empty.
    pub fn check_new_repository(&self, name: &str, new: &Repository) -> Result<(), Rejection> {
        check_name("repository", name).map_err(in_field("name"))?;
        new.check()?;
        let all = &self.backups.repositories;
        if all.contains_key(name) {
            return Err(Rejection::name_taken(format!("a repository named {name} already exists")));
        }
        let taken = match all.iter().find(|(_, known)| known.id == new.id) {
            Some((other, _)) => format!("the cluster already has this repository, as {other}"),
            None if all.len() < REPOSITORIES_MAX => return Ok(()),
            None => {
                let text = format!("the limit is {REPOSITORIES_MAX} backup repositories");
                return Err(Rejection::conflict(text));
            }
        };
        Err(Rejection::new(RejectionKind::AlreadyExists, taken))
    }

    fn add_repository(&mut self, at: u64, name: String, repository: Repository) -> Applied {
        self.check_new_repository(&name, &repository)?;
        let text = format!("backup repository {name} was added");
        // The repository may already hold backups of this cluster's VMs. Start with `revision` ahead of
        // `checked_revision`, which makes the leader list the repository's backups.
        let repository = Repository { revision: 1, checked_revision: 0, ..repository };
        self.backups.repositories.insert(name, repository);
        self.done(at, text)
    }

    fn set_secrets(&mut self, at: u64, name: &str, id: &str, secrets: Secrets) -> Applied {
        let known = self.backups.repositories.get_mut(name).filter(|it| it.id == id);
        let known = known.ok_or_else(|| no_repository(name))?;
        let what = match &known.secrets {
            old if *old == secrets => return Ok(Outcome::Unchanged),
            old if old.key == secrets.key => "new credentials",
            _ => "a new key",
        };
        let changed = Repository { secrets, ..known.clone() };
        changed.check()?;
        *known = changed;
        self.done(at, format!("backup repository {name} has {what}"))
    }

    fn note_test(&mut self, at: u64, id: VmId, mut test: RestoreTest) -> Applied {
        test.error = test.error.map(|error| shorten(&error, ERROR_CHARS_MAX));
        // A restored VM relies on the same backup until it has one of its own.
        let vms = self.vms.values().filter(|vm| {
            vm.id == id || vm.profile.last_backups.values().any(|it| it.id == test.backup)
        });
        for id in Vec::from_iter(vms.map(|vm| vm.id)) {
            self.note_test_of(at, id, test.clone())?;
        }
        Ok(Outcome::Done)
    }

    fn note_test_of(&mut self, at: u64, id: VmId, test: RestoreTest) -> Applied {
        self.note(at, id, |name, profile| {
            // The test of an older backup says nothing about a newer one.
            if profile.restore_test.as_ref().is_none_or(|it| it.backup_at <= test.backup_at) {
                profile.restore_test = Some(test.clone());
            }
            let RestoreTest { backup, error, .. } = test;
            let subject = format!("the restore test of VM {name} from backup {backup}");
            Some(match error {
                Some(error) => (Level::Error, format!("{subject} failed: {error}")),
                None => (Level::Info, format!("{subject} passed")),
            })
        })
    }

    fn remove_repository(&mut self, at: u64, name: &str) -> Applied {
        self.check_repository_known(name)?;
        let mut policies = self.backups.policies.iter();
        if let Some((policy, _)) =
            policies.find(|(_, it)| it.settings.repositories().any(|it| it == name))
        {
            return Err(Rejection::conflict(format!(
                "cannot remove repository {name}: policy {policy} uses it; run `bell backup policy delete \
                 {policy}` first"
            )));
        }
        if let Some((vm, _)) = self.restoring().find(|(_, it)| it.is_from_repository(name)) {
            return Err(Rejection::conflict(format!(
                "cannot remove repository {name}: VM {} is being restored from it; wait for that, or delete the VM",
                vm.spec.name
            )));
        }
        self.backups.repositories.remove(name);
        for vm in self.vms.values_mut() {
            vm.profile.last_backups.remove(name);
        }
        self.done(at, format!("backup repository {name} was removed; its contents stay"))
    }

    fn begin_deletion(&mut self, name: &str, backups: BTreeSet<String>) -> Applied {
        let needs = |it: &Restoring| it.is_from_repository(name) && backups.contains(&it.backup);
        if let Some((vm, restoring)) = self.restoring().find(|(_, it)| needs(it)) {
            return Err(Rejection::conflict(format!(
                "cannot delete backup {}: VM {} is being restored from it; wait for that, and see `bell backup \
                 status`",
                restoring.backup, vm.spec.name
            )));
        }
        let repository = self.repository_mut(name)?;
        repository.deleting.extend(backups);
        repository.revision += 1;
        Ok(Outcome::Done)
    }

    fn correct_last(
        &mut self,
        name: &str,
        revision: u64,
        corrections: Vec<Correction>,
        deleted: &BTreeSet<String>,
    ) -> Applied {
        let repository = self.repository_mut(name)?;
        if repository.revision != revision || repository.checked_revision == revision {
            return Ok(Outcome::Unchanged);
        }
        repository.checked_revision = revision;
        repository.deleting.retain(|id| !deleted.contains(id));
        for Correction { vm, from, to } in corrections {
            let known = self.vms.get_mut(&vm).map(|vm| &mut vm.profile.last_backups);
            if let Some(known) = known.filter(|known| known.get(name) == from.as_ref()) {
                known.remove(name);
                known.extend(to.map(|backup| (name.to_owned(), backup)));
            }
        }
        Ok(Outcome::Done)
    }

    fn note_verified(
        &mut self,
        at: u64,
        name: &str,
        count: u64,
        damaged: BTreeSet<String>,
        is_complete: bool,
    ) -> Applied {
        let repository = self.repository_mut(name)?;
        if is_complete {
            repository.verification_error = None;
            repository.needs_verification = false;
        }
        let all = if is_complete {
            damaged.iter().take(DAMAGED_MAX).cloned().collect()
        } else {
            damaged.iter().chain(&repository.damaged).take(DAMAGED_MAX).cloned().collect()
        };
        if repository.damaged != all {
            repository.damaged = all;
            repository.revision += 1;
        }
        self.note_newest_damaged(name);
        if damaged.is_empty() {
            let text =
                format!("verification of repository {name} found no damage; backups read: {count}");
            return self.done(at, text);
        }
        let named = name_some(&damaged);
        let text = format!(
            "verification of repository {name} failed: damaged backups cannot be restored ({named}); see \
             `bell backup verify --repo {name}`"
        );
        self.event(at, Level::Error, EventSubject::default(), text);
        Ok(Outcome::Done)
    }

    fn note_verification_failure(&mut self, at: u64, name: &str, error: &str) -> Applied {
        let error = shorten(error, ERROR_CHARS_MAX);
        let text = format!("verification of repository {name} failed: {error}");
        self.repository_mut(name)?.verification_error = Some(error);
        self.event(at, Level::Error, EventSubject::default(), text);
        Ok(Outcome::Done)
    }

    fn note_damage(&mut self, at: u64, name: &str, backups: &BTreeSet<String>) -> Applied {
        let repository = self.repository_mut(name)?;
        let free = DAMAGED_MAX.saturating_sub(repository.damaged.len());
        let new: BTreeSet<String> =
            backups.difference(&repository.damaged).take(free).cloned().collect();
        if new.is_empty() {
            return Ok(Outcome::Unchanged);
        }
        let text = format!(
            "repository {name} has damaged backups, which cannot be restored ({}); it is verified now, to find \
             any others",
            name_some(&new)
        );
        repository.damaged.extend(new);
        repository.needs_verification = true;
        repository.revision += 1;
        self.note_newest_damaged(name);
        self.event(at, Level::Error, EventSubject::default(), text);
        Ok(Outcome::Done)
    }

    fn clear_damage(
        &mut self,
        name: &str,
        backups: &BTreeSet<String>,
        vms: &BTreeSet<VmId>,
    ) -> Applied {
        let repository = self.repository_mut(name)?;
        if repository.damaged.is_disjoint(backups) {
            return Ok(Outcome::Unchanged);
        }
        repository.damaged.retain(|id| !backups.contains(id));
        repository.newest_damaged.retain(|id| !vms.contains(id));
        repository.revision += 1;
        Ok(Outcome::Done)
    }

    /// Adds the VMs whose last good backup has turned out to be damaged to `newest_damaged`. This must happen before
    /// the leader falls back to an older backup for them. A VM stays in the set until its next backup, or until the
    /// repository has no damage.
    fn note_newest_damaged(&mut self, name: &str) {
        if self.version < BY_ID {
            return;
        }
        let repository = self.backups.repositories.get_mut(name);
        let Some(Repository { damaged, newest_damaged, .. }) = repository else { return };
        newest_damaged.retain(|id| !damaged.is_empty() && self.vms.contains_key(id));
        let is_hit =
            |vm: &&Vm| vm.profile.last_backups.get(name).is_some_and(|it| damaged.contains(&it.id));
        newest_damaged.extend(self.vms.values().filter(is_hit).map(|vm| vm.id));
    }

    fn set_policy(&mut self, at: u64, name: String, settings: PolicySettings, now: u64) -> Applied {
        check_name("policy", &name).map_err(in_field("name"))?;
        settings.check()?;
        for pool in &settings.pools {
            self.pools.get(pool).map_err(in_field("pools"))?;
        }
        settings.repositories().try_for_each(|name| self.check_repository_known(name))?;
        let all = &mut self.backups.policies;
        let done = match all.get(&name) {
            Some(old) if old.settings == settings => return Ok(Outcome::Unchanged),
            Some(_) => "changed",
            None if all.len() < POLICIES_MAX => "created",
            None => {
                let text = format!("the limit is {POLICIES_MAX} backup policies");
                return Err(Rejection::conflict(text));
            }
        };
        let text = format!("backup policy {name} was {done}");
        let policy = all.entry(name).or_default();
        let old = std::mem::replace(&mut policy.settings, settings);
        for job in PolicyJob::ALL {
            let new = &policy.settings;
            // Start a changed schedule from now, so that its earlier times do not count as missed runs.
            let has_runs = job != PolicyJob::Test || policy.tests.is_some();
            if old.schedule_of(job) != new.schedule_of(job)
                || (has_runs && old.time_zone != new.time_zone)
            {
                let runs = policy.runs_mut(job);
                runs.handled_until = now;
                runs.is_owed = false;
            }
        }
        self.bind_vm_names();
        self.done(at, text)
    }

    fn advance_run(
        &mut self,
        at: u64,
        name: &str,
        job: PolicyJob,
        step: RunStep,
        now: u64,
    ) -> Applied {
        let Some(runs) = self.backups.policies.get_mut(name).map(|it| it.runs_mut(job)) else {
            return Ok(Outcome::Unchanged);
        };
        let event = match (step, runs.is_running) {
            (RunStep::Begin, false) => {
                runs.is_making_up = std::mem::take(&mut runs.is_owed);
                runs.is_running = true;
                runs.last_at = now;
                runs.handled_until = runs.handled_until.max(now);
                None
            }
            (RunStep::End { error }, true) => {
                runs.is_running = false;
                runs.last_error = error.map(|error| shorten(&error, ERROR_CHARS_MAX));
                runs.last_error.as_ref().map(|error| (Level::Error, format!("failed: {error}")))
            }
            (RunStep::Interrupt, true) => {
                runs.is_running = false;
                runs.is_owed |= !runs.is_making_up;
                runs.last_error = Some("interrupted by a change of leader".into());
                let next = if runs.is_owed { "runs again now" } else { "waits for its next time" };
                Some((Level::Warn, format!("was interrupted by a change of leader, and {next}")))
            }
            (RunStep::Miss, is_running) if runs.handled_until < now => {
                runs.handled_until = now;
                runs.is_owed = true;
                let why = if is_running {
                    "the previous one is still going; it runs when that has ended"
                } else {
                    "the cluster had no leader, or its clock jumped; it runs now"
                };
                Some((Level::Warn, format!("was missed, because {why}")))
            }
            (RunStep::Rewind, _) if runs.handled_until > now => {
                runs.handled_until = now;
                None
            }
            _ => return Ok(Outcome::Unchanged),
        };
        if let Some((level, what)) = event {
            let text = format!("a {} of policy {name} {what}", job.noun());
            self.event(at, level, EventSubject::default(), text);
        }
        Ok(Outcome::Done)
    }

    fn note_backup(&mut self, at: u64, id: VmId, repository: String, new: LastBackup) -> Applied {
        self.repository_mut(&repository)?.newest_damaged.remove(&id);
        self.note(at, id, |name, profile| {
            let text = format!(
                "VM {name} was backed up to {repository}: backup {}, consistency {}",
                new.id, new.consistency
            );
            profile.last_backups.insert(repository, new);
            profile.backup_error = None;
            Some((Level::Info, text))
        })
    }

    fn note_feed(&mut self, at: u64, id: VmId, error: Option<String>) -> Applied {
        self.note(at, id, |name, profile| {
            let is_new = |it: &&mut Restoring| it.error.is_some() != error.is_some();
            let restoring = profile.restoring.as_mut().filter(is_new)?;
            restoring.error = error.map(|error| shorten(&error, ERROR_CHARS_MAX));
            Some(match &restoring.error {
                None => (Level::Info, format!("the restore of VM {name} continues")),
                Some(error) => {
                    let text = format!(
                        "the restore of VM {name} is stalled, and its guest waits for missing blocks: {error}; \
                         the cluster keeps trying"
                    );
                    (Level::Error, text)
                }
            })
        })
    }

    /// Checks that a VM can be given the disks of a backup.
    pub fn check_replaceable(&self, vm: &Vm) -> Result<(), Rejection> {
        self.check_stopped(vm)?;
        self.check_no_revert_to_finish(vm)
    }

    /// Replaces a VM's disks and marks the new volumes as complete, atomically. Old disks that were still being
    /// restored from a backup are deleted.
    fn replace_disks(&mut self, at: u64, id: VmId, replacement: Replacement) -> Applied {
        let Replacement {
            disks,
            kernel,
            initrd,
            cmdline,
            mut hardware,
            ext,
            volumes,
            restoring,
            source,
            predecessors,
        } = replacement;
        let no_vm = || Rejection::not_found(format!("there is no VM {id}"));
        let mut vm = self.vms.get(&id).ok_or_else(no_vm)?.clone();
        self.check_replaceable(&vm)?;
        vm.spec = vm.spec.map(|it| VmSpec { disks, kernel, initrd, cmdline, ..it });
        if self.version < crate::version::REVISIONS {
            hardware.machine = vm.spec.options.hardware.machine;
        }
        vm.spec.options.hardware = hardware;
        vm.spec.ext.restore(ext);
        vm.spec.validate()?;
        crate::vm::hardware::drives::check_nvram(&vm.spec)?;
        vm.profile.restoring = restoring;
        vm.profile.reverting = None;
        vm.profile.begin_generation(self.version, at);
        for (repository, backup) in source {
            vm.profile.last_backups.entry(repository).or_insert(backup);
        }
        // A clone or disk checkpoint may still be copying the old disks. Raise the epoch, so that the commit of that
        // copy is refused.
        vm.next_epoch();
        self.with_finished(&volumes, |state| {
            state.check_disks_free(&vm.spec)?;
            state.check_restoring(&vm)?;
            state.check_vm_quota(&vm)?;
            let text = format!("the disks of VM {} were replaced from a backup", vm.spec.name);
            state.vms.insert(id, vm);
            state.event(at, Level::Info, EventSubject::vm(id), text);
            state.pass_disk_names(at, &predecessors);
            Ok(Outcome::Done)
        })
    }

    fn inherit(
        &mut self,
        at: u64,
        vm: VmId,
        deleted: VmId,
        predecessors: &Predecessors,
    ) -> Outcome {
        if !self.vms.contains_key(&vm) || self.vms.contains_key(&deleted) {
            return Outcome::Unchanged;
        }
        self.pass_references(deleted, vm);
        self.pass_disk_names(at, predecessors);
        Outcome::Done
    }

    /// Checks a VM whose instant restore is unfinished. The restore needs its repository and its backup. It may fill
    /// only managed disks, because those can be deleted with the VM.
    pub(crate) fn check_restoring(&self, vm: &Vm) -> Result<(), Rejection> {
        vm.profile.last_backups.keys().try_for_each(|name| self.check_repository_known(name))?;
        let Some(restoring) = &vm.profile.restoring else { return Ok(()) };
        if let Some(name) = &restoring.repository {
            let repository =
                self.backups.repositories.get(name).ok_or_else(|| no_repository(name))?;
            repository.check_not_deleting(&restoring.backup)?;
        } else if !restoring
            .images()
            .all(|it| self.volume_at(it).is_some_and(|it| it.state == VolumeState::Ready))
        {
            return Err(Rejection::conflict("the image was deleted meanwhile; choose another"));
        }
        let is_managed = |path: &String| {
            let volume = self.volume_at(Path::new(path));
            volume.is_some_and(|it| (it.kind, it.state) == (VolumeKind::Disk, VolumeState::Ready))
        };
        if restoring.fits(&vm.spec.disks) && restoring.files.keys().all(is_managed) {
            Ok(())
        } else {
            Err(Rejection::invalid(format!(
                "VM {}: a restore can fill only its writable, managed disks",
                vm.spec.name
            )))
        }
    }

    /// Checks the invariants: nothing refers to a removed repository or pool, and a VM that is being restored still has
    /// the disks that are being filled.
    pub(crate) fn check_backups(&self) -> Result<(), Rejection> {
        let of_policies = self.backups.policies.values().flat_map(|it| it.settings.repositories());
        let of_vms = self.vms.values().flat_map(|vm| vm.profile.last_backups.keys());
        of_policies.chain(of_vms).try_for_each(|name| self.check_repository_known(name))?;
        for pool in self.backups.policies.values().flat_map(|it| &it.settings.pools) {
            self.pools.get(pool)?;
        }
        self.restoring().try_for_each(|(vm, _)| self.check_restoring(vm))
    }
}

/// Names the first few of these backups.
fn name_some(backups: &BTreeSet<String>) -> String {
    let named = Vec::from_iter(backups.iter().take(NAMED_MAX).map(String::as_str)).join(", ");
    let more = if backups.len() > NAMED_MAX { " and others" } else { "" };
    format!("{named}{more}")
}

fn no_repository(name: &str) -> Rejection {
    let text = format!("there is no backup repository `{name}`; see `bell backup repo list`");
    Rejection::not_found(text)
}
