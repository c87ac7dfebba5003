//! Why an operation on a file failed.

use std::io;
use std::path::{Path, PathBuf};

use bellwether_claim::DiskLockError;
use bellwether_types::size::describe;

pub type Result<T> = std::result::Result<T, VolumeError>;

#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// The request is invalid, regardless of the storage's contents.
    #[error("{0}")]
    Invalid(String),
    /// The request is valid, but conflicts with what is currently on the storage.
    #[error("{0}")]
    Refused(String),
    #[error(
        "`{}` is in use by a VM or by another operation; stop the VM, or wait for the operation to end",
        path.display()
    )]
    InUse { path: PathBuf },
    #[error(
        "storage `{}` does not have enough free space{}; delete disks, images or checkpoints that you no \
         longer need, enlarge the storage or its quota, or use another storage",
        storage.display(),
        shortage(*needed_bytes, *free_bytes)
    )]
    Full { storage: PathBuf, needed_bytes: Option<u64>, free_bytes: Option<u64> },
    #[error("the operation was cancelled")]
    Cancelled,
    #[error(transparent)]
    Lock(DiskLockError),
    #[error("cannot {operation} `{}`: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
}

impl VolumeError {
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

fn shortage(needed_bytes: Option<u64>, free_bytes: Option<u64>) -> String {
    match (needed_bytes.map(describe), free_bytes.map(describe)) {
        (Some(needed), Some(free)) => format!(" ({needed} needed, {free} free)"),
        (None, Some(free)) => format!(" ({free} free)"),
        (_, None) => String::new(),
    }
}

/// Adds the operation and the path to an I/O error.
pub trait Context<T> {
    fn context(self, operation: &'static str, path: &Path) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for std::result::Result<T, E> {
    fn context(self, operation: &'static str, path: &Path) -> Result<T> {
        self.map_err(|error| VolumeError::Io { operation, path: path.into(), source: error.into() })
    }
}

/// Turns "no such file" into `None`.
pub fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}
