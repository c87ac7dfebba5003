//! Carries the state file of a switchover to the other site.

mod incoming;
mod mirror;

use std::path::{Path, PathBuf};

use bellwether_statefile::StateKey;
pub use incoming::Incoming;
pub use mirror::run as mirror;
use tonic::Status;

use crate::failure::{Failure, Result};

pub fn state_directory(storage: &Path) -> PathBuf {
    storage.join("state")
}

/// The name prefix of a replication's incomplete state files.
pub fn incoming_prefix(replication: &str) -> String {
    format!("incoming.{replication}.")
}

/// Parses the job's key for state files. A jailed mover's job has none, because its jailer derives the key of each
/// file.
fn state_key(bytes: &[u8]) -> Result<StateKey> {
    if bellwether_broker::is_jailed() {
        return Ok(StateKey::brokered());
    }
    let key = bytes.try_into().map_err(|_| Status::invalid_argument("a key has 32 bytes"))?;
    Ok(StateKey::new(key))
}

impl From<bellwether_statefile::StateFileError> for Failure {
    fn from(error: bellwether_statefile::StateFileError) -> Self {
        Self(Status::failed_precondition(error.to_string()))
    }
}
