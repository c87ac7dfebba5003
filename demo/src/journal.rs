//! Checks, from the host, that every acknowledged write of the test guest is on its disk. The guest writes numbered
//! records, which are called its journal.

use std::path::Path;

use anyhow::{Context, Result};

use bellwether_guest_logic::journal_format;

use journal_format::{BadRecord, Record, SECTOR_BYTES, decode};

/// The guest's default for `journal_sectors`.
const JOURNAL_SECTORS: u64 = 8192;

/// The result of a scan of the raw disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Journal {
    pub records: u64,
    pub last: u64,
    /// Sectors that hold neither zeros nor the record that belongs there.
    pub bad: u64,
    /// The numbers of the missing records.
    pub holes: Vec<u64>,
    /// The sequence numbers of the valid records that the scan found on the disk.
    seqs: std::collections::BTreeSet<u64>,
}

impl Journal {
    /// Scans a raw disk. A running guest may write meanwhile: then the newest record may be torn.
    pub fn scan(disk: &Path) -> Result<Self> {
        let bytes = std::fs::read(disk).with_context(|| format!("read disk {}", disk.display()))?;
        Ok(Self::of(&bytes))
    }

    /// Scans the contents of a disk.
    pub fn of(bytes: &[u8]) -> Self {
        let (sectors, _) = bytes.as_chunks::<SECTOR_BYTES>();
        let usable = JOURNAL_SECTORS.min(sectors.len() as u64);
        let mut journal = Self::default();
        for (sector, bytes) in (0..usable).zip(sectors) {
            journal.take(sector, usable, decode(bytes));
        }
        let first = journal.last.saturating_sub(usable.saturating_sub(1)).max(1);
        journal.holes = (first..=journal.last).filter(|seq| !journal.seqs.contains(seq)).collect();
        journal
    }

    fn take(&mut self, sector: u64, usable: u64, record: Result<Record, BadRecord>) {
        match record {
            Ok(record) if record.seq % usable == sector => {
                self.records += 1;
                self.last = self.last.max(record.seq);
                self.seqs.insert(record.seq);
            }
            Err(BadRecord::Blank) => {}
            _ => self.bad += 1,
        }
    }

    /// How many of the records up to `acknowledged` are not on the disk.
    pub fn lost(&self, acknowledged: u64) -> u64 {
        let holes = self.holes.iter().filter(|seq| **seq <= acknowledged).count() as u64;
        holes + acknowledged.saturating_sub(self.last)
    }

    /// Fails if a record up to `acknowledged` is not on the disk. A retry of the test does not excuse that.
    pub fn check(&self, acknowledged: u64) -> Result<()> {
        let lost = self.lost(acknowledged);
        anyhow::ensure!(
            lost == 0,
            "broken promise: {lost} of {acknowledged} records are lost; holes: {:?}",
            self.holes
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(seqs: &[u64], sectors: u64) -> (tempfile_path::TempPath, Journal) {
        let path = tempfile_path::TempPath::new();
        let mut bytes = vec![0; sectors as usize * SECTOR_BYTES];
        for &seq in seqs {
            let at = (seq % sectors) as usize * SECTOR_BYTES;
            let record = Record { seq, ns: 1, seed: 1, boot: 1, previous: 0 };
            bytes[at..at + SECTOR_BYTES].copy_from_slice(&journal_format::encode(&record));
        }
        std::fs::write(&path.0, bytes).unwrap();
        let journal = Journal::scan(&path.0).unwrap();
        (path, journal)
    }

    /// A file name in the temporary directory that is removed at the end.
    mod tempfile_path {
        pub struct TempPath(pub std::path::PathBuf);

        impl TempPath {
            pub fn new() -> Self {
                let name = format!("bw-journal-{}", uuid::Uuid::new_v4());
                Self(std::env::temp_dir().join(name))
            }
        }

        impl Drop for TempPath {
            fn drop(&mut self) {
                let _ = std::fs::remove_file(&self.0);
            }
        }
    }

    #[test]
    fn lost_records_are_counted() {
        let (_path, journal) = disk(&[1, 2, 4, 5], 16);
        assert_eq!((journal.records, journal.last, journal.bad), (4, 5, 0));
        assert_eq!(journal.holes, [3]);
        assert_eq!(journal.lost(2), 0);
        assert_eq!(journal.lost(5), 1);
        assert_eq!(journal.lost(7), 3);
        journal.check(2).unwrap();
        assert!(journal.check(5).unwrap_err().to_string().starts_with("broken promise: 1 of 5"));
    }

    #[test]
    fn a_journal_that_wrapped_around_has_no_holes() {
        let seqs: Vec<u64> = (5..=20).collect();
        let (_path, journal) = disk(&seqs, 16);
        assert_eq!((journal.records, journal.last), (16, 20));
        assert_eq!(journal.lost(20), 0);
    }
}
