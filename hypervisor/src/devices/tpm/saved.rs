//! The TPM's saved state.

use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TpmV1 {
    pub crb: CrbV1,
    /// swtpm's state after the last command whose completion the guest has seen. `None` if no state has been loaded
    /// yet.
    pub blobs: Option<BlobsV1>,
}

impl SavedForm for TpmV1 {
    const KIND: &'static str = "tpm";
    const VERSION: u32 = 1;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrbV1 {
    /// The guest has requested locality 0.
    pub is_assigned: bool,
    pub is_idle: bool,
    pub is_cancelled: bool,
    /// Set while the command in the buffer has been started but has not completed. That command runs again after a
    /// restore.
    pub is_started: bool,
    pub has_failed: bool,
    #[serde(with = "serde_bytes")]
    pub buffer: Vec<u8>,
}

/// The TPM's state in swtpm's format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobsV1 {
    /// Seeds, NV indices and persistent keys.
    #[serde(with = "serde_bytes")]
    pub permanent: Vec<u8>,
    /// PCRs, sessions and loaded objects.
    #[serde(with = "serde_bytes")]
    pub volatile: Vec<u8>,
}
