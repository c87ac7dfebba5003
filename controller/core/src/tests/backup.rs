//! Backup repositories, policies and restores.

mod coverage;
mod identity;

use bellwether_types::capability::{BACKUPS, CAPTURE};
use bellwether_types::vm::DiskSpec;
use bellwether_types::{NodeId, VmId};

use super::catalog::{add_volume, assert_refused, delete, provision, state_of};
use super::model::Model;
use crate::backup::{
    BackupChange, Correction, LATENESS_MS_MAX, LastBackup, Location, PolicyJob, PolicySettings,
    Replacement, Repository, Restoring, RunStep, Runs, Secrets,
};
use crate::command::Change;
use crate::state::Level;
use crate::storage::catalog::{CatalogChange, VolumeKind, VolumeState};
use crate::tasks::task::TaskRequest;
use crate::{Command, HardwareChange, Outcome, TaskKind};

const NAS: &str = "nas";
const HOUR_MS: u64 = 3_600_000;

fn change(model: &mut Model, change: BackupChange) -> Outcome {
    model.apply(Change::Backup(change))
}

fn repository(id: &str, path: &str, s3_url: &str) -> Repository {
    Repository {
        id: id.into(),
        location: Location { path: path.into(), s3_url: s3_url.into(), ..Location::default() },
        secrets: Secrets {
            key: vec![201; 16],
            s3_access_key_id: "hunter1".into(),
            s3_secret_access_key: "hunter2".into(),
        },
        ..Repository::default()
    }
}

fn add(model: &mut Model, name: &str, repository: Repository) -> Outcome {
    change(model, BackupChange::AddRepository { name: name.into(), repository })
}

fn remove(model: &mut Model, name: &str) -> Outcome {
    change(model, BackupChange::RemoveRepository { name: name.into() })
}

fn with_repository(nodes: u64) -> Model {
    let mut model = Model::new(nodes);
    assert_eq!(add(&mut model, NAS, repository("1", "/nas", "")), Outcome::Done);
    model
}

fn settings(schedule: &str) -> PolicySettings {
    let (repository, tags) = (NAS.into(), ["backup".into()].into());
    PolicySettings { repository, tags, schedule: schedule.into(), ..PolicySettings::default() }
}

fn backup(at: u64) -> LastBackup {
    LastBackup { id: format!("{at:016x}"), at, consistency: "crash".into(), raised_order: None }
}

fn note_backup(model: &mut Model, vm: VmId, repository: &str, at: u64) {
    let note = BackupChange::NoteBackup { vm, repository: repository.into(), backup: backup(at) };
    assert_eq!(change(model, note), Outcome::Done);
}

fn last_at(model: &Model, vm: VmId) -> Option<u64> {
    model.state.vms[&vm].last_backup().map(|(_, backup)| backup.at)
}

fn events(model: &Model, level: Level, text: &str) -> usize {
    model.state.events.iter().filter(|it| it.level == level && it.text.contains(text)).count()
}

/// The files from a backup that replace those of a VM: a kernel, and one disk whose restore is unfinished.
fn replacement(path: &str) -> Replacement {
    let files = [(path.to_owned(), "disk-0".to_owned())].into();
    Replacement {
        ext: Default::default(),
        disks: vec![DiskSpec::raw(path)],
        kernel: Some("/s/kernel".into()),
        initrd: None,
        cmdline: String::new(),
        hardware: Default::default(),
        volumes: [(path.to_owned(), 512)].into(),
        restoring: Some(Restoring {
            repository: Some(NAS.into()),
            backup: "b1".into(),
            files,
            error: None,
        }),
        source: [(NAS.to_owned(), backup(5))].into(),
        predecessors: Default::default(),
    }
}

/// Creates a stopped VM whose one disk is still being restored. Returns the VM and the path of that disk.
fn restoring(model: &mut Model) -> (VmId, String) {
    let (vm, disk) = (model.create("web"), add_volume(model, VolumeKind::Disk, "new"));
    let replaced = BackupChange::ReplaceDisks { vm, replacement: replacement(&disk) };
    assert_eq!(change(model, replaced), Outcome::Done);
    (vm, disk)
}

fn begin_deletion(model: &mut Model, backup: &str) -> Outcome {
    let backups = [backup.to_owned()].into();
    change(model, BackupChange::BeginDeletion { repository: NAS.into(), backups })
}

fn upgrade(model: &mut Model, node: u64, names: &[&str]) {
    let (node, capabilities) = (NodeId(node), names.iter().map(ToString::to_string).collect());
    let boot_id = model.state.nodes[&node].boot_id.unwrap();
    model.apply(Change::NoteCapabilities { node, boot_id, capabilities });
}

#[test]
fn no_secret_is_in_a_debug_form_or_a_refusal() {
    let mut model = with_repository(1);
    let shown = format!("{:?} {:?}", model.state.backups, model.state.events);
    assert!(shown.contains("/nas") && !shown.contains("hunter") && !shown.contains("201, 201"));
    for url in
        ["https://me:hunter2@s3/b", "https://s3/b?key=hunter2", "hunter2", "s3://b/hunter2\n"]
    {
        let Outcome::Rejected(refusal) = add(&mut model, "s3", repository("2", "", url)) else {
            panic!("{url} was accepted")
        };
        assert!(!refusal.text.contains("hunter"), "{refusal}");
    }
}

#[test]
fn a_repository_has_one_location_and_a_unique_name() {
    let mut model = with_repository(1);
    assert_refused(add(&mut model, "b", repository("2", "/b", "s3://b")), "either");
    assert_refused(add(&mut model, "b", repository("2", "/a/../b", "")), "absolute path");
    assert_refused(add(&mut model, NAS, repository("2", "/b", "")), "already exists");
    assert_refused(add(&mut model, "b", repository("1", "/link", "")), "as nas");
    assert_eq!(model.state.repository("").unwrap().0, NAS);
    assert_eq!(add(&mut model, "b", repository("2", "", "s3://b")), Outcome::Done);
    assert!(model.state.repository("").unwrap_err().text.contains("--repo"));
}

#[test]
fn a_repository_stays_while_a_policy_or_a_restore_needs_it() {
    let mut model = with_repository(1);
    let (vm, _) = restoring(&mut model);
    change(
        &mut model,
        BackupChange::SetPolicy { name: "p".into(), settings: settings("@daily"), now: 0 },
    );
    assert_refused(remove(&mut model, NAS), "policy p uses it");
    change(&mut model, BackupChange::DeletePolicy { name: "p".into() });
    assert_refused(remove(&mut model, NAS), "VM web is being restored");
    let end = |backup: &str| BackupChange::EndRestore { vm, backup: backup.into() };
    assert_eq!(change(&mut model, end("another")), Outcome::Unchanged);
    change(&mut model, end("b1"));
    assert_eq!(remove(&mut model, NAS), Outcome::Done);
}

#[test]
fn the_last_good_backup_falls_back_to_another_repository() {
    let mut model = with_repository(1);
    let vm = model.create("web");
    add(&mut model, "s3", repository("2", "", "s3://b"));
    note_backup(&mut model, vm, NAS, 10);
    note_backup(&mut model, vm, "s3", 20);
    change(
        &mut model,
        BackupChange::NoteFailure { vm, repository: NAS.into(), error: "full".into() },
    );
    assert_eq!((last_at(&model, vm), events(&model, Level::Error, "failed: full")), (Some(20), 1));
    remove(&mut model, "s3");
    assert_eq!(last_at(&model, vm), Some(10));
    note_backup(&mut model, vm, NAS, 30);
    assert_eq!(model.state.vms[&vm].profile.backup_error, None);
}

#[test]
fn a_last_backup_correction_is_ignored_after_a_later_deletion_or_backup() {
    let mut model = with_repository(1);
    let [a, b] = ["a", "b"].map(|name| model.create(name));
    note_backup(&mut model, a, NAS, 10);
    note_backup(&mut model, b, NAS, 10);
    let correct = |revision| BackupChange::CorrectLast {
        repository: NAS.into(),
        revision,
        corrections: [a, b].map(|vm| Correction { vm, from: Some(backup(10)), to: None }).into(),
        deleted: [].into(),
    };
    begin_deletion(&mut model, "b1");
    assert_eq!(change(&mut model, correct(1)), Outcome::Unchanged);
    note_backup(&mut model, b, NAS, 20);
    assert_eq!(change(&mut model, correct(2)), Outcome::Done);
    assert_eq!((last_at(&model, a), last_at(&model, b)), (None, Some(20)));
}

#[test]
fn a_backup_is_not_deleted_while_an_instant_restore_reads_it() {
    let mut model = with_repository(1);
    let (vm, _) = restoring(&mut model);
    assert_refused(begin_deletion(&mut model, "b1"), "VM web is being restored from it");
    assert_eq!(begin_deletion(&mut model, "b2"), Outcome::Done);
    change(&mut model, BackupChange::EndRestore { vm, backup: "b1".into() });
    assert_eq!(begin_deletion(&mut model, "b1"), Outcome::Done);
}

#[test]
fn a_backup_that_outlasts_an_interrupted_deletion_is_restored_only_as_a_copy() {
    let mut model = with_repository(1);
    let (vm, disk) = (model.create("web"), add_volume(&mut model, VolumeKind::Disk, "new"));
    begin_deletion(&mut model, "b1");
    begin_deletion(&mut model, "b2");
    let (repository, deleted) = (NAS.into(), ["b2".to_owned()].into());
    let listed =
        BackupChange::CorrectLast { repository, revision: 3, corrections: vec![], deleted };
    assert_eq!(change(&mut model, listed), Outcome::Done);
    assert!(model.state.backups.repositories[NAS].deleting.iter().eq(["b1"]));
    let mut replace =
        |replacement| change(&mut model, BackupChange::ReplaceDisks { vm, replacement });
    assert_refused(replace(replacement(&disk)), "its deletion has begun");
    assert_eq!(replace(Replacement { restoring: None, ..replacement(&disk) }), Outcome::Done);
}

#[test]
fn a_restored_vm_without_backups_records_its_source_as_its_last_backup() {
    let mut model = with_repository(1);
    let (vm, _) = restoring(&mut model);
    assert_eq!(last_at(&model, vm), Some(5));
    note_backup(&mut model, vm, NAS, 10);
    let replacement = replacement(&add_volume(&mut model, VolumeKind::Disk, "again"));
    assert_eq!(change(&mut model, BackupChange::ReplaceDisks { vm, replacement }), Outcome::Done);
    assert_eq!(last_at(&model, vm), Some(10));
}

#[test]
fn only_a_complete_verification_clears_recorded_damage() {
    let mut model = with_repository(1);
    let mut verify = |damaged: &[&str], is_complete| {
        let (repository, damaged) = (NAS.into(), damaged.iter().map(ToString::to_string).collect());
        change(
            &mut model,
            BackupChange::NoteVerified { repository, count: 2, damaged, is_complete },
        );
        let known = &model.state.backups.repositories[NAS];
        (known.damaged.len(), known.revision)
    };
    assert_eq!(
        [verify(&["b1"], true), verify(&[], false), verify(&[], true)],
        [(1, 2), (1, 2), (0, 3)]
    );
    assert_eq!(events(&model, Level::Error, "cannot be restored (b1)"), 1);
}

#[test]
fn a_restoring_vm_runs_only_where_its_disks_can_be_filled() {
    let mut model = with_repository(3);
    let (vm, _) = restoring(&mut model);
    upgrade(&mut model, 1, &[BACKUPS]);
    upgrade(&mut model, 3, &[BACKUPS, CAPTURE]);
    model.begin(vm, TaskKind::Start);
    model.settle(4);
    assert_eq!(model.place(vm).runner().unwrap().node, NodeId(3));
    model.power_off(NodeId(3));
    model.revoke(NodeId(3));
    model.settle(40);
    assert!(model.running(vm).is_empty());
    upgrade(&mut model, 2, &[BACKUPS, CAPTURE]);
    model.settle(200);
    assert_eq!(model.place(vm).runner().unwrap().node, NodeId(2));
}

#[test]
fn disks_that_lack_blocks_are_not_copied_detached_or_shared() {
    let mut model = with_repository(1);
    let ((vm, disk), other) = (restoring(&mut model), model.create("other"));
    let (cause, state) = ("still being restored", &model.state);
    let web = &state.vms[&vm];
    assert!(state.check_disk_checkpoint(web, "c", web.epoch).unwrap_err().text.contains(cause));
    assert!(state.check_default_movable("/nfs".as_ref()).unwrap_err().text.contains(cause));
    let read_only = DiskSpec { read_only: true, ..DiskSpec::raw(&disk) };
    for (vm, wanted, cause) in [
        (vm, HardwareChange::RemoveDisk(disk.clone().into()), cause),
        (vm, HardwareChange::SetDisk(read_only.clone()), cause),
        (other, HardwareChange::AddDisk(read_only), "belongs to VM web"),
    ] {
        let (patch, hardware) = (Default::default(), vec![wanted]);
        assert_refused(model.apply(Change::Reconfigure { vm, name: None, patch, hardware }), cause);
    }
    let request = TaskRequest { vm, kind: TaskKind::Checkpoint, node: None, by: "admin".into() };
    assert_refused(model.apply(Change::BeginCheckpoint { request, name: "c".into() }), cause);
}

#[test]
fn deleting_a_vm_deletes_its_disks_only_during_an_instant_restore() {
    for (is_complete, left) in [(false, VolumeState::Deleting), (true, VolumeState::Ready)] {
        let mut model = with_repository(1);
        let (vm, disk) = restoring(&mut model);
        if is_complete {
            change(&mut model, BackupChange::EndRestore { vm, backup: "b1".into() });
        }
        delete(&mut model, vm);
        assert_eq!(state_of(&model, &disk), left);
    }
}

#[test]
fn another_backup_can_replace_a_restore_that_does_not_finish() {
    let mut model = with_repository(1);
    let (vm, incomplete) = restoring(&mut model);
    let new = add_volume(&mut model, VolumeKind::Disk, "again");
    let replacement = Replacement { restoring: None, ..replacement(&new) };
    assert_eq!(change(&mut model, BackupChange::ReplaceDisks { vm, replacement }), Outcome::Done);
    assert_eq!(state_of(&model, &incomplete), VolumeState::Deleting);
    assert!(model.state.vms[&vm].profile.restoring.is_none());
}

#[test]
fn disks_are_replaced_whole_or_not_at_all() {
    let mut model = with_repository(1);
    let [old, new] = ["old", "new"].map(|name| add_volume(&mut model, VolumeKind::Disk, name));
    let kernel = add_volume(&mut model, VolumeKind::Kernel, "k");
    let (vm, _) = provision(&mut model, "web", &[&old], None);
    let mut replacement = Replacement { kernel: Some(kernel.clone().into()), ..replacement(&new) };
    let replace = |replacement: &Replacement| BackupChange::ReplaceDisks {
        vm,
        replacement: replacement.clone(),
    };
    assert_refused(change(&mut model, replace(&replacement)), "is still being created");
    assert_eq!(state_of(&model, &new), VolumeState::Creating);
    replacement.volumes.insert(kernel.clone(), 1);
    model.begin(vm, TaskKind::Start);
    assert_refused(change(&mut model, replace(&replacement)), "is not stopped");
    model.begin(vm, TaskKind::Stop);
    let epoch = model.state.vms[&vm].epoch;
    assert_eq!(change(&mut model, replace(&replacement)), Outcome::Done);
    assert!(model.state.vms[&vm].epoch > epoch && model.state.users_of(&old).next().is_none());
    let delete_kernel = Change::Catalog(CatalogChange::DeleteVolume { path: kernel.clone() });
    assert_refused(model.apply(delete_kernel), "VM web");
    delete(&mut model, vm);
    let left = (state_of(&model, &old), state_of(&model, &kernel));
    assert_eq!(left, (VolumeState::Ready, VolumeState::Deleting));
}

#[test]
fn a_stalled_restore_is_reported_once() {
    let mut model = with_repository(1);
    let (vm, _) = restoring(&mut model);
    let mut note = |error: Option<&str>| {
        change(&mut model, BackupChange::NoteFeed { vm, error: error.map(Into::into) })
            == Outcome::Done
    };
    assert_eq!([None, Some("a"), Some("b"), None].map(&mut note), [false, true, false, true]);
}

/// A leader that runs an hourly policy, which was created at time 0.
struct Hourly(Model);

impl Hourly {
    fn new() -> Self {
        let mut hourly = Self(with_repository(1));
        hourly.set(0, "@hourly");
        hourly
    }

    fn apply(&mut self, at: u64, change: BackupChange) {
        assert_eq!(
            self.0.state.apply(Command { at, change: Change::Backup(change) }),
            Outcome::Done
        );
    }

    fn set(&mut self, at: u64, schedule: &str) {
        self.apply(
            at,
            BackupChange::SetPolicy { name: "p".into(), settings: settings(schedule), now: at },
        );
    }

    fn runs(&self) -> &Runs {
        &self.0.state.backups.policies["p"].backups
    }

    fn take(&mut self, at: u64, step: RunStep) {
        self.apply(
            at,
            BackupChange::AdvanceRun { policy: "p".into(), job: PolicyJob::Backup, step, now: at },
        );
    }

    /// Takes all steps that are due, and returns them.
    fn tick(&mut self, now: u64, mut is_under_way: bool) -> Vec<RunStep> {
        let mut steps = Vec::new();
        loop {
            let due_at = (self.runs().handled_until / HOUR_MS + 1) * HOUR_MS;
            let Some(step) = self.runs().next_step(Some(due_at), now, is_under_way) else {
                return steps;
            };
            is_under_way |= step == RunStep::Begin;
            self.take(now, step.clone());
            steps.push(step);
        }
    }
}

#[test]
fn runs_missed_without_a_leader_get_one_catch_up_run() {
    let mut hourly = Hourly::new();
    assert_eq!(hourly.tick(HOUR_MS - 1, false), []);
    assert_eq!(hourly.tick(HOUR_MS + LATENESS_MS_MAX, false), [RunStep::Begin]);
    hourly.take(HOUR_MS + 60_000, RunStep::End { error: None });
    let late = 5 * HOUR_MS + 60_000;
    assert_eq!(hourly.tick(late, false), [RunStep::Miss, RunStep::Begin]);
    hourly.take(late, RunStep::End { error: Some("full".into()) });
    assert_eq!(hourly.tick(late + 1, false), []);
    assert_eq!(events(&hourly.0, Level::Warn, "was missed, because the cluster had no leader"), 1);
    assert_eq!(events(&hourly.0, Level::Error, "policy p failed: full"), 1);
}

#[test]
fn runs_never_overlap() {
    let mut hourly = Hourly::new();
    hourly.tick(HOUR_MS, false);
    assert_eq!(hourly.tick(2 * HOUR_MS, true), [RunStep::Miss]);
    assert_eq!(hourly.tick(3 * HOUR_MS, true), [RunStep::Miss]);
    for expected in [vec![RunStep::Begin], vec![]] {
        hourly.take(3 * HOUR_MS + 1, RunStep::End { error: None });
        assert_eq!(hourly.tick(3 * HOUR_MS + 1, false), expected);
    }
}

#[test]
fn a_policy_run_interrupted_by_leader_changes_is_retried_only_once() {
    let mut hourly = Hourly::new();
    hourly.tick(HOUR_MS, false);
    assert_eq!(hourly.tick(HOUR_MS + 1, false), [RunStep::Interrupt, RunStep::Begin]);
    assert_eq!(hourly.tick(HOUR_MS + 2, false), [RunStep::Interrupt]);
    assert_eq!(hourly.tick(2 * HOUR_MS, false), [RunStep::Begin]);
    assert_eq!(events(&hourly.0, Level::Warn, "interrupted by a change of leader"), 2);
}

#[test]
fn a_new_schedule_has_no_missed_runs_and_survives_a_clock_set_back() {
    let mut hourly = Hourly::new();
    hourly.set(1_000 * HOUR_MS + 60_000, "0 * * * *");
    assert_eq!(hourly.tick(1_000 * HOUR_MS + 61_000, false), []);
    assert_eq!(hourly.tick(HOUR_MS / 2, false), [RunStep::Rewind]);
    assert_eq!(hourly.tick(HOUR_MS, false), [RunStep::Begin]);
}

#[test]
fn replacing_the_disks_begins_a_generation() {
    let mut model = with_repository(1);
    model.state.version = crate::version::GUESTS;
    let (vm, disk) = (model.create("web"), add_volume(&mut model, VolumeKind::Disk, "new"));
    let before = model.state.vms[&vm].profile.generation_seed;
    let replaced = BackupChange::ReplaceDisks { vm, replacement: replacement(&disk) };
    assert_eq!(change(&mut model, replaced), Outcome::Done);
    assert!(model.state.vms[&vm].profile.generation_seed > before);
}
