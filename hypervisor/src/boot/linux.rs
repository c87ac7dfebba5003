//! The 64-bit boot protocol of Linux (Documentation/arch/x86/boot.rst and zero-page.rst): the "zero page" with the
//! data that firmware would provide, and the tables that long mode needs.

use linux_loader::bootparam::{self, boot_e820_entry};
use vm_memory::{ByteValued, Bytes, GuestAddress};

use super::bzimage::Image;
use super::initrd::Initrd;
use super::{BootError, e820};
use crate::GuestMemory;
use crate::base::layout;

/// The `type_of_loader` value for a boot loader without an assigned ID.
const LOADER_UNKNOWN: u8 = 0xff;

/// A null descriptor, an unused one, 64-bit code (0x10), data (0x18) and a task (0x20), as the protocol asks for.
const GDT: [u64; 6] =
    [0, 0, 0x00af_9b00_0000_ffff, 0x00cf_9300_0000_ffff, 0x0000_8b00_0000_0067, 0];

const PRESENT_WRITABLE: u64 = 0b11;
const LARGE: u64 = 1 << 7;
const TABLE_ENTRIES: u64 = 512;
const LARGE_PAGE: u64 = 2 << 20;
/// One page directory for each of the first four GiB.
const DIRECTORIES: u64 = 4;

/// Writes the boot parameters (the zero page), the GDT and the page tables to guest memory, and returns the zero page's
/// address. It does not write the kernel, the initrd or the command line.
pub fn write(
    memory: &GuestMemory,
    ram: &[(u64, u64)],
    image: &Image,
    initrd: Option<&Initrd>,
    rsdp: u64,
) -> Result<u64, BootError> {
    let put = |what, bytes: &[u8], address| {
        memory
            .write_slice(bytes, GuestAddress(address))
            .map_err(|source| BootError::Memory { what, source })
    };
    let map = e820::map_of(ram);
    put("the boot parameters", &boot_params(image, initrd, rsdp, &map), layout::BOOT_PARAMS)?;
    put("the descriptor table", &little_endian(&GDT), layout::GDT)?;
    put("the page tables", &little_endian(&identity_map()), layout::PAGE_TABLES)?;
    Ok(layout::BOOT_PARAMS)
}

/// The offset of the GDT's last byte.
pub const GDT_LIMIT: u16 = size_of::<[u64; GDT.len()]>() as u16 - 1;

fn little_endian(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn boot_params(image: &Image, initrd: Option<&Initrd>, rsdp: u64, map: &[e820::Range]) -> Vec<u8> {
    let mut hdr = image.setup_header();
    hdr.type_of_loader = LOADER_UNKNOWN;
    hdr.cmd_line_ptr = layout::CMDLINE as u32;
    if let Some(initrd) = initrd {
        // The address and the size fit into 32 bits, because an initrd lies below 4 GiB.
        hdr.ramdisk_image = initrd.address as u32;
        hdr.ramdisk_size = initrd.bytes() as u32;
    }
    let mut params = bootparam::boot_params { hdr, acpi_rsdp_addr: rsdp, ..Default::default() };
    for (entry, range) in params.e820_table.iter_mut().zip(map) {
        *entry =
            boot_e820_entry { addr: range.address, size: range.bytes, r#type: range.kind as u32 };
        params.e820_entries += 1;
    }
    params.as_slice().to_vec()
}

/// Builds three consecutive levels of page tables that identity-map the first 4 GiB.
fn identity_map() -> Vec<u64> {
    let table = |index: u64| layout::PAGE_TABLES + index * 4096;
    let entry = |index| table(index) | PRESENT_WRITABLE;
    let mut words = vec![0; TABLE_ENTRIES as usize * (2 + DIRECTORIES as usize)];
    words[0] = entry(1);
    for directory in 0..DIRECTORIES {
        words[(TABLE_ENTRIES + directory) as usize] = entry(2 + directory);
    }
    for (page, word) in (0..).zip(&mut words[2 * TABLE_ENTRIES as usize..]) {
        *word = (page * LARGE_PAGE) | PRESENT_WRITABLE | LARGE;
    }
    words
}

#[cfg(test)]
mod tests {
    use super::super::bzimage::tests::{file_bytes, image_of};
    use super::*;
    use crate::base::bytes::{u32_at, u64_at};

    /// Walks the page tables as a CPU would.
    fn translate(words: &[u64], address: u64) -> u64 {
        let at =
            |table: u64, index: u64| words[((table - layout::PAGE_TABLES) / 8 + index) as usize];
        let pointer = at(layout::PAGE_TABLES, address >> 39 & 511);
        let directory = at(pointer & !0xfff, address >> 30 & 511);
        let page = at(directory & !0xfff, address >> 21 & 511);
        assert_eq!([pointer, directory, page].map(|entry| entry & 0b11), [0b11; 3]);
        assert_ne!(page & LARGE, 0);
        page & !(LARGE_PAGE - 1) | address & (LARGE_PAGE - 1)
    }

    #[test]
    fn the_first_four_gib_are_mapped_to_themselves() {
        let words = identity_map();
        for address in [0, 0x9000, 0x100_0200, 0xbfff_ffff, 0xffff_ffff] {
            assert_eq!(translate(&words, address), address);
        }
        let end = layout::PAGE_TABLES + words.len() as u64 * 8;
        assert!(end <= layout::LOW_END);
    }

    #[test]
    fn boot_params_contain_the_setup_header_and_the_loader_fields() {
        let image = image_of(&file_bytes(8000)).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), [7; 5000]).unwrap();
        let initrd = Initrd::open(file.path(), 0x200_0000..0x400_0000).unwrap();
        let map = [e820::Range { address: 1, bytes: 2, kind: e820::Kind::Reserved }; 3];
        let raw = boot_params(&image, Some(&initrd), 0xe_0000, &map);
        assert_eq!(raw.len(), 4096);
        assert_eq!((&raw[0x202..0x206], raw[0x210]), (&b"HdrS"[..], 0xff));
        assert_eq!(u64_at(&raw, 0x70), 0xe_0000);
        assert_eq!((u32_at(&raw, 0x218), u32_at(&raw, 0x21c)), (0x3ff_e000, 5000));
        assert_eq!(u64::from(u32_at(&raw, 0x228)), layout::CMDLINE);
        assert_eq!((raw[0x1e8], u64_at(&raw, 0x2d0 + 40), raw[0x2d0 + 56]), (3, 1, 2));
        // If the sentinel byte is not zero, the kernel clears fields of the boot parameters (the "zero page").
        assert_eq!(raw[0x1ef], 0);
        let without = boot_params(&image, None, 0xe_0000, &map);
        assert_eq!((u32_at(&without, 0x218), u32_at(&without, 0x21c)), (0, 0));
    }
}
