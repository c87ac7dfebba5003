//! Parses the header of a qcow2 image (QEMU's docs/interop/qcow2.txt), and refuses unsupported images.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;

use bellwether_types::DiskFormat;
pub use bellwether_types::size::SECTOR_BYTES;

use crate::Foreign;

pub const MAGIC: [u8; 4] = *b"QFI\xfb";

/// The size of a version 2 header. That of version 3 is longer.
const BYTES_V2: usize = 72;
const BYTES_V3: usize = 104;
const CLUSTER_BITS: std::ops::RangeInclusive<u32> = 9..=21;
/// The largest possible size of a file.
const DISK_BYTES_MAX: u64 = i64::MAX as u64;
/// The base-2 logarithm of the size of a table entry.
pub const ENTRY_BITS: u32 = 3;
/// The longest name of a backing file that the format allows.
const NAME_BYTES_MAX: u32 = 1023;

/// The incompatible feature bits. A reader must refuse an image with one that it does not know.
const FEATURE_DIRTY: u64 = 1;
const FEATURE_CORRUPT: u64 = 1 << 1;
const FEATURE_EXTERNAL_DATA: u64 = 1 << 2;
const FEATURE_COMPRESSION: u64 = 1 << 3;
/// The known feature bits. The dirty bit means that a crash has left stale refcounts, which matter only to writers.
const FEATURES: u64 = FEATURE_DIRTY | FEATURE_CORRUPT | FEATURE_EXTERNAL_DATA | FEATURE_COMPRESSION;

/// Why an image cannot be read. The messages refer to the image as "it"; the caller adds the image's name.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("it cannot be read: {0}")]
    Io(#[from] io::Error),
    #[error("it is not a qcow2 image; specify its actual format")]
    NotQcow2,
    #[error("its format is specified as {given}, but it {found}")]
    OtherFormat { given: DiskFormat, found: Foreign },
    #[error(
        "it is {0} bytes, but the size of a raw disk must be a non-zero multiple of 512 bytes; check \
         that it is a disk image and that the download is complete"
    )]
    NotSectors(u64),
    #[error(
        "it is incomplete: it has {bytes} bytes, but its partitions or file system end at byte {described}; \
         download or copy it again, or if it was shortened on purpose, extend it with `truncate -s {described}`"
    )]
    Incomplete { bytes: u64, described: u64 },
    #[error("it uses unsupported qcow2 version {0}; convert it (`qemu-img convert -O qcow2`)")]
    Version(u32),
    #[error("it is encrypted; decrypt it first (`qemu-img convert` with its key)")]
    Encrypted,
    #[error(
        "it depends on the backing file {0:?}; flatten it first (`qemu-img convert -O qcow2`, on a host \
         that has the backing file)"
    )]
    Backing(String),
    #[error(
        "it uses an external data file; convert it to a single file first (`qemu-img convert -O qcow2`)"
    )]
    ExternalData,
    #[error("it is marked as corrupt; repair it first (`qemu-img check -r all`)")]
    Corrupt,
    #[error(
        "it uses unsupported qcow2 features (bits {0:#x}); convert it without them (`qemu-img convert -O \
         qcow2`)"
    )]
    Features(u64),
    #[error(
        "it is damaged or incomplete: {0}; download it again, or check it with `qemu-img check`"
    )]
    Damaged(&'static str),
}

impl From<ImageError> for io::Error {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Io(source) => source,
            other => Self::new(ErrorKind::InvalidData, other.to_string()),
        }
    }
}

/// The compression type of compressed clusters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Packing {
    Deflate,
    Zstd,
}

/// The header fields that are needed to read the disk's data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Header {
    pub disk_bytes: u64,
    pub cluster_bits: u32,
    /// The offset of the L1 table.
    pub l1_offset: u64,
    /// Whether a cluster can be marked as zeroes.
    pub has_zero_mark: bool,
    pub packing: Packing,
}

impl Header {
    /// Reads the header, and refuses an image that this crate cannot read.
    pub fn read(file: &File, file_bytes: u64, may_have_backing: bool) -> Result<Self, ImageError> {
        let mut bytes = [0; BYTES_V3 + 8];
        let there = (bytes.len() as u64).min(file_bytes) as usize;
        file.read_exact_at(&mut bytes[..there], 0)?;
        if there < BYTES_V2 || bytes[..4] != MAGIC {
            return Err(ImageError::NotQcow2);
        }
        let version = u32_at(&bytes, 4);
        let features = match version {
            2 => 0,
            3 => u64_at(&bytes, 72),
            other => return Err(ImageError::Version(other)),
        };
        check_features(features)?;
        if u32_at(&bytes, 32) != 0 {
            return Err(ImageError::Encrypted);
        }
        if u64_at(&bytes, 8) != 0 && !may_have_backing {
            return Err(backing(file, u64_at(&bytes, 8), u32_at(&bytes, 16)));
        }
        let header = Self {
            disk_bytes: u64_at(&bytes, 24),
            cluster_bits: u32_at(&bytes, 20),
            l1_offset: u64_at(&bytes, 40),
            has_zero_mark: version > 2,
            packing: packing(features, &bytes)?,
        };
        header.check(u32_at(&bytes, 36).into(), file_bytes)?;
        Ok(header)
    }

    pub fn cluster_bytes(&self) -> u64 {
        1 << self.cluster_bits
    }

    /// The base-2 logarithm of the number of entries in an L2 table, which takes one cluster.
    pub fn l2_bits(&self) -> u32 {
        self.cluster_bits - ENTRY_BITS
    }

    fn check(&self, l1_entries: u64, file_bytes: u64) -> Result<(), ImageError> {
        if !CLUSTER_BITS.contains(&self.cluster_bits) {
            return Err(ImageError::Damaged("its cluster size is invalid"));
        }
        let is_disk = (1..=DISK_BYTES_MAX).contains(&self.disk_bytes);
        if !is_disk || !self.disk_bytes.is_multiple_of(SECTOR_BYTES) {
            return Err(ImageError::Damaged("its virtual size is invalid"));
        }
        let needed = self.disk_bytes.div_ceil(1 << (self.cluster_bits + self.l2_bits()));
        let l1_end = self.l1_offset.checked_add(l1_entries << ENTRY_BITS);
        let is_inside = l1_end.is_some_and(|end| end <= file_bytes);
        let is_aligned = self.l1_offset.is_multiple_of(self.cluster_bytes());
        if needed > l1_entries || !is_inside || !is_aligned {
            return Err(ImageError::Damaged("its L1 table has an invalid offset or size"));
        }
        Ok(())
    }
}

fn check_features(features: u64) -> Result<(), ImageError> {
    if features & FEATURE_CORRUPT != 0 {
        return Err(ImageError::Corrupt);
    }
    if features & FEATURE_EXTERNAL_DATA != 0 {
        return Err(ImageError::ExternalData);
    }
    match features & !FEATURES {
        0 => Ok(()),
        unknown => Err(ImageError::Features(unknown)),
    }
}

/// The error for an image with a backing file. That file is never opened: an untrusted image could name any file.
fn backing(file: &File, offset: u64, len: u32) -> ImageError {
    let mut name = vec![0; len.min(NAME_BYTES_MAX) as usize];
    match file.read_exact_at(&mut name, offset) {
        Ok(()) => ImageError::Backing(String::from_utf8_lossy(&name).into_owned()),
        Err(_) => ImageError::Damaged("the name of its backing file cannot be read"),
    }
}

/// The compression type. A header without that field means deflate.
fn packing(features: u64, bytes: &[u8]) -> Result<Packing, ImageError> {
    let is_given = features & FEATURE_COMPRESSION != 0 && u32_at(bytes, 100) > BYTES_V3 as u32;
    match if is_given { bytes[BYTES_V3] } else { 0 } {
        0 => Ok(Packing::Deflate),
        1 => Ok(Packing::Zstd),
        _ => Err(ImageError::Features(FEATURE_COMPRESSION)),
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes[at..at + 4].iter().fold(0, |number, byte| number << 8 | u32::from(*byte))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) << 32 | u64::from(u32_at(bytes, at + 4))
}
