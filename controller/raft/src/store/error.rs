//! Errors of the Raft database.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

use crate::codec::CodecError;

/// Why a controller's database cannot be opened, read or written.
#[derive(Debug, Error)]
pub enum StoreError {
    #[error("{operation} {path}: {source}", path = path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("open raft database {path}: another process has it open", path = path.display())]
    InUse { path: PathBuf },
    #[error("open raft database {path}: {source}", path = path.display())]
    Open { path: PathBuf, source: Box<redb::Error> },
    #[error(
        "open raft database {path}: it is corrupt ({found}); do not start this controller from an \
         older copy, which would lose the votes and log entries that it has acknowledged since",
        path = path.display()
    )]
    Damaged { path: PathBuf, found: String },
    #[error(
        "open raft database: its format is version {found}, and this program reads version \
         {supported} at most; start the newer program"
    )]
    NewerFormat { found: u32, supported: u32 },
    /// The database was lost, and with it the record of this controller's vote. The controller must not start, because
    /// it could vote twice in one term.
    #[error(
        "open raft database {path}: it is missing or empty, but this controller may already have \
         taken part in its cluster (a complete database or {marker} existed). Restore the data \
         directory to its latest state. If that is lost, never start this identity again: move \
         {dir} away and join a controller under another name with a new token (`bell cluster \
         join-token --role controller`)",
        path = path.display(), marker = marker.display(), dir = dir.display()
    )]
    Lost { path: PathBuf, marker: PathBuf, dir: PathBuf },
    #[error("open raft database: it belongs to controller {found}, not to controller {expected}")]
    WrongNode { found: u64, expected: u64 },
    #[error("read {subject} from the raft database: {source}")]
    Corrupt { subject: String, source: CodecError },
    #[error("read the raft log: entry {expected} is missing, entry {found} follows")]
    Hole { expected: u64, found: u64 },
    #[error("{operation}: {source}")]
    Database { operation: &'static str, source: Box<redb::Error> },
    /// A commit failed earlier. What is on disk is unknown, so nothing is ever written again.
    #[error("the raft database has failed: {0}")]
    Failed(String),
    #[error("the raft database is closed")]
    Closed,
}

impl StoreError {
    pub(crate) fn database(operation: &'static str, source: impl Into<redb::Error>) -> Self {
        Self::Database { operation, source: Box::new(source.into()) }
    }
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        let kind = match &error {
            StoreError::Corrupt { .. } | StoreError::Hole { .. } => io::ErrorKind::InvalidData,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}
