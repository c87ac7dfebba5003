//! The saved state of the flash. Its content is in guest memory.

use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

/// The command mode, which determines how the next access is interpreted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// Reads return the content, and a write is a command.
    #[default]
    Array,
    /// Reads return the status register.
    Status,
    /// The next write is data.
    Program,
    /// The next write confirms an erase.
    Erase,
}

/// What the VMM knows about the variable store on the NVRAM disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stored {
    /// The NVRAM disk has not been read yet, so the flash holds the firmware's default variables.
    #[default]
    Unread,
    /// The disk has no variable store yet.
    Blank,
    /// The NVRAM disk matches the flash, except for the changed blocks that are not durable yet (`FlashV1::pending`).
    Formatted,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlashV1 {
    pub mode: Mode,
    pub status: u8,
    pub stored: Stored,
    /// The blocks that are not durable yet, in the order in which they were first changed.
    pub pending: Vec<u8>,
    /// Set when the guest has finished a write to the flash. The guest must not continue until the pending blocks are
    /// durable.
    pub is_due: bool,
}

impl SavedForm for FlashV1 {
    const KIND: &'static str = "flash";
    const VERSION: u32 = 1;
}
