//! The saved state of the ACPI fixed hardware.

use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcpiPmV1 {
    pub status: u16,
    pub enable: u16,
    pub control: u16,
}

/// ACPI's general-purpose events, one bit each. Part of the section `devices`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GeneralEventsV1 {
    pub status: u16,
    pub enable: u16,
    /// The events that the guest has ever enabled. `enable` cannot show that, because a guest disables an event while
    /// handling it.
    pub known: u16,
}

impl SavedForm for AcpiPmV1 {
    const KIND: &'static str = "acpi-pm";
    const VERSION: u32 = 1;
}
