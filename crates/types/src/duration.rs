//! Durations as users write them.

use std::time::Duration;

use crate::size::split_unit;
use crate::text::excerpt;

/// Ten years, so that clock arithmetic cannot overflow.
const MILLIS_MAX: u64 = 3650 * 86_400_000;

/// Why a text is refused as a duration. Each variant has the text.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DurationError {
    #[error("`{}` is not a duration; write it like 500ms, 30s, 10m, 1h or 7d", excerpt(.0))]
    Malformed(String),
    #[error("`{}`: the duration must be greater than 0", excerpt(.0))]
    Zero(String),
    #[error("`{}` is too long; the maximum is 3650d", excerpt(.0))]
    TooLong(String),
    #[error("`{}` is not a whole number of seconds", excerpt(.0))]
    Fraction(String),
}

/// A duration from `500ms`, `30s`, `10m`, `1h` or `2d`; never 0.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    let (number, unit) = split_unit(text);
    let number: u64 = number.parse().map_err(|_| DurationError::Malformed(text.into()))?;
    let millis: u64 = match unit {
        "" if number == 0 => 0,
        "ms" => 1,
        "s" => 1000,
        "m" | "min" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return Err(DurationError::Malformed(text.into())),
    };
    match number.checked_mul(millis) {
        Some(0) => Err(DurationError::Zero(text.into())),
        Some(total) if total <= MILLIS_MAX => Ok(Duration::from_millis(total)),
        _ => Err(DurationError::TooLong(text.into())),
    }
}

/// A duration of whole seconds, which may be 0.
pub fn parse_seconds(text: &str) -> Result<u32, DurationError> {
    if matches!(text, "0" | "0s") {
        return Ok(0);
    }
    let time = parse(text)?;
    match u32::try_from(time.as_secs()) {
        Ok(seconds) if time.subsec_millis() == 0 => Ok(seconds),
        _ => Err(DurationError::Fraction(text.into())),
    }
}
