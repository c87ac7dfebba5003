//! A test disk whose boot loader prints one sector after another. Its output shows that the firmware's disk reads,
//! output and timer still work.

const SECTOR: usize = 512;
/// The size of the test disk. It has enough sectors for the boot loader to keep printing them for seven minutes. A disk
/// also needs at least 504 KiB, which is one cylinder, or the firmware cannot read it.
const DISK_BYTES: usize = 4 << 20;
const AT_DRIVE: u8 = 0xf0;
const AT_PACKET: u8 = 0xd0;
const AT_SECTOR: u8 = AT_PACKET + 8;

/// A boot sector that prints one sector after the other, one each tick of the firmware's clock.
#[rustfmt::skip]
const LOADER: [u8; 0x49] = [
    0xfa,                                   // cli
    0x31, 0xc0,                             // xor   ax, ax
    0x8e, 0xd8, 0x8e, 0xc0, 0x8e, 0xd0,     // mov   ds, ax; es, ax; ss, ax
    0xbc, 0x00, 0x7c,                       // mov   sp, 0x7c00
    0xfb,                                   // sti
    0x88, 0x16, AT_DRIVE, 0x7d,             // mov   [drive], dl
    0xff, 0x06, AT_SECTOR, 0x7d,            // next: inc word [sector]
    0xbe, AT_PACKET, 0x7d,                  // mov   si, packet
    0x8a, 0x16, AT_DRIVE, 0x7d,             // mov   dl, [drive]
    0xb4, 0x42, 0xcd, 0x13,                 // int   13h, ah = 42h: read sectors
    0x72, 0x1e,                             // jc    fail
    0xbe, 0x00, 0x80,                       // mov   si, 0x8000
    0xac,                                   // print: lodsb
    0x84, 0xc0, 0x74, 0x09,                 // test  al, al; jz wait
    0xb4, 0x0e, 0xbb, 0x07, 0x00,
    0xcd, 0x10,                             // int   10h, ah = 0eh: print a character
    0xeb, 0xf2,                             // jmp   print
    0x8b, 0x0e, 0x6c, 0x04,                 // wait: mov cx, [ticks]
    0xf4,                                   // again: hlt
    0x3b, 0x0e, 0x6c, 0x04, 0x74, 0xf9,     // cmp   cx, [ticks]; je again
    0xeb, 0xd1,                             // jmp   next
    0xb4, 0x0e, 0xb0, 0x21, 0xcd, 0x10,     // fail: print `!`
    0xf4, 0xeb, 0xf7,                       // hlt; jmp fail
];

/// The BIOS disk address packet: read one sector to 0x8000. The loader increments the sector number.
const PACKET: [u8; 8] = [16, 0, 1, 0, 0, 0x80, 0, 0];

pub fn disk() -> Vec<u8> {
    let mut image = vec![0; DISK_BYTES];
    image[..SECTOR].copy_from_slice(&boot_sector(1));
    label(&mut image, 1);
    image
}

/// Builds the boot sector, with `first` as the first sector that the loader prints.
pub fn boot_sector(first: u16) -> [u8; SECTOR] {
    let mut sector = [0; SECTOR];
    sector[..LOADER.len()].copy_from_slice(&LOADER);
    sector[0x100 + usize::from(AT_PACKET)..][..8].copy_from_slice(&PACKET);
    sector[0x100 + usize::from(AT_SECTOR)..][..2].copy_from_slice(&(first - 1).to_le_bytes());
    sector[510..].copy_from_slice(&[0x55, 0xaa]);
    sector
}

/// Writes a text with the sector's number into each sector, from `first` on.
pub fn label(image: &mut [u8], first: usize) {
    for (sector, bytes) in image.chunks_mut(SECTOR).enumerate().skip(first) {
        let text = format!("sector {sector} of the disk\r\n");
        bytes[..text.len()].copy_from_slice(text.as_bytes());
    }
}
