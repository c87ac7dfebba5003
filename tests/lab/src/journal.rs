//! Checks the journal on a guest's disk, as the storage host has it: every acknowledged record must be there, and
//! no fenced guest may have written.
//!
//! Each record contains the checksum of its predecessor (`demo/guest/logic/src/journal_format.rs`). If a stale guest
//! writes after a newer one has started, it overwrites one of the newer guest's records. The following record's
//! checksum then no longer matches. An overwrite of the newest record cannot be found this way. The count of
//! acknowledged records reveals it instead, unless the old and the new record have the same number.

use std::collections::BTreeMap;
use std::fmt;

use bellwether_guest_logic::journal_format;

use journal_format::{BadRecord, Record, SECTOR_BYTES, checksum, decode};

/// The result of scanning a journal.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Journal {
    pub records: u64,
    pub last: u64,
    /// The number of guest boots that wrote the records.
    pub boots: u64,
    pub faults: Vec<Fault>,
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
    /// Checks the first sectors of a disk. `acknowledged` is the newest record that the guest reported as durable.
    pub fn judge(sectors: &[u8], acknowledged: u64) -> Self {
        let (sectors, _) = sectors.as_chunks::<SECTOR_BYTES>();
        let mut found = BTreeMap::new();
        let mut journal = Self::default();
        for (at, bytes) in (0..).zip(sectors) {
            match decode(bytes) {
                Ok(record) if record.seq % sectors.len() as u64 == at => {
                    found.insert(record.seq, (record, checksum(bytes)));
                }
                Err(BadRecord::Blank) => {}
                _ => journal.faults.push(Fault::Bad { sector: at }),
            }
        }
        journal.records = found.len() as u64;
        journal.judge_records(&found, sectors.len() as u64);
        if acknowledged > journal.last {
            journal.faults.push(Fault::Lost { acknowledged, last: journal.last });
        }
        journal
    }

    fn judge_records(&mut self, found: &BTreeMap<u64, (Record, u64)>, usable: u64) {
        let Some((&last, (newest, _))) = found.last_key_value() else { return };
        self.last = last;
        self.boots = newest.boot;
        let first = last.saturating_sub(usable.saturating_sub(1)).max(1);
        for seq in first..=last {
            let Some((record, _)) = found.get(&seq) else {
                self.faults.push(Fault::Missing { seq });
                continue;
            };
            let Some((before, sum)) = found.get(&(seq - 1)) else { continue };
            let (boot, boot_before) = (record.boot, before.boot);
            if record.previous != *sum {
                self.faults.push(Fault::Broken { seq, boot, boot_before });
            }
            if boot < boot_before {
                self.faults.push(Fault::Older { seq, boot, boot_before });
            }
        }
    }
}

#[cfg(test)]
mod tests {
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
        let journal = Journal::judge(&disk.0, 20);
        assert_eq!((journal.records, journal.last, journal.boots), (16, 20, 2));
        assert_eq!(journal.faults, []);
    }

    #[test]
    fn single_late_write_by_the_old_guest_is_detected() {
        let mut disk = Disk::with(1..=5, 1);
        let mut old = disk.clone();
        disk.append(6..=9, 2);
        // The old guest thaws and writes its next record, over the new guest's first one.
        old.append(6..=6, 1);
        *disk.sector(6) = *old.sector(6);
        let journal = Journal::judge(&disk.0, 9);
        assert_eq!(journal.faults, [Fault::Broken { seq: 7, boot: 2, boot_before: 1 }]);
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
        let journal = Journal::judge(&disk.0, 7);
        let broken = Fault::Broken { seq: 8, boot: 1, boot_before: 2 };
        let older = Fault::Older { seq: 8, boot: 1, boot_before: 2 };
        assert_eq!(journal.faults, [broken, older]);
    }

    #[test]
    fn lost_and_damaged_records_are_detected() {
        let mut disk = Disk::with(1..=5, 1);
        disk.sector(3)[100] ^= 1;
        let journal = Journal::judge(&disk.0, 7);
        let expected = [
            Fault::Bad { sector: 3 },
            Fault::Missing { seq: 3 },
            Fault::Lost { acknowledged: 7, last: 5 },
        ];
        assert_eq!(journal.faults, expected);
    }
}
