//! Refuses an image whose tables refer to bytes beyond the end of its file.
//!
//! `qemu-img` reads zeros there, and reports success. `qemu-img check` does not help: it passes a VDI image that has
//! lost half of its data, and a qcow2 image that has lost part of its last cluster. The layouts are those of QEMU's
//! docs/interop/qcow2.rst and of its drivers in block/.

use bellwether_image::{ImageError, Packing, check_complete, unpack_cluster};
use bellwether_types::size::SECTOR_BYTES;

use super::{Image, big_endian, little_endian};
use crate::job::length;
use crate::{Error, Format, Job};

/// The size limit of a metadata table in an image, such as a qcow2 L1 table. No image that `qemu-img` opens has a
/// larger one.
const TABLE_BYTES_MAX: u64 = 256 << 20;

const QCOW2_OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
const QCOW2_COPIED: u64 = 1 << 63;
const QCOW2_COMPRESSED: u64 = 1 << 62;
const QCOW2_ZERO: u64 = 1;
const QCOW2_FEATURE_ZSTD: u64 = 1 << 3;
const QCOW2_FEATURE_SUBCLUSTERS: u64 = 1 << 4;

const VMDK_DIRECTORY_AT_END: u64 = u64::MAX;
const VMDK_FLAG_MARKERS: u64 = 1 << 17;
const VMDK_FLAG_COMPRESSED: u64 = 1 << 16;

/// Checks that an image, or one sparse extent of a VMDK, is not truncated. `data` is the external data file of a qcow2
/// image.
pub(super) fn check(
    job: &Job,
    image: &Image,
    format: Format,
    data: Option<&Image>,
) -> Result<(), Error> {
    let file = Bounded::new(job, image)?;
    match format {
        Format::Raw => check_complete(&image.file).map_err(|error| match error {
            ImageError::Io(source) => Error::during("reading the image")(source),
            other => image.invalid(format!("cannot be used, because {other}")),
        }),
        Format::Qcow2 => qcow2(&file, data.map(|data| Bounded::new(job, data)).transpose()?),
        Format::Vmdk => match image.read(0, 4)?.as_slice() {
            b"KDMV" => vmdk_hosted(&file),
            b"COWD" => vmdk_vmfs(&file),
            b"\xbe\xba\xfe\xca" => vmdk_sesparse(&file),
            _ => Ok(()),
        },
        Format::Vdi => vdi(&file),
        Format::Vhd => vhd(&file),
        // `qemu-img` checks the blocks of a VHDX itself, but against the file's length rounded up to a sector. So only
        // a partial last sector needs to be caught here.
        Format::Vhdx => file.require(0, file.bytes.next_multiple_of(SECTOR_BYTES)),
    }
}

/// An image with bounds-checked reads.
pub(super) struct Bounded<'a> {
    job: &'a Job,
    image: &'a Image,
    bytes: u64,
}

impl<'a> Bounded<'a> {
    pub fn new(job: &'a Job, image: &'a Image) -> Result<Self, Error> {
        let bytes = length(&image.file).map_err(Error::during("reading the image"))?;
        Ok(Self { job, image, bytes })
    }

    pub fn require(&self, offset: u64, bytes: u64) -> Result<(), Error> {
        if offset.saturating_add(bytes) > self.bytes {
            return Err(self.incomplete());
        }
        Ok(())
    }

    pub fn read(&self, offset: u64, bytes: u64) -> Result<Vec<u8>, Error> {
        self.job.report("checking the image", 0, 0)?;
        if bytes > TABLE_BYTES_MAX {
            return Err(self.damaged());
        }
        self.require(offset, bytes)?;
        self.image.read(offset, bytes)
    }

    fn incomplete(&self) -> Error {
        Error::Incomplete { file: self.image.name.clone(), bytes: self.bytes }
    }

    fn damaged(&self) -> Error {
        self.image.invalid("has a damaged header")
    }
}

fn sectors(count: u64) -> u64 {
    count.saturating_mul(SECTOR_BYTES)
}

fn qcow2(file: &Bounded<'_>, external: Option<Bounded<'_>>) -> Result<(), Error> {
    let header = file.read(0, 80)?;
    let field = |at: usize, bytes: usize| big_endian(&header[at..at + bytes]);
    let (cluster_bits, disk_bytes) = (field(20, 4), field(24, 8));
    if !(9..=21).contains(&cluster_bits) {
        return Err(file.damaged());
    }
    let features = if field(4, 4) == 2 { 0 } else { field(72, 8) };
    let packing = if features & QCOW2_FEATURE_ZSTD == 0 { Packing::Deflate } else { Packing::Zstd };
    let has_subclusters = features & QCOW2_FEATURE_SUBCLUSTERS != 0;
    let (cluster_bytes, entry_bytes) = (1 << cluster_bits, if has_subclusters { 16 } else { 8 });
    for (number, table) in (0..).zip(file.read(field(40, 8), field(36, 4) * 8)?.chunks(8)) {
        let table = big_endian(table) & QCOW2_OFFSET_MASK;
        if table == 0 {
            continue;
        }
        let entries = file.read(table, cluster_bytes)?;
        let clusters = number * (cluster_bytes / entry_bytes)..disk_bytes.div_ceil(cluster_bytes);
        for (cluster, entry) in clusters.zip(entries.chunks(entry_bytes as usize)) {
            let (entry, bitmap) = (big_endian(&entry[..8]), big_endian(&entry[8..]) as u32);
            let used_bytes = if entry & QCOW2_COMPRESSED != 0 {
                qcow2_compressed(file, entry, cluster_bits, packing)?;
                0
            } else if has_subclusters {
                u64::from(u32::BITS - bitmap.leading_zeros()) * (cluster_bytes / 32)
            } else if entry & QCOW2_ZERO == 0 && entry & (QCOW2_OFFSET_MASK | QCOW2_COPIED) != 0 {
                cluster_bytes
            } else {
                0
            };
            if used_bytes > 0 {
                let bytes = used_bytes.min(disk_bytes - cluster * cluster_bytes);
                external.as_ref().unwrap_or(file).require(entry & QCOW2_OFFSET_MASK, bytes)?;
            }
        }
    }
    Ok(())
}

/// Checks a compressed cluster. Its entry gives only the sector in which the cluster ends, and a complete file may end
/// within that sector.
fn qcow2_compressed(
    file: &Bounded<'_>,
    entry: u64,
    cluster_bits: u64,
    packing: Packing,
) -> Result<(), Error> {
    let offset_bits = 70 - cluster_bits;
    let offset = entry & ((1 << offset_bits) - 1);
    let more_sectors = (entry & !(QCOW2_COPIED | QCOW2_COMPRESSED)) >> offset_bits;
    if sectors(offset / SECTOR_BYTES + more_sectors + 1) <= file.bytes {
        return Ok(());
    }
    let packed = file.read(offset, file.bytes.saturating_sub(offset))?;
    unpack_cluster(packing, &packed, &mut vec![0; 1 << cluster_bits]).map_err(|_| file.incomplete())
}

/// Checks the sparse and streamOptimized extents of VMware Workstation, VirtualBox and OVAs.
fn vmdk_hosted(file: &Bounded<'_>) -> Result<(), Error> {
    let mut header = file.read(0, SECTOR_BYTES)?;
    if little_endian(&header[56..64]) == VMDK_DIRECTORY_AT_END {
        // A streamOptimized image ends with a second header and an end marker, one sector each.
        header = file.read(file.bytes.saturating_sub(sectors(2)), SECTOR_BYTES)?;
        if !header.starts_with(b"KDMV") {
            return Err(file.incomplete());
        }
    }
    let field = |at: usize, bytes: usize| little_endian(&header[at..at + bytes]);
    let (flags, capacity, grain, entries) = (field(8, 4), field(12, 8), field(20, 8), field(44, 4));
    // A file with a capacity of 0 holds no data; it only embeds a descriptor.
    if capacity == 0 {
        return Ok(());
    }
    let table_sectors = grain.checked_mul(entries).filter(|sectors| *sectors > 0);
    let tables = capacity.div_ceil(table_sectors.ok_or_else(|| file.damaged())?);
    let Some((sector, index)) = last_grain(file, field(56, 8), tables, entries)? else {
        return Ok(());
    };
    let bytes = if flags & VMDK_FLAG_MARKERS != 0 {
        // A marker of 12 bytes precedes the grain (data block). It holds the grain's address and its compressed size.
        12 + little_endian(&file.read(sectors(sector), 12)?[8..])
    } else if flags & VMDK_FLAG_COMPRESSED != 0 {
        1
    } else {
        sectors(grain.min(capacity.saturating_sub(index.saturating_mul(grain))))
    };
    file.require(sectors(sector), bytes)
}

/// Checks that a VMDK snapshot, as ESXi writes it on VMFS 5, is not truncated.
fn vmdk_vmfs(file: &Bounded<'_>) -> Result<(), Error> {
    let header = file.read(0, 28)?;
    let field = |at: usize| little_endian(&header[at..at + 4]);
    let last = last_grain(file, field(20), field(24), 4096)?;
    last.map_or(Ok(()), |(sector, _)| file.require(sectors(sector), sectors(field(16))))
}

/// Finds the grain (data block) that is stored last in the file. Returns its sector in the file and its index in the
/// virtual disk.
fn last_grain(
    file: &Bounded<'_>,
    directory_sector: u64,
    tables: u64,
    entries: u64,
) -> Result<Option<(u64, u64)>, Error> {
    let directory = file.read(sectors(directory_sector), tables.saturating_mul(4))?;
    let mut last = None;
    // An entry holds a sector number, except that 0 means unallocated and 1 means all zeros.
    for (table, number) in directory.chunks(4).map(little_endian).zip(0..).filter(|it| it.0 > 1) {
        let grains = file.read(sectors(table), entries * 4)?;
        let grains = grains.chunks(4).map(little_endian).zip(number * entries..);
        last = last.max(grains.filter(|it| it.0 > 1).max());
    }
    Ok(last)
}

/// Checks a snapshot of ESXi on VMFS 6. The top four bits of a table entry give its kind.
fn vmdk_sesparse(file: &Bounded<'_>) -> Result<(), Error> {
    let header = file.read(0, SECTOR_BYTES)?;
    let field = |at: usize| sectors(little_endian(&header[at..at + 8]));
    let (grain_bytes, table_bytes, tables, grains) = (field(24), field(32), field(144), field(192));
    let nth = |start: u64, index: u64, bytes| start.saturating_add(index.saturating_mul(bytes));
    let directory = file.read(field(128), field(136))?;
    for table in directory.chunks(8).map(little_endian).filter(|entry| entry >> 60 == 1) {
        let entries = file.read(nth(tables, table & 0xffff_ffff, table_bytes), table_bytes)?;
        for entry in entries.chunks(8).map(little_endian).filter(|entry| entry >> 60 == 3) {
            let index = (entry >> 48 & 0xfff) | (entry & 0xffff_ffff_ffff) << 12;
            file.require(nth(grains, index, grain_bytes), grain_bytes)?;
        }
    }
    Ok(())
}

fn vdi(file: &Bounded<'_>) -> Result<(), Error> {
    /// A block map entry of this value, or of the next higher one, marks a block without data.
    const DISCARDED: u64 = 0xffff_fffe;
    let header = file.read(0, 388)?;
    let field = |at: usize| little_endian(&header[at..at + 4]);
    let map = file.read(field(340), field(384) * 4)?;
    let last = map.chunks(4).map(little_endian).filter(|block| *block < DISCARDED).max();
    last.map_or(Ok(()), |block| file.require(field(344), (block + 1) * field(376)))
}

/// Checks a VHD. Every VHD ends with a footer, which had 511 bytes in the first versions of the format.
fn vhd(file: &Bounded<'_>) -> Result<(), Error> {
    let footer = file.read(file.bytes.saturating_sub(SECTOR_BYTES), SECTOR_BYTES)?;
    // A block device is usually larger than the image on it, so its end need not hold the footer.
    let has_footer = footer[..9].windows(8).any(|it| it == b"conectix") || file.image.is_device();
    if has_footer {
        Ok(())
    } else if file.read(0, 8)? == b"conectix" {
        Err(file.incomplete())
    } else {
        Err(file.image.invalid(
            "lacks the footer of a VHD, so it is incomplete; download or copy it again, or if it is a raw disk, give \
             --format raw",
        ))
    }
}
