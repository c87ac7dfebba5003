//! Chooses the VM that a restore creates or changes, and the existing disks whose names the restored disks take over.

use std::path::Path;

use bellwether_core::backup::Predecessors;
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::{State, Vm, version};
use bellwether_proto::v1;
use bellwether_types::vm::DiskSpec;

use crate::base::error::Error;

/// Returns the name of the VM to restore into, and the VM itself if it already exists.
///
/// An existing VM is overwritten with another VM's backup only if the request names that VM in its field `name`. A
/// match with the VM name in the backup is not enough, because that name may now belong to someone else's VM.
pub(super) fn target<'a>(
    state: &'a State,
    request: &v1::RestoreBackupRequest,
    backup: &v1::Backup,
) -> Result<(String, Option<&'a Vm>), Error> {
    let typed = request.choice.as_ref().map_or("", |choice| &choice.vm);
    let name = if !request.name.is_empty() {
        &request.name
    } else if typed == backup.vm {
        &backup.vm
    } else {
        &backup.vm_name
    };
    let Some(vm) = state.find_vm(name) else { return Ok((name.clone(), None)) };
    let name = &vm.spec.name;
    if request.name.is_empty() && vm.id.to_string() != backup.vm_id {
        let owner = if backup.vm_exists { &backup.vm_name } else { &backup.vm_id };
        return Err(Error::already_exists(format!(
            "a VM named {name} already exists, and backup {} is of another VM ({owner}); restore it under another \
             name with --as NEW, or give its disks to VM {name} with --as {name} --replace",
            backup.id
        )));
    }
    if !request.replace {
        return Err(Error::already_exists(format!(
            "a VM named {name} already exists; restore under another name with --as NEW, or stop the VM \
             and give it the restored disks with --replace"
        )));
    }
    Ok((name.clone(), Some(vm)))
}

/// Maps each restored disk to the existing disk whose name it takes over. The candidates are the disks that the restore
/// detaches from the VM `old`. First choice is the disk that was backed up, then the one with the recorded name, then
/// the one in the same slot. Without `old`, the disk that was backed up is chosen if no VM uses it.
pub(super) fn predecessors(
    state: &State,
    record: &v1::BackedUpVm,
    old: Option<&Vm>,
    new: &[DiskSpec],
) -> Predecessors {
    let mut recorded = Vec::new();
    if let Some(spec) = &record.spec {
        for disk in &spec.disks {
            recorded.push(Path::new(&disk.path));
        }
    }
    let mut candidates = Vec::new();
    if let Some(vm) = old {
        for (index, disk) in vm.spec.disks.iter().enumerate() {
            candidates.push(Candidate { path: &disk.path, slot: Some(disk.slot_at(index)) });
        }
    } else {
        for (path, disk) in recorded.iter().zip(&record.disks) {
            candidates.push(Candidate { path: successor(state, path, &disk.name), slot: None });
        }
    }
    candidates.retain(|candidate| may_lose_its_name(state, candidate.path, old, new));

    let mut found = Predecessors::new();
    for rule in [MatchBy::Path, MatchBy::Name, MatchBy::Slot] {
        for (index, disk) in new.iter().enumerate().take(recorded.len().min(record.disks.len())) {
            let is_new = is_disk(state, &disk.path) && recorded[index] != disk.path;
            if !is_new || found.contains_key(&text(&disk.path)) {
                continue;
            }
            let position = candidates.iter().position(|candidate| match rule {
                MatchBy::Path => candidate.path == recorded[index],
                MatchBy::Name => has_name(state, candidate.path, &record.disks[index].name),
                MatchBy::Slot => candidate.slot == Some(disk.slot_at(index)),
            });
            if let Some(position) = position {
                found.insert(text(&disk.path), text(candidates.remove(position).path));
            }
        }
    }
    found
}

/// An existing disk whose name a restored disk could take over.
struct Candidate<'a> {
    path: &'a Path,
    /// `None` if no VM has the disk.
    slot: Option<usize>,
}

/// The property that a candidate must share with the disk that was backed up.
#[derive(Clone, Copy)]
enum MatchBy {
    Path,
    Name,
    Slot,
}

/// Whether the file is a disk that no VM uses once the VM `old` has the disks `new`.
fn may_lose_its_name(state: &State, path: &Path, old: Option<&Vm>, new: &[DiskSpec]) -> bool {
    let is_shared = state.users_of(&text(path)).any(|vm| old.is_none_or(|old| old.id != vm.id));
    let is_kept = new.iter().any(|disk| disk.path == path);
    state.version >= version::BY_ID && is_disk(state, path) && !is_shared && !is_kept
}

fn is_disk(state: &State, path: &Path) -> bool {
    state.volume_at(path).is_some_and(|volume| volume.kind == VolumeKind::Disk)
}

fn has_name(state: &State, path: &Path, name: &str) -> bool {
    state.volume_at(path).is_some_and(|volume| volume.name == name)
}

/// The disk that an earlier restore has given this one's name, or else this one.
fn successor<'a>(state: &'a State, path: &'a Path, name: &str) -> &'a Path {
    if let Some(volume) = state.volume_at(path)
        && volume.name.starts_with(&format!("{name}-replaced"))
        && let Some((heir, _)) = state.find_volume(VolumeKind::Disk, name)
    {
        return Path::new(heir);
    }
    path
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use bellwether_core::state::Index;
    use bellwether_core::storage::catalog::{Volume, VolumeState};

    use super::*;
    use crate::backup::choice::tests::{backup_of, cluster, id};
    use crate::backup::record;
    use crate::storage::new_volumes;

    #[test]
    fn replacing_a_vm_from_another_vms_backup_requires_naming_both() {
        let state = cluster(&[(1, "db-old"), (2, "db")]);
        let replace = |of, vm: &str, name: &str| {
            let choice = Some(v1::BackupChoice { vm: vm.into(), ..Default::default() });
            let request = v1::RestoreBackupRequest {
                choice,
                name: name.into(),
                replace: true,
                ..Default::default()
            };
            let found = target(&state, &request, &backup_of(&state, of));
            found.ok().map(|(name, vm)| (name, vm.map(|vm| vm.id)))
        };
        for typed in ["", "db-old", &id(1).to_string()] {
            assert_eq!(replace(1, typed, ""), Some(("db-old".into(), Some(id(1)))));
        }
        assert_eq!(
            [replace(1, "db", ""), replace(8, "", ""), replace(9, "db", "")],
            [None, None, None]
        );
        assert_eq!(replace(1, "db-old", "db"), Some(("db".into(), Some(id(2)))));
        assert_eq!(replace(9, "", ""), Some(("last".into(), None)));
    }

    #[test]
    fn a_restored_disk_is_matched_by_its_original_before_its_slot() {
        let mut state = State { version: version::BY_ID, ..cluster(&[(1, "db")]) };
        for name in ["root", "data", "other", "new-0", "new-1"] {
            let volume = new_volumes::volume(VolumeKind::Disk, name, "", "");
            state
                .catalog
                .volumes
                .insert(format!("/{name}"), Volume { state: VolumeState::Ready, ..volume });
        }
        let attach = |state: &mut State, paths: [&str; 2]| {
            state.vms.get_mut(&id(1)).unwrap().spec.disks = paths.map(DiskSpec::raw).into();
            state.index = Index::of(state);
        };
        attach(&mut state, ["/root", "/data"]);
        let record = record::of(&state, &state.vms[&id(1)]);
        let new = ["/new-0", "/new-1"].map(DiskSpec::raw);
        let found = |state: &State, old| {
            Vec::from_iter(
                predecessors(state, &record, state.vms.get(&id(old)), &new).into_values(),
            )
        };
        attach(&mut state, ["/data", "/root"]);
        assert_eq!(found(&state, 1), ["/root", "/data"]);
        attach(&mut state, ["/root", "/other"]);
        assert_eq!(found(&state, 1), ["/root", "/other"]);
        assert_eq!(found(&state, 9), ["/data"], "a disk that a VM has keeps its name");
    }
}
