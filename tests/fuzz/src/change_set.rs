//! Fuzzes change sets. The input gives the ranges of some disks, and then edits the file that holds them.

use std::fs::{self, File};
use std::ops::ControlFlow;

use bellwether_import::Job;
use bellwether_import::changes::{ChangeSet, Ranges, StoredChanges};
use tempfile::TempDir;

use crate::Target;
use crate::input::{Input, Seed, put};

const SECTORS_MAX: usize = 512;

pub struct ChangeSets(TempDir);

impl ChangeSets {
    pub fn new() -> Self {
        Self(crate::scratch())
    }
}

fn read_ranges(input: &mut Input<'_>) -> Ranges {
    let mut ranges = Ranges::new(512 * (1 + input.below(SECTORS_MAX) as u64));
    for _ in 0..input.below(8) {
        ranges.push(input.number()..input.number());
    }
    ranges
}

impl Target for ChangeSets {
    fn seeds(&self) -> Vec<Vec<u8>> {
        vec![Seed::of(&[2, 100, 2, 0, 1, 50_000, 60_000, 7, 0, 0]).0]
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let input = &mut Input(input);
        let set = ChangeSet::new((0..input.below(4)).map(|_| read_ranges(input)).collect());
        let contents = Vec::from_iter((0..SECTORS_MAX * 512).map(|at| (at / 700) as u8));
        let mut whole = vec![0; set.bytes() as usize];
        let produced = set.produce(
            |_, _, visit| Ok(visit(0, &contents)),
            |offset, data| {
                put(&mut whole, offset as usize, data);
                ControlFlow::Continue(())
            },
        );
        assert!(produced.unwrap().is_continue());
        let mut edited = whole.clone();
        input.edit(&mut edited);
        let path = self.0.path().join("changes");
        fs::write(&path, &edited).unwrap();

        let job = Job::new(self.0.path(), |_, _, _| ControlFlow::Continue(()));
        let opened = StoredChanges::open(&job, File::open(path).unwrap());
        assert_eq!(opened.is_ok(), edited == whole);
        let Ok(stored) = opened else { return false };
        assert_eq!(stored.disks(), set.disks());
        for (index, ranges) in set.disks().iter().enumerate() {
            let mut disk = vec![0; ranges.disk_bytes() as usize];
            let read = stored.read(&job, index, |offset, data| {
                disk[offset as usize..][..data.len()].copy_from_slice(data);
                ControlFlow::Continue(())
            });
            assert!(read.unwrap().is_continue());
            for range in ranges.all() {
                let range = range.start as usize..range.end as usize;
                assert!(disk[range.clone()] == contents[range]);
            }
        }
        true
    }
}
