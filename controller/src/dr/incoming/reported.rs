//! Checks the file paths that a data mover reports for a point. The mover parses data from the untrusted other site, so
//! the mover is not trusted either.

use std::path::{Path, PathBuf};

use bellwether_core::State;
use bellwether_core::dr::Replication;
use bellwether_core::vm::state_file;
use bellwether_proto::v1;
use bellwether_types::Epoch;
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
    let mut placed = Vec::new();
    if let Some(replica) = replication.vms.get(&id) {
        for file in replica.files.values() {
            placed.push(file.path.as_str());
        }
    }
    let kept = match state.vms.get(&id) {
        Some(old_copy) => record::sources(state, old_copy),
        None => Vec::new(),
    };
    for listed in &vm.files {
        let path = match &listed.file {
            Some(file) => file.path.as_str(),
            None => "",
        };
        // Take the writability from the VM's description, not from its list of files, because the description decides
        // whether the VM opens the file for writing.
        let is_writable = files.iter().any(|it| it.name == listed.name && it.slot.is_some());
        if !is_placed(&layout, &placed, path) && !is_kept(&kept, path, is_writable) {
            return Err(foreign(vm, path));
        }
    }
    let storage = PathBuf::from(agents::storage(state));
    if let Some(file) = &vm.memory
        && !state_file::is_file_of(Path::new(&file.path), &storage, id, Epoch(file.epoch))
    {
        return Err(foreign(vm, &file.path));
    }
    Ok(())
}

/// Whether the path is one of those chosen for the replica, which are `placed`.
fn is_placed(layout: &Layout<'_>, placed: &[&str], path: &str) -> bool {
    if placed.contains(&path) {
        return true;
    }
    // Also accept a chosen path with the suffix `.new`. The receiving mover adds that suffix when this site's old copy
    // of the VM has a read-only file at the path.
    placed.contains(&path.trim_end_matches(".new")) && layout.storage_of(path).is_some()
}

/// Whether this site's old copy of the VM, whose files are `kept`, opens the file in the same way.
fn is_kept(kept: &[v1::BackupSource], path: &str, is_writable: bool) -> bool {
    for source in kept {
        if let Some(file) = &source.file
            && file.path == path
            && source.slot.is_some() == is_writable
        {
            return true;
        }
    }
    false
}

fn foreign(vm: &v1::ReplicaVm, path: &str) -> Error {
    Error::refused(format!(
        "the recovery point gives VM {} the file `{}`, which is not one of its replica; the replica is damaged \
         or has been tampered with, so restore the VM from a backup or replicate it again",
        excerpt(&vm.name),
        excerpt(path)
    ))
}
