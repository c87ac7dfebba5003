//! The test guest as a disk image that boots through the BIOS, for VMs that are created from an image.
//!
//! The boot sector loads the guest from the following sectors to the address 1 MiB, and enters it as a PVH loader
//! would.

use anyhow::{Context, Result, ensure};

const SECTOR: usize = 512;
const IMAGE_BYTES: usize = 4 << 20;
/// The largest guest kernel that the boot sector can load.
const GUEST_BYTES_MAX: usize = 0x7_0000;
const LOAD_ADDRESS: usize = 0x10_0000;
/// The guest's command line. The guest's disk journal is off, because writing it would overwrite the boot loader.
pub const CMDLINE: &str =
    "tick_ms=100 tick_quiet_ms=5000 journal_ms=0 dirty_mib_s=1 verify_mib_s=0 agent=1";

/// Offsets in sector 0, which lies at 0x7c00.
const AT_PACKET: usize = 0x100;
const AT_GDT: usize = 0x118;
const AT_GDT_POINTER: usize = 0x130;
const AT_ENTRY: usize = 0x138;
const AT_START_INFO: usize = 0x140;
const AT_CMDLINE: usize = 0x180;

#[rustfmt::skip]
const LOADER: &[u8] = &[
    0xfa, 0x31, 0xc0,                       // cli; xor ax, ax
    0x8e, 0xd8, 0x8e, 0xc0, 0x8e, 0xd0,     // mov   ds, ax; es, ax; ss, ax
    0xbc, 0x00, 0x7c, 0xfc,                 // mov   sp, 0x7c00; cld
    0xbe, 0x00, 0x7d,                       // read: mov si, packet
    0xb4, 0x42, 0xcd, 0x13, 0x72, 0xfe,     // int   13h, ah = 42h; jc $
    0x81, 0x06, 0x06, 0x7d, 0x00, 0x08,     // add   word [packet.segment], 0x800
    0x83, 0x06, 0x08, 0x7d, 0x40,           // add   word [packet.sector], 64
    0x81, 0x3e, 0x06, 0x7d, 0x00, 0x80,     // cmp   word [packet.segment], 0x8000
    0x72, 0xe4,                             // jb    read
    0x66, 0x31, 0xdb, 0xbf, 0x00, 0x80,     // xor   ebx, ebx; mov di, 0x8000
    0x66, 0xb8, 0x20, 0xe8, 0x00, 0x00,     // map: mov eax, 0xe820
    0x66, 0xba, 0x50, 0x41, 0x4d, 0x53,     // mov   edx, "SMAP"
    0x66, 0xb9, 0x14, 0x00, 0x00, 0x00,     // mov   ecx, 20
    0xcd, 0x15, 0x83, 0xc7, 0x18,           // int   15h; add di, 24
    0xff, 0x06, 0x70, 0x7d,                 // inc   word [start_info.memory_map_entries]
    0x66, 0x85, 0xdb, 0x75, 0xe0,           // test  ebx, ebx; jnz map
    0xfa, 0x0f, 0x01, 0x16, 0x30, 0x7d,     // cli; lgdt [gdt_pointer]
    0x0f, 0x20, 0xc0, 0x40, 0x0f, 0x22, 0xc0, // set CR0.PE
    0xea, 0x61, 0x7c, 0x08, 0x00,           // jmp   8:protected
    0x66, 0xb8, 0x10, 0x00,                 // protected: mov ax, 16
    0x8e, 0xd8, 0x8e, 0xc0, 0x8e, 0xd0,     // mov   ds, ax; es, ax; ss, ax
    0xbe, 0x00, 0x00, 0x01, 0x00,           // mov   esi, 0x10000
    0xbf, 0x00, 0x00, 0x10, 0x00,           // mov   edi, 0x100000
    0xb9, 0x00, 0xc0, 0x01, 0x00, 0xf3, 0xa5, // mov ecx, 0x1c000; rep movsd
    0xbb, 0x40, 0x7d, 0x00, 0x00,           // mov   ebx, start_info
    0xff, 0x25, 0x38, 0x7d, 0x00, 0x00,     // jmp   [entry]
];

/// Builds the image from the guest's ELF file.
pub fn build(elf: &[u8]) -> Result<Vec<u8>> {
    let number = |at: usize, len: usize| {
        let bytes = elf.get(at..at + len).context("the guest's ELF file is truncated")?;
        anyhow::Ok(bytes.iter().rev().fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
    };
    let mut image = vec![0; IMAGE_BYTES];
    let (table, entry_len) = (number(0x20, 8)?, number(0x36, 2)?);
    for header in (0..number(0x38, 2)?).map(|index| table + index * entry_len) {
        let (offset, len) = (number(header + 0x08, 8)?, number(header + 0x20, 8)?);
        let at = number(header + 0x18, 8)?.checked_sub(LOAD_ADDRESS);
        let at = at.context("the guest does not begin at 1 MiB")?;
        ensure!(at + len <= GUEST_BYTES_MAX, "the guest is too large for its boot sector");
        let contents =
            elf.get(offset..offset + len).context("the guest's ELF file is truncated")?;
        image[SECTOR + at..][..len].copy_from_slice(contents);
    }
    let words =
        |words: &[u64]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>();
    let cmdline = 0x7c00 + AT_CMDLINE as u64;
    let parts: [(usize, &[u8]); 8] = [
        (0, LOADER),
        // The BIOS disk address packet: read 64 sectors to 1000:0000, starting at sector 1.
        (AT_PACKET, &words(&[0x1000_0000_0040_0010, 1])),
        (AT_GDT, &words(&[0, 0x00cf_9b00_0000_ffff, 0x00cf_9300_0000_ffff])),
        (AT_GDT_POINTER, &words(&[(0x7c00 + AT_GDT as u64) << 16 | 23])),
        (AT_ENTRY, &words(&[number(0x18, 8)? as u64])),
        // `hvm_start_info` version 1, with the memory map at 0x8000.
        (AT_START_INFO, &words(&[1 << 32 | 0x336e_c578, 0, 0, cmdline, 0, 0x8000])),
        (AT_CMDLINE, CMDLINE.as_bytes()),
        (SECTOR - 2, &[0x55, 0xaa]),
    ];
    for (at, bytes) in parts {
        image[at..][..bytes.len()].copy_from_slice(bytes);
    }
    Ok(image)
}
