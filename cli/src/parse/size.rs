//! Sizes of memory and disks, and transfer rates.

use bellwether_types::size;
use bellwether_types::text::excerpt;

/// The largest disk size that may be written as a plain number of MiB, without a unit: 1 TiB.
const PLAIN_DISK_MIB_MAX: u64 = 1 << 20;

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum SizeError {
    /// Has the message of [`bellwether_types::size`].
    #[error("{0}")]
    Invalid(String),
    #[error("`{}` has no unit, and a plain number is MiB, not bytes; write it like 40G or 2T", excerpt(.0))]
    NoUnit(String),
    #[error("`{}` is too large", excerpt(.0))]
    TooLarge(String),
}

pub fn memory_mib(text: &str) -> Result<u64, SizeError> {
    size::parse_memory_mib(text).map_err(SizeError::Invalid)
}

/// The size of a disk in MiB, written like that of memory.
///
/// A plain number means MiB here, but bytes to `qemu-img` and `truncate`. A number that is large enough to be meant as
/// bytes is refused, because an oversized disk cannot be shrunk.
pub fn disk_mib(text: &str) -> Result<u64, SizeError> {
    let mib = memory_mib(text)?;
    if mib > PLAIN_DISK_MIB_MAX && text.trim_end().ends_with(|c: char| c.is_ascii_digit()) {
        return Err(SizeError::NoUnit(text.to_owned()));
    }
    Ok(mib)
}

/// The size of a disk in bytes, written as for [`disk_mib`].
pub fn disk_bytes(text: &str) -> Result<u64, SizeError> {
    disk_mib(text)?.checked_mul(1 << 20).ok_or_else(|| SizeError::TooLarge(text.to_owned()))
}

/// Parses a size in bytes, written like that of a disk. `0` and `none` are returned as 0, whose meaning depends on the
/// option.
pub fn bytes_or_none(text: &str) -> Result<u64, SizeError> {
    if matches!(text, "0" | "none") { Ok(0) } else { disk_bytes(text) }
}

pub fn bytes_per_s(text: &str) -> Result<u64, SizeError> {
    size::bytes_per_s(text).map_err(SizeError::Invalid)
}

pub fn mib_per_s(text: &str) -> Result<u32, SizeError> {
    size::mib_per_s(text).map_err(SizeError::Invalid)
}
