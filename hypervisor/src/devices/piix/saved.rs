//! The saved state of the south bridge.

use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IsaBridgeV1 {
    /// The configuration space, which holds the routes of the PIRQs.
    pub config: Vec<u8>,
}

impl SavedForm for IsaBridgeV1 {
    const KIND: &'static str = "piix-isa";
    const VERSION: u32 = 1;
}

/// The state of the power management function. Its event and control registers are saved in the sections `acpi-pm` and
/// `devices` instead, as on `virt-1`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PowerManagementV1 {
    pub config: Vec<u8>,
    /// The PM timer.
    pub ticks: u32,
    /// The timer's top bit has changed since the status register was last updated.
    pub has_overflowed: bool,
    pub smbus_status: u8,
}

impl SavedForm for PowerManagementV1 {
    const KIND: &'static str = "piix-pm";
    const VERSION: u32 = 1;
}
