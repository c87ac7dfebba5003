//! The operations that the agent's async task for a VM performs on the shared storage.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_agent_steps::{Code, Failure};
use bellwether_claim::{Claim, ClaimRecord, claim_path, console_log};
use bellwether_proto::v1;
use bellwether_proto::v1::mirror_disk_request::Verb;
use bellwether_types::{ClusterId, VmId};

use super::{Command, Details, Reply, VmHost};
use crate::recovery::moves;
use crate::storage::{self, StorageError};

/// The timeout of storage operations. They run on separate threads, so that a hung storage does not block the agent.
const STORAGE_MAX: Duration = Duration::from_secs(15);

/// Removes old state files. `purge` is for a VM that is being deleted: it also removes the claim, the console log, the
/// changed-block tracking files and the records of disk moves.
pub(super) async fn remove_state(
    host: &VmHost,
    command: &Command,
    in_use: Vec<PathBuf>,
) -> Result<Reply, Failure> {
    let Details::RemoveState { storage, purge, kept } = &command.details else {
        return Err(command.without_details());
    };
    let up_to = command.stamped.epoch;
    let task = command.stamped.task_number();
    let (vm, root, purge, kept) = (host.vm, storage.clone(), *purge, kept.clone());
    let (node, boot_id) = (host.node.id, host.node.boot_id);
    let ours = ClaimRecord { vm_id: vm, epoch: up_to, node, boot_id, nonce: task };
    let claim = if purge { Some((claim_path(storage, vm), ours)) } else { None };
    let remove = move || {
        let states = storage::remove_states(&root, vm, up_to, &in_use)?;
        if let Some(kept) = kept {
            storage::remove_checkpoints(&root, vm, task, &kept)?;
        }
        let claim = claim.map(|(path, ours)| remove_claim(&path, ours)).transpose()?;
        if purge {
            let path = console_log::directory(&root, vm);
            let removed = console_log::remove(&path);
            removed.map_err(|source| StorageError::Io { operation: "remove", path, source })?;
            bellwether_tracking::remove_files(&root, vm).map_err(|source| {
                let (operation, path) = ("remove the tracking files in", root.join("claims"));
                StorageError::Io { operation, path, source }
            })?;
            moves::remove(&root, vm)?;
            storage::remove_thin_copies(&root, vm)?;
        }
        Ok(states + u64::from(claim.unwrap_or(false)))
    };
    Ok(Reply::Removed { files: on_storage(storage, remove).await? })
}

/// Records on the storage that a disk move is committed. This must happen before the guest can write to the new disk
/// file.
pub(super) async fn confirm_switch(
    host: &VmHost,
    request: &v1::MirrorDiskRequest,
) -> Result<(), Failure> {
    if request.verb() != Verb::Switch {
        return Ok(());
    }
    let storage = host.node.session.storage().ok_or_else(|| {
        Failure::failed(Code::Unavailable, "the node has not registered yet; retry".to_owned())
    })?;
    let (root, vm, target) = (storage.clone(), host.vm, PathBuf::from(&request.to));
    on_storage(&storage, move || moves::confirm(&root, vm, [target.as_path()])).await
}

pub(super) async fn remove_claimed(vm: VmId, file: &Path) {
    let path = file.to_owned();
    if storage::state_file_epoch(vm, file).is_none() {
        tracing::warn!(vm_id = %vm, path = %path.display(), "not a state file name; file kept");
    } else if let Err(failure) = on_storage(file, move || storage::remove_state(&path)).await {
        tracing::warn!(vm_id = %vm, reason = failure.status.message, "cannot remove the state file after claim-back");
    }
}

/// Removes a claim file, and returns false if there is none. Fails if a VMM holds the claim, because that VMM would
/// keep running the VM unnoticed.
fn remove_claim(path: &Path, ours: ClaimRecord) -> Result<bool, StorageError> {
    if !path.exists() {
        return Ok(false);
    }
    // Failed attempts to run the VM may have left a higher epoch in the claim than the VM has. Use an epoch that the
    // claim accepts; only taking the lock matters here.
    let stored = Claim::peek(path).ok().and_then(|view| view.record).map(|record| record.epoch);
    let epoch = match stored {
        Some(stored) => ours.epoch.max(stored.next()),
        None => ours.epoch,
    };
    let removed = Claim::acquire(path, ClaimRecord { epoch, ..ours }).and_then(Claim::remove);
    removed.map(|()| true).map_err(StorageError::Claim)
}

/// Runs blocking work on the shared storage, with a timeout.
pub(super) async fn on_storage<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, Failure> {
    within(STORAGE_MAX, path, work).await
}

pub(super) async fn within<T: Send + 'static>(
    at_most: Duration,
    path: &Path,
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, Failure> {
    match tokio::time::timeout(at_most, tokio::task::spawn_blocking(work)).await {
        Ok(Ok(result)) => {
            result.map_err(|error| Failure::failed(Code::FailedPrecondition, error.to_string()))
        }
        Ok(Err(error)) => Err(Failure::internal(format!("`{}`: {error}", path.display()))),
        Err(_) => {
            let text = format!(
                "shared storage `{}` timed out after {} s; check its mount on this node",
                path.display(),
                at_most.as_secs()
            );
            Err(Failure::unknown(Code::DeadlineExceeded, text))
        }
    }
}

/// Checks that the storage is mounted, belongs to this cluster, and has its directories.
pub(super) async fn check_storage(storage: &Path, cluster: ClusterId) -> Result<(), Failure> {
    let root = storage.to_owned();
    checked(STORAGE_MAX, storage, move || storage::require_dirs(&root, cluster)).await
}

/// Runs a check with a timeout. No call has been made to the VMM yet, so even a timeout is a definite failure, not an
/// unknown outcome.
async fn checked(
    at_most: Duration,
    storage: &Path,
    work: impl FnOnce() -> Result<(), StorageError> + Send + 'static,
) -> Result<(), Failure> {
    within(at_most, storage, work).await.map_err(|failure| Failure::definite(failure.status))
}

#[cfg(test)]
mod tests {
    use bellwether_agent_core::Outcome;

    use super::*;

    #[tokio::test]
    async fn hung_storage_before_a_prepare_or_a_save_is_a_definite_failure() {
        let (hangs, answer) = std::sync::mpsc::channel::<()>();
        let work = move || {
            let _ = answer.recv_timeout(Duration::from_secs(60));
            Ok(())
        };
        let failure = checked(Duration::from_millis(1), Path::new("/s"), work).await.unwrap_err();
        assert_eq!(failure.status.code, Code::Internal, "another node is to be tried");
        assert_eq!(failure.outcome(), Outcome::Failed);
        drop(hangs);
    }
}
