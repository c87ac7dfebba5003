//! Carries the state file of a switchover to the other site.

mod incoming;
mod mirror;

pub use incoming::Incoming;
pub use mirror::run as mirror;
use tonic::Status;

use crate::failure::{Failure, Result};

fn state_key(bytes: &[u8]) -> Result<bellwether_statefile::StateKey> {
    let key = bytes.try_into().map_err(|_| Status::invalid_argument("a key has 32 bytes"))?;
    Ok(bellwether_statefile::StateKey::new(key))
}

impl From<bellwether_statefile::StateFileError> for Failure {
    fn from(error: bellwether_statefile::StateFileError) -> Self {
        Self(Status::failed_precondition(error.to_string()))
    }
}
