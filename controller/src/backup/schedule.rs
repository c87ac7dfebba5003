//! Cron schedules in a time zone.

use bellwether_core::backup::{Policy, PolicyJob};
use bellwether_types::text::excerpt;
use croner::parser::{CronParser, Seconds, Year};
use croner::{Cron, CronError};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::base::error::Error;

/// Looks up a time zone by name. An empty name means UTC, which needs no time zone database.
pub fn time_zone(name: &str) -> Result<TimeZone, Error> {
    if matches!(name, "" | "UTC") {
        return Ok(TimeZone::UTC);
    }
    TimeZone::get(name).map_err(|_| {
        Error::invalid(format!(
            "unknown time zone `{}`; give an IANA name such as Europe/Berlin. If it is one, install tzdata on every host, and restart the controllers",
            excerpt(name)
        ))
    })
}

/// Refuses a schedule that is malformed, or has no time after `now_ms`.
pub fn check(schedule: &str, zone: &TimeZone, now_ms: u64) -> Result<(), Error> {
    let why = match parse(schedule) {
        Ok(cron) if next_after(&cron, zone, now_ms).is_some() => return Ok(()),
        Ok(_) => "it names no day that exists".to_owned(),
        Err(error) => excerpt(error.to_string().trim_end_matches('.')),
    };
    Err(Error::invalid(format!(
        "`{}` is not a valid schedule ({why}); give five fields (minute, hour, day, month, weekday) such as \
         `30 2 * * *`, or @hourly, @daily, @weekly or @monthly",
        excerpt(schedule)
    )))
}

/// When a policy's job is due, in Unix milliseconds: the first scheduled time that no run has handled yet.
pub fn due_at(policy: &Policy, job: PolicyJob) -> Option<u64> {
    let settings = &policy.settings;
    next(settings.schedule_of(job), &settings.time_zone, policy.runs(job).handled_until)
}

/// The first time of a schedule after `after_ms`; `None` for an empty schedule.
///
/// A controller that lacks the time zone uses UTC: a run at the wrong hour is better than none.
pub fn next(schedule: &str, zone: &str, after_ms: u64) -> Option<u64> {
    let cron = parse(schedule).ok()?;
    next_after(&cron, &time_zone(zone).unwrap_or(TimeZone::UTC), after_ms)
}

fn parse(schedule: &str) -> Result<Cron, CronError> {
    CronParser::builder()
        .seconds(Seconds::Disallowed)
        .year(Year::Disallowed)
        .build()
        .parse(schedule)
}

fn next_after(cron: &Cron, zone: &TimeZone, after_ms: u64) -> Option<u64> {
    let after = Timestamp::from_second(i64::try_from(after_ms / 1_000).ok()?).ok()?;
    let next = cron.find_next_occurrence(&after.to_zoned_datetime(zone.clone()), false).ok()?;
    u64::try_from(next.timestamp().as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(time: &str) -> u64 {
        time.parse::<Timestamp>().unwrap().as_millisecond().try_into().unwrap()
    }

    #[test]
    fn a_daily_schedule_fires_once_on_daylight_saving_changes() {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let cron = parse("30 2 * * *").unwrap();
        for (after, next) in [
            ("2026-03-28T01:30:00.4Z", "2026-03-29T01:00:00Z"),
            ("2026-03-29T01:00:00.4Z", "2026-03-30T00:30:00Z"),
            ("2026-10-24T00:30:00.4Z", "2026-10-25T00:30:00Z"),
            ("2026-10-25T00:30:00.4Z", "2026-10-26T01:30:00Z"),
            ("2026-10-25T01:10:00Z", "2026-10-26T01:30:00Z"),
        ] {
            assert_eq!(next_after(&cron, &berlin, ms(after)), Some(ms(next)), "after {after}");
        }
    }

    #[test]
    fn schedules_that_would_never_run_are_refused() {
        let check = |schedule| check(schedule, &TimeZone::UTC, ms("2026-01-01T00:00:00Z"));
        for good in ["@daily", "*/15 * * * *", "0 3 * * sun", "0 0 29 2 *"] {
            assert!(check(good).is_ok(), "{good}");
        }
        for bad in ["", "daily", "61 * * * *", "* * * * * *", "@reboot", "0 0 30 2 *"] {
            assert!(check(bad).unwrap_err().message().contains("five fields"), "{bad}");
        }
        assert!(time_zone("Mars/Olympus").is_err());
    }
}
