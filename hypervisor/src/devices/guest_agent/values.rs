//! The format of the two files through which the host and the guest exchange values: one `KEY=VALUE` per line.

use std::collections::BTreeMap;

use bellwether_types::text::excerpt;

use super::facts::clean;

/// The file in the guest to which the host writes its key-value pairs for the guest.
pub const HOST_FILE: &str = "/run/bellwether-host.kv";
/// The file in the guest from which the host reads the guest's key-value pairs.
pub const GUEST_FILE: &str = "/run/bellwether-guest.kv";
/// How much of [`GUEST_FILE`] is read.
pub(crate) const GUEST_FILE_BYTES_MAX: usize = 16 * 1024;
const PAIRS_MAX: usize = 64;
const KEY_BYTES_MAX: usize = 63;
const VALUE_BYTES_MAX: usize = 1024;

pub type Values = BTreeMap<String, String>;

/// Why values cannot be given to a guest.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidValue {
    #[error("a VM can have at most {PAIRS_MAX} values")]
    TooMany,
    #[error("`{0}` is not a valid key: use 1 to {KEY_BYTES_MAX} letters, digits and -_./")]
    Key(String),
    #[error(
        "the value `{0}` must be one line of at most {VALUE_BYTES_MAX} bytes, without control characters"
    )]
    Value(String),
}

pub(crate) fn format(values: &Values) -> Result<String, InvalidValue> {
    if values.len() > PAIRS_MAX {
        return Err(InvalidValue::TooMany);
    }
    let line = |(key, value): (&String, &String)| {
        if !is_key(key) {
            return Err(InvalidValue::Key(excerpt(key)));
        }
        if value.len() > VALUE_BYTES_MAX || value.contains(char::is_control) {
            return Err(InvalidValue::Value(key.clone()));
        }
        Ok(format!("{key}={value}\n"))
    };
    values.iter().map(line).collect()
}

/// Parses the `KEY=VALUE` lines of the guest's file. Skips all other lines, and a line that the size limit truncates.
/// If a key is repeated, its last line wins.
pub(crate) fn parse(file: &[u8]) -> Values {
    let mut lines = file[..file.len().min(GUEST_FILE_BYTES_MAX)].split(|byte| *byte == b'\n');
    if file.len() > GUEST_FILE_BYTES_MAX {
        lines.next_back();
    }
    let mut values = Values::new();
    for (key, value) in lines.filter_map(|line| str::from_utf8(line).ok()?.split_once('=')) {
        if is_key(key) && (values.len() < PAIRS_MAX || values.contains_key(key)) {
            values.insert(key.to_owned(), clean(value, VALUE_BYTES_MAX));
        }
    }
    values
}

fn is_key(key: &str) -> bool {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_./".contains(it);
    (1..=KEY_BYTES_MAX).contains(&key.len()) && key.chars().all(is_plain)
}
