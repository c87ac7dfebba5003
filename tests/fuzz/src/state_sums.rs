//! Recomputes the checksums of a mutated state file, innermost first, so that the mutation reaches the checks that
//! follow the checksum tests. Authentication tags are not recomputed.

use bellwether_statefile::{Layout, MemoryRegion, REGIONS_MAX};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::input::put;

const PAGE: usize = 4096;
/// The offset of the sealed header slot.
const HEADER: usize = PAGE;
/// The maximum number of rows in each of the file's tables whose checksums are recomputed.
const ROWS_MAX: usize = 16;
/// The cap on numbers read from the file, so that their sums cannot overflow. Any larger offset or length would be
/// outside the file anyway.
const NUMBER_MAX: u64 = 1 << 40;

const KIND_MEMORY: usize = 2;
const KIND_ROUNDS: usize = 3;
const KIND_TAGS: usize = 4;
const KIND_LENGTHS: usize = 5;

struct File<'a>(&'a mut [u8]);

impl File<'_> {
    fn bytes(&self, at: usize, length: usize) -> &[u8] {
        self.0.get(at..at + length).unwrap_or_default()
    }

    fn word(&self, at: usize) -> u64 {
        self.bytes(at, 8).try_into().map_or(0, u64::from_le_bytes)
    }

    fn long(&self, at: usize) -> usize {
        self.word(at).min(NUMBER_MAX) as usize
    }

    fn short(&self, at: usize) -> usize {
        self.bytes(at, 4).try_into().map_or(0, u32::from_le_bytes) as usize
    }

    fn set(&mut self, at: usize, sum: u64) {
        put(self.0, at, &sum.to_le_bytes());
    }

    /// Recomputes the checksum of the reference at `at`, which consists of an offset, a length and a checksum.
    fn sum_reference(&mut self, at: usize) {
        self.set(at + 16, xxh3_64(self.bytes(self.long(at), self.long(at + 8))));
    }

    /// Returns two numbers for each record of the section table: its kind, and the position in the file of its
    /// reference (the section's offset, length and checksum).
    fn records(&self) -> Vec<(usize, usize)> {
        let start = self.long(HEADER + 96);
        let starts = std::iter::successors(Some(start), |at| Some(at + 36 + self.short(at + 32)));
        let starts = starts.take_while(|at| *at < start + self.long(HEADER + 104));
        starts.take(ROWS_MAX).map(|at| (self.short(at), at + 8)).collect()
    }

    fn sum_chunks(&mut self, lengths: Option<usize>) {
        let region = |index| {
            let at = HEADER + 148 + 16 * index;
            MemoryRegion { start: self.word(at), length: self.word(at + 8) }
        };
        let regions: Vec<_> = (0..self.short(HEADER + 144).min(REGIONS_MAX)).map(region).collect();
        let Ok(layout) = Layout::new(&regions) else { return };
        for chunk in 0..ROWS_MAX {
            let Some(place) = layout.place(chunk as u64) else { return };
            let (entry, start) = (2 * PAGE + 16 * chunk, place.file_offset as usize);
            let pages = (0..64).filter(|page| self.word(entry) >> page & 1 == 1);
            let bytes = match lengths.map_or(0, |table| self.short(table + 4 * chunk)) {
                0 => pages
                    .map(|page| self.bytes(start + page * PAGE, PAGE))
                    .collect::<Vec<_>>()
                    .concat(),
                packed => self.bytes(start, packed).to_vec(),
            };
            self.set(
                entry + 8,
                if bytes.is_empty() { 0 } else { xxh3_64_with_seed(&bytes, chunk as u64) },
            );
        }
    }

    fn sum_segment(&mut self, row: usize, is_encrypted: bool) {
        let (start, pages) = (self.long(row), self.short(row + 12));
        let covered = 56 + pages * if is_encrypted { 24 } else { 16 };
        let mut data = start + (covered + 8).next_multiple_of(PAGE);
        for entry in (0..pages.min(ROWS_MAX)).map(|page| start + 56 + 16 * page) {
            if !is_encrypted && self.word(entry) >> 63 == 0 {
                self.set(entry + 8, xxh3_64_with_seed(self.bytes(data, PAGE), self.word(entry)));
                data += PAGE;
            }
        }
        let sum = xxh3_64(self.bytes(start, covered));
        self.set(start + covered, sum);
        self.set(row + 16, sum);
    }
}

pub fn correct(file: &mut [u8]) {
    let mut file = File(file);
    let records = file.records();
    let find = |kind| records.iter().find(|record| record.0 == kind).map(|record| record.1);
    let is_encrypted = find(KIND_TAGS).is_some();
    if !is_encrypted {
        file.sum_chunks(find(KIND_LENGTHS).map(|at| file.long(at)));
    }
    file.sum_reference(HEADER + 72);
    if let Some(at) = find(KIND_ROUNDS) {
        for row in 0..(file.long(at + 8) / 24).min(ROWS_MAX) {
            file.sum_segment(file.long(at) + 24 * row, is_encrypted);
        }
    }
    for &(kind, at) in &records {
        match kind {
            KIND_MEMORY => file.set(at + 16, file.word(HEADER + 88)),
            _ => file.sum_reference(at),
        }
    }
    file.sum_reference(HEADER + 96);
    file.set(HEADER + PAGE - 8, xxh3_64(file.bytes(HEADER, PAGE - 8)));
}
