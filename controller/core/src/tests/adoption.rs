//! A recovery adopts or lists what the storages hold, and suspends the access that the old state grants.

use std::collections::BTreeSet;

use bellwether_types::capability::REVISED_HARDWARE_3;
use bellwether_types::vm::{DiskBus, DiskSpec, MachineType, VmSpec};
use bellwether_types::{TaskId, VmId, thin};

use super::model::Model;
use super::recovery::Case;
use crate::access::auth::{
    AdminCertificate, ApiToken, AuthChange, CertificateId, LoginMethod, PasswordHash, PasswordProof,
};
use crate::backup::{BackupChange, Replacement, Repository, Restoring};
use crate::command::Change;
use crate::recovery::{
    AccessList, Contents, Fill, FoundCopy, FoundFile, FoundTestVm, Moved, RecoveryChange,
    adoption_of_added_storage,
};
use crate::state::{Desired, Index, Place};
use crate::storage::catalog::{CatalogChange, Storage, Volume, VolumeKind, VolumeState};
use crate::storage::disk_move::Relocation;
use crate::tasks::task::TaskRequest;
use crate::vm::hardware::drives::disk_on;
use crate::vm::profile::{DiskCheckpoint, ProfileChange};
use crate::{Outcome, TaskKind, version};

const DISK: &str = "/s/disks/web-0000000a.raw";
const ENCRYPTED: &str = "/s/disks/web-0000000b.00000000000000ff.luks";
const NVRAM: &str = "/s/nvram/web-0000000f.raw";
const IMAGE: &str = "/s/images/base-0000000c.raw";

fn case_after(more: impl FnOnce(&mut Model, VmId)) -> Case {
    Case::after(|model, vm| {
        model.state.version = version::LATEST;
        more(model, vm);
        model.state.index = Index::of(&model.state);
    })
}

fn add_volume(model: &mut Model, kind: VolumeKind, name: &str, path: &str) {
    let volume = Volume {
        name: name.into(),
        kind,
        storage: "default".into(),
        bytes: 512,
        state: VolumeState::Ready,
        created_at: 0,
        source: String::new(),
        pool: String::new(),
        peak_bytes: 0,
        is_from_host: false,
        exported_vm: None,
        has_large_sectors: false,
        export_number: None,
    };
    model.state.put_volume(path.into(), volume);
}

/// The survey finds the VM running on `disk`, and these complete files.
fn finds(case: &mut Case, disk: &str, files: &[&str]) {
    let spec = case.spec().map(|it| VmSpec { disks: vec![DiskSpec::raw(disk)], ..it });
    let (vm, runner) = (case.vm, case.recorded.clone());
    case.runs(vm, &runner, Some(spec));
    let file = FoundFile { bytes: 512, is_incomplete: false };
    let files = files.iter().map(|path| ((*path).to_owned(), file)).collect();
    case.survey.storage.contents.files.insert("default".into(), files);
}

fn finds_incomplete(case: &mut Case, fill: Fill) {
    finds(case, DISK, &[DISK, IMAGE]);
    let contents = &mut case.survey.storage.contents;
    contents.files.get_mut("default").unwrap().get_mut(DISK).unwrap().is_incomplete = true;
    contents.fills.insert(DISK.into(), fill);
}

/// A finished copy of `DISK`.
fn found_copy(vm: VmId, checkpoint: &str, path: String) -> FoundCopy {
    FoundCopy {
        vm,
        checkpoint: checkpoint.into(),
        path,
        disks: vec![DISK.into()],
        slot: None,
        bytes: 512,
        at: 5,
        may_be_unfinished: false,
    }
}

fn repository(id: &str) -> Repository {
    let mut repository = Repository { id: id.into(), ..Repository::default() };
    repository.location.path = format!("/backups/{id}");
    repository.secrets.key = vec![1; 32];
    repository
}

fn mark(case: &Case) -> Option<&Restoring> {
    case.model.state.vms[&case.vm].profile.restoring.as_ref()
}

fn has_event(case: &Case, text: &str) -> bool {
    case.model.state.events.iter().any(|it| it.text.contains(text))
}

#[test]
fn a_disk_in_mid_copy_is_filled_further_and_keeps_its_image() {
    let mut case = case_after(|_, _| {});
    finds_incomplete(
        &mut case,
        Fill { repository_id: None, backup: "base".into(), file: IMAGE.into() },
    );
    case.settle();
    assert_eq!(mark(&case).unwrap().files[DISK], IMAGE);
    let deletion = Change::Catalog(CatalogChange::DeleteVolume { path: IMAGE.into() });
    assert!(matches!(case.model.apply(deletion), Outcome::Rejected(_)));
}

#[test]
fn a_restore_from_an_unknown_repository_continues_once_that_is_added() {
    let mut case = case_after(|_, _| {});
    let fill =
        Fill { repository_id: Some("1d".into()), backup: "b1".into(), file: "disk-0".into() };
    finds_incomplete(&mut case, fill);
    case.settle();
    assert!(mark(&case).is_none() && has_event(&case, "the repository with the ID 1d"));
    let add = BackupChange::AddRepository { name: "nas".into(), repository: repository("1d") };
    assert_eq!(case.model.apply(Change::Backup(add)), Outcome::Done);
    assert_eq!(mark(&case).unwrap().repository.as_deref(), Some("nas"));
    assert!(case.model.state.recovery.unfed.is_empty());
}

#[test]
fn a_recovery_has_all_repositories_listed_and_the_damaged_ones_verified() {
    let case = case_after(|model, _| {
        let damaged = Repository { damaged: ["b1".to_owned()].into(), ..repository("1d") };
        model.state.backups.repositories.insert("damaged".into(), damaged);
        model.state.backups.repositories.insert("sound".into(), repository("2d"));
    });
    let all = &case.model.state.backups.repositories;
    assert!(all.values().all(|it| it.revision > it.checked_revision));
    assert!(all["damaged"].needs_verification && !all["sound"].needs_verification);
    assert!(all["damaged"].damaged.contains("b1"), "only the verification may clear it");
}

#[test]
fn the_repositories_are_listed_again_for_a_vm_that_is_adopted_late() {
    let mut case = case_after(|_, _| {});
    finds(&mut case, DISK, &[DISK]);
    case.settle();
    case.model.state.backups.repositories.insert("nas".into(), repository("1d"));
    case.survey = Default::default();
    let (late, runner) = (VmId::from_uuid(uuid::Uuid::from_u128(77)), case.recorded.clone());
    case.runs(late, &runner, Some(case.spec().map(|it| VmSpec { disks: Vec::new(), ..it })));
    case.settle();
    assert!(case.model.state.vms.contains_key(&late));
    let nas = &case.model.state.backups.repositories["nas"];
    assert!(nas.revision > nas.checked_revision);
}

#[test]
fn a_stale_mark_ends_and_its_disk_is_kept_even_if_it_was_detached() {
    for attached in [DISK, "/s/other.raw"] {
        let mut case = case_after(|model, vm| {
            add_volume(model, VolumeKind::Disk, "web", DISK);
            add_volume(model, VolumeKind::Image, "base", IMAGE);
            let vm = model.state.vms.get_mut(&vm).unwrap();
            vm.spec.disks = vec![DiskSpec::raw(DISK)];
            vm.profile.restoring = Some(Restoring {
                repository: None,
                backup: "base".into(),
                files: [(DISK.to_owned(), IMAGE.to_owned())].into(),
                error: None,
            });
        });
        finds(&mut case, attached, &[DISK]);
        case.settle();
        assert_eq!(mark(&case), None);
        let volumes = &case.model.state.catalog.volumes;
        assert_eq!(volumes[DISK].state, VolumeState::Ready);
        assert!(!volumes.contains_key(IMAGE));
    }
}

#[test]
fn a_disk_that_was_encrypted_since_is_managed_and_other_files_are_listed() {
    let mut case = case_after(|model, _| add_volume(model, VolumeKind::Disk, "web", DISK));
    let (seed, own) = ("/s/seeds/web-0000000d.raw", "/s/disks/mine.raw");
    finds(&mut case, ENCRYPTED, &[ENCRYPTED, seed, own]);
    case.survey.storage.contents.locked.insert(ENCRYPTED.into());
    case.settle();
    let volumes = &case.model.state.catalog.volumes;
    let names = Vec::from_iter(volumes.values().map(|it| (it.kind, it.name.as_str())));
    assert_eq!(names, [(VolumeKind::Disk, "web"), (VolumeKind::Disk, "web-0000000d")]);
    assert!(volumes.contains_key(ENCRYPTED));
    assert!(has_event(&case, own) && has_event(&case, "need a newer recovery key"));
}

#[test]
fn the_file_of_an_interrupted_revert_is_listed_with_its_own_remedy() {
    let mut case = case_after(|_, _| {});
    let (staged, own) = (format!("{DISK}.revert"), "/s/disks/mine.raw");
    finds(&mut case, DISK, &[DISK, staged.as_str(), own]);
    case.settle();
    let has_ending =
        |text: String| case.model.state.events.iter().any(|it| it.text.ends_with(&text));
    assert!(has_ending(format!("from the storage while no revert is under way: {staged}")));
    assert!(has_ending(format!("are left alone: {own}")));
}

#[test]
fn only_an_unused_kernel_is_adopted_as_a_disk_and_a_used_one_cannot_be_deleted() {
    let (used, unused) = ("/s/kernels/web-0000001a.raw", "/s/kernels/old-0000001b.raw");
    let mut case = case_after(|model, vm| {
        model.state.vms.get_mut(&vm).unwrap().spec.kernel = Some(used.into());
    });
    finds(&mut case, DISK, &[DISK, used, unused]);
    case.settle();
    let volumes = &case.model.state.catalog.volumes;
    assert_eq!((volumes[used].kind, volumes[unused].kind), (VolumeKind::Kernel, VolumeKind::Disk));
    let deletion = Change::Catalog(CatalogChange::DeleteVolume { path: used.into() });
    assert!(matches!(case.model.apply(deletion), Outcome::Rejected(_)));
}

#[test]
fn an_unknown_thin_checkpoint_is_listed_follows_its_disk_and_can_be_deleted() {
    let mut case = case_after(|_, _| {});
    let vm = case.vm;
    finds(&mut case, ENCRYPTED, &[ENCRYPTED]);
    let path = format!("/s/state/{vm}.thin/disk-77-0.raw");
    let storage = &mut case.survey.storage;
    storage.checkpoints.insert((vm, TaskId(77)));
    let disk = Relocation { from: DISK.into(), to: ENCRYPTED.into() };
    storage.moves.insert(vm, vec![Moved { epoch: case.recorded.epoch, disk }]);
    storage.contents.copies.push(found_copy(vm, "77", path.clone()));
    case.settle();
    let state = &case.model.state;
    assert!(state.vms[&vm].checkpoint_names().eq(["recovered-77"]));
    let copies = state.thin_copies(&state.vms[&vm]);
    assert_eq!((copies[0].disk.as_str(), &copies[0].path), (ENCRYPTED, &path));
    assert!(state.unknown_checkpoints(vm).eq([TaskId(77)]), "an agent would remove its files");
    let change = ProfileChange::DeleteCheckpoint { name: "recovered-77".into() };
    assert!(matches!(case.model.apply(Change::Profile { vm, change }), Outcome::Task(_)));
    assert_eq!(case.model.state.catalog.volumes[&path].state, VolumeState::Deleting);
    assert_eq!(case.model.state.unknown_checkpoints(vm).count(), 0);
}

/// Recovers a VM with a copy of `DISK` at `path` in the checkpoint 77, and stops the VM.
fn case_with_copy(path: impl FnOnce(VmId) -> String, may_be_unfinished: bool) -> Case {
    let mut case = case_after(|_, _| {});
    let vm = case.vm;
    finds(&mut case, DISK, &[DISK]);
    case.survey.storage.checkpoints.insert((vm, TaskId(77)));
    case.survey
        .storage
        .contents
        .copies
        .push(FoundCopy { may_be_unfinished, ..found_copy(vm, "77", path(vm)) });
    case.settle();
    let stopped = case.model.state.vms.get_mut(&vm).unwrap();
    (stopped.place, stopped.desired) = (Place::Stopped, Desired::Stopped);
    case.model.state.index = Index::of(&case.model.state);
    case
}

#[test]
fn a_thin_checkpoint_that_is_invalid_when_it_is_adopted_is_dated_by_the_recovery() {
    let mut case = case_after(|model, _| model.now += 1_000);
    let vm = case.vm;
    finds(&mut case, DISK, &[DISK]);
    let copy = found_copy(vm, "77", format!("/s/state/{vm}.thin/disk-77-0.raw"));
    case.survey.storage.contents.copies.push(FoundCopy { at: 0, bytes: 0, ..copy });
    case.settle();
    let adopted = &case.model.state.vms[&vm].profile.checkpoints[0];
    assert_eq!(adopted.at, case.model.now, "clients take 0 for a checkpoint that is being taken");
}

#[test]
fn deleting_an_adopted_checkpoint_begins_the_task_that_removes_its_memory() {
    let mut case = case_with_copy(|vm| format!("/s/state/{vm}.thin/disk-77-0.raw"), false);
    let delete = ProfileChange::DeleteCheckpoint { name: "recovered-77".into() };
    let Outcome::Task(task) = change_profile(&mut case, delete) else { panic!("no task began") };
    let state = &case.model.state;
    assert_eq!(state.tasks[&task].kind, TaskKind::DeleteCheckpoint);
    assert!(task.0 > 77, "an agent removes only the checkpoints of older tasks");
    assert_eq!(state.unknown_checkpoints(case.vm).count(), 0);
    assert_eq!(state.vms[&case.vm].checkpoint_names().count(), 0);
}

#[test]
fn an_adopted_checkpoint_does_not_revert_only_some_disks() {
    let case = case_with_copy(|vm| format!("/s/state/{vm}.thin/disk-77-0.raw"), false);
    let state = &case.model.state;
    let mut vm = state.vms[&case.vm].clone();
    assert_eq!(state.check_revertible(&vm, "recovered-77"), Ok(()));
    vm.spec.disks.push(DiskSpec::raw("/s/second.raw"));
    let refusal = state.check_revertible(&vm, "recovered-77").unwrap_err();
    assert!(refusal.text.contains("has no copy of /s/second.raw"), "{refusal:?}");
}

#[test]
fn the_precheck_of_a_revert_finds_a_replaced_disk() {
    let mut case = case_with_copy(|vm| format!("/s/state/{vm}.thin/disk-77-0.raw"), false);
    let request = crate::tasks::task::TaskRequest {
        vm: case.vm,
        kind: crate::TaskKind::Restore,
        node: None,
        by: "admin".into(),
    };
    let state = &mut case.model.state;
    state.vms.get_mut(&request.vm).unwrap().desired = Desired::Running;
    assert_eq!(state.precheck_revert(0, request.clone(), "recovered-77"), Ok(()));
    state.vms.get_mut(&request.vm).unwrap().spec.disks[0] = DiskSpec::raw("/s/restored.raw");
    let refusal = state.precheck_revert(0, request, "recovered-77").unwrap_err();
    assert!(refusal.text.contains("no longer has"), "{refusal:?}");
}

/// Recovers a VM with an NVRAM disk, and the thin checkpoint that the task `1a2b3c4d` took while the VM was stopped.
fn case_with_nvram(snapshots: &[&str]) -> Case {
    let mut case = case_after(|model, vm| {
        let hardware = &mut model.state.vms.get_mut(&vm).unwrap().spec.options.hardware;
        (hardware.machine, hardware.tpm) = (MachineType::Pc1, true);
    });
    let (vm, runner) = (case.vm, case.recorded.clone());
    finds(&mut case, DISK, &[&[DISK, NVRAM], snapshots].concat());
    let disks = vec![DiskSpec::raw(DISK), disk_on(DiskBus::Nvram, NVRAM)];
    case.runs(vm, &runner, Some(case.spec().map(|it| VmSpec { disks, ..it })));
    case.survey.storage.contents.copies.push(found_copy(
        vm,
        "s1a2b3c4d",
        format!("/s/state/{vm}.thin/disk-s1a2b3c4d-0.raw"),
    ));
    case.settle();
    case
}

#[test]
fn an_adopted_thin_checkpoint_reverts_the_nvram() {
    let snapshot = format!("/s/{}", thin::nvram_copy("web", "1a2b3c4d", None));
    let case = case_with_nvram(&[&snapshot]);
    let state = &case.model.state;
    let copies = state.revert_copies(&state.vms[&case.vm], "recovered-s1a2b3c4d");
    assert!(copies.contains(&(NVRAM.to_owned(), snapshot.clone())), "{copies:?}");
    assert_eq!(state.catalog.volumes[&snapshot].kind, VolumeKind::Snapshot);
    assert!(!has_event(&case, "no copy of the NVRAM"));
}

#[test]
fn an_adopted_thin_checkpoint_takes_no_nvram_from_a_copy_of_its_storage() {
    let [before, own, after] =
        ["a", "s", "z"].map(|it| format!("/{it}/{}", thin::nvram_copy("web", "1a2b3c4d", None)));
    let case = case_with_nvram(&[&before, &own, &after]);
    let state = &case.model.state;
    let copies = state.revert_copies(&state.vms[&case.vm], "recovered-s1a2b3c4d");
    assert!(copies.contains(&(NVRAM.to_owned(), own)), "{copies:?}");
    assert_eq!(state.catalog.volumes[&after].kind, VolumeKind::Disk);
}

#[test]
fn an_adopted_checkpoint_says_that_it_has_no_copy_of_the_nvram() {
    let unrelated = "/s/snapshots/web-99999999.raw";
    let case = case_with_nvram(&[unrelated]);
    assert!(has_event(&case, "no copy of the NVRAM"));
    assert_eq!(case.model.state.catalog.volumes[unrelated].kind, VolumeKind::Disk);
}

#[test]
fn an_unfinished_checkpoint_can_only_be_deleted() {
    let path = |vm: VmId| format!("/s/state/{vm}.checkpoint.77/disk-0.raw");
    let Case { mut model, vm, .. } = case_with_copy(path, true);
    let refusal = model.state.check_revertible(&model.state.vms[&vm], "recovered-77").unwrap_err();
    assert!(refusal.text.contains("is invalid"), "{refusal:?}");
    let change = ProfileChange::DeleteCheckpoint { name: "recovered-77".into() };
    assert!(matches!(model.apply(Change::Profile { vm, change }), Outcome::Task(_)));
    assert_eq!(model.state.catalog.volumes[&path(vm)].state, VolumeState::Deleting);
    assert_eq!(model.state.unknown_checkpoints(vm).count(), 0);
}

#[test]
fn a_checkpoint_without_complete_copies_is_listed_but_not_adopted() {
    let mut case = case_after(|_, _| {});
    let vm = case.vm;
    finds(&mut case, DISK, &[DISK]);
    case.survey.storage.checkpoints.insert((vm, TaskId(77)));
    case.settle();
    assert_eq!(case.model.state.vms[&vm].checkpoint_names().count(), 0);
    assert!(has_event(&case, &format!("left alone: state/{vm}.checkpoint.77")));
}

const SNAPSHOT: &str = "/s/snapshots/web-0000002a.raw";

fn thin_copy(vm: VmId) -> String {
    format!("/s/state/{vm}.thin/disk-s1a2b3c4d-0.raw")
}

/// The state has the checkpoints `full`, with `SNAPSHOT`, and `thin`. The survey finds only `files`.
fn case_with_checkpoints(files: &[&str]) -> Case {
    let mut case = case_after(|model, vm| {
        for (name, path) in [("full", SNAPSHOT.to_owned()), ("thin", thin_copy(vm))] {
            add_volume(model, VolumeKind::Snapshot, "web", &path);
            let copies = [(DISK.to_owned(), path)].into();
            let checkpoint = DiskCheckpoint { name: name.into(), copies, ..Default::default() };
            model.state.vms.get_mut(&vm).unwrap().profile.checkpoints.push(checkpoint);
        }
        for node in model.state.nodes.values_mut() {
            node.capabilities.insert(REVISED_HARDWARE_3.into());
        }
    });
    finds(&mut case, DISK, files);
    case
}

fn checkpoints_after_recovery(case: &mut Case) -> Vec<String> {
    case.settle();
    case.model.state.vms[&case.vm].checkpoint_names().map(String::from).collect()
}

#[test]
fn a_checkpoint_without_memory_is_forgotten_if_its_files_are_gone() {
    let mut case = case_with_checkpoints(&[DISK]);
    assert!(checkpoints_after_recovery(&mut case).is_empty());
    assert!(case.model.state.catalog.volumes.keys().eq([DISK]));
    assert!(has_event(&case, "is forgotten, because its files are gone"));

    let mut case = case_with_checkpoints(&[DISK, SNAPSHOT]);
    let copy = found_copy(case.vm, "s1a2b3c4d", thin_copy(case.vm));
    case.survey.storage.contents.copies.push(copy);
    assert_eq!(checkpoints_after_recovery(&mut case), ["full", "thin"]);
}

#[test]
fn a_checkpoint_stays_if_the_survey_cannot_have_seen_its_files() {
    let mut unlisted = case_with_checkpoints(&[DISK]);
    unlisted.survey.storage.contents.files.clear();
    assert_eq!(checkpoints_after_recovery(&mut unlisted), ["full"]);

    let mut old_agent = case_with_checkpoints(&[DISK]);
    let state = &mut old_agent.model.state;
    state.nodes.get_mut(&old_agent.recorded.node).unwrap().capabilities.remove(REVISED_HARDWARE_3);
    state.index = Index::of(state);
    assert_eq!(checkpoints_after_recovery(&mut old_agent), ["thin"]);
}

/// The state has the VM stopped, in the middle of a revert. Only the files of the checkpoint `full` still exist.
fn case_with_revert(checkpoint: &str) -> Case {
    let mut case = case_with_checkpoints(&[DISK, SNAPSHOT]);
    let runner = case.recorded.clone();
    case.node(&runner).incarnations.clear();
    let stopped = case.model.state.vms.get_mut(&case.vm).unwrap();
    (stopped.place, stopped.desired) = (Place::Stopped, Desired::Stopped);
    stopped.spec.disks = vec![DiskSpec::raw(DISK)];
    stopped.profile.reverting = Some(checkpoint.into());
    case.model.state.index = Index::of(&case.model.state);
    case
}

fn change_profile(case: &mut Case, change: ProfileChange) -> Outcome {
    case.model.apply(Change::Profile { vm: case.vm, change })
}

fn reverting(case: &Case) -> Option<&str> {
    case.model.state.vms[&case.vm].profile.reverting.as_deref()
}

#[test]
fn a_revert_whose_files_are_gone_blocks_the_vm_until_its_checkpoint_is_deleted() {
    let mut case = case_with_revert("thin");
    assert_eq!(case.settle(), (Place::Stopped, Desired::Stopped));
    assert_eq!(reverting(&case), Some("thin"));
    assert!(has_event(&case, "accept the disks as they are"));
    assert!(matches!(case.model.begin(case.vm, TaskKind::Start), Outcome::Rejected(_)));
    let delete = ProfileChange::DeleteCheckpoint { name: "thin".into() };
    assert_eq!(change_profile(&mut case, delete), Outcome::Done);
    assert_eq!(reverting(&case), None);
    assert!(has_event(&case, "the disks may be partly reverted, so check them"));
    assert_eq!(case.model.state.vms[&case.vm].desired, Desired::Stopped);
}

#[test]
fn another_checkpoint_or_a_backup_can_replace_a_revert_whose_files_are_gone() {
    let mut case = case_with_revert("thin");
    case.settle();
    let state = &case.model.state;
    assert_eq!(state.check_replaceable(&state.vms[&case.vm]), Ok(()));
    let refusal = state.check_revertible(&state.vms[&case.vm], "thin").unwrap_err();
    assert!(refusal.text.contains("its files are gone"), "{refusal:?}");
    let begin = ProfileChange::BeginRevert { name: "full".into() };
    assert_eq!(change_profile(&mut case, begin), Outcome::Done);
    change_profile(&mut case, ProfileChange::DeleteCheckpoint { name: "thin".into() });
    assert_eq!(reverting(&case), Some("full"));
}

#[test]
fn a_revert_that_only_the_storage_records_blocks_the_vm_until_it_is_repeated_or_accepted() {
    let repeat = vec![
        ProfileChange::BeginRevert { name: "full".into() },
        ProfileChange::EndRevert { name: "full".into() },
    ];
    let accept = vec![ProfileChange::DeleteCheckpoint { name: "unfinished-revert".into() }];
    for remedy in [repeat, accept] {
        let mut case = case_with_revert("full");
        let mut records = case.model.state.revert_records(None);
        case.model.state.vms.get_mut(&case.vm).unwrap().profile.reverting = None;
        records.insert(VmId::from_uuid(uuid::Uuid::from_u128(77)), vec!["/lost.raw".into()]);
        case.survey.storage.contents.reverts = records;
        assert_eq!(case.settle(), (Place::Stopped, Desired::Stopped));
        assert!(has_event(&case, "a revert that the recovered configuration lacks"));
        assert!(has_event(&case, "unknown VMs may be partly reverted: /lost.raw"));
        assert!(matches!(case.model.begin(case.vm, TaskKind::Start), Outcome::Rejected(_)));
        assert_eq!(Vec::from_iter(case.model.state.revert_records(None).into_keys()), [case.vm]);
        for change in remedy {
            assert_eq!(change_profile(&mut case, change), Outcome::Done);
        }
        assert!(case.model.state.revert_records(None).is_empty());
        assert!(case.model.state.vms[&case.vm].checkpoint_names().eq(["full"]));
    }
}

#[test]
fn a_backup_that_replaces_an_unfinished_revert_removes_its_placeholder() {
    let mut case = case_with_revert("full");
    let vm = case.vm;
    case.model.state.vms.get_mut(&vm).unwrap().profile.reverting = None;
    case.survey.storage.contents.reverts.insert(vm, vec![DISK.into()]);
    case.settle();
    assert_eq!(reverting(&case), Some("unfinished-revert"));
    let replacement = Replacement {
        disks: vec![DiskSpec::raw("/s/restored.raw")],
        kernel: Some("/s/kernel".into()),
        initrd: None,
        cmdline: String::new(),
        hardware: Default::default(),
        ext: Default::default(),
        volumes: Default::default(),
        restoring: None,
        source: Default::default(),
        predecessors: Default::default(),
    };
    let replace = BackupChange::ReplaceDisks { vm, replacement };
    assert_eq!(case.model.apply(Change::Backup(replace)), Outcome::Done);
    assert!(case.model.state.vms[&vm].checkpoint_names().eq(["full"]));
}

#[test]
fn an_outdated_record_of_a_revert_does_not_affect_a_running_vm() {
    let mut case = case_with_checkpoints(&[DISK, SNAPSHOT]);
    case.survey.storage.contents.reverts.insert(case.vm, vec![DISK.into()]);
    assert_eq!(case.settle(), (Place::Runner(case.recorded.clone()), Desired::Running));
    assert_eq!(reverting(&case), None);
}

#[test]
fn a_node_that_returns_late_with_the_guest_ends_the_doubt_about_a_revert() {
    let mut case = case_after(|_, _| {});
    let (vm, runner) = (case.vm, case.recorded.clone());
    case.claim(vm, &runner, true, None);
    case.survey.storage.contents.reverts.insert(vm, Vec::new());
    assert_eq!(case.settle(), (Place::Revoked(runner.clone()), Desired::Stopped));
    assert_eq!(reverting(&case), Some("unfinished-revert"));
    case.runs(vm, &runner, None);
    assert_eq!(case.settle().1, Desired::Running);
    assert_eq!(reverting(&case), None);
    assert!(case.model.state.vms[&vm].profile.checkpoints.is_empty());
}

#[test]
fn a_recorded_revert_ends_only_if_the_vm_has_run_since() {
    let mut idle = case_with_revert("full");
    idle.settle();
    let delete = ProfileChange::DeleteCheckpoint { name: "full".into() };
    assert!(matches!(change_profile(&mut idle, delete), Outcome::Rejected(_)));
    assert_eq!(reverting(&idle), Some("full"));

    let mut case = case_with_revert("full");
    let (vm, mut later) = (case.vm, case.recorded.clone());
    later.epoch = case.model.state.vms[&vm].epoch.next();
    case.claim(vm, &later, false, None);
    case.node(&later).floors.insert(vm, later.epoch);
    assert_eq!(case.settle(), (Place::Stopped, Desired::Stopped));
    assert_eq!(reverting(&case), None);
}

#[test]
fn a_test_vm_that_only_the_storage_knows_is_marked_for_deletion() {
    let mut case = case_after(|_, _| {});
    finds(&mut case, DISK, &[DISK]);
    let (test, runner) = (VmId::from_uuid(uuid::Uuid::from_u128(77)), case.recorded.clone());
    case.runs(test, &runner, Some(case.spec().map(|it| VmSpec { disks: Vec::new(), ..it })));
    let found = FoundTestVm { vm: test, task_suffix: "1a2b".into() };
    case.survey.storage.contents.test_vms.push(found);
    case.settle();
    let task_of = |vm: VmId| case.model.state.vms[&vm].profile.test_task.as_deref();
    assert_eq!((task_of(test), task_of(case.vm)), (Some("1a2b"), None));
}

#[test]
fn the_files_of_an_unknown_replica_do_not_become_disks() {
    let known = "/s/disks/db-0000000e.raw";
    let mut case = case_after(|model, _| add_volume(model, VolumeKind::Disk, "db", known));
    finds(&mut case, DISK, &[DISK, ENCRYPTED, known]);
    case.survey.storage.contents.replica_files = [DISK, ENCRYPTED, known].map(String::from).into();
    case.settle();
    assert!(case.model.state.catalog.volumes.keys().eq([DISK]), "a VM runs on this one");
    assert!(has_event(&case, &format!("delete the files from the storage: {known}, {ENCRYPTED}")));
    assert!(!has_event(&case, "replicate their VMs again"), "that may have been done");
}

/// The VM has `DISK`, and its node reports no VMM.
fn case_without_vmm() -> Case {
    let mut case = case_after(|model, vm| {
        model.state.vms.get_mut(&vm).unwrap().spec.disks = vec![DiskSpec::raw(DISK)];
    });
    let recorded = case.recorded.clone();
    case.node(&recorded);
    case
}

#[test]
fn a_vm_whose_disk_has_become_a_replica_cannot_start_until_the_disk_is_removed() {
    let mut case = case_without_vmm();
    case.survey.storage.contents.replica_files.insert(DISK.into());
    case.settle();
    let halted = case.model.state.vms[&case.vm].halted.as_deref().unwrap();
    assert!(halted.contains("has become a replica"), "{halted}");
    assert!(has_event(&case, &format!("again from the other site: {DISK}")));

    let Case { mut model, vm, .. } = case;
    // A stop ends the halt, but must not allow a start.
    let _ = model.begin(vm, TaskKind::Stop);
    let start = TaskRequest { vm, kind: TaskKind::Start, node: None, by: "admin".into() };
    let refusal = model.state.check_begin(&start).unwrap_err();
    assert!(refusal.text.contains("has become a replica"), "{}", refusal.text);

    model.state.vms.get_mut(&vm).unwrap().spec.disks.clear();
    model.state.index = Index::of(&model.state);
    let _ = model.begin(vm, TaskKind::Stop);
    assert!(model.state.recovery.replica_disks.is_empty());
}

#[test]
fn disks_that_an_unreadable_replica_may_have_are_listed_as_doubtful() {
    let known = "/s/disks/db-0000000e.raw";
    let mut case = case_after(|model, _| add_volume(model, VolumeKind::Disk, "db", known));
    finds(&mut case, DISK, &[DISK, ENCRYPTED, IMAGE, known]);
    case.survey.storage.contents.unreadable_replicas.insert("1d".into());
    case.settle();
    assert!(case.model.state.catalog.volumes.keys().eq([DISK, IMAGE]));
    assert_eq!(case.model.state.vms[&case.vm].halted, None, "it runs here");
    assert!(has_event(&case, "replicas are unreadable: 1d"));
    assert!(has_event(&case, &format!("no other site has its VM: {known}, {ENCRYPTED}")));
}

#[test]
fn a_stopped_vm_is_halted_if_an_unreadable_replica_may_have_its_disk() {
    let mut case = case_without_vmm();
    case.survey.storage.contents.unreadable_replicas.insert("1d".into());
    case.settle();
    let halted = case.model.state.vms[&case.vm].halted.as_deref().unwrap();
    assert!(halted.contains("are doubtful"), "{halted}");
}

#[test]
fn the_files_of_a_storage_are_adopted_when_it_is_added_again() {
    let mut case = case_after(|_, _| {});
    finds(&mut case, DISK, &[DISK]);
    case.settle();
    let storage = Storage { path: "/fast".into(), marker: String::new() };
    let add = CatalogChange::AddStorage { name: "fast".into(), storage };
    assert_eq!(case.model.apply(Change::Catalog(add)), Outcome::Done);
    let (disk, other) = ("/fast/disks/db-0000000e.raw", "/fast/disks/mine.raw");
    let mut contents = Contents::default();
    let files = [disk, other].map(|path| (path.to_owned(), FoundFile::default()));
    contents.files.insert("fast".into(), files.into());
    let adoption = adoption_of_added_storage(&case.model.state, &contents);
    assert_eq!(case.model.apply(Change::Recovery(RecoveryChange::Adopt(adoption))), Outcome::Done);
    let volumes = &case.model.state.catalog.volumes;
    assert!(volumes[disk].storage == "fast" && volumes.contains_key(DISK));
    assert!(has_event(&case, other));
}

fn create_user(model: &mut Model, name: &str) {
    let (description, password) = (String::new(), PasswordHash::default());
    let change = AuthChange::CreateUser { name: name.into(), description, password, grant: None };
    assert_eq!(model.apply(Change::Auth(change)), Outcome::Done);
}

fn logs_in(model: &mut Model, user: &str) -> bool {
    let change = AuthChange::OpenSession {
        key: user.into(),
        user: user.into(),
        method: LoginMethod::Local,
        groups: Vec::new(),
        proof: Some(PasswordProof::default()),
    };
    model.apply(Change::Auth(change)) == Outcome::Done
}

#[test]
fn users_and_tokens_are_suspended_until_they_are_confirmed() {
    let Case { mut model, .. } = case_after(|model, _| {
        create_user(model, "ann");
        create_user(model, "bob");
        assert!(logs_in(model, "ann"));
        let token =
            ApiToken { name: "ci".into(), owner: Some("ann".into()), ..ApiToken::default() };
        model.state.auth.tokens.insert("hash".into(), token);
    });
    let confirm = |model: &mut Model, access| {
        model.apply(Change::Recovery(RecoveryChange::ConfirmAccess { access, by: "root".into() }))
    };
    let named = |name: &str| BTreeSet::from([name.to_owned()]);
    assert!(model.state.auth.sessions.is_empty() && !logs_in(&mut model, "ann"));
    let mistyped = AccessList { users: named("ann"), tokens: named("cj"), ..AccessList::default() };
    assert!(matches!(confirm(&mut model, mistyped), Outcome::Rejected(_)));
    assert!(!logs_in(&mut model, "ann"));

    let ann = AccessList { users: named("ann"), ..AccessList::default() };
    assert_eq!(confirm(&mut model, ann), Outcome::Done);
    assert!(logs_in(&mut model, "ann") && !logs_in(&mut model, "bob"));
    assert!(model.state.check_token_confirmed("hash").is_err());
    let token = AccessList { tokens: named("ci"), ..AccessList::default() };
    assert_eq!(confirm(&mut model, token), Outcome::Done);
    assert_eq!(model.state.check_token_confirmed("hash"), Ok(()));

    model.apply(Change::Auth(AuthChange::DeleteUser { name: "bob".into() }));
    create_user(&mut model, "bob");
    assert!(logs_in(&mut model, "bob"), "a new user is not the suspended one");
}

#[test]
fn certificates_from_before_the_recovery_admit_nobody_until_they_are_confirmed() {
    const DAY_MS: u64 = 24 * 3_600_000;
    let Case { mut model, .. } = case_after(|model, _| {
        model.now = 10 * DAY_MS + 500;
        // The clock of the host that issued Eve's certificate was ahead.
        for (name, not_before_ms) in [("ann", DAY_MS), ("eve", 20 * DAY_MS)] {
            let known = AdminCertificate {
                name: name.into(),
                not_before_ms,
                ..AdminCertificate::default()
            };
            model.state.auth.certificates.insert(name.into(), known);
        }
    });
    let admits = |model: &Model, name: &str, day: u64| {
        model.state.check_certificate_confirmed(name, day * DAY_MS).is_ok()
    };
    assert!(!admits(&model, "ann", 1) && !admits(&model, "eve", 20) && !admits(&model, "bob", 2));
    assert!(admits(&model, "bob", 9), "it was issued in the second of the recovery, and backdated");

    let kept = CertificateId { name: "bob".into(), not_before_ms: 2 * DAY_MS };
    model.state.recovery.suspended.confirm_certificate(kept);
    assert!(admits(&model, "bob", 2));

    let access = AccessList { certificates: ["ann".to_owned()].into(), ..AccessList::default() };
    let change = RecoveryChange::ConfirmAccess { access, by: "bob".into() };
    assert_eq!(model.apply(Change::Recovery(change)), Outcome::Done);
    assert!(admits(&model, "ann", 1) && !admits(&model, "eve", 20));
    assert!(!admits(&model, "ann", 2), "the state has never seen this one");
    assert!(model.state.suspended_access().certificates.iter().eq(["eve"]));
}
