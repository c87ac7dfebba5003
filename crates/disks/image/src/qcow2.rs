//! Maps disk offsets to their locations in a qcow2 image.
//!
//! ```text
//! byte of the disk:  | number in L1 | number in L2 | byte of the cluster |
//!                          |               |
//! header --> L1 table --> L2 table --> cluster: plain, compressed, zeroes, or none (the parent's)
//! ```
//!
//! The tables are not kept in memory: a few entries at a time are read on demand, through the host's page cache. So
//! memory use does not depend on the size that an image declares, and every entry is checked before it is used.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

use parking_lot::Mutex;

use crate::header::{ENTRY_BITS, Header, ImageError, SECTOR_BYTES};
use crate::packed::{Unpacked, unpack};
use crate::parent::Parent;
use crate::{Source, Stretch};

/// The cluster's offset in an L1 or L2 entry.
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
/// The cluster's refcount is 1, which matters only to writers.
const QCOW_OFLAG_COPIED: u64 = 1 << 63;
/// In an L2 entry: the cluster is compressed.
const QCOW_OFLAG_COMPRESSED: u64 = 1 << 62;
const QCOW_OFLAG_ZERO: u64 = 1;

/// A qcow2 image, open for reading.
pub struct Qcow2 {
    file: File,
    file_bytes: u64,
    header: Header,
    l1: Mutex<Entries>,
    l2: Mutex<Entries>,
    unpacked: Mutex<Unpacked>,
    parent: Parent,
}

/// The sector of a table that was read last.
#[derive(Default)]
struct Entries {
    place: u64,
    bytes: Vec<u8>,
}

/// The location in the image of one byte of the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Found {
    /// The disk is zero up to the offset `end`, and perhaps further.
    Zeroes { end: u64 },
    /// The image has no cluster up to the offset `end`.
    Unallocated { end: u64 },
    /// The cluster is stored uncompressed at the file offset `place`.
    Plain { place: u64 },
    /// The cluster is stored compressed, in `len` bytes at the file offset `place`.
    Packed { place: u64, len: usize },
}

impl Qcow2 {
    /// Reads the header, and refuses an image that cannot be read as one disk from one file.
    pub fn open(file: File) -> Result<Self, ImageError> {
        Self::open_with(file, false)
    }

    /// Like [`Self::open`], but accepts an image that names a backing file. The caller must find and add that parent.
    pub fn open_layer(file: File) -> Result<Self, ImageError> {
        Self::open_with(file, true)
    }

    #[must_use]
    pub fn with_parent(self, parent: Source) -> Self {
        Self { parent: Parent::new(parent), ..self }
    }

    fn open_with(mut file: File, may_have_backing: bool) -> Result<Self, ImageError> {
        // The metadata of a block device gives its length as 0.
        let file_bytes = file.seek(SeekFrom::End(0))?;
        let header = Header::read(&file, file_bytes, may_have_backing)?;
        Ok(Self {
            file,
            file_bytes,
            header,
            l1: Mutex::default(),
            l2: Mutex::default(),
            unpacked: Mutex::default(),
            parent: Parent::default(),
        })
    }

    /// The size of the disk.
    pub fn bytes(&self) -> u64 {
        self.header.disk_bytes
    }

    /// Reads bytes of the disk. Fails if they extend beyond its end.
    pub fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        let end = offset.checked_add(into.len() as u64);
        if end.is_none_or(|end| end > self.bytes()) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (mut rest, mut offset) = (into, offset);
        while !rest.is_empty() {
            let found = self.find(offset)?;
            let len = (self.end_of(found, offset) - offset).min(rest.len() as u64) as usize;
            let (here, after) = rest.split_at_mut(len);
            self.read_found(found, here, offset)?;
            (rest, offset) = (after, offset + len as u64);
        }
        Ok(())
    }

    /// The extent of data or of zeroes that begins at `from`, which must be within the disk.
    pub fn stretch(&self, from: u64) -> Result<Stretch, ImageError> {
        let found = self.find(from)?;
        let end = self.end_of(found, from).min(self.bytes());
        match found {
            Found::Unallocated { .. } => Ok(self.parent.stretch(from, end)?),
            Found::Zeroes { .. } => Ok(Stretch { end, is_data: false }),
            Found::Plain { .. } | Found::Packed { .. } => Ok(Stretch { end, is_data: true }),
        }
    }

    /// Like [`Self::stretch`], but `is_data` says whether the image decides the contents itself, and not its parent.
    pub fn own_stretch(&self, from: u64) -> Result<Stretch, ImageError> {
        let found = self.find(from)?;
        let end = self.end_of(found, from).min(self.bytes());
        Ok(Stretch { end, is_data: !matches!(found, Found::Unallocated { .. }) })
    }

    /// The disk offset up to which the mapping `found` is valid. `found` is the result of looking up `offset`.
    fn end_of(&self, found: Found, offset: u64) -> u64 {
        match found {
            Found::Zeroes { end } | Found::Unallocated { end } => end,
            _ => end_of_block(offset, self.header.cluster_bits),
        }
    }

    fn find(&self, offset: u64) -> Result<Found, ImageError> {
        let (cluster_bits, l2_bits) = (self.header.cluster_bits, self.header.l2_bits());
        let cluster = offset >> cluster_bits;
        let entry = self.entry(&self.l1, self.header.l1_offset, cluster >> l2_bits)?;
        let Some(table) = self.place(entry)? else {
            return Ok(Found::Unallocated { end: end_of_block(offset, cluster_bits + l2_bits) });
        };
        let entry = self.entry(&self.l2, table, cluster & ((1 << l2_bits) - 1))?;
        if entry & QCOW_OFLAG_COMPRESSED != 0 {
            return self.packed(entry);
        }
        let is_zero = self.header.has_zero_mark && entry & QCOW_OFLAG_ZERO != 0;
        match self.place(if is_zero { entry & !QCOW_OFLAG_ZERO } else { entry })? {
            Some(place) if !is_zero => Ok(Found::Plain { place }),
            None if !is_zero => Ok(Found::Unallocated { end: end_of_block(offset, cluster_bits) }),
            _ => Ok(Found::Zeroes { end: end_of_block(offset, cluster_bits) }),
        }
    }

    /// Reads an entry of a table. The caller has checked that the table is within the file.
    fn entry(&self, last: &Mutex<Entries>, table: u64, index: u64) -> Result<u64, ImageError> {
        let offset = index << ENTRY_BITS;
        let place = table + offset / SECTOR_BYTES * SECTOR_BYTES;
        let mut last = last.lock();
        if last.place != place || last.bytes.is_empty() {
            // The file may end with the L1 table's last entry.
            let mut bytes =
                vec![0; self.file_bytes.saturating_sub(place).min(SECTOR_BYTES) as usize];
            self.file.read_exact_at(&mut bytes, place)?;
            *last = Entries { place, bytes };
        }
        let entry =
            last.bytes.get((offset % SECTOR_BYTES) as usize..).and_then(<[u8]>::first_chunk);
        let entry = entry.ok_or(ImageError::Damaged("a table lies beyond the end of the file"))?;
        Ok(u64::from_be_bytes(*entry))
    }

    /// The file offset in a table entry, or `None` if the cluster is unallocated. Checks that it is within the file.
    fn place(&self, entry: u64) -> Result<Option<u64>, ImageError> {
        let place = entry & OFFSET_MASK;
        let cluster_bytes = self.header.cluster_bytes();
        if entry & !(OFFSET_MASK | QCOW_OFLAG_COPIED) != 0 || !place.is_multiple_of(cluster_bytes) {
            return Err(ImageError::Damaged("an L1 or L2 table entry is invalid"));
        }
        if place + cluster_bytes > self.file_bytes && place != 0 {
            return Err(ImageError::Damaged("a cluster lies beyond the end of the file"));
        }
        Ok((place != 0).then_some(place))
    }

    /// Locates a compressed cluster. Its entry gives the exact start, but only the sector in which the cluster ends. A
    /// complete file may end within that sector, so missing data is detected only when the cluster is decompressed.
    fn packed(&self, entry: u64) -> Result<Found, ImageError> {
        let place_bits = 62 - (self.header.cluster_bits - 8);
        let place = entry & ((1 << place_bits) - 1);
        let sectors = (entry & !(QCOW_OFLAG_COPIED | QCOW_OFLAG_COMPRESSED)) >> place_bits;
        let end = (place / SECTOR_BYTES + sectors + 1) * SECTOR_BYTES;
        match end.min(self.file_bytes).checked_sub(place) {
            Some(len) if len > 0 => Ok(Found::Packed { place, len: len as usize }),
            _ => Err(ImageError::Damaged("a compressed cluster lies beyond the end of the file")),
        }
    }

    /// Reads from one cluster, starting at the disk offset `offset`.
    fn read_found(&self, found: Found, into: &mut [u8], offset: u64) -> io::Result<()> {
        let within = offset & (self.header.cluster_bytes() - 1);
        match found {
            Found::Unallocated { .. } => self.parent.read_exact_at(into, offset)?,
            Found::Zeroes { .. } => into.fill(0),
            Found::Plain { place } => self.file.read_exact_at(into, place + within)?,
            Found::Packed { place, len } => {
                let mut unpacked = self.unpacked.lock();
                let cluster = unpacked.get(place, || self.unpack(place, len))?;
                let within = within as usize;
                into.copy_from_slice(&cluster[within..within + into.len()]);
            }
        }
        Ok(())
    }

    fn unpack(&self, place: u64, len: usize) -> Result<Vec<u8>, ImageError> {
        let mut packed = vec![0; len];
        self.file.read_exact_at(&mut packed, place)?;
        let mut cluster = vec![0; self.header.cluster_bytes() as usize];
        unpack(self.header.packing, &packed, &mut cluster)?;
        Ok(cluster)
    }
}

/// The end of the aligned block of 2^`bits` bytes that contains `offset`. It cannot overflow, because a disk's size is
/// limited.
fn end_of_block(offset: u64, bits: u32) -> u64 {
    ((offset >> bits) + 1) << bits
}
