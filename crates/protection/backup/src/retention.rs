//! Decides which backups to keep, without reading a clock.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use crate::{Error, Manifest, Result, host};

/// Which backups of a VM are kept. The newest `last` backups are kept. So is the newest backup in each of the most
/// recent `hourly` hours that have a backup, and likewise for days, weeks and months. If all counts are zero, every
/// backup is kept.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Retention {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
}

/// Maps a time to a key that is equal for all times in the same period (hour, day, week or month).
type Period = fn(&ZonedDateTime) -> (i16, i16, i8, i32);

impl Retention {
    /// The backups that are not kept, the oldest first. Each VM ID is treated separately.
    pub fn expired<'a>(&self, backups: &'a [Manifest], zone: &TimeZone) -> Vec<&'a Manifest> {
        if *self == Self::default() {
            return Vec::new();
        }
        let mut by_vm: BTreeMap<&str, Vec<&Manifest>> = BTreeMap::new();
        for backup in backups {
            by_vm.entry(&backup.vm_id).or_default().push(backup);
        }
        let mut expired = Vec::new();
        for mut backups in by_vm.into_values() {
            backups.sort_by_key(|backup| Reverse((backup.order(), &backup.id)));
            let times: Vec<ZonedDateTime> =
                backups.iter().map(|it| local_time(it.at_ms, zone)).collect();
            let kept = self.kept(&times);
            expired.extend((0..backups.len()).filter(|n| !kept.contains(n)).map(|n| backups[n]));
        }
        expired.sort_by_key(|backup| (backup.order(), &backup.id));
        expired
    }

    /// The positions in `times` to keep. `times` is sorted newest first.
    fn kept(&self, times: &[ZonedDateTime]) -> BTreeSet<usize> {
        let rules: [(u32, Period); 4] = [
            // The UTC offset distinguishes the repeated hour when daylight saving time ends.
            (self.hourly, |it| (it.year(), it.day_of_year(), it.hour(), it.offset().seconds())),
            (self.daily, |it| (it.year(), it.day_of_year(), 0, 0)),
            (self.weekly, |it| {
                let date = it.date().iso_week_date();
                (date.year(), 0, date.week(), 0)
            }),
            (self.monthly, |it| (it.year(), 0, it.month(), 0)),
        ];
        let mut kept: BTreeSet<usize> = (0..times.len()).take(self.last as usize).collect();
        for (count, period) in rules {
            kept.extend(newest_of_periods(times, period, count as usize));
        }
        kept
    }
}

/// The position of the newest backup in each of the last `count` periods.
///
/// If a backup is dated later than a newer one, one of the two dates is wrong, and nothing shows which. Its period is
/// then kept but not counted, so that a wrong date displaces no other period.
fn newest_of_periods(times: &[ZonedDateTime], period: Period, count: usize) -> Vec<usize> {
    let (mut kept, mut counted) = (Vec::new(), BTreeSet::new());
    let mut earliest = Timestamp::MAX;
    for (position, time) in times.iter().enumerate() {
        if counted.len() >= count {
            break;
        }
        if position == 0 || period(time) != period(&times[position - 1]) {
            kept.push(position);
        }
        if time.timestamp() <= earliest {
            earliest = time.timestamp();
            counted.insert(period(time));
        }
    }
    kept
}

fn local_time(at_ms: u64, zone: &TimeZone) -> ZonedDateTime {
    let time = i64::try_from(at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX).to_zoned_datetime(zone.clone())
}

/// Looks up an IANA time zone; UTC, which needs no time zone database, for an empty name.
pub fn time_zone(name: &str) -> Result<TimeZone> {
    if matches!(name, "" | "UTC") {
        return Ok(TimeZone::UTC);
    }
    host::time_zone(name).ok_or_else(|| {
        Error::invalid(format!(
            "unknown time zone {name:?}. Use a name such as Europe/Berlin, and install tzdata"
        ))
    })
}
