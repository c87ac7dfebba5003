//! The saved state of the host bridge and its ports.

use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PciHostV1 {
    /// The last value written to port 0xcf8.
    pub address: u32,
}

impl SavedForm for PciHostV1 {
    const KIND: &'static str = "pci-host";
    const VERSION: u32 = 1;
}

/// The hotplug registers, one bit per slot. Part of the section `devices`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlugPortsV1 {
    /// Slots with a new device. A slot's bit stays set until the guest reads this register.
    pub come: u32,
    /// Slots with a removal request that the guest has not read yet.
    pub leaving: u32,
    /// Slots with a removal request that has not been cancelled.
    pub asked: u32,
    /// Slots whose device the guest has ejected.
    pub let_go: u32,
}

/// The configuration space of the host bridge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostBridgeV1 {
    pub config: Vec<u8>,
}

impl SavedForm for HostBridgeV1 {
    const KIND: &'static str = "host-bridge";
    const VERSION: u32 = 1;
}
