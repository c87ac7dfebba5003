//! A host's disks and files for managed Ceph (ADR 0058). `bell` and the agent share these checks.

#![forbid(unsafe_code)]

pub mod device;
mod dir;
pub mod host;

use std::fmt::Display;
use std::path::Path;

pub use dir::{CephDir, Disk};

/// The cause of a failure and its remedy, for an operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub String);

pub type Result<T> = std::result::Result<T, Error>;

/// Adds the operation and its path to an error.
pub trait Context<T> {
    fn context(self, operation: &str, path: &Path) -> Result<T>;
}

impl<T, E: Display> Context<T> for std::result::Result<T, E> {
    fn context(self, operation: &str, path: &Path) -> Result<T> {
        self.map_err(|error| Error(format!("cannot {operation} {}: {error}", path.display())))
    }
}
