//! Segments: pages that were written again after round 0, appended while the guest ran.
//!
//! ```text
//! offset in the segment
//! 0       magic `BWROUND\n`
//! 8       version of the segment (4), round (4)
//! 16      VM id (16), epoch (8), generation (8): whose save this is
//! 48      pages (4), pages with data (4)
//! 56      for each page, ascending: its number (8; bit 63: it is zero now and has no data),
//!         XXH3-64 of it, seeded with its number (8; 0 for a page of zeros)
//! ..      version 2, in a file that is encrypted: for each page the other half of its tag (8), the
//!         first half of which stands in the place of the checksum
//! ..      XXH3-64 over all bytes before (8)
//! ..      zeros, to a multiple of 4096; then the data of the pages, in the same order
//! ```
//!
//! A segment is self-describing, so a reader that knows its offset can verify it before the file is sealed. Only
//! the sealed segment table confirms that it belongs to the file. A full segment is 4 MiB. Each page has its own
//! checksum, so that it can be read on its own.
//!
//! The segment table has a 24-byte row for each segment: offset (8), round (4), pages (4), checksum of the
//! segment's header (8). Later rows override earlier ones.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::buffer::AlignedBuf;
use crate::bytes::{Decoder, Encoder};
use crate::chunk::{PAGE_SIZE, is_zero};
use crate::cipher::Cipher;
use crate::error::FormatError;
use crate::header::Identity;
use crate::tables::SegmentTable;

/// Number of pages in a full segment. Its header is then 16 KiB, and the whole segment 4 MiB.
pub const SEGMENT_PAGES_MAX: usize = 1020;
/// The size of a row of the segment table.
pub(crate) const ROW_SIZE: u64 = 24;
/// The largest segment table that a reader accepts. It is enough for 4 TiB of data in later pre-copy rounds.
pub(crate) const TABLE_MAX: u64 = (1 << 20) * ROW_SIZE;

const MAGIC: [u8; 8] = *b"BWROUND\n";
/// The segment versions in unencrypted and encrypted files.
const VERSION: u32 = 1;
const VERSION_ENCRYPTED: u32 = 2;
const PAGE: usize = PAGE_SIZE as usize;
const FIXED: usize = 56;
/// The longest header, that of a full encrypted segment.
const HEAD_MAX: usize = 6 * PAGE;
const ZERO: u64 = 1 << 63;
/// An upper bound for file offsets, far beyond any real file.
const OFFSET_MAX: u64 = 1 << 60;

/// The location and header checksum of a segment. It is a row of the segment table, and also what the source announces
/// for a new segment. Values sort as in the table: by round, then by offset.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SegmentRef {
    /// The round that wrote the segment, 1 or higher.
    pub round: u32,
    pub offset: u64,
    /// Number of pages in the segment, including zero pages.
    pub pages: u32,
    /// XXH3-64 of the header, which holds the checksum of each page.
    pub checksum: u64,
}

/// One page in a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PageVersion {
    pub page: u64,
    /// The round that wrote this version of the page.
    pub round: u32,
    /// The file offset of the page's data; `None` for a page of zeros.
    pub offset: Option<u64>,
    checksum: u64,
    tag_rest: u64,
}

impl PageVersion {
    /// Verifies the page, and decrypts it in place if the file is encrypted.
    pub(crate) fn open(
        &self,
        cipher: Option<&Cipher>,
        bytes: &mut [u8],
    ) -> Result<(), FormatError> {
        let is_good = match (cipher, self.offset) {
            (Some(cipher), Some(at)) => cipher.open(at, [self.checksum, self.tag_rest], bytes),
            _ => page_checksum(self.page, bytes) == self.checksum,
        };
        if is_good { Ok(()) } else { Err(FormatError::PageDamaged { page: self.page }) }
    }
}

impl SegmentRef {
    /// The length of the header, including padding.
    pub(crate) fn head_length(&self, is_encrypted: bool) -> usize {
        head_length(self.pages as usize, is_encrypted)
    }

    /// Rejects values that no writer produces, so that later arithmetic on them is safe.
    pub(crate) fn check_place(&self) -> Result<(), FormatError> {
        let sized = (1..=SEGMENT_PAGES_MAX).contains(&(self.pages as usize));
        let placed = self.offset.is_multiple_of(PAGE_SIZE) && self.offset < OFFSET_MAX;
        if sized && placed && self.round > 0 {
            return Ok(());
        }
        Err(FormatError::SegmentDamaged { offset: self.offset, what: "invalid location" })
    }

    pub(crate) fn encode(&self, e: &mut Encoder) {
        e.u64(self.offset).u32(self.round).u32(self.pages).u64(self.checksum);
    }

    /// Decodes and verifies the header that was read from this segment's offset. Never panics.
    pub(crate) fn decode_head(
        &self,
        identity: &Identity,
        page_count: u64,
        is_encrypted: bool,
        head: &[u8],
    ) -> Result<Vec<PageVersion>, FormatError> {
        let offset = self.offset;
        let damaged = |what| FormatError::SegmentDamaged { offset, what };
        let covered = FIXED + row_size(is_encrypted) * self.pages as usize;
        let bytes = head.get(..covered).ok_or(damaged("too short"))?;
        let mut d = Decoder::new(head);
        if d.array() != Some(MAGIC) {
            return Err(damaged("no magic number"));
        }
        let version = d.u32().ok_or(damaged("too short"))?;
        if version != head_version(is_encrypted) {
            return Err(FormatError::NewerSegment { offset, found: version });
        }
        let stored = head.get(covered..covered + 8).ok_or(damaged("too short"))?;
        if xxh3_64(bytes) != self.checksum || stored != self.checksum.to_le_bytes() {
            return Err(damaged("bad header checksum"));
        }
        let found = decode_fixed(&mut d).ok_or(damaged("too short"))?;
        if found.identity != *identity {
            let (found, expected) = (found.identity.to_string(), identity.to_string());
            return Err(FormatError::ForeignSegment { offset, found, expected });
        }
        if (found.round, found.pages) != (self.round, self.pages) {
            return Err(damaged("not the expected segment"));
        }
        let data = offset + self.head_length(is_encrypted) as u64;
        let mut pages = decode_pages(&mut d, &found, data).ok_or(damaged("invalid page list"))?;
        if is_encrypted {
            for page in &mut pages {
                page.tag_rest = d.u64().ok_or(damaged("too short"))?;
            }
        }
        let ascending = pages.windows(2).all(|pair| pair[0].page < pair[1].page);
        let inside = pages.last().is_none_or(|last| last.page < page_count);
        if ascending && inside { Ok(pages) } else { Err(damaged("invalid page numbers")) }
    }
}

/// The fixed-size fields that precede the page list.
struct Fixed {
    round: u32,
    identity: Identity,
    pages: u32,
    data_pages: u32,
}

fn decode_fixed(d: &mut Decoder<'_>) -> Option<Fixed> {
    use bellwether_types::{Epoch, VmId};
    let round = d.u32()?;
    let vm_id = VmId::from_uuid(uuid::Uuid::from_bytes(d.array()?));
    let identity = Identity { vm_id, epoch: Epoch(d.u64()?), generation: d.u64()? };
    Some(Fixed { round, identity, pages: d.u32()?, data_pages: d.u32()? })
}

fn decode_pages(d: &mut Decoder<'_>, fixed: &Fixed, data: u64) -> Option<Vec<PageVersion>> {
    let mut next = 0;
    let mut pages = Vec::with_capacity(fixed.pages as usize);
    for _ in 0..fixed.pages {
        let (number, checksum) = (d.u64()?, d.u64()?);
        let offset = if number & ZERO == 0 { Some(data + next * PAGE_SIZE) } else { None };
        next += u64::from(offset.is_some());
        let (page, round) = (number & !ZERO, fixed.round);
        pages.push(PageVersion { page, round, offset, checksum, tag_rest: 0 });
    }
    (next == u64::from(fixed.data_pages)).then_some(pages)
}

/// Decodes and validates a segment table. The rows must be complete, unique and ordered by round. Each segment must lie
/// after the fixed-offset memory and before the section table.
pub(crate) fn decode_table(
    bytes: &[u8],
    between: std::ops::Range<u64>,
    is_encrypted: bool,
) -> Result<SegmentTable, FormatError> {
    let bad = || FormatError::Inconsistent { what: "segment table" };
    let mut d = Decoder::new(bytes);
    let mut rows: Vec<SegmentRef> = Vec::with_capacity(bytes.len() / ROW_SIZE as usize);
    while !d.rest().is_empty() {
        let row = decode_row(&mut d).ok_or_else(bad)?;
        row.check_place().map_err(|_| bad())?;
        let end = row.offset + row.head_length(is_encrypted) as u64;
        let inside = row.offset >= between.start && end <= between.end;
        let ordered = rows.last().is_none_or(|last| last.round <= row.round);
        if !(inside && ordered) {
            return Err(bad());
        }
        rows.push(row);
    }
    let (count, table) = (rows.len(), SegmentTable::from(rows));
    if table.len() == count { Ok(table) } else { Err(bad()) }
}

fn decode_row(d: &mut Decoder<'_>) -> Option<SegmentRef> {
    Some(SegmentRef { offset: d.u64()?, round: d.u32()?, pages: d.u32()?, checksum: d.u64()? })
}

fn head_length(pages: usize, is_encrypted: bool) -> usize {
    (FIXED + row_size(is_encrypted) * pages + 8).next_multiple_of(PAGE)
}

/// The number of header bytes per page.
fn row_size(is_encrypted: bool) -> usize {
    if is_encrypted { 24 } else { 16 }
}

fn head_version(is_encrypted: bool) -> u32 {
    if is_encrypted { VERSION_ENCRYPTED } else { VERSION }
}

fn page_checksum(page: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, page)
}

/// A segment under construction. The writer of a round copies pages into it in ascending order.
#[derive(Debug)]
pub struct SegmentBuffer {
    /// The buffer. It begins with enough room for the longest header, and the pages' data follows.
    bytes: AlignedBuf,
    /// The number and checksum of each page. For an all-zero page, the number has the `ZERO` flag set.
    pages: Vec<(u64, u64)>,
    data_pages: usize,
}

impl Default for SegmentBuffer {
    fn default() -> Self {
        Self::new()
    }
}

impl SegmentBuffer {
    pub fn new() -> Self {
        let bytes = AlignedBuf::for_bulk(HEAD_MAX + SEGMENT_PAGES_MAX * PAGE);
        Self { bytes, pages: Vec::with_capacity(SEGMENT_PAGES_MAX), data_pages: 0 }
    }

    pub fn clear(&mut self) {
        self.pages.clear();
        self.data_pages = 0;
    }

    pub fn is_full(&self) -> bool {
        self.pages.len() == SEGMENT_PAGES_MAX
    }

    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Adds a page. The callback `copy` must copy the page's contents into the slice that it receives. The checksum
    /// covers that copy, so the guest may keep writing to the original.
    ///
    /// Panics if the segment is full or the pages are not in ascending order. Both are bugs in the caller.
    pub fn push(&mut self, page: u64, copy: impl FnOnce(&mut [u8])) {
        assert!(!self.is_full(), "a segment holds {SEGMENT_PAGES_MAX} pages");
        assert!(self.pages.last().is_none_or(|(last, _)| last & !ZERO < page), "pages ascend");
        let at = HEAD_MAX + self.data_pages * PAGE;
        let bytes = &mut self.bytes.as_mut_slice()[at..at + PAGE];
        copy(bytes);
        if is_zero(bytes) {
            self.pages.push((page | ZERO, 0));
        } else {
            self.pages.push((page, 0));
            self.data_pages += 1;
        }
    }

    /// The segment's length in the file.
    pub(crate) fn length(&self, is_encrypted: bool) -> u64 {
        (head_length(self.pages.len(), is_encrypted) + self.data_pages * PAGE) as u64
    }

    /// Computes the page checksums of an unencrypted file. An encrypted file uses tags instead.
    fn sum_pages(&mut self) {
        let with_data = self.pages.iter_mut().filter(|(number, _)| number & ZERO == 0);
        for ((page, checksum), bytes) in
            with_data.zip(self.bytes.as_slice()[HEAD_MAX..].chunks(PAGE))
        {
            *checksum = page_checksum(*page, bytes);
        }
    }

    /// Encrypts the pages in place, for writing at the file offset `data`. The first half of each page's authentication
    /// tag is stored as the page's checksum, and the second halves are returned.
    fn seal_pages(&mut self, cipher: &Cipher, data: u64) -> Vec<u64> {
        let bytes = self.bytes.as_mut_slice()[HEAD_MAX..].chunks_mut(PAGE);
        let mut places = (data..).step_by(PAGE).zip(bytes);
        let seal = |(number, checksum): &mut (u64, u64)| {
            if *number & ZERO != 0 {
                return 0;
            }
            let Some((place, bytes)) = places.next() else { return 0 };
            let [first, rest] = cipher.seal(place, bytes);
            *checksum = first;
            rest
        };
        self.pages.iter_mut().map(seal).collect()
    }

    /// Completes the header, and returns the bytes to write and the segment's table row. With a cipher it encrypts
    /// the pages in place, so it must be called only once.
    pub(crate) fn finish(
        &mut self,
        identity: &Identity,
        round: u32,
        offset: u64,
        cipher: Option<&Cipher>,
    ) -> (&[u8], SegmentRef) {
        let (pages, data_pages) = (self.pages.len() as u32, self.data_pages as u32);
        let length = head_length(self.pages.len(), cipher.is_some());
        if cipher.is_none() {
            self.sum_pages();
        }
        let rests = cipher.map(|cipher| self.seal_pages(cipher, offset + length as u64));
        let mut e = Encoder::default();
        e.raw(&MAGIC).u32(head_version(cipher.is_some())).u32(round);
        e.raw(identity.vm_id.uuid().as_bytes()).u64(identity.epoch.0).u64(identity.generation);
        e.u32(pages).u32(data_pages);
        self.pages.iter().for_each(|(page, checksum)| {
            e.u64(*page).u64(*checksum);
        });
        rests.iter().flatten().for_each(|rest| {
            e.u64(*rest);
        });
        let mut head = e.into_bytes();
        let checksum = xxh3_64(&head);
        head.extend_from_slice(&checksum.to_le_bytes());
        head.resize(length, 0);
        let start = HEAD_MAX - length;
        let bytes = self.bytes.as_mut_slice();
        bytes[start..HEAD_MAX].copy_from_slice(&head);
        let end = HEAD_MAX + self.data_pages * PAGE;
        (&bytes[start..end], SegmentRef { offset, round, pages, checksum })
    }
}

#[cfg(test)]
mod tests {
    use bellwether_types::{Epoch, VmId};
    use proptest::prelude::*;

    use super::*;

    fn identity() -> Identity {
        let vm_id = VmId::from_uuid(uuid::Uuid::from_u128(7));
        Identity { vm_id, epoch: Epoch(3), generation: 4 }
    }

    fn sample() -> (Vec<u8>, SegmentRef) {
        let mut buffer = SegmentBuffer::new();
        for page in [3u64, 5, 8] {
            buffer.push(page, |bytes| bytes.fill(if page == 5 { 0 } else { page as u8 }));
        }
        assert_eq!(buffer.length(false), 3 * PAGE_SIZE);
        let (bytes, segment) = buffer.finish(&identity(), 2, 40960, None);
        (bytes.to_vec(), segment)
    }

    #[test]
    fn a_full_segment_is_4_mib() {
        let mut buffer = SegmentBuffer::new();
        (0..SEGMENT_PAGES_MAX as u64).for_each(|page| buffer.push(page, |bytes| bytes.fill(1)));
        assert!(buffer.is_full());
        assert_eq!(buffer.length(false), 4 << 20);
        let (bytes, segment) = buffer.finish(&identity(), 1, 0, None);
        assert_eq!((bytes.len(), segment.head_length(false)), (4 << 20, 16 << 10));
        assert_eq!(segment.head_length(true), HEAD_MAX);
    }

    #[test]
    fn segment_header_locates_and_verifies_its_pages() {
        let (bytes, segment) = sample();
        let pages = segment.decode_head(&identity(), 9, false, &bytes).unwrap();
        let places: Vec<_> = pages.iter().map(|version| (version.page, version.offset)).collect();
        assert_eq!(places, [(3, Some(45056)), (5, None), (8, Some(49152))]);
        pages[0].open(None, &mut bytes.clone()[PAGE..2 * PAGE]).unwrap();
        let damaged = Err(FormatError::PageDamaged { page: 3 });
        assert_eq!(pages[0].open(None, &mut bytes.clone()[..PAGE]), damaged);
    }

    #[test]
    fn each_mismatched_segment_has_its_own_error() {
        let (bytes, segment) = sample();
        let decode = |segment: SegmentRef, identity, bytes: &[u8]| {
            segment.decode_head(&identity, 9, false, bytes).unwrap_err()
        };
        let other = Identity { generation: 5, ..identity() };
        assert!(matches!(decode(segment, other, &bytes), FormatError::ForeignSegment { .. }));
        let other = SegmentRef { checksum: 1, ..segment };
        assert!(matches!(decode(other, identity(), &bytes), FormatError::SegmentDamaged { .. }));
        let other = SegmentRef { round: 3, ..segment };
        assert!(matches!(decode(other, identity(), &bytes), FormatError::SegmentDamaged { .. }));
        let mut newer = bytes.clone();
        newer[8] = 9;
        assert!(matches!(
            decode(segment, identity(), &newer),
            FormatError::NewerSegment { found: 9, .. }
        ));
        assert!(
            segment.decode_head(&identity(), 8, false, &bytes).is_err(),
            "page 8 is out of range"
        );
        assert!(segment.decode_head(&identity(), 9, false, &bytes[..60]).is_err(), "torn");
    }

    #[test]
    fn segment_table_must_be_complete_and_ordered() {
        let row = |offset, round| SegmentRef { offset, round, pages: 1, checksum: 9 };
        let table = |rows: &[SegmentRef]| {
            let mut e = Encoder::default();
            rows.iter().for_each(|row| row.encode(&mut e));
            e.into_bytes()
        };
        let good = [row(8192, 1), row(4096, 2)];
        assert_eq!(*decode_table(&table(&good), 4096..20000, false).unwrap(), good);
        assert!(decode_table(&table(&good)[1..], 4096..20000, false).is_err());
        let bad = |rows: &[SegmentRef]| decode_table(&table(rows), 4096..20000, false).is_err();
        assert!(bad(&[row(8192, 2), row(4096, 1)]), "rounds out of order");
        assert!(bad(&[row(8192, 1), row(4096, 1), row(8192, 1)]), "a row twice");
        assert!(bad(&[row(0, 1)]) && bad(&[row(16384, 1)]) && bad(&[row(4097, 1)]));
        assert!(bad(&[row(8192, 0)]) && bad(&[SegmentRef { pages: 0, ..row(8192, 1) }]));
        assert!(bad(&[row(u64::MAX - 4095, 1)]));
    }

    proptest! {
        #[test]
        fn decoding_random_segment_headers_never_panics(
            bytes in proptest::collection::vec(any::<u8>(), 0..300), pages in 0u32..2000,
        ) {
            let (good, segment) = sample();
            let segment = SegmentRef { pages, ..segment };
            prop_assert!(segment.decode_head(&identity(), 9, false, &bytes).is_err());
            let mut mixed = good;
            mixed.splice(8..8, bytes.iter().copied());
            let _outcome = segment.decode_head(&identity(), 9, false, &mixed);
            let _outcome = decode_table(&bytes, 0..1 << 40, false);
        }
    }
}
