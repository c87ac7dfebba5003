//! SMBIOS tables (DMTF DSP0134, 2.8), from which a guest reads the identity of its machine.
//!
//! ```text
//! entry point, 31 bytes   system (type 1): maker, product, serial, UUID   OEM strings (type 11)   end (type 127)
//! ```
//!
//! `pc-1` has more structures.

mod pc;

use bellwether_types::VmId;
use vm_memory::{Bytes, GuestAddress};

use super::BootError;
use super::acpi::checksum;
use super::platform::Platform;
use crate::GuestMemory;
use crate::base::layout;

const ENTRY_BYTES: usize = 31;
const VERSION: [u8; 2] = [2, 8];
const MAKER: &str = "Bellwether";
const PRODUCT: &str = "Virtual machine";

/// The entry point and the structures. The entry point's table address is left as 0.
pub struct Smbios {
    pub entry: Vec<u8>,
    pub structures: Vec<u8>,
}

/// Writes the tables where a directly booted guest scans for them.
pub(super) fn write(memory: &GuestMemory, platform: &Platform) -> Result<(), BootError> {
    let bios = if platform.hardware.is_pc() { Some(pc::bios()) } else { None };
    let Smbios { mut entry, structures } = build(platform, bios);
    let at = layout::SMBIOS_START + 32;
    entry[24..28].copy_from_slice(&(at as u32).to_le_bytes());
    seal(&mut entry);
    for (bytes, address) in [(entry, layout::SMBIOS_START), (structures, at)] {
        memory
            .write_slice(&bytes, GuestAddress(address))
            .map_err(|source| BootError::Memory { what: "the SMBIOS tables", source })?;
    }
    Ok(())
}

/// Builds the tables for a firmware boot. The firmware adds the structure that describes itself.
pub(super) fn for_firmware(platform: &Platform) -> Smbios {
    build(platform, None)
}

fn build(platform: &Platform, bios: Option<Vec<u8>>) -> Smbios {
    let mut all: Vec<_> = bios.into_iter().chain([system(platform.vm_id)]).collect();
    if platform.hardware.is_pc() {
        all.extend(pc::structures(platform));
    }
    let oem = platform.oem_strings;
    if !oem.is_empty() {
        let texts: Vec<&str> = oem.iter().map(String::as_str).collect();
        all.push(structure(11, 0xb00, &[texts.len() as u8], &texts));
    }
    all.push(structure(127, 0x7f00, &[], &[]));
    let (count, longest) = (all.len() as u16, all.iter().map(Vec::len).max().unwrap_or(0) as u16);
    let structures = all.concat();
    let mut entry = vec![0; ENTRY_BYTES];
    let mut put = |at: usize, bytes: &[u8]| entry[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, b"_SM_");
    put(5, &[ENTRY_BYTES as u8, VERSION[0], VERSION[1]]);
    put(8, &longest.to_le_bytes());
    put(16, b"_DMI_");
    put(22, &(structures.len() as u16).to_le_bytes());
    put(28, &count.to_le_bytes());
    put(30, &[VERSION[0] << 4 | VERSION[1]]);
    seal(&mut entry);
    Smbios { entry, structures }
}

/// Sets the entry point's two checksums. The checksum of the second half is set first, because the other one covers the
/// whole entry point.
fn seal(entry: &mut [u8]) {
    entry[21] = 0;
    entry[21] = checksum(&entry[16..]);
    entry[4] = 0;
    entry[4] = checksum(entry);
}

fn system(vm_id: VmId) -> Vec<u8> {
    const POWER_SWITCH: u8 = 6;
    let id = vm_id.to_string();
    let mut body = vec![1, 2, 0, 3];
    // The first three fields of a UUID are little-endian here.
    body.extend(vm_id.uuid().to_bytes_le());
    body.extend([POWER_SWITCH, 0, 0]);
    structure(1, 0x100, &body, &[MAKER, PRODUCT, &id])
}

/// Encodes a structure: header, body and strings. The body refers to the strings by number, starting at 1.
fn structure(kind: u8, handle: u16, body: &[u8], texts: &[&str]) -> Vec<u8> {
    let [low, high] = handle.to_le_bytes();
    let mut raw = vec![kind, body.len() as u8 + 4, low, high];
    raw.extend(body);
    for text in texts {
        raw.extend(text.as_bytes());
        raw.push(0);
    }
    if texts.is_empty() {
        raw.push(0);
    }
    raw.push(0);
    raw
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::bytes;

    #[test]
    fn entry_point_is_valid_and_the_tables_contain_the_vm_id() {
        let hardware = Default::default();
        let platform = Platform::example(1, &hardware);
        let Smbios { entry, structures } = for_firmware(&platform);
        assert_eq!((checksum(&entry), checksum(&entry[16..])), (0, 0));
        assert_eq!(usize::from(bytes::u16_at(&entry, 22)), structures.len());
        assert_eq!(structures[..2], [1, 27]);
        assert_eq!(structures[8..16], [0x33, 0x22, 0x11, 0, 0x55, 0x44, 0x77, 0x66]);
        assert!(structures.ends_with(b"eeff\0\0\x7f\x04\x00\x7f\0\0"));
        let oem_strings = &["a=1".into(), "b".into()];
        let Smbios { entry, structures } = for_firmware(&Platform { oem_strings, ..platform });
        assert_eq!((checksum(&entry), bytes::u16_at(&entry, 28)), (0, 3));
        assert!(structures.ends_with(b"\x0b\x05\x00\x0b\x02a=1\0b\0\0\x7f\x04\x00\x7f\0\0"));
    }
}
