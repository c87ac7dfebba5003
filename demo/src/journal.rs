//! Checks the journal on the test guest's disk: every acknowledged record must be there, and no fenced guest may have
//! written. The demo, the cluster tests and the lab all use this checker.
//!
//! Each record contains the checksum of its predecessor (`demo/guest/logic/src/journal_format.rs`). If a stale guest
//! writes after a newer one has started, it overwrites one of the newer guest's records. The following record's
//! checksum then no longer matches. An overwrite of the newest record cannot be found this way. The count of
//! acknowledged records reveals it instead, unless the old and the new record have the same number.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use bellwether_guest_logic::journal_format::{BadRecord, Record, SECTOR_BYTES, checksum, decode};

/// The most sectors that a scan reads. It is the guest's default for `journal_sectors`.
pub const SECTORS_MAX: u64 = 8192;

/// The result of a scan of the raw disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Journal {
    pub records: u64,
    pub last: u64,
    /// The number of guest boots that wrote the records.
    pub boots: u64,
    /// The number of sectors that hold neither zeros nor the record that belongs there.
    pub bad: u64,
    /// The numbers of the missing records.
    pub holes: Vec<u64>,
    faults: Vec<Fault>,
}

/// A valid record, in the sector where it belongs.
struct Stored {
    record: Record,
    checksum: u64,
}

/// An inconsistency in the journal that the test guest has written to its disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    /// A sector that holds neither zeros nor the record that belongs there.
    Bad {
        sector: u64,
    },
    Missing {
        seq: u64,
    },
    /// This record's `previous` checksum does not match the record before it.
    Broken {
        seq: u64,
        boot: u64,
        boot_before: u64,
    },
    /// A record of an older boot follows one of a newer boot.
    Older {
        seq: u64,
        boot: u64,
        boot_before: u64,
    },
    /// A record that was acknowledged as durable is not on the disk.
    Lost {
        acknowledged: u64,
        last: u64,
    },
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bad { sector } => write!(f, "sector {sector} holds no record"),
            Self::Missing { seq } => write!(f, "record {seq} is missing"),
            Self::Broken { seq, boot, boot_before } => write!(
                f,
                "record {seq} (boot {boot}) does not follow the record {} (boot {boot_before}) \
                 on the disk: the disk had two writers",
                seq - 1
            ),
            Self::Older { seq, boot, boot_before } => {
                write!(
                    f,
                    "record {seq} is from boot {boot}, but its predecessor is from boot {boot_before}"
                )
            }
            Self::Lost { acknowledged, last } => {
                write!(
                    f,
                    "record {acknowledged} was acknowledged, but the last one on the disk is {last}"
                )
            }
        }
    }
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
        let usable = SECTORS_MAX.min(sectors.len() as u64);
        let mut journal = Self::default();
        let mut found = BTreeMap::new();
        for (sector, bytes) in (0..usable).zip(sectors) {
            match decode(bytes) {
                Ok(record) if record.seq % usable == sector => {
                    found.insert(record.seq, Stored { record, checksum: checksum(bytes) });
                }
                Err(BadRecord::Blank) => {}
                _ => {
                    journal.bad += 1;
                    journal.faults.push(Fault::Bad { sector });
                }
            }
        }
        journal.records = found.len() as u64;
        journal.follow_chain(&found, usable);
        journal
    }

    fn follow_chain(&mut self, found: &BTreeMap<u64, Stored>, usable: u64) {
        let Some(newest) = found.values().next_back() else { return };
        self.last = newest.record.seq;
        self.boots = newest.record.boot;
        let first = self.last.saturating_sub(usable.saturating_sub(1)).max(1);
        for seq in first..=self.last {
            let Some(stored) = found.get(&seq) else {
                self.holes.push(seq);
                self.faults.push(Fault::Missing { seq });
                continue;
            };
            let Some(before) = found.get(&(seq - 1)) else { continue };
            let boot = stored.record.boot;
            let boot_before = before.record.boot;
            if stored.record.previous != before.checksum {
                self.faults.push(Fault::Broken { seq, boot, boot_before });
            }
            if boot < boot_before {
                self.faults.push(Fault::Older { seq, boot, boot_before });
            }
        }
    }

    /// Everything that is wrong with the disk. `acknowledged` is the newest record that the guest reported as durable.
    pub fn faults(&self, acknowledged: u64) -> Vec<Fault> {
        let mut faults = self.faults.clone();
        if acknowledged > self.last {
            faults.push(Fault::Lost { acknowledged, last: self.last });
        }
        faults
    }

    /// How many of the records up to `acknowledged` are not on the disk.
    pub fn lost(&self, acknowledged: u64) -> u64 {
        let holes = self.holes.iter().filter(|seq| **seq <= acknowledged).count() as u64;
        holes + acknowledged.saturating_sub(self.last)
    }

    /// Fails if a record up to `acknowledged` is not on the disk, or if the disk had two writers. A retry of the test
    /// does not excuse that.
    ///
    /// Unlike [`Self::faults`], it accepts torn or missing records after `acknowledged`, so the guest may be running.
    pub fn check(&self, acknowledged: u64) -> Result<()> {
        let lost = self.lost(acknowledged);
        ensure!(
            lost == 0,
            "broken promise: {lost} of {acknowledged} records are lost; holes: {:?}",
            self.holes
        );
        for fault in &self.faults {
            if matches!(fault, Fault::Broken { .. } | Fault::Older { .. }) {
                bail!("broken promise: {fault}");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bellwether_guest_logic::journal_format;

    use super::*;

    const USABLE: u64 = 16;

    #[derive(Clone)]
    struct Disk(Vec<u8>);

    impl Disk {
        fn with(records: std::ops::RangeInclusive<u64>, boot: u64) -> Self {
            let mut disk = Self(vec![0; USABLE as usize * SECTOR_BYTES]);
            disk.append(records, boot);
            disk
        }

        fn sector(&mut self, seq: u64) -> &mut [u8; SECTOR_BYTES] {
            &mut self.0.as_chunks_mut::<SECTOR_BYTES>().0[(seq % USABLE) as usize]
        }

        fn append(&mut self, records: std::ops::RangeInclusive<u64>, boot: u64) {
            for seq in records {
                let before = *self.sector(seq.wrapping_sub(1));
                let previous = if seq == 1 { 0 } else { checksum(&before) };
                let record = Record { seq, ns: seq * 10 + boot, seed: 1, boot, previous };
                *self.sector(seq) = journal_format::encode(&record);
            }
        }
    }

    #[test]
    fn chain_across_two_boots_and_a_wraparound_is_valid() {
        let mut disk = Disk::with(1..=10, 1);
        disk.append(11..=20, 2);
        let journal = Journal::of(&disk.0);
        assert_eq!((journal.records, journal.last, journal.boots), (16, 20, 2));
        assert_eq!(journal.faults(20), []);
    }

    #[test]
    fn single_late_write_by_the_old_guest_is_detected() {
        let mut disk = Disk::with(1..=5, 1);
        let mut old = disk.clone();
        disk.append(6..=9, 2);
        // The old guest thaws and writes its next record, over the new guest's first one.
        old.append(6..=6, 1);
        *disk.sector(6) = *old.sector(6);
        let journal = Journal::of(&disk.0);
        assert_eq!(journal.faults(9), [Fault::Broken { seq: 7, boot: 2, boot_before: 1 }]);
        assert_eq!(journal.lost(9), 0);
        assert!(journal.check(9).unwrap_err().to_string().contains("two writers"));
    }

    #[test]
    fn old_guest_that_kept_writing_is_detected() {
        let mut disk = Disk::with(1..=5, 1);
        let mut old = disk.clone();
        disk.append(6..=7, 2);
        old.append(6..=9, 1);
        for seq in 8..=9 {
            *disk.sector(seq) = *old.sector(seq);
        }
        let journal = Journal::of(&disk.0);
        let broken = Fault::Broken { seq: 8, boot: 1, boot_before: 2 };
        let older = Fault::Older { seq: 8, boot: 1, boot_before: 2 };
        assert_eq!(journal.faults(7), [broken, older]);
    }

    #[test]
    fn lost_and_damaged_records_are_detected() {
        let mut disk = Disk::with(1..=5, 1);
        disk.sector(3)[100] ^= 1;
        let journal = Journal::of(&disk.0);
        let expected = [
            Fault::Bad { sector: 3 },
            Fault::Missing { seq: 3 },
            Fault::Lost { acknowledged: 7, last: 5 },
        ];
        assert_eq!(journal.faults(7), expected);
    }

    #[test]
    fn lost_records_are_counted() {
        let mut disk = Disk::with(1..=5, 1);
        disk.sector(3).fill(0);
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), &disk.0).unwrap();
        let journal = Journal::scan(file.path()).unwrap();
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
        let journal = Journal::of(&Disk::with(1..=20, 1).0);
        assert_eq!((journal.records, journal.last), (16, 20));
        assert_eq!(journal.lost(20), 0);
    }
}
