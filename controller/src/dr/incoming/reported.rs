//! Checks the file paths that a data mover reports for a point. The mover parses data from the untrusted other site, so
//! the mover is not trusted either.

use std::path::Path;

use bellwether_core::State;
use bellwether_core::dr::Replication;
use bellwether_proto::v1;
use bellwether_types::VmId;
use bellwether_types::text::excerpt;

use super::described::Described;
use super::files::Layout;
use crate::backup::record;
use crate::base::agents;
use crate::base::error::Error;

/// Refuses a VM if any of its file paths is not one that this site chose for that VM.
pub fn check(state: &State, replication: &Replication, vm: &v1::ReplicaVm) -> Result<(), Error> {
    let Described { id, files, .. } = Described::of(vm)?;
    let layout = Layout { state, id: &replication.id, peer: replication.peer };
    let placed = replication.vms.get(&id).into_iter().flat_map(|it| it.files.values());
    let placed = Vec::from_iter(placed.map(|file| file.path.as_str()));
    // Also accept a chosen path with the suffix `.new`. The receiving mover adds that suffix when this site's old copy
    // of the VM has a read-only file at the path.
    let is_placed = |path: &str| {
        placed.contains(&path)
            || (placed.contains(&path.trim_end_matches(".new"))
                && layout.storage_of(path).is_some())
    };
    let kept = state.vms.get(&id).map(|kept| record::sources(state, kept)).unwrap_or_default();
    for listed in &vm.files {
        let path = listed.file.as_ref().map_or("", |file| file.path.as_str());
        // Take the writability from the VM's description, not from its list of files, because the description decides
        // whether the VM opens the file for writing.
        let is_writable = files.iter().any(|it| it.name == listed.name && it.slot.is_some());
        let is_kept = kept.iter().any(|source| {
            source.file.as_ref().is_some_and(|file| file.path == path)
                && source.slot.is_some() == is_writable
        });
        if !is_placed(path) && !is_kept {
            return Err(foreign(vm, path));
        }
    }
    match &vm.memory {
        Some(file) if !is_state_file(state, id, file) => Err(foreign(vm, &file.path)),
        _ => Ok(()),
    }
}

/// Whether the file's path has the form `<storage>/state/<vm>.<epoch>.<number>.state`.
fn is_state_file(state: &State, id: VmId, file: &v1::StateFile) -> bool {
    let prefix = Path::new(&agents::storage(state)).join(format!("state/{id}.{}.", file.epoch));
    let rest = prefix.to_str().and_then(|prefix| file.path.strip_prefix(prefix));
    rest.and_then(|rest| rest.strip_suffix(".state")).is_some_and(|it| it.parse::<u64>().is_ok())
}

fn foreign(vm: &v1::ReplicaVm, path: &str) -> Error {
    Error::refused(format!(
        "the recovery point gives VM {} the file `{}`, which is not one of its replica; the replica is damaged \
         or has been tampered with, so restore the VM from a backup or replicate it again",
        excerpt(&vm.name),
        excerpt(path)
    ))
}
