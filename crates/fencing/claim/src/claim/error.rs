//! Why a claim was refused or lost.

use std::io;
use std::path::{Path, PathBuf};

use bellwether_types::VmId;
use serde::{Deserialize, Serialize};

use crate::record::ClaimRecord;
use crate::service::wire;

/// A VM could not be claimed.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum ClaimError {
    #[error("claim {}: held by {}", path.display(), holder(by))]
    Held { path: PathBuf, by: Option<ClaimRecord> },
    #[error(
        "claim {}: {ours} is superseded by {stored}; this start command is out of date",
        path.display()
    )]
    Superseded { path: PathBuf, stored: Box<ClaimRecord>, ours: Box<ClaimRecord> },
    #[error(
        "claim {}: belongs to VM {stored}, not to VM {ours}; check the storage path",
        path.display()
    )]
    OtherVm { path: PathBuf, stored: VmId, ours: VmId },
    #[error(
        "claim {}: the claim file is corrupt, so the last epoch is unknown; make sure that the VM is not \
         running on any node, then remove the file",
        path.display()
    )]
    Damaged { path: PathBuf },
    #[error("claim {}: {ours} was succeeded by {stored}", path.display())]
    Lost { path: PathBuf, stored: Box<ClaimRecord>, ours: Box<ClaimRecord> },
    #[error("claim {}: this runner was shut out of the storage: {why}", path.display())]
    ShutOut { path: PathBuf, why: String },
    #[error("claim {}: {operation} failed: {source}", path.display())]
    Io {
        #[serde(deserialize_with = "wire::operation")]
        operation: wire::Operation,
        path: PathBuf,
        #[serde(with = "wire::io_error")]
        source: io::Error,
    },
}

impl ClaimError {
    /// Whether this is EIO, which the NFS client also returns after the server has revoked a lock
    /// (`nfs4_set_rw_stateid` in Linux's fs/nfs).
    pub fn is_eio(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.raw_os_error() == Some(libc::EIO))
    }

    /// Whether the runner has lost the claim permanently.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Lost { .. } | Self::ShutOut { .. })
    }

    pub(super) fn lost(path: &Path, stored: ClaimRecord, ours: ClaimRecord) -> Self {
        Self::Lost { path: path.to_owned(), stored: Box::new(stored), ours: Box::new(ours) }
    }
}

fn holder(by: &Option<ClaimRecord>) -> String {
    by.map_or_else(|| "an unknown runner".to_owned(), |record| record.to_string())
}

pub(crate) fn io_error(
    operation: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> ClaimError {
    move |source| ClaimError::Io { operation, path: path.to_owned(), source }
}
