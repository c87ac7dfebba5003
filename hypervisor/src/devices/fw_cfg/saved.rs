//! The saved state of the firmware configuration device. It includes the items, so a restored guest keeps its
//! original machine description even if the destination VMM would generate a different one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};

use crate::devices::saved::SavedForm;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FwCfgV1 {
    pub selected: u16,
    /// The next byte of the selected item.
    pub offset: u32,
    /// The high half of a DMA address whose low half has not been written yet.
    pub address_high: u32,
    #[serde(serialize_with = "as_bytes")]
    pub items: BTreeMap<u16, Vec<u8>>,
}

/// The encoding is that of the derived code, which would take each byte by itself.
fn as_bytes<S: Serializer>(items: &BTreeMap<u16, Vec<u8>>, to: S) -> Result<S::Ok, S::Error> {
    to.collect_map(items.iter().map(|(key, item)| (key, serde_bytes::Bytes::new(item))))
}

impl SavedForm for FwCfgV1 {
    const KIND: &'static str = "fw-cfg";
    const VERSION: u32 = 1;
}
