//! The description of a sealed state file.

use bellwether_statefile::{Identity, SealedFile};
use bellwether_types::StateFileRef;

use super::{SaveTimes, Saved};

/// A sealed state file, as the API reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sealed {
    pub file: StateFileRef,
    pub times: SaveTimes,
    pub bytes_written: u64,
    pub generation: u64,
}

impl Sealed {
    pub fn of(saved: Saved, identity: Identity) -> Self {
        let SealedFile { path, hash, bytes_written, len: bytes } = saved.file;
        let file = StateFileRef { path, hash, epoch: identity.epoch, bytes };
        Self { file, times: saved.times, bytes_written, generation: identity.generation }
    }
}
