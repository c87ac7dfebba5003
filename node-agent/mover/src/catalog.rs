//! The backups of a repository: choosing, listing, verifying and deleting them.

use bellwether_backup::{Damage, Location, Manifest, Repository, Retention, S3Location, time_zone};
use bellwether_proto::v1::{self, BackupStage, mover_input, mover_job, mover_output};
use bellwether_types::text::excerpt;
use prost::Message;
use tonic::Status;

use crate::failure::Result;
use crate::link::{Inputs, Link};
use crate::{damage, pins};

/// Limits on the lists in a result, which keep it within the size of a gRPC message.
pub const REPORTED_MAX: usize = 1000;
const NOTED_MAX: usize = 10;

/// An open repository, and the caller's name for it.
pub struct Catalog {
    pub repository: Repository,
    pub name: String,
}

impl Catalog {
    /// Opens the job's repository. Also returns whether the repository was newly created.
    pub fn open(job: &v1::MoverJob) -> Result<(Self, bool)> {
        let secrets = job.secrets.clone().unwrap_or_default();
        let location = location(job, &secrets)?;
        let id = Some(job.repository_id.as_str()).filter(|id| !id.is_empty());
        let (repository, created) = match (&job.kind, id) {
            (Some(mover_job::Kind::Open(_)), None) => {
                Repository::open_or_create(&location, &secrets.key)?
            }
            (Some(mover_job::Kind::Open(_)), _) => {
                (Repository::discover(&location, &secrets.key, id)?, false)
            }
            _ if job.may_be_locked => (Repository::discover(&location, &secrets.key, id)?, false),
            _ => (Repository::open(&location, &secrets.key, id)?, false),
        };
        Ok((Self { repository, name: job.repository_name.clone() }, created))
    }

    pub fn id(&self) -> &str {
        self.repository.id()
    }

    /// Finds the backup that `choice` selects. Also returns warnings if the user may have meant another one, for
    /// example because a possibly newer backup is unreadable. Reports such backups, and a refused one, to the leader.
    pub fn choose(
        &self,
        choice: &v1::BackupChoice,
        link: &Link,
    ) -> Result<(Manifest, Vec<String>)> {
        let vm = choice.vm.as_str();
        if !choice.id.is_empty() {
            let backup = match self.repository.manifest(&choice.id) {
                Err(error) if error.is_refusal() => {
                    let (id, problem) = (choice.id.clone(), error.to_string());
                    let refused =
                        v1::BackupDamage { id, problem, is_refused: true, ..<_>::default() };
                    damage::send(vec![refused], link)?;
                    return Err(error.into());
                }
                read => read?,
            };
            let which = format!("{} of VM {}", backup.id, excerpt(vm));
            return if is_of(&backup, vm) { Ok((backup, Vec::new())) } else { self.lacks(&which) };
        }
        if vm.is_empty() {
            return Err(Status::invalid_argument("name a VM, or the ID of a backup").into());
        }
        let is_in_time = |it: &Manifest| choice.at_ms == 0 || it.at_ms <= choice.at_ms;
        let mut listing = self.repository.list()?;
        if !listing.unreadable.is_empty() {
            let unreadable = listing.unreadable.iter().take(REPORTED_MAX).cloned();
            damage::send(unreadable.map(damage_view).collect(), link)?;
        }
        listing.backups.retain(|it| is_of(it, vm) && is_in_time(it));
        if choice.at_ms != 0 {
            // The caller asks for a date. A newer backup from a clock that was behind must not stand in for it.
            listing.backups.sort_by_key(|it| it.at_ms);
        }
        let Some(newest) = listing.backups.pop() else {
            let when = if choice.at_ms == 0 { "" } else { " from that time or earlier" };
            return self.lacks(&format!("of VM {}{when}", excerpt(vm)));
        };
        let note = |it: &Damage| {
            format!("backup {} cannot be read, and may be a newer one: {}", it.id, it.problem)
        };
        let mut notes: Vec<_> = listing.unreadable.iter().take(NOTED_MAX).map(note).collect();
        let cluster = cluster_of(&newest);
        if listing.backups.iter().any(|it| cluster_of(it) != cluster) {
            notes.push(format!(
                "several clusters have backed up a VM {}; backup {} is of the one with the ID {}",
                newest.vm, newest.id, newest.vm_id
            ));
        }
        Ok((newest, notes))
    }

    pub fn list(&self, job: &v1::ListJob, link: &Link) -> Result<v1::BackupProgress> {
        let listing = self.repository.list()?;
        for backup in listing.backups.iter().filter(|it| is_of(it, &job.vm)) {
            link.send(mover_output::Kind::Listed(self.view(backup)))?;
        }
        for Damage { id, problem, is_refused, .. } in listing.unreadable {
            let repository = self.name.clone();
            let backup = v1::Backup { id, problem, is_refused, repository, ..<_>::default() };
            link.send(mover_output::Kind::Listed(backup))?;
        }
        Ok(<_>::default())
    }

    /// Verifies the backups that the job selects. A backup whose manifest cannot be read may belong to any VM, so it is
    /// always reported.
    pub fn verify(&self, job: &v1::VerifyJob, link: &Link) -> Result<v1::BackupProgress> {
        link.meter.begin(format!("verifying {}", self.name), 0);
        let mut listing = self.repository.list()?;
        listing.backups.retain(|it| is_of(it, &job.vm));
        let backup_count = (listing.backups.len() + listing.unreadable.len()) as u64;
        if backup_count == 0 && !job.vm.is_empty() {
            return self.lacks(&format!("of VM {}", excerpt(&job.vm)));
        }
        let verified = self.repository.verify(&listing.backups, &link.meter.counted)?;
        let damaged = listing.unreadable.into_iter().chain(verified.damaged);
        let damaged = damaged.take(REPORTED_MAX).map(damage_view).collect();
        Ok(v1::BackupProgress {
            backup_count,
            damaged,
            ..self.result(&listing.backups, verified.notes)
        })
    }

    /// Verifies a VM's backups, so that its next one stores their damaged data again.
    pub fn verify_earlier(&self, vm_id: &str) -> Result<()> {
        let mut backups = self.repository.list()?.backups;
        backups.retain(|it| it.vm_id == vm_id);
        self.repository.verify(&backups, &bellwether_backup::Progress::default())?;
        Ok(())
    }

    pub fn prune(
        &self,
        job: &v1::PruneJob,
        inputs: Inputs,
        link: &Link,
    ) -> Result<v1::BackupProgress> {
        link.meter.begin(format!("pruning {}", self.name), 0);
        let (pinned, doomed): (Vec<_>, Vec<_>) =
            self.select(job)?.into_iter().partition(|it| job.pinned.contains(&it.id));
        let note = |it: &Manifest| format!("backup {} is kept while it is being restored", it.id);
        let mut notes: Vec<_> = pinned.iter().map(note).collect();
        let doomed = self.unpinned(doomed, job, &mut notes)?;
        let doomed = self.unlocked(doomed, &mut notes)?;
        check_deleted(job, &notes)?;
        if job.dry_run {
            return Ok(self.result(&doomed, notes));
        }
        ask_to_delete(&doomed, inputs, link)?;
        if !job.release_pins_of.is_empty() {
            notes.push(pins::release(self, &job.release_pins_of, link)?);
        }
        let mut deleted = Vec::new();
        for backup in doomed {
            link.check()?;
            match self.repository.delete_unless_pinned(&backup.id, &job.cluster_id)? {
                Some(pin) => notes.push(pins::note(&pin, &self.name)),
                None => deleted.push(backup),
            }
        }
        check_deleted(job, &notes)?;
        link.check()?;
        let collected = self.repository.collect_garbage(&link.meter.counted)?;
        notes.extend(collected.notes);
        Ok(v1::BackupProgress {
            freed_bytes: collected.freed_bytes,
            ..self.result(&deleted, notes)
        })
    }

    /// Leaves out the backups that other clusters have pinned, with a note for each.
    fn unpinned(
        &self,
        backups: Vec<Manifest>,
        job: &v1::PruneJob,
        notes: &mut Vec<String>,
    ) -> Result<Vec<Manifest>> {
        let (mut all, mut free) = (self.repository.pins()?, Vec::new());
        all.retain(|it| it.cluster != job.cluster_id && it.cluster != job.release_pins_of);
        for backup in backups {
            match all.iter().find(|it| it.backup == backup.id) {
                Some(pin) => notes.push(pins::note(pin, &self.name)),
                None => free.push(backup),
            }
        }
        Ok(free)
    }

    /// Leaves out the backups that are still locked, with a note.
    fn unlocked(&self, backups: Vec<Manifest>, notes: &mut Vec<String>) -> Result<Vec<Manifest>> {
        let (mut free, mut locked) = (Vec::new(), Vec::new());
        for backup in backups {
            match self.repository.locked_until(&backup.id)? {
                Some(until) => locked.push((until, backup.id)),
                None => free.push(backup),
            }
        }
        notes.extend(locked.iter().min().map(|(until, id)| match locked.len() {
            1 => format!("backup {id} is kept, because it is locked until {until}"),
            count => format!(
                "{count} backups are kept, because they are locked; the first lock ends at {until}"
            ),
        }));
        Ok(free)
    }

    pub fn change_key(&self, job: &v1::KeyJob) -> Result<v1::BackupProgress> {
        let kept_until = match &job.add {
            Some(new) => self.repository.add_key(&new.key).map(|()| None)?,
            None => self.repository.remove_other_keys()?,
        };
        let note = |until| {
            format!(
                "the old key still opens the repository, because it is locked. The first prune after {until} removes it"
            )
        };
        Ok(self.result(&[], Vec::from_iter(kept_until.map(note))))
    }

    /// The backups that a prune job selects for deletion. They may include backups that are being restored
    /// (`job.pinned`), which the caller keeps.
    fn select(&self, job: &v1::PruneJob) -> Result<Vec<Manifest>> {
        let listing = self.repository.list()?;
        let mut backups = listing.backups;
        backups.retain(|it| is_selected(it, job));
        if !job.delete_id.is_empty() {
            let unreadable = |it: Damage| Manifest { id: it.id, ..<_>::default() };
            backups.extend(listing.unreadable.into_iter().map(unreadable));
            backups.retain(|it| it.id == job.delete_id);
            let id = excerpt(&job.delete_id);
            return if backups.is_empty() { self.lacks(&id) } else { Ok(backups) };
        }
        expired(&backups, job)
    }

    fn lacks<T>(&self, which: &str) -> Result<T> {
        let name = &self.name;
        let text =
            format!("repository {name} has no backup {which}; `bell backup list` shows them");
        Err(Status::not_found(text).into())
    }

    /// The result of a job on these backups.
    pub fn result(&self, backups: &[Manifest], notes: Vec<String>) -> v1::BackupProgress {
        v1::BackupProgress {
            backups: backups.iter().take(REPORTED_MAX).map(|it| self.view(it)).collect(),
            backup_count: backups.len() as u64,
            notes,
            ..<_>::default()
        }
    }

    pub fn view(&self, backup: &Manifest) -> v1::Backup {
        let backup = backup.clone();
        let file = |file: bellwether_backup::BackupFile| v1::BackupFile {
            name: file.name,
            bytes: file.bytes,
            method: file.method,
            method_note: file.method_note,
        };
        v1::Backup {
            order: backup.order(),
            id: backup.id,
            vm: backup.vm,
            vm_id: backup.vm_id,
            at_ms: backup.at_ms,
            consistency: backup.consistency,
            consistency_note: backup.consistency_note,
            group: backup.group,
            policy: backup.policy,
            files: backup.files.into_iter().map(file).collect(),
            read_bytes: backup.read_bytes,
            stored_bytes: backup.stored_bytes,
            pause_us: backup.pause_us,
            duration_ms: backup.duration_ms,
            locked_until_ms: backup.locked_until_ms,
            copy_of: backup.copy_of,
            repository: self.name.clone(),
            ..<_>::default()
        }
    }
}

/// Checks that the repository opens, and reports which of the `expected` backups it lacks.
pub fn probe(job: &v1::MoverJob, expected: &[String], link: &Link) -> Result<v1::BackupProgress> {
    let secrets = job.secrets.clone().unwrap_or_default();
    let location = location(job, &secrets)?;
    let present = Repository::probe(&location, &secrets.key, &job.repository_id)?;
    for id in expected.iter().filter(|id| !present.contains(*id)) {
        link.send(mover_output::Kind::Listed(v1::Backup { id: id.clone(), ..<_>::default() }))?;
    }
    Ok(<_>::default())
}

/// Fails the deletion of a single backup if a note says why it is kept.
fn check_deleted(job: &v1::PruneJob, notes: &[String]) -> Result<()> {
    match notes.first() {
        Some(note) if !job.delete_id.is_empty() => {
            Err(Status::failed_precondition(format!("{note}; try again later")).into())
        }
        _ => Ok(()),
    }
}

/// Tells the leader which backups are about to be deleted, and waits until the leader has recorded the list. After
/// that, no instant restore reads those backups, so the deletion is safe however late it happens.
fn ask_to_delete(backups: &[Manifest], mut inputs: Inputs, link: &Link) -> Result<()> {
    for backup in backups {
        let named = v1::Backup { id: backup.id.clone(), ..<_>::default() };
        link.send(mover_output::Kind::Listed(named))?;
    }
    let stage = i32::from(BackupStage::Prepared);
    link.send(mover_output::Kind::Waiting(stage))?;
    match link.receive(&mut inputs)? {
        mover_input::Kind::Proceed(passed) if passed == stage => Ok(()),
        _ => Err(Status::invalid_argument("the prune waits for permission to delete").into()),
    }
}

/// Whether a backup is of the job's VMs and policy.
pub fn is_selected(backup: &Manifest, job: &v1::PruneJob) -> bool {
    let is_of_policy = || backup.policy == job.policy && cluster_of(backup) == job.cluster_id;
    let is_covered = job.vm_ids.is_empty() || job.vm_ids.contains(&backup.vm_id);
    is_of(backup, &job.vm) && is_covered && (job.policy.is_empty() || is_of_policy())
}

/// The backups that the job's retention does not keep.
pub fn expired(backups: &[Manifest], job: &v1::PruneJob) -> Result<Vec<Manifest>> {
    let v1::Retention { last, hourly, daily, weekly, monthly } = job.keep.unwrap_or_default();
    let keep = Retention { last, hourly, daily, weekly, monthly };
    let (zone, is_good) =
        (time_zone(&job.time_zone)?, |it: &Manifest| !job.damaged.contains(&it.id));
    let good: Vec<_> = backups.iter().filter(|it| is_good(it)).cloned().collect();
    let mut expired = keep.expired(&good, &zone);
    expired.extend(keep.expired(backups, &zone).into_iter().filter(|it| !is_good(it)));
    expired.sort_by_key(|backup| backup.order());
    Ok(expired.into_iter().cloned().collect())
}

pub fn damage_view(Damage { id, vm, at_ms, problem, is_refused }: Damage) -> v1::BackupDamage {
    v1::BackupDamage { id, vm, at_ms, problem, is_refused }
}

fn cluster_of(backup: &Manifest) -> String {
    v1::BackedUpVm::decode(backup.specification.as_slice()).unwrap_or_default().cluster_id
}

/// Whether the backup belongs to `vm`, which is a name or an ID. An empty `vm` matches all backups.
fn is_of(backup: &Manifest, vm: &str) -> bool {
    vm.is_empty() || backup.vm == vm || backup.vm_id == vm
}

fn location(job: &v1::MoverJob, secrets: &v1::RepositorySecrets) -> Result<Location> {
    let location = job.location.clone().unwrap_or_default();
    match (location.path.is_empty(), location.s3_url.is_empty()) {
        (false, true) => Ok(Location::Directory(location.path.into())),
        (true, false) => Ok(Location::S3(S3Location {
            url: location.s3_url,
            region: location.s3_region,
            ca_pem: location.s3_ca_pem,
            access_key_id: secrets.s3_access_key_id.clone(),
            secret_access_key: secrets.s3_secret_access_key.clone(),
            lock_s: location.lock_s,
            proxy: crate::settings::proxy_of(job),
        })),
        _ => Err(Status::invalid_argument("a repository has either a path or an S3 URL").into()),
    }
}
