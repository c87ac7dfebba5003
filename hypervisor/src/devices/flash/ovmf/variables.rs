//! OVMF's variable store: its boot entries, and its Secure Boot keys.

use std::ops::Range;

use crate::base::bytes;

/// The offsets of the variable store's header, which follows the firmware volume's header, and of the first variable
/// (edk2: MdeModulePkg/Include/Guid/VariableFormat.h).
const STORE_HEADER: usize = 0x48;
const FIRST_VARIABLE: usize = STORE_HEADER + 28;
const VARIABLE_HEADER_BYTES: usize = 60;
const START_ID: [u8; 2] = [0xaa, 0x55];
/// The states of a valid variable: "added", and "added but about to be replaced".
const LIVE_STATES: [u8; 2] = [0x3f, 0x3e];
/// The GUID that OVMF stores as optional data in the boot entries that it creates for detected devices.
const AUTO_CREATED: [u8; 16] = uuid::uuid!("8108ac4e-9f11-4d59-850e-e21a522c59b2").to_bytes_le();
/// The type and subtype with which a boot entry's device path begins if its program is built into the firmware, as the
/// UEFI shell is.
const FIRMWARE_VOLUME_NODE: [u8; 2] = [4, 7];

/// Whether a variable store has a boot entry that OVMF has not made itself.
pub fn has_guest_entry(store: &[u8]) -> bool {
    variables(store).any(|it| it.is_live && is_boot_entry(it.name) && !is_made_by_ovmf(it.data))
}

/// Whether a store has a platform key that is not turned off in OVMF's menu. Otherwise the firmware verifies nothing.
pub fn has_keys(store: &[u8]) -> bool {
    keys(store).any(|it| it.is_named("PK"))
        && !keys(store).any(|it| it.is_named("SecureBootEnable") && it.data != [1])
}

/// A copy of `store` with the Secure Boot variables of `template` in place of its own; `None` if they do not fit. Other
/// variables stay where they are.
pub fn with_keys_of(store: &[u8], template: &[u8]) -> Option<Vec<u8>> {
    const DELETED: u8 = 0xfd;
    let mut changed = store.to_vec();
    keys(store).for_each(|old| changed[old.place.start + 2] &= DELETED);
    let usable =
        changed.get_mut(..STORE_HEADER + bytes::u32_at(store, STORE_HEADER + 16) as usize)?;
    let mut end = variables(store).last().map_or(FIRST_VARIABLE, |last| last.place.end);
    for Variable { place, .. } in keys(template) {
        usable.get_mut(end..end + place.len())?.copy_from_slice(template.get(place.clone())?);
        end += place.len();
    }
    Some(changed)
}

fn keys(store: &[u8]) -> impl Iterator<Item = Variable<'_>> {
    const NAMES: [&str; 7] =
        ["PK", "KEK", "db", "dbx", "SecureBootEnable", "CustomMode", "VendorKeysNv"];
    variables(store).filter(|it| it.is_live && NAMES.iter().any(|name| it.is_named(name)))
}

struct Variable<'a> {
    /// Where it is in the store, with its header and padding.
    place: Range<usize>,
    is_live: bool,
    name: &'a [u8],
    data: &'a [u8],
}

impl Variable<'_> {
    fn is_named(&self, name: &str) -> bool {
        name.bytes().chain([0]).flat_map(|byte| [byte, 0]).eq(self.name.iter().copied())
    }
}

fn variables(store: &[u8]) -> impl Iterator<Item = Variable<'_>> {
    let mut at = FIRST_VARIABLE;
    std::iter::from_fn(move || {
        let (header, rest) = store.get(at..)?.split_at_checked(VARIABLE_HEADER_BYTES)?;
        let (name, rest) = rest.split_at_checked(bytes::u32_at(header, 36) as usize)?;
        let data = rest.get(..bytes::u32_at(header, 40) as usize)?;
        let (start, is_live) = (at, LIVE_STATES.contains(&header[2]));
        at = (at + VARIABLE_HEADER_BYTES + name.len() + data.len()).next_multiple_of(4);
        header.starts_with(&START_ID).then_some(Variable { place: start..at, is_live, name, data })
    })
}

/// Whether a variable's name is `Boot` and four hexadecimal digits, in zero-terminated UTF-16.
fn is_boot_entry(name: &[u8]) -> bool {
    let is_digit = |unit: &[u8]| unit[0].is_ascii_hexdigit() && unit[1] == 0;
    name.len() == 18 && name.starts_with(b"B\0o\0o\0t\0") && name[8..16].chunks(2).all(is_digit)
}

/// Whether OVMF created this load option itself. A load option has 6 bytes of header, a description, a device path and
/// optional data (UEFI 2.10, 3.1.3).
fn is_made_by_ovmf(option: &[u8]) -> bool {
    let mut path = option.chunks(2).skip(3).skip_while(|unit| *unit != [0, 0]).skip(1);
    option.ends_with(&AUTO_CREATED) || path.next() == Some(&FIRMWARE_VOLUME_NODE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::flash::ovmf::read;

    fn utf16(text: &str) -> Vec<u8> {
        text.encode_utf16().chain([0]).flat_map(u16::to_le_bytes).collect()
    }

    fn entry(state: u8, name: &str, node: [u8; 2], optional: &[u8]) -> Vec<u8> {
        let path = [node[0], node[1], 4, 0];
        let data = [&[1, 0, 0, 0, 4, 0], &utf16("debian")[..], &path, optional].concat();
        let mut variable = vec![0xaa, 0x55, state];
        variable.resize(36, 0);
        variable.extend((utf16(name).len() as u32).to_le_bytes());
        variable.extend((data.len() as u32).to_le_bytes());
        variable.resize(VARIABLE_HEADER_BYTES, 0);
        variable.extend([utf16(name), data].concat());
        variable.resize(variable.len().next_multiple_of(4), 0xff);
        variable
    }

    #[test]
    fn guest_boot_entries_exclude_deleted_entries_and_those_created_by_ovmf() {
        let mut store = vec![0; FIRST_VARIABLE];
        store.extend(entry(0x3f, "Boot0000", FIRMWARE_VOLUME_NODE, &[]));
        store.extend(entry(0x3f, "Boot0001", [2, 1], &AUTO_CREATED));
        store.extend(entry(0x3c, "Boot0002", [4, 1], &[1]));
        store.extend(entry(0x3f, "BootNext", [4, 1], &[]));
        assert!(!has_guest_entry(&[&store[..], &[0xff; 100]].concat()));
        store.extend(entry(0x3f, "Boot000A", [4, 1], &[]));
        assert!(has_guest_entry(&store));
        assert!((0..store.len() - 4).all(|length| !has_guest_entry(&store[..length])));
    }

    #[test]
    fn an_ovmf_file_of_the_wrong_size_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut image = vec![0; 4096];
        image[40..44].copy_from_slice(b"_FVH");
        std::fs::write(file.path(), &image).unwrap();
        assert_eq!(read(file.path(), 4096).unwrap(), image);
        let error = read(file.path(), 8192).unwrap_err().to_string();
        assert!(error.contains("reinstall the package `ovmf`"), "{error}");
    }
}
