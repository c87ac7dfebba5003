//! UEFI boot: loads OVMF into the flash, and finds the boot entries in its variable store.

use std::path::Path;

use bellwether_broker::firmware::installed_ovmf;
use bellwether_types::vm::OVMF_PATHS;
use vm_memory::{Bytes, GuestAddress};

use super::source::Source;
use super::{BootError, bytes};
use crate::devices::flash::is_firmware_volume;
use crate::{GuestMemory, layout};

/// Writes OVMF's code, and the template for its variable store, into the flash.
pub fn load(memory: &GuestMemory) -> Result<(), BootError> {
    let missing = BootError::NotInstalled { what: "UEFI", path: OVMF_PATHS[0][0], package: "ovmf" };
    let [code, template] = installed_ovmf().ok_or(missing)?;
    let code_bytes = layout::FLASH_BYTES - layout::VARIABLES_BYTES;
    let image = [read(template, layout::VARIABLES_BYTES)?, read(code, code_bytes)?].concat();
    memory
        .write_slice(&image, GuestAddress(layout::FLASH))
        .map_err(|source| BootError::Memory { what: "the firmware", source })
}

fn read(path: &Path, bytes: u64) -> Result<Vec<u8>, BootError> {
    let source = Source::open("firmware", path)?;
    let mut image = vec![0; bytes as usize];
    if source.bytes() == bytes {
        source.read(&mut image, 0)?;
    }
    if is_firmware_volume(&image) {
        Ok(image)
    } else {
        Err(BootError::BadPackage { path: source.path(), package: "ovmf" })
    }
}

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
    variables(store).any(|(name, option)| is_boot_entry(name) && !is_made_by_ovmf(option))
}

/// The name and data of each variable that is not deleted.
fn variables(store: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut at = FIRST_VARIABLE;
    let all = std::iter::from_fn(move || {
        let (header, rest) = store.get(at..)?.split_at_checked(VARIABLE_HEADER_BYTES)?;
        let (name, rest) = rest.split_at_checked(bytes::u32_at(header, 36) as usize)?;
        let data = rest.get(..bytes::u32_at(header, 40) as usize)?;
        at = (at + VARIABLE_HEADER_BYTES + name.len() + data.len()).next_multiple_of(4);
        header.starts_with(&START_ID).then_some((header[2], name, data))
    });
    all.filter(|(state, ..)| LIVE_STATES.contains(state)).map(|(_, name, data)| (name, data))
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
