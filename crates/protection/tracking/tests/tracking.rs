//! Checks the tracker against a full comparison of the disk, and tests each reason for distrusting the tracking.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use bellwether_claim::claim_path;
use bellwether_tracking::restoring::{self, Map};
use bellwether_tracking::{
    BLOCK_BYTES, Bitmap, Cut, Doubt, Owner, Tracker, changes_at_rest, grow_at_rest, remove_files,
};
use bellwether_types::VmId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

const MIB: u64 = 1 << 20;
/// Changes touch only the first bytes of each block, so that a full comparison is quick.
const SAMPLE: usize = 8;

struct Rig {
    storage: TempDir,
    path: PathBuf,
    file: File,
    epoch: u64,
    tracker: Tracker,
}

fn vm() -> VmId {
    VmId::from_uuid(uuid::Uuid::from_u128(7))
}

impl Rig {
    fn new() -> Self {
        let storage = tempfile::tempdir().unwrap();
        fs::create_dir(storage.path().join("claims")).unwrap();
        let path = storage.path().join("disk.raw");
        let file = File::create_new(&path).unwrap();
        file.set_len(24 * MIB).unwrap();
        let mut rig =
            Self { tracker: Tracker::new(path.clone(), 0), storage, path, file, epoch: 0 };
        rig.next_runner();
        rig
    }

    /// Replaces the tracker with that of the next runner. Without a `settle` before it, this simulates a crash.
    fn next_runner(&mut self) {
        let (claim, previous_epoch) = (claim_path(self.storage.path(), vm()), Some(self.epoch));
        self.epoch += 1;
        self.tracker = Tracker::new(self.path.clone(), 0);
        self.tracker.set_owner(Owner { claim, epoch: self.epoch, previous_epoch });
    }

    fn bytes(&self) -> u64 {
        self.file.metadata().unwrap().len()
    }

    /// Writes this value to each of the blocks; 0 stands for a discard.
    fn write(&self, blocks: Range<u64>, value: u64) {
        let range = blocks.start * BLOCK_BYTES..(blocks.end - 1) * BLOCK_BYTES + SAMPLE as u64;
        assert!(self.tracker.note(&self.file, self.bytes(), &range));
        for block in blocks {
            self.file.write_all_at(&value.to_le_bytes(), block * BLOCK_BYTES).unwrap();
        }
    }

    fn contents(&self) -> Vec<[u8; SAMPLE]> {
        let read = |block| {
            let mut sample = [0; SAMPLE];
            self.file.read_exact_at(&mut sample, block * BLOCK_BYTES).unwrap();
            sample
        };
        (0..self.bytes() / BLOCK_BYTES).map(read).collect()
    }

    fn cut(&self, consumer: &str, since: Option<&str>) -> Cut {
        let cut = self.tracker.cut(&self.file, self.bytes(), consumer, since);
        self.save();
        cut
    }

    fn save(&self) {
        self.tracker.save(&self.file, || true);
    }

    fn tracking_file(&self, kind: &str) -> PathBuf {
        claim_path(self.storage.path(), vm()).with_extension(format!("disk-0.{kind}"))
    }

    fn modify(&self, at: SystemTime) {
        self.file.set_modified(at).unwrap();
    }
}

fn blocks(changed: &Bitmap) -> Vec<u64> {
    changed.blocks_from(0).map(|block| block.start / BLOCK_BYTES).collect()
}

#[test]
fn no_change_is_missed_through_writes_discards_growth_failed_backups_and_crashes() {
    for seed in 0..8 {
        let (mut rig, mut random) = (Rig::new(), StdRng::seed_from_u64(seed));
        let mut committed = ["a", "b"].map(|it| (it, rig.cut(it, None).token, rig.contents()));
        for step in 1..120 {
            let first = random.random_range(0..rig.bytes() / BLOCK_BYTES - 4);
            match random.random_range(0..12) {
                0..4 => rig.write(first..first + random.random_range(1..5), step),
                4 => rig.write(first..first + 4, 0),
                5 => rig.file.set_len(rig.bytes() + MIB).unwrap(),
                6 | 7 => rig.save(),
                8 => {
                    // Save the tracking before the simulated crash. If a runner crashes before it has ever saved the
                    // tracking, the tracking is not trusted. Another test covers that case.
                    rig.save();
                    rig.write(first..first + 1, step);
                    rig.next_runner();
                }
                9 => {
                    rig.tracker.settle(&rig.file);
                    rig.next_runner();
                }
                _ => {
                    let (consumer, token, then) = &mut committed[random.random_range(0..2)];
                    let (cut, now) = (rig.cut(consumer, Some(token)), rig.contents());
                    let changed = blocks(&cut.changed.expect("tracked"));
                    let differs = |block: &usize| then.get(*block) != Some(&now[*block]);
                    for block in (0..now.len()).filter(differs) {
                        assert!(changed.contains(&(block as u64)), "seed {seed}, step {step}");
                    }
                    if random.random_bool(0.7) {
                        (*token, *then) = (cut.token, now);
                    }
                }
            }
            rig.tracker.prepare(&rig.file);
        }
    }
}

#[test]
fn a_handover_is_exact_and_a_crash_adds_only_recently_written_regions() {
    let mut rig = Rig::new();
    let token = rig.cut("a", None).token;
    rig.write(3..5, 1);
    rig.tracker.settle(&rig.file);
    rig.next_runner();
    assert_eq!(blocks(&rig.cut("a", Some(&token)).changed.unwrap()), [3, 4]);
    rig.write(130..131, 1);
    rig.next_runner();
    let changed = blocks(&rig.cut("a", Some(&token)).changed.unwrap());
    assert!(changed.starts_with(&[3, 4, 128]) && changed.len() <= 2 + 128, "{changed:?}");
}

#[test]
fn a_few_quick_writes_cost_only_their_own_regions_after_a_crash() {
    let region_blocks = 4 * MIB / BLOCK_BYTES;
    let mut rig = Rig::new();
    rig.file.set_len(64 * MIB).unwrap();
    let token = rig.cut("a", None).token;
    let regions = [0, 2, 4, 6, 8, 10, 12, 14];
    for in_one_period in regions.chunks(4) {
        rig.save();
        for first in in_one_period.iter().map(|region| region * region_blocks) {
            rig.write(first..first + 1, 1);
        }
    }
    rig.next_runner();
    let expected = regions.iter().flat_map(|it| it * region_blocks..(it + 1) * region_blocks);
    let changed = blocks(&rig.cut("a", Some(&token)).changed.unwrap());
    assert_eq!(changed, expected.collect::<Vec<_>>());
}

#[test]
fn anything_that_may_hide_a_change_invalidates_the_tracking() {
    const MINUTE: Duration = Duration::from_secs(60);
    type Case = (bool, fn(&mut Rig), Doubt);
    let cases: [Case; 9] = [
        (true, |rig| rig.modify(SystemTime::now() + Duration::from_secs(1)), Doubt::Modified),
        (false, |rig| rig.modify(SystemTime::now() + MINUTE), Doubt::Modified),
        (false, |rig| rig.modify(SystemTime::now() - MINUTE), Doubt::Modified),
        (false, |rig| rig.epoch += 1, Doubt::OtherRunner),
        (true, |rig| rig.epoch += 1, Doubt::OtherRunner),
        (false, |rig| fs::write(rig.tracking_file("bits"), "BWTRACK1").unwrap(), Doubt::Unreadable),
        (false, |rig| rig.tracker.forget(Doubt::Reverted), Doubt::NotTracked),
        (true, |rig| remove_files(rig.storage.path(), vm()).unwrap(), Doubt::NotTracked),
        (
            true,
            |rig| {
                let copy = rig.path.with_extension("copy");
                fs::copy(&rig.path, &copy).unwrap();
                fs::rename(copy, &rig.path).unwrap();
                rig.file = File::open(&rig.path).unwrap();
            },
            Doubt::Replaced,
        ),
    ];
    for (index, (is_settled, interfere, doubt)) in cases.into_iter().enumerate() {
        let mut rig = Rig::new();
        let token = rig.cut("a", None).token;
        rig.write(0..1, 1);
        if is_settled {
            rig.tracker.settle(&rig.file);
        }
        interfere(&mut rig);
        rig.next_runner();
        let cut = rig.cut("a", Some(&token));
        assert_eq!(cut.changed, Err(doubt), "case {index}");
        assert!(rig.cut("a", Some(&cut.token)).changed.unwrap().is_empty(), "case {index}");
    }
}

#[test]
fn a_failed_write_to_the_marks_file_invalidates_the_tracking() {
    let mut rig = Rig::new();
    let token = rig.cut("a", None).token;
    let marks = rig.tracking_file("marks");
    fs::remove_file(&marks).unwrap();
    std::os::unix::fs::symlink("/dev/full", &marks).unwrap();
    rig.write(0..1, 1);
    assert!(!marks.is_symlink() && !rig.tracking_file("bits").exists());
    rig.next_runner();
    assert_eq!(rig.cut("a", Some(&token)).changed, Err(Doubt::NotTracked));
}

#[test]
fn a_disk_write_waits_while_the_tracking_files_cannot_be_written_or_removed() {
    let rig = Rig::new();
    rig.cut("a", None);
    let marks = rig.tracking_file("marks");
    fs::remove_file(&marks).unwrap();
    fs::create_dir(&marks).unwrap();
    let is_admitted = || rig.tracker.note(&rig.file, rig.bytes(), &(0..512));
    assert!(!is_admitted() && !is_admitted());
    fs::remove_dir(&marks).unwrap();
    assert!(is_admitted() && !rig.tracking_file("bits").exists());
}

/// Fills the first block of a disk that is being restored, as a new runner does.
fn fill_first_block(rig: &Rig) {
    let own = restoring::take_over(&rig.path, || Ok(())).unwrap();
    restoring::record_filled(&rig.path, own.as_ref(), &[0]).unwrap();
}

#[test]
fn a_runner_that_was_replaced_cannot_change_the_restore_map() {
    let (rig, block) = (Rig::new(), restoring::BLOCK_BYTES);
    restoring::create(&rig.path, 2 * block, std::iter::once(0..2 * block)).unwrap();
    let earlier = restoring::take_over(&rig.path, || Ok(())).unwrap();
    let replaced_after_confirming = || {
        fill_first_block(&rig);
        Ok(())
    };
    restoring::take_over(&rig.path, replaced_after_confirming).unwrap_err();
    restoring::take_over(&rig.path, || Err(std::io::Error::other("shut out"))).unwrap_err();
    restoring::record_filled(&rig.path, earlier.as_ref(), &[block]).unwrap();
    assert_eq!(Map::read(&rig.path).unwrap().unwrap().missing.bytes(), block);
    restoring::remove(&rig.path).unwrap();
    restoring::record_filled(&rig.path, None, &[block]).unwrap();
}

#[test]
fn a_late_write_of_an_earlier_runner_does_not_reach_the_restore_map() {
    let (rig, block) = (Rig::new(), restoring::BLOCK_BYTES);
    restoring::create(&rig.path, 2 * block, std::iter::once(0..2 * block)).unwrap();
    let path = restoring::map_path(&rig.path);
    let (earlier, old_map) = (File::options().write(true).open(&path).unwrap(), fs::read(&path));
    fill_first_block(&rig);
    earlier.write_all_at(&old_map.unwrap(), 0).unwrap();
    assert_eq!(Map::read(&rig.path).unwrap().unwrap().missing.bytes(), block);
}

#[test]
fn a_stopped_disk_reports_its_changes_even_after_growing() {
    let rig = Rig::new();
    let token = rig.cut("a", None).token;
    rig.write(9..10, 1);
    rig.tracker.settle(&rig.file);
    let storage = rig.storage.path();
    grow_at_rest(storage, &rig.path, &rig.file, || rig.file.set_len(24 * MIB + BLOCK_BYTES))
        .unwrap();
    assert_eq!(
        blocks(&changes_at_rest(storage, vm(), 0, &rig.path, &rig.file, &token).unwrap()),
        [9, 384]
    );
    assert_eq!(
        changes_at_rest(storage, vm(), 0, &rig.path, &rig.file, "other"),
        Err(Doubt::UnknownPoint)
    );
}

#[test]
fn a_restore_map_records_filled_blocks_and_a_truncated_map_is_an_error() {
    let (rig, block) = (Rig::new(), restoring::BLOCK_BYTES);
    assert!(Map::read(&rig.path).unwrap().is_none());
    restoring::create(&rig.path, 9 * block + 512, [block..3 * block, 9 * block..u64::MAX]).unwrap();
    restoring::record_filled(&rig.path, None, &[block]).unwrap();
    let map = Map::read(&rig.path).unwrap().unwrap();
    assert!(map.missing.blocks_from(0).map(|it| it.start / block).eq([2, 9]));
    assert_eq!(map.total_bytes, 3 * block);
    File::options().write(true).open(restoring::map_path(&rig.path)).unwrap().set_len(25).unwrap();
    assert!(Map::read(&rig.path).is_err());
}
