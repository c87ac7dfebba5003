//! Resolves a VM name to backups.
//!
//! A backup records the ID of its VM, and the name that the VM had at the time. The VM may since have been renamed or
//! deleted, and another VM may have taken the name. So the leader resolves a name, and a data mover gets only the ID.

use std::collections::BTreeSet;

use bellwether_core::State;
use bellwether_proto::v1;
use bellwether_types::VmId;
use bellwether_types::text::excerpt;

use super::mover::Access;
use super::repository;
use crate::base::clock::is_in_future;
use crate::base::controller::Controller;
use crate::base::error::Error;

/// How a requested name or ID matches the VM of a backup. Later variants are preferred to earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Match {
    /// The backup's VM had the requested name, but was renamed. No VM has that name now.
    Renamed,
    /// The backup's VM had the requested name, and has been deleted or belongs to another cluster.
    Deleted,
    Current,
}

/// Returns how `vm`, a VM's name or ID, refers to the VM in this backup, or `None` if it does not refer to that VM.
pub fn matches(state: &State, vm: &str, backup: &v1::Backup) -> Option<Match> {
    let id = backup.vm_id.parse::<VmId>().ok();
    let holder = state.find_vm(vm).map(|it| it.id);
    if backup.vm_id == vm || (id.is_some() && id == holder) {
        return Some(Match::Current);
    }
    if id.is_some_and(|id| state.vms.contains_key(&id)) {
        if backup.vm == vm && holder.is_none() {
            return Some(Match::Renamed);
        }
        return None;
    }
    let last_name = id.and_then(|id| state.last_name(id));
    if backup.vm == vm || last_name == Some(vm) {
        return Some(Match::Deleted);
    }
    None
}

/// Selects the backups that a name refers to, from a listing that has each VM's oldest backup first.
#[derive(Default)]
pub struct Named {
    vm_ids: BTreeSet<String>,
}

impl Named {
    /// Whether `vm` refers to this backup's VM. A former name also refers to the backups taken since the renaming.
    pub fn includes(&mut self, state: &State, vm: &str, backup: &v1::Backup) -> bool {
        if matches(state, vm, backup).is_some() {
            self.vm_ids.insert(backup.vm_id.clone());
            return true;
        }
        !backup.vm_id.is_empty() && self.vm_ids.contains(&backup.vm_id)
    }
}

/// Fills in what only the cluster knows about a backup: its VM's latest name, whether that VM exists, and whether the
/// backup is damaged or dated in the future.
pub fn describe(state: &State, backup: &mut v1::Backup) {
    let id = backup.vm_id.parse::<VmId>().ok();
    backup.vm_name = id.and_then(|id| state.last_name(id)).unwrap_or(&backup.vm).to_owned();
    backup.vm_exists = id.is_some_and(|id| state.vms.contains_key(&id));
    backup.order = order(backup);
    backup.is_in_future = is_in_future(backup.at_ms);
    let repository = state.backups.repositories.get(&backup.repository);
    backup.is_damaged = repository.is_some_and(|it| it.damaged.contains(&backup.id));
}

/// The backup's order, also if the data mover of an earlier release has reported none.
pub fn order(backup: &v1::Backup) -> u64 {
    backup.order.max(backup.at_ms)
}

/// A backup whose VM a name may refer to. The greatest candidate is chosen, so the order of the fields matters.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    matched: Match,
    /// Only their dates compare the backups of different VMs. `None` for a date in the future, which is wrong.
    at_ms: Option<u64>,
    vm_id: String,
}

/// Resolves a VM name to a VM ID, considering only backups taken up to `at_ms`. As in a request, 0 is any time. Also
/// returns a note if several VMs have had the name. An ID, or the empty string for all VMs, is returned unchanged.
pub async fn resolve(
    controller: &Controller,
    access: &Access,
    vm: &str,
    at_ms: u64,
) -> Result<(String, Option<String>), Error> {
    if vm.is_empty() {
        return Ok(Default::default());
    }
    if let Ok(id) = vm.parse::<VmId>()
        && id.to_string() == vm
    {
        return Ok((vm.to_owned(), None));
    }
    let mut found = Vec::new();
    let mut has_unreadable = false;
    let note = |backup: v1::Backup| {
        has_unreadable |= !backup.problem.is_empty();
        let is_in_time = at_ms == 0 || backup.at_ms <= at_ms;
        if is_in_time && let Some(matched) = matches(&controller.state(), vm, &backup) {
            let at_ms = if is_in_future(backup.at_ms) { None } else { Some(backup.at_ms) };
            found.push(Candidate { matched, at_ms, vm_id: backup.vm_id });
        }
    };
    repository::list(controller, access, note).await?;
    let Some(best) = found.iter().max() else {
        // No readable backup matches, but an unreadable one may belong to the VM that now has this name. Return that
        // VM's ID instead of an error, so that a verification can report the unreadable backup.
        if has_unreadable && let Some(holder) = controller.state().find_vm(vm) {
            return Ok((holder.id.to_string(), None));
        }
        let when = if at_ms == 0 { "" } else { " from that time or earlier" };
        return Err(lacks(access, &format!("of VM {}{when}", excerpt(vm))));
    };
    let id = best.vm_id.clone();
    let has_namesake =
        controller.state().find_vm(vm).is_some() || found.iter().any(|other| other.vm_id != id);
    if best.matched != Match::Current && has_namesake {
        let note = format!("several VMs have had the name {vm}; this is the one with the ID {id}");
        return Ok((id, Some(note)));
    }
    Ok((id, None))
}

/// For a request that gives both a backup ID and a VM, checks that the backup belongs to that VM.
pub async fn check_named(
    controller: &Controller,
    access: &Access,
    vm: &str,
    backup: &v1::Backup,
) -> Result<(), Error> {
    if vm.is_empty() || backup.vm == vm || matches(&controller.state(), vm, backup).is_some() {
        return Ok(());
    }
    // Only its other backups show whether the VM once had this name.
    let mut had_name = false;
    let note = |other: v1::Backup| {
        if other.vm_id == backup.vm_id && matches(&controller.state(), vm, &other).is_some() {
            had_name = true;
        }
    };
    repository::list(controller, access, note).await?;
    if had_name {
        return Ok(());
    }
    Err(lacks(access, &format!("{} of VM {}", backup.id, excerpt(vm))))
}

fn lacks(access: &Access, which: &str) -> Error {
    let name = &access.name;
    Error::not_found(format!(
        "repository {name} has no backup {which}; `bell backup list` shows them"
    ))
}

#[cfg(test)]
pub mod tests {
    use bellwether_core::Vm;
    use bellwether_core::backup::DeletedVm;
    use bellwether_core::state::Index;
    use bellwether_types::VmRules;

    use super::*;

    pub fn id(number: u128) -> VmId {
        VmId::from_uuid(uuid::Uuid::from_u128(number))
    }

    /// A cluster with these VMs. It also remembers a deleted VM with the ID 9 and the name "last".
    pub fn cluster(vms: &[(u128, &str)]) -> State {
        let mut state = State::default();
        for &(number, name) in vms {
            let (name, kernel) = (name.into(), "/k".into());
            let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
            let vm = Vm::new(id(number), spec.try_into().unwrap(), VmRules::default(), 0);
            state.vms.insert(vm.id, vm);
        }
        state.backups.deleted_vms.push_back(DeletedVm {
            id: id(9),
            name: "last".into(),
            quarantine: None,
            heir: None,
            pool: None,
            is_encrypted: false,
        });
        state.index = Index::of(&state);
        state
    }

    /// A backup that was taken while the VM was named `db`.
    pub fn backup_of(state: &State, vm: u128) -> v1::Backup {
        let mut backup =
            v1::Backup { vm: "db".into(), vm_id: id(vm).to_string(), ..Default::default() };
        describe(state, &mut backup);
        backup
    }

    #[test]
    fn a_former_name_includes_later_backups_until_another_vm_takes_it() {
        let included = |state: &State| {
            let later = v1::Backup { vm: "new".into(), ..backup_of(state, 1) };
            let other = v1::Backup { vm: "web".into(), ..backup_of(state, 3) };
            let mut named = Named::default();
            [backup_of(state, 1), later, other].map(|it| named.includes(state, "db", &it))
        };
        assert_eq!(included(&cluster(&[(1, "new")])), [true, true, false]);
        assert_eq!(included(&cluster(&[(1, "new"), (2, "db")])), [false, false, false]);
    }

    #[test]
    fn a_name_matches_its_current_vm_and_deleted_vms_that_had_it() {
        let found =
            |state: &State, name| [1, 2, 9].map(|vm| matches(state, name, &backup_of(state, vm)));
        let (current, deleted) = (Some(Match::Current), Some(Match::Deleted));
        let state = cluster(&[(1, "db-old"), (2, "db")]);
        assert_eq!(found(&state, "db"), [None, current, deleted]);
        assert_eq!(found(&state, "db-old"), [current, None, None]);
        assert_eq!(found(&state, "last"), [None, None, deleted]);
        assert_eq!(
            found(&cluster(&[(1, "db-old")]), "db"),
            [Some(Match::Renamed), deleted, deleted]
        );
        assert_eq!([1, 8, 9].map(|vm| backup_of(&state, vm).vm_name), ["db-old", "db", "last"]);
    }
}
