//! Which backups a retention keeps.

use std::time::{Duration, UNIX_EPOCH};

use bellwether_backup::{Manifest, Retention, TimeZone, time_zone};

use crate::support::{disk, in_directory, manifest, upload};

const NONE: Retention = Retention { last: 0, hourly: 0, daily: 0, weekly: 0, monthly: 0 };

fn backup(vm_id: &str, time: &str) -> Manifest {
    let at_ms = format!("{time}Z").parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64;
    Manifest { id: time.into(), vm_id: vm_id.into(), at_ms, ..Default::default() }
}

fn berlin() -> TimeZone {
    TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()
}

/// The positions of the backups that `keep` retains, among backups made at these UTC times.
fn kept(keep: Retention, zone: &TimeZone, times: &[&str]) -> Vec<usize> {
    let mut backups: Vec<Manifest> = Vec::new();
    for time in times {
        let mut new = backup("web", time);
        new.place_after(backups.last().map_or(0, Manifest::order));
        backups.push(new);
    }
    let expired = keep.expired(&backups, zone);
    (0..times.len()).filter(|n| !expired.contains(&&backups[*n])).collect()
}

#[test]
fn each_rule_keeps_the_newest_of_the_last_periods_that_have_a_backup() {
    let times = [
        "2026-10-05T12:00",
        "2026-12-27T12:00", // Sunday
        "2026-12-28T12:00", // Monday of the week that ends in 2027
        "2027-01-01T09:00",
        "2027-01-03T08:10",
        "2027-01-03T09:10",
        "2027-01-03T09:50",
    ];
    let kept = |keep| kept(keep, &TimeZone::UTC, &times);
    assert_eq!(kept(NONE), [0, 1, 2, 3, 4, 5, 6]);
    assert_eq!(kept(Retention { last: 2, ..NONE }), [5, 6]);
    assert_eq!(kept(Retention { hourly: 3, ..NONE }), [3, 4, 6]);
    assert_eq!(kept(Retention { daily: 3, ..NONE }), [2, 3, 6]);
    assert_eq!(kept(Retention { weekly: 2, ..NONE }), [1, 6]);
    assert_eq!(kept(Retention { monthly: u32::MAX, ..NONE }), [0, 2, 6]);
    assert_eq!(kept(Retention { last: 2, daily: 2, monthly: 2, ..NONE }), [2, 3, 5, 6]);
}

#[test]
fn days_and_hours_follow_daylight_saving_time() {
    // 25 October has 25 hours in Berlin, and 02:30 twice.
    let autumn = [
        "2026-10-24T21:30",
        "2026-10-24T22:30",
        "2026-10-25T00:30",
        "2026-10-25T01:30",
        "2026-10-25T22:30",
        "2026-10-25T23:30",
    ];
    let daily = Retention { daily: 9, ..NONE };
    assert_eq!(kept(daily, &berlin(), &autumn), [0, 4, 5]);
    assert_eq!(kept(daily, &TimeZone::UTC, &autumn), [1, 5]);
    assert_eq!(kept(Retention { hourly: 4, ..NONE }, &berlin(), &autumn), [2, 3, 4, 5]);
    // 29 March has 23 hours.
    let spring = ["2026-03-28T22:30", "2026-03-28T23:30", "2026-03-29T21:30", "2026-03-29T22:30"];
    assert_eq!(kept(daily, &berlin(), &spring), [0, 2, 3]);
}

#[test]
fn a_date_in_the_future_displaces_no_backup() {
    let times = ["2027-01-01T02:00", "2027-01-02T02:00", "2027-02-02T02:00", "2027-01-04T02:00"];
    let kept = |keep| kept(keep, &TimeZone::UTC, &times);
    assert_eq!(kept(Retention { last: 1, ..NONE }), [3]);
    assert_eq!(kept(Retention { daily: 1, ..NONE }), [3]);
    assert_eq!(kept(Retention { daily: 2, ..NONE }), [1, 2, 3]);
}

#[test]
fn a_date_in_the_past_takes_no_period_from_an_older_backup() {
    let times = ["2026-12-04T01:00", "2027-01-02T02:00", "2027-01-03T02:00", "2026-12-04T02:00"];
    let kept = |keep| kept(keep, &TimeZone::UTC, &times);
    assert_eq!(kept(Retention { last: 1, ..NONE }), [3]);
    assert_eq!(kept(Retention { daily: 4, ..NONE }), [0, 1, 2, 3]);
}

#[test]
fn each_vm_keeps_its_own_backups() {
    let times =
        [("web", "2026-01-03T00:00"), ("db", "2026-01-01T00:00"), ("web", "2026-01-02T00:00")];
    let backups = times.map(|(vm, time)| backup(vm, time));
    assert_eq!(Retention { last: 1, ..NONE }.expired(&backups, &TimeZone::UTC), [&backups[2]]);
}

#[test]
fn an_unknown_time_zone_is_an_error() {
    assert_eq!(time_zone("").unwrap(), TimeZone::UTC);
    assert!(time_zone("Mars/Olympus").unwrap_err().to_string().contains("Mars/Olympus"));
}

#[test]
fn a_future_date_from_release_0_3_does_not_outrank_later_backups() {
    let (directory, repository) = in_directory();
    let store = |at_ms: u64, stored_s: u64| {
        let new = Manifest { at_ms, ..manifest("web") };
        let id = upload(&repository, &disk([1])).unwrap().commit(new).unwrap().id;
        let file = std::fs::File::open(directory.path().join("backups").join(&id)).unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_secs(stored_s)).unwrap();
        id
    };
    let year_2200_ms = 7_258_118_400_000;
    let ids = [store(1_000, 1), store(year_2200_ms, 2), store(3_000, 3), store(4_000, 4)];
    let backups = repository.list().unwrap().backups;
    assert!(backups.iter().map(|it| &it.id).eq(&ids));
    let expired = Retention { last: 1, ..NONE }.expired(&backups, &TimeZone::UTC);
    assert!(expired.iter().map(|it| &it.id).eq(&ids[..3]));
}
