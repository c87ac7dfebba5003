//! Tests the generator of the test guest's disk writes.

use bellwether_guest_logic::load::{EXTENT_BYTES, Load, Request};

const JOURNAL_SECTORS: u64 = 8192;
const DISK_SECTORS: u64 = JOURNAL_SECTORS + 100 * EXTENT_BYTES / 512;

fn requests(load: &mut Load, now_ns: u64) -> Vec<Request> {
    std::iter::from_fn(|| load.next_request(now_ns)).collect()
}

#[test]
fn change_writes_separate_extents_after_the_journal_and_flushes() {
    for percent in [1, 7, 100] {
        let mut load = Load::new(JOURNAL_SECTORS, DISK_SECTORS, 1);
        load.change(percent, 5);
        let mut requests = requests(&mut load, 5);
        assert_eq!(requests.pop(), Some(Request::Flush { changed_bytes: percent * EXTENT_BYTES }));
        assert_eq!(requests.len() as u64, percent);
        let mut free = JOURNAL_SECTORS;
        for request in requests {
            let Request::Write { sector, bytes } = request else { panic!("{request:?}") };
            assert!(sector >= free);
            free = sector + bytes / 512;
        }
        assert!(free <= DISK_SECTORS);
    }
}

#[test]
fn the_steady_load_keeps_its_rate_and_does_not_make_up_for_a_long_pause() {
    let mut load = Load::new(JOURNAL_SECTORS, DISK_SECTORS, 1);
    load.set_iops(1000, 0);
    assert_eq!(requests(&mut load, 9_999_999).len(), 10);
    assert_eq!(requests(&mut load, 60_000_000_000).len(), 101);
}

#[test]
fn a_disk_that_holds_only_the_journal_gets_no_load() {
    let mut load = Load::new(JOURNAL_SECTORS, JOURNAL_SECTORS, 1);
    load.set_iops(1000, 0);
    load.change(50, 0);
    assert_eq!(requests(&mut load, 1_000_000), [Request::Flush { changed_bytes: 0 }]);
}
