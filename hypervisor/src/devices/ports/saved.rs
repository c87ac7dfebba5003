//! The saved state of the ports. Data in transit between the guest agent and the host is not saved: a caller that
//! was waiting for a reply sends its request again.

use serde::{Deserialize, Serialize};

use super::control::ControlV1;
use crate::devices::saved::SavedForm;
use crate::devices::virtio::engine::EngineV1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortsV1 {
    pub engine: EngineV1,
    pub agent: ControlV1,
}

impl SavedForm for PortsV1 {
    const KIND: &'static str = "virtio-console";
    const VERSION: u32 = 1;
}

/// The state of the console port. State files of older builds lack it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalV1 {
    pub control: ControlV1,
    /// Input that the guest has not read yet.
    pub waiting: Vec<u8>,
}

impl SavedForm for TerminalV1 {
    const KIND: &'static str = "hvc";
    const VERSION: u32 = 1;
}
