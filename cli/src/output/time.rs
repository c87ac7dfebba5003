//! Formats timestamps and durations for display.

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use jiff::tz::TimeZone;

/// Milliseconds since 1970 on this machine's clock.
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a past time as `12 s ago` or `3 min ago`. A time that clock skew puts slightly ahead is shown as `now`.
pub fn ago(at_ms: u64, now_ms: u64) -> String {
    const SKEW_MS_MAX: u64 = 600_000;
    if at_ms.saturating_sub(now_ms) > SKEW_MS_MAX {
        return "in the future".to_owned();
    }
    match now_ms.saturating_sub(at_ms) {
        0..1000 => "now".to_owned(),
        passed => format!("{} ago", coarse(passed)),
    }
}

/// A duration in its largest unit.
pub fn coarse(ms: u64) -> String {
    match ms / 1000 {
        0 => format!("{ms} ms"),
        s @ 1..120 => format!("{s} s"),
        s @ 120..7200 => format!("{} min", s / 60),
        s @ 7200..172_800 => format!("{} h", s / 3600),
        s => format!("{} d", s / 86_400),
    }
}

/// A measured duration, with its significant digits: `18.2 ms`, `1.30 s`.
pub fn duration_us(us: u64) -> String {
    match us {
        0..1000 => format!("{us} us"),
        1000..1_000_000 => format!("{}.{} ms", us / 1000, us % 1000 / 100),
        _ => format!("{}.{:02} s", us / 1_000_000, us % 1_000_000 / 10_000),
    }
}

/// Like [`coarse`], for a setting in seconds.
pub fn coarse_s(s: u64) -> String {
    coarse(s.saturating_mul(1000))
}

/// A duration that was measured in milliseconds: `430 ms`, `4.20 s`, `12 min`.
pub fn measured_ms(ms: u64) -> String {
    if (1000..120_000).contains(&ms) { duration_us(ms * 1000) } else { coarse(ms) }
}

/// A point in time in the local time zone.
pub fn local(at_ms: u64) -> String {
    match timestamp(at_ms) {
        Some(point) => {
            point.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S").to_string()
        }
        None => format!("{at_ms} ms"),
    }
}

/// Like [`local`], but adds the UTC offset if the time is ambiguous because the clocks go back in that hour.
pub fn local_exact(at_ms: u64, with_ms: bool) -> String {
    let zone = TimeZone::system();
    let text = local(at_ms);
    let Some(point) = timestamp(at_ms) else { return text };
    let fraction = if with_ms { format!(".{:03}", at_ms % 1000) } else { String::new() };
    if zone.to_ambiguous_timestamp(zone.to_datetime(point)).is_ambiguous() {
        format!("{text}{fraction}{}", point.to_zoned_datetime(zone).strftime("%:z"))
    } else {
        format!("{text}{fraction}")
    }
}

fn timestamp(at_ms: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(i64::try_from(at_ms).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_formatted_compactly() {
        assert_eq!(ago(5_000, 5_400), "now");
        assert_eq!(ago(9_000, 5_000), "now");
        assert_eq!(ago(86_400_000, 5_000), "in the future");
        assert_eq!(ago(0, 12_345), "12 s ago");
        assert_eq!(ago(0, 200_000), "3 min ago");
        assert_eq!(coarse(9_000_000), "2 h");
        assert_eq!(coarse(400_000_000), "4 d");
        assert_eq!(duration_us(730), "730 us");
        assert_eq!(duration_us(18_260), "18.2 ms");
        assert_eq!(duration_us(1_305_000), "1.30 s");
        assert_eq!(local(u64::MAX), format!("{} ms", u64::MAX));
    }
}
