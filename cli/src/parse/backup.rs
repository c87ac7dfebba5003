//! Parsers for the values of `bell backup`: IDs, points in time and time zones.

use bellwether_types::text::excerpt;
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

const ID_DIGITS: usize = 16;
/// The number of digits in a timestamp in Unix milliseconds, the form in which JSON output shows times.
const UNIX_MS_DIGITS: usize = 13;

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "`{}` is not a backup ID, which has {ID_DIGITS} hexadecimal digits; `bell backup list` shows them",
    excerpt(.0)
)]
pub struct NotABackupId(String);

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum TimeError {
    #[error("`{}` is not a time zone; write it like Europe/Berlin or UTC, and check that tzdata is installed", excerpt(.0))]
    UnknownZone(String),
    #[error(
        "`{}` is not a time; write the year first and use 24 hours, like '2026-03-01 14:30', \
         2026-03-01T13:30:00Z, 14:30 or '2h ago'",
        excerpt(.0)
    )]
    Malformed(String),
    #[error(
        "`{}` occurs twice or never, because the clocks change then; add the UTC offset, like +01:00",
        excerpt(.0)
    )]
    Ambiguous(String),
    #[error("`{}` is before 1970", excerpt(.0))]
    BeforeEpoch(String),
}

/// Which millisecond of a day, minute or second is meant.
#[derive(Clone, Copy)]
enum Edge {
    First,
    Last,
}

/// The ID of a backup.
pub fn backup_id(text: &str) -> Result<String, NotABackupId> {
    let id = text.trim().to_ascii_lowercase();
    if id.len() == ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        Ok(id)
    } else {
        Err(NotABackupId(text.to_owned()))
    }
}

/// The IANA name of a time zone, in its proper letter case.
pub fn time_zone(text: &str) -> Result<String, TimeError> {
    // This one is known even without a time zone database.
    if text.trim().eq_ignore_ascii_case("UTC") {
        return Ok("UTC".to_owned());
    }
    let zone = TimeZone::get(text.trim()).ok();
    match zone.as_ref().and_then(TimeZone::iana_name) {
        Some(name) => Ok(name.to_owned()),
        None => Err(TimeError::UnknownZone(text.to_owned())),
    }
}

/// The last millisecond of the day, minute or second that the text names, in Unix time.
pub fn instant_ms(text: &str) -> Result<u64, TimeError> {
    positive_ms(text, edge_ms(text, &ZonedDateTime::now(), Edge::Last)?)
}

/// The first millisecond of the day, minute or second that the text names, in Unix time.
pub fn first_instant_ms(text: &str) -> Result<u64, TimeError> {
    positive_ms(text, edge_ms(text, &ZonedDateTime::now(), Edge::First)?)
}

fn positive_ms(text: &str, at_ms: i64) -> Result<u64, TimeError> {
    match u64::try_from(at_ms) {
        // Refuse 0 too, because the API takes it to mean the newest backup.
        Ok(0) | Err(_) => Err(TimeError::BeforeEpoch(text.to_owned())),
        Ok(at_ms) => Ok(at_ms),
    }
}

fn edge_ms(given: &str, now: &ZonedDateTime, edge: Edge) -> Result<i64, TimeError> {
    let malformed = || TimeError::Malformed(given.to_owned());
    let text = given.trim().to_ascii_lowercase();
    if let Some(age) = text.strip_suffix("ago") {
        let age = super::duration(age).map_err(|_| malformed())?;
        return Ok(now.timestamp().as_millisecond() - age.as_millis() as i64);
    }
    if text.len() == UNIX_MS_DIGITS
        && let Ok(ms) = text.parse()
    {
        return Ok(ms);
    }
    let (date, clock, offset) = split(&text, now).ok_or_else(malformed)?;
    let time = time_of_day(&clock, edge).ok_or_else(malformed)?;
    let civil = DateTime::from_parts(date, time);
    let instant = if offset.is_empty() {
        let local = now.time_zone().to_ambiguous_timestamp(civil);
        local.unambiguous().map_err(|_| TimeError::Ambiguous(given.to_owned()))?
    } else {
        format!("{civil}{offset}").parse::<Timestamp>().map_err(|_| malformed())?
    };
    match edge {
        Edge::First => Ok(instant.as_millisecond()),
        Edge::Last => Ok(instant.as_millisecond() + rest_ms(&clock)),
    }
}

/// The time that `clock` names. Without one, it is the first or the last second of the day.
fn time_of_day(clock: &str, edge: Edge) -> Option<Time> {
    if clock.is_empty() {
        return match edge {
            Edge::First => Some(Time::midnight()),
            Edge::Last => Some(Time::constant(23, 59, 59, 0)),
        };
    }
    let hour_digits = clock.find(':')?;
    let zero = if hour_digits == 1 { "0" } else { "" };
    format!("{zero}{clock}").parse().ok()
}

/// The time from the result of [`time_of_day`] to the last millisecond of that minute or second.
fn rest_ms(clock: &str) -> i64 {
    if clock.contains(['.', ',']) {
        0
    } else if clock.matches(':').count() == 1 {
        59_999
    } else {
        999
    }
}

/// The date, the time of day and the UTC offset. The last two may be empty.
fn split(text: &str, now: &ZonedDateTime) -> Option<(jiff::civil::Date, String, String)> {
    let end = text.find([' ', 't', '_']).unwrap_or(text.len());
    let (date, rest) = if let Some(rest) = text.strip_prefix("today") {
        (now.date(), rest)
    } else if let Some(rest) = text.strip_prefix("yesterday") {
        (now.date().yesterday().ok()?, rest)
    } else if text[..end].contains(':') {
        (now.date(), text)
    } else {
        let parts: Vec<&str> = text[..end].split(['-', '/', '.']).collect();
        // Require the year first. If it came last, the order of day and month would be ambiguous.
        let [year, month, day] = parts[..] else { return None };
        if year.len() != 4 {
            return None;
        }
        let year = year.parse().ok()?;
        let date = jiff::civil::Date::new(year, month.parse().ok()?, day.parse().ok()?).ok()?;
        (date, text.get(end + 1..).unwrap_or(""))
    };
    let rest = rest.replace(' ', "").replace("utc", "z");
    let (clock, offset) = rest.split_at(rest.find(['+', '-', 'z']).unwrap_or(rest.len()));
    Some((date, clock.to_owned(), offset.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn last_ms(text: &str, now: &ZonedDateTime) -> Result<i64, TimeError> {
        edge_ms(text, now, Edge::Last)
    }

    #[test]
    fn a_partial_time_is_rounded_up_to_the_end_of_its_smallest_unit() {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2026-03-02T12:00:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(berlin);
        for (text, utc) in [
            ("2026-03-01 14:30:05", "2026-03-01T13:30:05.999Z"),
            ("2026-03-01 14:30:05.250", "2026-03-01T13:30:05.25Z"),
            ("2026-03-01T14:30:05Z", "2026-03-01T14:30:05.999Z"),
            ("2026-03-01 14:30 UTC", "2026-03-01T14:30:59.999Z"),
            ("2026-03-01T14:30:05-05:00", "2026-03-01T19:30:05.999Z"),
            ("2026-10-25 02:30:00 +0200", "2026-10-25T00:30:00.999Z"),
            ("2026/3/1 9:30", "2026-03-01T08:30:59.999Z"),
            ("2026-03-01", "2026-03-01T22:59:59.999Z"),
            ("09:15", "2026-03-02T08:15:59.999Z"),
            ("Yesterday 18:00", "2026-03-01T17:00:59.999Z"),
            ("2h ago", "2026-03-02T10:00:00Z"),
            ("1772372000123", "2026-03-01T13:33:20.123Z"),
        ] {
            let expected = utc.parse::<Timestamp>().unwrap().as_millisecond();
            assert_eq!(last_ms(text, &now), Ok(expected), "{text}");
        }
        for bad in ["", "01/02/2026", "01.02.26", "2026-02-30", "2026-03-01 14", "2:30 pm", "é:é"]
        {
            assert!(last_ms(bad, &now).unwrap_err().to_string().contains("year first"), "{bad}");
        }
        assert!(last_ms("2026-10-25 02:30:00", &now).unwrap_err().to_string().contains("twice"));
        assert!(instant_ms("1970-01-01T00:00:00.000Z").is_err());
    }
}
