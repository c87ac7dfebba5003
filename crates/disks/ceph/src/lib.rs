//! A host's disks and files for managed Ceph (ADR 0058). `bell` and the agent share these checks.

#![forbid(unsafe_code)]

pub mod device;
mod dir;
mod error;
pub mod host;

use std::fmt::Display;
use std::path::Path;

pub use dir::{CephDir, Disk};
pub use error::Error;

pub type Result<T> = std::result::Result<T, Error>;

/// Adds the operation and its path to an error.
pub trait Context<T> {
    fn context(self, operation: &str, path: &Path) -> Result<T>;
}

impl<T, E: Display> Context<T> for std::result::Result<T, E> {
    fn context(self, operation: &str, path: &Path) -> Result<T> {
        self.map_err(|error| Error::Failed {
            operation: operation.to_owned(),
            path: path.to_owned(),
            cause: error.to_string(),
        })
    }
}
