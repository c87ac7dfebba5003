//! Refuses the controllers that a recovery has replaced, because they may return and form a quorum of their own.
//!
//! The recovered controller announces its term to the agents that it reaches. They keep the notice in their data
//! directory, where it survives a reboot, and in `claims/recovery.json` on the storage. Every agent reads that file
//! each second, and before it starts a VMM. So even an agent that the recovered controller has not reached refuses the
//! replaced controllers.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_member::{KnownController, MemberError, write_atomic};
use serde::{Deserialize, Serialize};
use tonic::service::Interceptor;
use tonic::{Request, Status};

use super::relocation;
use crate::node::Node;
use crate::runtime_dir::{RuntimeError, read_tail};
use crate::storage::StorageError;

pub const REPLACED: &str = "this controller was replaced by a recovery of the cluster; stop it";
const FILE: &str = "recovery.json";
const FILE_BYTES_MAX: u64 = 64 << 10;
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// The last recovery of the cluster.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Notice {
    /// Leaders of lower terms are refused.
    pub term: u64,
    pub controllers: Vec<KnownController>,
    /// A controller with an ID below this was replaced, unless it is listed in `controllers`.
    pub members_below: u64,
}

impl Notice {
    fn read(path: &Path) -> Option<Self> {
        let read = read_tail(path, FILE_BYTES_MAX);
        match read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(notice) => Some(notice),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::debug!(path = %path.display(), %error, "cannot read the record of a recovery");
                None
            }
        }
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// Why the notice of a recovery was not persisted.
#[derive(Debug, thiserror::Error)]
pub enum NoticeError {
    #[error(transparent)]
    SaveTerm(#[from] RuntimeError),
    #[error(transparent)]
    SaveNotice(#[from] MemberError),
}

/// Applies and persists the notice of a recovery from a lost quorum, if it is newer than the known one. Returns the
/// Raft term of the newest recovery.
pub fn apply_notice(node: &Node, notice: &Notice) -> Result<u64, NoticeError> {
    if node.terms.record_recovery(notice) {
        tracing::warn!(
            term = notice.term,
            "the cluster was recovered; earlier leaders are refused"
        );
        node.status_cache.hurry();
        node.terms.record_term(notice.term)?;
        let path = node.own_files.data_dir.join(FILE);
        write_atomic(&path, &notice.encode(), 0o600)?;
    }
    Ok(node.terms.recovery_term())
}

/// Loads the notice of the cluster's last recovery, if an earlier agent process saved one in the data directory.
pub fn recall(node: &Node) -> Result<(), RuntimeError> {
    let Some(notice) = Notice::read(&node.own_files.data_dir.join(FILE)) else { return Ok(()) };
    node.terms.record_recovery(&notice);
    node.terms.record_term(notice.term).map(drop)
}

/// Rejects requests from the controllers that a recovery has replaced. This checks the caller's ID, because most
/// requests, such as those for files and networks, carry no term.
pub fn refuse_replaced(node: Arc<Node>) -> impl Interceptor + Clone {
    move |request: Request<()>| {
        let id = bellwether_pki::caller(&request)?.id;
        let notice = node.terms.recovery();
        let is_member = id >= notice.members_below
            || notice.controllers.iter().any(|known| known.id.0 == id)
            || bellwether_proto::recovery_term(&request) > Some(notice.term);
        if is_member { Ok(request) } else { Err(Status::permission_denied(REPLACED)) }
    }
}

fn shared_path(storage: &Path) -> PathBuf {
    storage.join("claims").join(FILE)
}

/// Reads the recovery notice from the shared storage. This may block.
pub fn read_shared(storage: &Path) -> Option<Notice> {
    // Open the directory first. Until then, an NFS client may answer from its cache that the file does not exist.
    drop(std::fs::File::open(storage.join("claims")));
    Notice::read(&shared_path(storage))
}

/// Writes the recovery notice to the shared storage, unless the storage already has this notice or a newer one.
pub fn publish(storage: &Path, notice: &Notice) -> Result<(), StorageError> {
    match read_shared(storage) {
        Some(known) if known.term >= notice.term => Ok(()),
        _ => super::write_shared(&shared_path(storage), &notice.encode()),
    }
}

/// For as long as the agent runs, polls the storage for the notice that announces a recovery from a lost quorum. The
/// path `storage` is used until a controller has named the cluster's storage.
pub async fn watch(node: Arc<Node>, storage: PathBuf) {
    let mut known = relocation::new_path(&node.own_files.data_dir).unwrap_or(storage);
    loop {
        let node = Arc::clone(&node);
        let storage = node.session.storage().unwrap_or_else(|| known.clone());
        if storage != known {
            let (dir, to) = (node.own_files.data_dir.clone(), storage.clone());
            match tokio::task::spawn_blocking(move || relocation::mark(&dir, &to)).await {
                Ok(Ok(())) => known.clone_from(&storage),
                error => tracing::warn!(?error, "cannot record the move of the default storage"),
            }
        }
        let look = move || {
            let notice = read_shared(&storage)?;
            if notice.term <= node.terms.recovery_term()
                || crate::storage::require_owner(&storage, node.cluster).is_err()
            {
                return None;
            }
            Some(apply_notice(&node, &notice))
        };
        if let Ok(Some(Err(error))) = tokio::task::spawn_blocking(look).await {
            tracing::error!(error = error.to_string(), "cannot persist the record of a recovery");
        }
        tokio::time::sleep(READ_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_recovery_does_not_replace_a_newer_one() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("claims")).unwrap();
        assert_eq!(read_shared(dir.path()), None);
        for term in [5, 9, 7] {
            publish(dir.path(), &Notice { term, ..Notice::default() }).unwrap();
        }
        assert_eq!(read_shared(dir.path()).unwrap().term, 9);
    }
}
