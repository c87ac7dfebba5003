//! Durations in whole seconds.

use bellwether_types::duration::{self, DurationError};

/// The text is neither a duration nor `off`.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}; `off` disables it")]
pub struct NotAnInterval(DurationError);

/// A duration in whole seconds; never 0.
pub fn seconds(text: &str) -> Result<u64, DurationError> {
    let time = duration::parse(text)?;
    if time.subsec_millis() != 0 {
        return Err(DurationError::Fraction(text.to_owned()));
    }
    Ok(time.as_secs())
}

/// An interval in seconds, or `off`, which is returned as 0.
pub fn seconds_or_off(text: &str) -> Result<u64, NotAnInterval> {
    match text {
        "off" | "never" | "0" => Ok(0),
        _ => seconds(text).map_err(NotAnInterval),
    }
}
