//! The size that a raw disk must have, according to its partition table or its file system.
//!
//! A raw disk has no header, so this is the only sign that its end is missing.

use std::fs::File;
use std::os::unix::fs::FileExt;

use crate::header::SECTOR_BYTES;

/// How much of a disk [`described_bytes`] looks at.
pub const LAYOUT_BYTES: usize = 64 << 10;

const MBR_ENTRIES: std::ops::Range<usize> = 446..510;
const MBR_TYPE_GPT: u8 = 0xee;
const GPT_HEADER: usize = 512;
const ISO_DESCRIPTOR: usize = 32 << 10;
const EXT_SUPERBLOCK: usize = 1024;
const EXT_FEATURE_64BIT: u64 = 0x80;

/// The offset at which a disk's last partition or its file system (ISO 9660, ext2 to ext4, XFS) ends. `start` is the
/// beginning of the disk. Returns `None` if the disk has neither a partition table nor such a file system.
///
/// The backup GPT at the end of a disk does not count, because images are often cut after their last partition.
pub fn described_bytes(start: &[u8]) -> Option<u64> {
    if let Some(bytes) = bytes_of_iso(start) {
        return Some(bytes);
    }
    if let Some(last) = last_sector_of_gpt(start) {
        return Some(last.saturating_add(1).saturating_mul(SECTOR_BYTES));
    }
    if let Some(sectors) = sectors_of_mbr(start) {
        return Some(sectors.saturating_mul(SECTOR_BYTES));
    }
    bytes_of_ext(start).or_else(|| bytes_of_xfs(start))
}

/// Whether the file begins like an ISO 9660 or a UDF file system, as a CD drive requires.
pub fn is_cd(file: &File) -> bool {
    let mut identifier = [0; 5];
    file.read_exact_at(&mut identifier, ISO_DESCRIPTOR as u64 + 1).is_ok()
        && matches!(&identifier, b"CD001" | b"BEA01")
}

fn sectors_of_mbr(start: &[u8]) -> Option<u64> {
    let entries = start.get(MBR_ENTRIES)?.chunks(16);
    if !start[MBR_ENTRIES.end..].starts_with(&[0x55, 0xaa]) {
        return None;
    }
    let mut end = None;
    for entry in entries {
        // A file system's boot sector has the same signature as an MBR, but code or text in place of the boot flags.
        if !matches!(entry[0], 0 | 0x80) {
            return None;
        }
        if !matches!(entry[4], 0 | MBR_TYPE_GPT) {
            end = end.max(Some(number(entry, 8, 4)? + number(entry, 12, 4)?));
        }
    }
    end
}

fn last_sector_of_gpt(start: &[u8]) -> Option<u64> {
    let header = start.get(GPT_HEADER..)?;
    if !header.starts_with(b"EFI PART") {
        return None;
    }
    // Without the protective MBR entry, the GPT header is a remnant of an earlier partition table.
    if !start[MBR_ENTRIES].chunks(16).any(|entry| entry[4] == MBR_TYPE_GPT) {
        return None;
    }
    let table = usize::try_from(number(header, 72, 8)?.checked_mul(SECTOR_BYTES)?).ok()?;
    let count = number(header, 80, 4)?;
    let entry_bytes = number(header, 84, 4)?.max(128);
    let mut last = None;
    for entry in start.get(table..)?.chunks_exact(entry_bytes as usize).take(count as usize) {
        let is_used = entry[..16] != [0; 16];
        if is_used {
            last = last.max(number(entry, 40, 8));
        }
    }
    last
}

fn bytes_of_iso(start: &[u8]) -> Option<u64> {
    let descriptor = start.get(ISO_DESCRIPTOR..)?;
    if !descriptor.starts_with(b"\x01CD001") {
        return None;
    }
    Some(number(descriptor, 80, 4)? * number(descriptor, 128, 2)?)
}

fn bytes_of_ext(start: &[u8]) -> Option<u64> {
    let field = |at: usize, len| number(start, EXT_SUPERBLOCK + at, len);
    let log_block_kib = field(24, 4)?;
    let first_block = field(20, 4)?;
    // The ext superblock's signature has only two bytes, so check that other fields are plausible too.
    if field(56, 2)? != 0xef53 || log_block_kib > 6 || first_block > 1 {
        return None;
    }
    let high = if field(96, 4)? & EXT_FEATURE_64BIT == 0 { 0 } else { field(336, 4)? };
    (high << 32 | field(4, 4)?).checked_mul(1024 << log_block_kib)
}

fn bytes_of_xfs(start: &[u8]) -> Option<u64> {
    let (block_bytes, rest) = start.strip_prefix(b"XFSB")?.split_first_chunk()?;
    u64::from_be_bytes(*rest.first_chunk()?).checked_mul(u32::from_be_bytes(*block_bytes).into())
}

/// A little-endian number.
fn number(bytes: &[u8], at: usize, len: usize) -> Option<u64> {
    let mut value = 0;
    for byte in bytes.get(at..at + len)?.iter().rev() {
        value = value << 8 | u64::from(*byte);
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(fields: &[(usize, &[u8])]) -> Option<u64> {
        let mut start = vec![0; LAYOUT_BYTES];
        for (at, bytes) in fields {
            start[*at..][..bytes.len()].copy_from_slice(bytes);
        }
        described_bytes(&start)
    }

    #[test]
    fn disk_size_is_derived_from_the_last_partition_or_the_file_system() {
        let mbr = [(510, &b"\x55\xaa"[..]), (466, b"\x83"), (470, &[8]), (474, &[100])];
        assert_eq!(described(&mbr), Some(108 * 512));
        let header = [(512, &b"EFI PART"[..]), (584, &[2]), (592, &[128]), (596, &[128])];
        let gpt = [&mbr[..], &header, &[(1152, &[1]), (1192, &[199])]].concat();
        assert_eq!(described(&gpt), Some(108 * 512));
        assert_eq!(described(&[&gpt[..], &[(466, b"\xee")]].concat()), Some(200 * 512));
        let iso = [(32768, &b"\x01CD001"[..]), (32848, &[50]), (32897, &[8])];
        assert_eq!(described(&iso), Some(50 * 2048));
        let ext = [(1080, &b"\x53\xef"[..]), (1028, &[9]), (1048, &[2]), (1360, &[1])];
        assert_eq!(described(&ext), Some(9 * 4096));
        assert_eq!(
            described(&[&ext[..], &[(1120, &[0x80])]].concat()),
            Some(((1 << 32) + 9) * 4096)
        );
        assert_eq!(described(&[&ext[..], &mbr].concat()), Some(108 * 512));
        assert_eq!(described(&[(0, b"XFSB"), (6, &[16]), (15, &[7])]), Some(7 * 4096));
    }

    #[test]
    fn unrecognised_contents_have_no_derived_disk_size() {
        assert_eq!(described(&[]), None);
        assert_eq!(described(&[(440, &[b'x'; 70]), (510, b"\x55\xaa")]), None);
        assert_eq!(described_bytes(&[0xee; 500]), None);
    }
}
