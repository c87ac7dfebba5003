//! The data of IDENTIFY DEVICE and IDENTIFY PACKET DEVICE (ATA8-ACS, 7.16 and 7.17).
//!
//! Guests recognise a disk by its model and serial number, so these never change.

use super::saved::AtaV1;
use crate::devices::block::Disk;

pub const HEADS: u64 = 16;
pub const TRACK_SECTORS: u64 = 63;
/// The most sectors per interrupt of READ MULTIPLE and WRITE MULTIPLE.
pub const MULTIPLE_MAX: u8 = 16;
/// The SET FEATURES argument that selects mode 0, for each kind of DMA.
pub const MULTIWORD_DMA: u8 = 0x20;
pub const ULTRA_DMA: u8 = 0x40;

const CYLINDERS_MAX: u64 = 16383;
const LBA28_SECTORS_MAX: u64 = (1 << 28) - 1;
/// Some words of the identify data count as valid only if bit 14 is set in them.
const VALID: u16 = 1 << 14;

struct Words([u8; 512]);

impl Words {
    /// The identify data that disks and CD drives have in common.
    fn new(model: &str, serial: &[u8], dma_mode: u8) -> Self {
        let selected = |kind| if dma_mode & !7 == kind { 0x100u16 << (dma_mode & 7) } else { 0 };
        let mut words = Self([0; 512]);
        words.text(10..20, serial);
        words.text(23..27, b"1.0");
        words.text(27..47, model.as_bytes());
        // Word 49 advertises DMA, LBA and IORDY. Word 53 says that the words for transfer modes are valid.
        words.set(49, &[0x0f00, VALID, 0, 0, 0x0006]);
        // Multiword DMA 0 to 2, PIO 3 and 4, and their cycle times.
        words.set(63, &[0x0007 | selected(MULTIWORD_DMA), 0x0003, 120, 120, 120, 120]);
        // SATA at 1.5, 3 and 6 Gbit/s.
        words.set(76, &[0x000e]);
        // ATA-4 to ATA8-ACS.
        words.set(80, &[0x01f0]);
        words.set(88, &[0x007f | selected(ULTRA_DMA)]);
        words
    }

    fn set(&mut self, first: usize, words: &[u16]) {
        for (place, word) in self.0[2 * first..].chunks_mut(2).zip(words) {
            place.copy_from_slice(&word.to_le_bytes());
        }
    }

    fn number(&mut self, words: std::ops::Range<usize>, number: u64) {
        let place = &mut self.0[2 * words.start..2 * words.end];
        place.copy_from_slice(&number.to_le_bytes()[..2 * words.len()]);
    }

    /// Stores an ATA string. It is padded with spaces, and each word has its first character in the high byte.
    fn text(&mut self, words: std::ops::Range<usize>, text: &[u8]) {
        for at in 0..2 * words.len() {
            let character = text.get(at).copied().filter(|character| *character != 0);
            self.0[2 * words.start + (at ^ 1)] = character.unwrap_or(b' ');
        }
    }

    fn finish(mut self) -> Vec<u8> {
        self.0[510] = 0xa5;
        with_checksum(self.0)
    }
}

/// Sets the last byte so that all bytes of the page sum to 0.
pub fn with_checksum(mut page: [u8; 512]) -> Vec<u8> {
    page[511] = page[..511].iter().fold(0u8, |sum, byte| sum.wrapping_sub(*byte));
    page.to_vec()
}

pub fn disk(disk: &Disk, sectors: u64, settings: &AtaV1) -> Vec<u8> {
    let mut words = Words::new("Bellwether SATA disk", &disk.id(), settings.dma_mode);
    let cylinders = (sectors / (HEADS * TRACK_SECTORS)).clamp(1, CYLINDERS_MAX);
    let [c, h, s] = [cylinders, HEADS, TRACK_SECTORS].map(|it| it as u16);
    // The disk is not removable, and has this CHS geometry.
    words.set(0, &[0x0040, c, 0, h, 0, 0, s]);
    words.set(47, &[0x8000 | u16::from(MULTIPLE_MAX)]);
    words.set(53, &[0x0007, c, h, s]);
    words.number(57..59, cylinders * HEADS * TRACK_SECTORS);
    words.set(59, &[0x0100 | u16::from(settings.multiple)]);
    words.number(60..62, sectors.min(LBA28_SECTORS_MAX));
    // NCQ with 32 tags.
    words.set(75, &[31, 0x010e]);
    // Supported features: power management, write cache, LBA48, both flush commands, logs and FUA. Words 85 to 87 list
    // the enabled ones.
    let cache = if settings.is_cache_disabled { 0 } else { 0x0020 };
    words.set(82, &[0x0028, VALID | 0x3400, VALID | 0x0060]);
    words.set(85, &[0x0008 | cache, 0x3400, VALID | 0x0060]);
    words.number(100..104, sectors);
    // Sectors of 512 bytes.
    words.set(106, &[VALID]);
    if disk.unmaps() {
        // TRIM is supported, with one 512-byte block of LBA ranges per command. Also report a non-rotating disk,
        // because Windows sends TRIM only to such disks.
        words.set(105, &[1]);
        words.set(169, &[1]);
        words.set(217, &[1]);
    }
    words.finish()
}

pub fn cd_drive(dma_mode: u8) -> Vec<u8> {
    let mut words = Words::new("Bellwether DVD-ROM", b"bellwether-cd", dma_mode);
    // A removable ATAPI CD-ROM device with packets of 12 bytes.
    words.set(0, &[0x85c0]);
    // PACKET and DEVICE RESET are supported and enabled.
    words.set(82, &[0x0210, VALID, VALID, 0x0210, 0, VALID]);
    words.finish()
}
