//! Parsers for the values of `bell site`, `bell replication` and `bell dr`.

use bellwether_types::text::excerpt;

/// A duration in whole seconds; never 0.
pub fn seconds(text: &str) -> Result<u64, String> {
    let time = super::duration(text)?;
    match time.subsec_millis() {
        0 => Ok(time.as_secs()),
        _ => Err(format!("`{}` is not a whole number of seconds", excerpt(text))),
    }
}

/// An interval in seconds, or `off`, which is returned as 0.
pub fn seconds_or_off(text: &str) -> Result<u64, String> {
    match text {
        "off" | "never" | "0" => Ok(0),
        _ => seconds(text).map_err(|error| format!("{error}; `off` disables it")),
    }
}

/// Parses a size in bytes, written like that of a disk. `0` and `none` are returned as 0, whose meaning depends on the
/// option.
pub fn bytes_or_none(text: &str) -> Result<u64, String> {
    if matches!(text, "0" | "none") { Ok(0) } else { super::disk_bytes(text) }
}

/// Parses a mapping from a name at the other site to a name at this site. An empty second name removes the mapping.
pub fn mapping(text: &str) -> Result<(String, String), String> {
    super::key_value(text).map_err(|_| {
        format!("`{}` is not a mapping; write THEIRS=OURS, or THEIRS= to remove one", excerpt(text))
    })
}
