//! The saved state of the firmware configuration device. It includes the items, so a restored guest keeps its
//! original machine description even if the destination VMM would generate a different one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FwCfgV1 {
    pub selected: u16,
    /// The next byte of the selected item.
    pub offset: u32,
    /// The high half of a DMA address whose low half has not been written yet.
    pub address_high: u32,
    pub items: BTreeMap<u16, Vec<u8>>,
}

impl SavedForm for FwCfgV1 {
    const KIND: &'static str = "fw-cfg";
    const VERSION: u32 = 1;
}
