//! Backup policies, notification filters and disk names keep referring to the right VM or disk when it is renamed,
//! deleted or restored.

use super::*;
use crate::access::directories::ServerSecret;
use crate::access::pools::{Pool, PoolChange};
use crate::notifications::{
    Channel, EventFilter, NotificationChange, TargetSettings, WebhookSettings,
};
use crate::version::{BY_ID, CATALOG, DELETED_VM_SETTINGS, READ_DAMAGE};
use crate::vm::profile::Quarantine;

const NAME: &str = "nightly";

fn raise(model: &mut Model, to: u32) {
    assert_eq!(model.apply(Change::RaiseVersion { to, supported_by: [1].into() }), Outcome::Done);
}

fn at_version(version: u32) -> Model {
    let mut model = with_repository(1);
    raise(&mut model, version);
    model
}

fn rename(model: &mut Model, vm: VmId, name: &str) {
    let (name, patch) = (Some(name.into()), Default::default());
    assert_eq!(
        model.apply(Change::Reconfigure { vm, name, patch, hardware: vec![] }),
        Outcome::Done
    );
}

/// Sets a backup policy and a notification target that select VMs by name rather than by ID, as release 0.2 does.
fn select(model: &mut Model, names: &[&str]) {
    let vms = Vec::from_iter(names.iter().map(ToString::to_string));
    let settings = PolicySettings { vms: vms.iter().cloned().collect(), ..settings("@daily") };
    change(model, BackupChange::SetPolicy { name: NAME.into(), settings, now: 0 });
    let url = ServerSecret { value: "https://chat.example".into() };
    let channel = Channel::Webhook(WebhookSettings { url, ..Default::default() });
    let (level, text) = (Level::Info, "backed up".into());
    let filter = EventFilter { level, nodes: vec![], vm_ids: [].into(), vms, pools: vec![], text };
    let settings = TargetSettings { channel, ca_pem: String::new(), filter };
    let set = NotificationChange::Set { name: NAME.into(), settings };
    assert_eq!(model.apply(Change::Notification(set)), Outcome::Done);
}

/// Whether the policy covers the VM. Also checks that the notification target gets the VM's events exactly if the
/// policy covers the VM.
fn is_selected(model: &mut Model, vm: VmId) -> bool {
    let before = waiting(model);
    note_backup(model, vm, NAS, 1);
    let is_covered =
        model.state.backups.policies[NAME].settings.covers(&model.state, &model.state.vms[&vm]);
    assert_eq!(waiting(model) > before, is_covered);
    is_covered
}

fn waiting(model: &Model) -> usize {
    model.state.notifications.targets[NAME].waiting(&model.state).count()
}

fn disk_name(model: &Model, path: &str) -> String {
    model.state.catalog.volumes[path].name.clone()
}

#[test]
fn stored_names_become_ids_when_the_version_rises() {
    let mut model = at_version(CATALOG);
    let db = model.create("db");
    select(&mut model, &["db", "later"]);
    assert!(is_selected(&mut model, db));
    assert!(model.state.backups.policies[NAME].settings.vm_ids.is_empty());
    assert!(model.state.events.iter().all(|event| event.vm_id.is_none()));

    raise(&mut model, BY_ID);
    assert_eq!(waiting(&model), 1, "an event from before the raise is still sent");
    rename(&mut model, db, "db-old");
    let (namesake, later) = (model.create("db"), model.create("later"));
    rename(&mut model, later, "renamed");
    assert_eq!([db, namesake, later].map(|vm| is_selected(&mut model, vm)), [true, false, true]);
}

#[test]
fn only_a_restored_copy_inherits_the_backup_policies_of_a_deleted_vm() {
    let mut model = at_version(BY_ID);
    let deleted = model.create("db");
    select(&mut model, &["db"]);
    rename(&mut model, deleted, "last");
    let quarantine = Some(Quarantine { allow: Vec::new() });
    model.state.vms.get_mut(&deleted).unwrap().profile.quarantine.clone_from(&quarantine);
    delete(&mut model, deleted);
    assert_eq!(model.state.last_quarantine(deleted), quarantine.as_ref());
    assert_eq!(model.state.vm_label(deleted), "last");
    let typed = vec!["last".to_owned(), "nobody".to_owned()];
    let resolved = model.state.resolve_vms(typed, &[deleted].into());
    assert_eq!(resolved, ([deleted].into(), vec!["nobody".to_owned()]));

    let vm = model.create("last");
    assert!(!is_selected(&mut model, vm));
    assert_eq!(model.state.vm_label(deleted), deleted.to_string());
    change(&mut model, BackupChange::Inherit { vm, deleted, predecessors: Default::default() });
    assert!(is_selected(&mut model, vm));
}

#[test]
fn a_deleted_vm_returns_to_its_pool_but_not_to_a_later_one_of_that_name() {
    let change_pool = |model: &mut Model, change| {
        assert_eq!(model.apply(Change::Pool(change)), Outcome::Done);
    };
    let create = || PoolChange::Set { name: "dev".into(), pool: Pool::default() };
    for (version, expected) in [(BY_ID, None), (DELETED_VM_SETTINGS, Some("dev"))] {
        let mut model = at_version(version);
        let vm = model.create("db");
        change_pool(&mut model, create());
        change_pool(&mut model, PoolChange::Assign { vm, pool: "dev".into() });
        note_backup(&mut model, vm, NAS, 1);
        delete(&mut model, vm);
        assert_eq!(model.state.pool_of_deleted(vm), expected);
        change_pool(&mut model, PoolChange::Delete { name: "dev".into() });
        change_pool(&mut model, create());
        assert_eq!(model.state.pool_of_deleted(vm), None);
    }
}

#[test]
fn a_restored_disk_takes_the_name_of_the_one_that_it_replaces() {
    let mut model = at_version(BY_ID);
    let mut old = add_volume(&mut model, VolumeKind::Disk, "root");
    let (vm, _) = provision(&mut model, "web", &[&old], None);
    for (temporary, spare) in [("web-0", "root-replaced"), ("web-1", "root-replaced-2")] {
        let new = add_volume(&mut model, VolumeKind::Disk, temporary);
        let predecessors = [(new.clone(), old.clone())].into();
        let replacement = Replacement { restoring: None, predecessors, ..replacement(&new) };
        let replace = Change::Backup(BackupChange::ReplaceDisks { vm, replacement });
        assert_eq!((replace.min_version(), model.apply(replace)), (BY_ID, Outcome::Done));
        assert_eq!([disk_name(&model, &new), disk_name(&model, &old)], ["root", spare]);
        old = new;
    }
}

#[test]
fn a_disk_is_renamed_only_to_a_valid_name_that_is_free() {
    let mut model = at_version(BY_ID);
    let [root, data] = ["root", "data"].map(|it| add_volume(&mut model, VolumeKind::Disk, it));
    provision(&mut model, "web", &[&root, &data], None);
    let mut rename = |name: &str| {
        let change = CatalogChange::RenameDisk { path: root.clone(), name: name.into() };
        model.apply(Change::Catalog(change))
    };
    assert_refused(rename("data"), "already exists");
    assert_refused(rename("../x"), "not a valid disk name");
    assert_eq!([rename("boot"), rename("boot")], [Outcome::Done, Outcome::Unchanged]);
    assert_eq!(disk_name(&model, &root), "boot");
}

#[test]
fn a_damaged_newest_backup_is_remembered_until_the_next_one() {
    let mut model = at_version(BY_ID);
    let [web, db] = ["web", "db"].map(|name| model.create(name));
    note_backup(&mut model, web, NAS, 10);
    note_backup(&mut model, db, NAS, 20);
    let (repository, damaged) = (NAS.into(), [backup(10).id].into());
    change(
        &mut model,
        BackupChange::NoteVerified { repository, count: 2, damaged, is_complete: true },
    );
    assert!(model.state.backups.repositories[NAS].newest_damaged.iter().eq([&web]));
    note_backup(&mut model, web, NAS, 30);
    assert!(model.state.backups.repositories[NAS].newest_damaged.is_empty());
}

#[test]
fn damage_that_a_read_finds_needs_a_complete_verification() {
    let mut model = at_version(READ_DAMAGE);
    let web = model.create("web");
    note_backup(&mut model, web, NAS, 10);
    let found =
        BackupChange::NoteDamage { repository: NAS.into(), backups: [backup(10).id].into() };
    change(&mut model, found.clone());
    assert!(model.state.backups.repositories[NAS].newest_damaged.iter().eq([&web]));
    for is_complete in [false, true] {
        let (repository, damaged) = (NAS.into(), [backup(10).id].into());
        change(
            &mut model,
            BackupChange::NoteVerified { repository, count: 1, damaged, is_complete },
        );
        assert_eq!(model.state.backups.repositories[NAS].needs_verification, !is_complete);
    }
    assert_eq!(model.apply(Change::Backup(found)), Outcome::Unchanged);

    let (backups, vms) = ([backup(10).id].into(), [web].into());
    change(&mut model, BackupChange::ClearDamage { repository: NAS.into(), backups, vms });
    let nas = &model.state.backups.repositories[NAS];
    assert!(nas.damaged.is_empty() && nas.newest_damaged.is_empty() && !nas.needs_verification);
}

#[test]
fn a_requested_verification_is_remembered() {
    let mut model = at_version(READ_DAMAGE);
    change(&mut model, BackupChange::RequestVerification { repository: NAS.into() });
    assert!(model.state.backups.repositories[NAS].needs_verification);
}

#[test]
fn a_failed_verification_is_remembered_until_a_complete_one_succeeds() {
    let mut model = at_version(BY_ID);
    let (repository, error) = (NAS.into(), "bad index".into());
    change(&mut model, BackupChange::NoteVerificationFailure { repository, error });
    for (is_complete, expected) in [(false, Some("bad index")), (true, None)] {
        let (repository, damaged) = (NAS.into(), Default::default());
        change(
            &mut model,
            BackupChange::NoteVerified { repository, count: 1, damaged, is_complete },
        );
        assert_eq!(model.state.backups.repositories[NAS].verification_error.as_deref(), expected);
    }
}
