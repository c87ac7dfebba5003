//! Parses the parent locator of a differencing VHDX ([MS-VHDX] 2.6.2.6): keys and values in UTF-16.

use super::layout::guid;
use super::{Guid, VhdxError, number};

const VHDX_LOCATOR: Guid = guid(0xb04aefb7_d19e_4a81_b789_25b8e9445913);
const HEADER_BYTES: usize = 20;
const ENTRY_BYTES: usize = 12;
/// The format defines five keys.
const ENTRIES_MAX: usize = 64;
/// In the order in which a reader must try them.
const PATH_KEYS: [&str; 3] = ["relative_path", "volume_path", "absolute_win32_path"];
const DAMAGED: VhdxError = VhdxError::Damaged("its parent locator is invalid");

/// A differencing image's reference to its parent.
#[derive(Clone, Debug)]
pub struct Locator {
    /// The parent's [`super::Vhdx::data_id`] must be one of these. There is a second one during a merge.
    pub linkages: Vec<Guid>,
    /// The parent's paths on Windows, the preferred one first. They are untrusted.
    pub paths: Vec<String>,
}

impl Locator {
    pub(super) fn parse(item: &[u8]) -> Result<Self, VhdxError> {
        let (header, table) = item.split_at_checked(HEADER_BYTES).ok_or(DAMAGED)?;
        if !header.starts_with(&VHDX_LOCATOR) {
            return Err(VhdxError::Unsupported("parent locator"));
        }
        let count = number(header, 18, 2) as usize;
        if count > ENTRIES_MAX {
            return Err(DAMAGED);
        }
        let mut linkages = Vec::new();
        let mut paths = [const { String::new() }; PATH_KEYS.len()];
        for entry in table.as_chunks::<ENTRY_BYTES>().0.get(..count).ok_or(DAMAGED)? {
            let key = text(item, number(entry, 0, 4), number(entry, 8, 2))?;
            let value = text(item, number(entry, 4, 4), number(entry, 10, 2))?;
            if key == "parent_linkage" || key == "parent_linkage2" {
                let digits = value.replace(['{', '-', '}'], "");
                linkages.push(guid(u128::from_str_radix(&digits, 16).map_err(|_| DAMAGED)?));
            } else if let Some(index) = PATH_KEYS.iter().position(|known| *known == key) {
                paths[index] = value;
            }
        }
        let paths = Vec::from_iter(paths.into_iter().filter(|path| !path.is_empty()));
        if linkages.is_empty() || paths.is_empty() {
            return Err(DAMAGED);
        }
        Ok(Self { linkages, paths })
    }
}

fn text(item: &[u8], offset: u64, bytes: u64) -> Result<String, VhdxError> {
    let encoded = item.get(offset as usize..(offset + bytes) as usize).ok_or(DAMAGED)?;
    let units = Vec::from_iter(encoded.as_chunks().0.iter().copied().map(u16::from_le_bytes));
    Ok(String::from_utf16_lossy(&units).trim_end_matches('\0').to_owned())
}
