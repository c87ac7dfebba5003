use std::fs;
use std::path::{Path, PathBuf};

use bellwether_types::{NodeId, TaskId, VmId};
use tempfile::tempdir;

use super::frame::{Contents, HEADER_BYTES, ROW_BYTES};
use super::sample::MarkKind;
use super::store::Store;
use super::{Mark, Range, Sample, Subject};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const START_MS: u64 = 20_000 * DAY_MS;
const STEP_MS: u64 = 5_000;

fn vm(number: u128) -> VmId {
    VmId::from_uuid(uuid::Uuid::from_u128(number))
}

fn mark(number: u128, at_ms: u64, kind: MarkKind) -> Mark {
    let (source, destination) = (NodeId(1), NodeId(2));
    Mark { at_ms, task: TaskId(at_ms), vm: vm(number), kind, source, destination }
}

/// A frame of the VMs 1 to 3. The CPU use of VM 2 is the given one.
fn contents(cpu_percent: f32) -> Contents {
    let mut contents = Contents::default();
    for (number, cpu_percent) in [(1, 1.0), (2, cpu_percent), (3, 3.0)] {
        let sample = Sample { cpu_percent, started_ms: 7, ..Sample::default() };
        contents.samples.insert(Subject::vm(vm(number)), sample);
    }
    contents
}

/// Records polling rounds from `first_ms` on, and returns the time of the next.
fn record(store: &mut Store, first_ms: u64, rounds: u64, cpu_percent: f32) -> u64 {
    for round in 0..rounds {
        store.record(first_ms + round * STEP_MS, STEP_MS as u32, &contents(cpu_percent)).unwrap();
    }
    first_ms + rounds * STEP_MS
}

fn chart(store: &Store, range: Range, now_ms: u64) -> Vec<u32> {
    let samples = store.samples(Subject::vm(vm(2)), range, now_ms);
    samples.iter().map(|(_, sample)| sample.cpu_percent.round() as u32).collect()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::from_iter(fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()));
    files.sort();
    files
}

/// Does what one controller does with another's files, and returns the number of reads.
fn copy(from: &Store, to: &mut Store) -> usize {
    let mut reads = 0;
    for range in Range::ALL.into_iter().rev() {
        for (name, segment) in from.tier(range).segments().iter().rev() {
            while let Some(offset) = to.tier(range).lacks(*name, segment.bytes()) {
                to.tier_mut(range).append(*name, &segment.read(offset).unwrap()).unwrap();
                reads += 1;
            }
        }
    }
    reads
}

#[test]
fn a_frame_has_the_documented_layout() {
    let dir = tempdir().unwrap();
    let sample =
        Sample { cpu_percent: 1.0, used_bytes: 2.0, rates: [0.0, 0.0, 0.0, 4.0], started_ms: 9 };
    let marks = vec![mark(0xab, 5, MarkKind::Failover)];
    let contents = Contents { samples: [(Subject::node(NodeId(3)), sample)].into(), marks };
    Store::open(dir.path()).record(0x0102, 5_000, &contents).unwrap();
    let bytes = fs::read(&files(dir.path())[0]).unwrap();
    let (header, rows) = bytes.split_at(HEADER_BYTES);
    let records = [header, &rows[..ROW_BYTES], &rows[ROW_BYTES..]];
    let expected = [
        "42575531 0000000000000000 0201000000000000 88130000 01000000 01000000",
        "02 00000000000000000000000000000003 0000803f 00000040 00000000 00000000 00000000 00008040 0900000000000000",
        "02 000000000000000000000000000000ab 0500000000000000 0500000000000000 0100000000000000 0200000000000000",
    ];
    for (record, expected) in records.into_iter().zip(expected) {
        let fields = data_encoding::HEXLOWER.encode(&record[..record.len() - 4]);
        assert_eq!(fields, expected.replace(' ', ""));
    }
    let store = Store::open(dir.path());
    assert_eq!(store.samples(Subject::node(NodeId(3)), Range::Hour, 1_000), [(0x0102, sample)]);
    assert_eq!(Vec::from_iter(store.marks(Range::Hour, |_| true)), contents.marks);
}

#[test]
fn days_and_months_have_means_although_the_controller_restarts_within_each_step() {
    let dir = tempdir().unwrap();
    let mut now_ms = START_MS;
    // Each run lasts half of the day's step.
    for cpu_percent in [10.0, 30.0, 50.0, 70.0, 90.0] {
        now_ms = record(&mut Store::open(dir.path()), now_ms, 30, cpu_percent);
    }
    let mut store = Store::open(dir.path());
    assert_eq!(chart(&store, Range::Hour, now_ms).len(), 150);
    assert_eq!(chart(&store, Range::Day, now_ms), [20, 60, 90]);
    assert_eq!(chart(&store, Range::Month, now_ms), [50]);
    assert_eq!(store.starts(), [(vm(1), 7), (vm(2), 7), (vm(3), 7)].into());

    now_ms = record(&mut store, now_ms, 30, 90.0);
    now_ms = record(&mut store, now_ms + 2 * DAY_MS, 61, 5.0);
    assert_eq!(chart(&store, Range::Day, now_ms), [5, 5]);
    assert_eq!(chart(&store, Range::Month, now_ms), [57, 5]);
    assert_eq!(store.tier(Range::Month).headers().count(), 1);
}

#[test]
fn a_vm_that_migrates_all_the_time_takes_at_most_200_kb_and_a_deleted_one_goes() {
    const VMS: u128 = 20;
    const DELETED: u128 = 99;
    let dir = tempdir().unwrap();
    let (mut store, mut now_ms, mut peak_bytes) = (Store::open(dir.path()), START_MS, 0);
    store
        .record(
            now_ms,
            5_000,
            &Contents { marks: vec![mark(DELETED, 1, MarkKind::Failover)], ..contents(1.0) },
        )
        .unwrap();
    // Each phase fills one tier with as few rounds as it takes.
    for (length_ms, step_ms) in
        [(34 * DAY_MS, 40 * MINUTE_MS), (28 * HOUR_MS, 100_000), (79 * MINUTE_MS, STEP_MS)]
    {
        for _ in 0..length_ms / step_ms {
            now_ms += step_ms;
            let mut frame = Contents::default();
            for number in 1..=VMS {
                frame.samples.insert(Subject::vm(vm(number)), Sample::default());
                frame.marks.push(mark(number, now_ms, MarkKind::Migration));
            }
            store.record(now_ms, step_ms.min(100_000) as u32, &frame).unwrap();
        }
    }
    // The largest size of each tier: its range, and one segment more.
    for range in Range::ALL {
        let sizes = Vec::from_iter(store.tier(range).segments().values().map(|it| it.bytes()));
        assert!(matches!(sizes.len(), 12 | 13), "{range:?}: {sizes:?}");
        peak_bytes += 13 * sizes.iter().max().unwrap();
        let steps = range.length_ms() / u64::from(range.step_ms());
        assert!(chart(&store, range, now_ms).len() as u64 >= steps, "{range:?}");
    }
    let on_disk: u64 = files(dir.path()).iter().map(|it| it.metadata().unwrap().len()).sum();
    assert!(on_disk <= peak_bytes && on_disk > peak_bytes * 9 / 10, "{on_disk} of {peak_bytes}");
    assert!(peak_bytes <= VMS as u64 * 200_000, "{peak_bytes}");
    assert!(store.marks(Range::Month, |mark| mark.vm == vm(DELETED)).is_empty());
}

#[test]
fn a_failover_outlasts_the_migrations_of_its_step() {
    let dir = tempdir().unwrap();
    let mut store = Store::open(dir.path());
    let kinds = [MarkKind::Failover, MarkKind::Migration, MarkKind::Migration, MarkKind::Migration];
    let marks = Vec::from_iter((0..).zip(kinds).map(|(n, it)| mark(2, START_MS + n * STEP_MS, it)));
    for mark in &marks {
        let frame = Contents { marks: vec![*mark], ..contents(1.0) };
        store.record(mark.at_ms, STEP_MS as u32, &frame).unwrap();
    }
    assert_eq!(Vec::from_iter(store.marks(Range::Month, |_| true)), marks);
    record(&mut store, START_MS + MINUTE_MS, 800, 1.0);
    assert!(store.marks(Range::Hour, |_| true).is_empty());
    assert_eq!(Vec::from_iter(store.marks(Range::Month, |_| true)), [marks[0], marks[3]]);
}

#[test]
fn a_wrong_clock_erases_nothing_and_does_not_stop_the_history() {
    for wrong_ms in [START_MS + 3_000 * DAY_MS, DAY_MS] {
        let dir = tempdir().unwrap();
        let mut store = Store::open(dir.path());
        let now_ms = record(&mut store, START_MS, 120, 10.0);
        record(&mut store, wrong_ms, 120, 99.0);
        assert_eq!(chart(&store, Range::Hour, now_ms), [10; 120]);

        let now_ms = record(&mut store, now_ms + 10 * MINUTE_MS, 900, 20.0);
        assert_eq!(chart(&store, Range::Hour, now_ms), [20; 720]);
        assert_eq!(chart(&store, Range::Day, now_ms), [&[10; 2][..], &[20; 15]].concat());
        assert!(store.tier(Range::Hour).headers().all(|it| it.position.at_ms / DAY_MS == 20_000));
    }
}

#[test]
fn damage_to_any_byte_costs_samples_but_never_gives_a_wrong_one() {
    let dir = tempdir().unwrap();
    let now_ms = record(&mut Store::open(dir.path()), START_MS, 3, 10.0);
    let path = files(dir.path()).remove(0);
    let whole = fs::read(&path).unwrap();
    for offset in 0..whole.len() {
        let mut flipped = whole.clone();
        flipped[offset] ^= 0x80;
        for damaged in [&flipped[..], &whole[..offset]] {
            fs::write(&path, damaged).unwrap();
            let found = chart(&Store::open(dir.path()), Range::Hour, now_ms);
            assert!(found.len() >= offset / (whole.len() / 3), "{offset}: {found:?}");
            assert!(found.iter().all(|it| *it == 10), "{offset}: {found:?}");
        }
    }
}

#[test]
fn writing_resumes_after_a_failure_and_after_the_files_were_removed() {
    let parent = tempdir().unwrap();
    let dir = parent.path().join("usage");
    fs::write(&dir, "not a directory").unwrap();
    let mut store = Store::open(&dir);
    assert!(store.record(START_MS, 5_000, &contents(1.0)).is_err());
    fs::remove_file(&dir).unwrap();
    let now_ms = record(&mut store, START_MS + STEP_MS, 2, 10.0);
    assert_eq!(chart(&store, Range::Hour, now_ms), [10, 10]);

    fs::remove_dir_all(&dir).unwrap();
    assert!(chart(&store, Range::Hour, now_ms).is_empty());
    assert!(store.record(now_ms, 5_000, &contents(1.0)).is_err());
    let now_ms = record(&mut store, now_ms + STEP_MS, 1, 20.0);
    assert_eq!(chart(&Store::open(&dir), Range::Hour, now_ms), [20]);
}

#[test]
fn two_controllers_that_led_in_turn_end_with_the_same_files() {
    let dirs = [tempdir().unwrap(), tempdir().unwrap()];
    let [mut first, mut second] = dirs.each_ref().map(|dir| Store::open(dir.path()));
    let now_ms = record(&mut first, START_MS, 70, 10.0);
    copy(&first, &mut second);
    // The second misses the last rounds of the first, and its copy of a file is torn.
    let now_ms = record(&mut first, now_ms, 2, 20.0);
    let torn = files(dirs[1].path()).remove(1);
    fs::File::options().write(true).open(torn).unwrap().set_len(1_000).unwrap();
    second = Store::open(dirs[1].path());
    let now_ms = record(&mut second, now_ms, 3, 30.0);
    copy(&second, &mut first);
    copy(&first, &mut second);
    for store in [&first, &second] {
        assert_eq!(chart(store, Range::Hour, now_ms), [&[10; 70][..], &[20; 2], &[30; 3]].concat());
    }
    let [of_first, of_second] = dirs.each_ref().map(|dir| {
        Vec::from_iter(files(dir.path()).into_iter().map(|file| fs::read(file).unwrap()))
    });
    assert_eq!(of_first, of_second);

    // A segment that has expired on one is not copied back from the other.
    record(&mut second, now_ms, 800, 40.0);
    assert_eq!(copy(&first, &mut second), 0);
}
