//! The syntax of a `.vmx` file: lines of `key = "value"`, with keys in any letter case.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::text::excerpt;

use crate::Error;

/// The settings that have not been read yet, by their keys in lower case. Those that remain at the end are unknown.
pub(super) struct Settings<'a> {
    file_name: &'a str,
    values: BTreeMap<String, String>,
}

impl<'a> Settings<'a> {
    /// If a key is repeated, its last value counts.
    pub fn parse(file_name: &'a str, text: &str) -> Result<Self, Error> {
        let mut values = BTreeMap::new();
        for (index, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let Some((key, value)) = split(line) else {
                let reason = format!(
                    "has no `key = \"value\"` in line {}; check that it is a complete .vmx file",
                    index + 1
                );
                return Err(Error::invalid(file_name, reason));
            };
            values.insert(key.to_ascii_lowercase(), unescape(value));
        }
        Ok(Self { file_name, values })
    }

    /// Removes a setting. Its value is empty if it is missing.
    pub fn take(&mut self, key: &str) -> String {
        self.values.remove(key).unwrap_or_default()
    }

    /// As [`Self::take`], in lower case.
    pub fn word(&mut self, key: &str) -> String {
        self.take(key).to_ascii_lowercase()
    }

    pub fn flag(&mut self, key: &str) -> Result<Option<bool>, Error> {
        match self.word(key).as_str() {
            "" => Ok(None),
            "true" | "yes" | "1" => Ok(Some(true)),
            "false" | "no" | "0" => Ok(Some(false)),
            other => Err(self.invalid(key, other, "TRUE or FALSE")),
        }
    }

    pub fn is_on(&mut self, key: &str) -> Result<bool, Error> {
        Ok(self.flag(key)? == Some(true))
    }

    /// A number above 0.
    pub fn count(&mut self, key: &str) -> Result<Option<u32>, Error> {
        let value = self.take(key);
        match value.parse() {
            Ok(count) if count > 0 => Ok(Some(count)),
            _ if value.is_empty() => Ok(None),
            _ => Err(self.invalid(key, &value, "a whole number above 0")),
        }
    }

    /// Removes all settings whose keys start with `prefix`.
    pub fn discard(&mut self, prefix: &str) {
        for key in self.keys(prefix) {
            self.values.remove(&key);
        }
    }

    pub fn keys(&self, prefix: &str) -> Vec<String> {
        let keys = self.values.range(prefix.to_owned()..).map(|(key, _)| key);
        keys.take_while(|key| key.starts_with(prefix)).cloned().collect()
    }

    /// The present devices of a kind, such as `scsi0:2` and `scsi0:10` for `scsi`, in the order of their numbers. The
    /// settings of absent ones are removed: VMware leaves them behind when a device is deleted.
    pub fn devices(&mut self, kind: &str) -> Result<Vec<String>, Error> {
        let mut devices = BTreeSet::new();
        for key in self.keys(kind) {
            let Some((device, _)) = key.split_once('.') else { continue };
            if let Some(numbers) = device.strip_prefix(kind).and_then(address) {
                devices.insert((numbers, device.to_owned()));
            }
        }
        let mut present = Vec::new();
        for (_, device) in devices {
            if self.is_on(&format!("{device}.present"))? {
                present.push(device);
            } else {
                self.discard(&format!("{device}."));
                self.discard(&format!("sched.{device}."));
            }
        }
        Ok(present)
    }

    fn invalid(&self, key: &str, value: &str, expected: &str) -> Error {
        let (key, value) = (excerpt(key), excerpt(value));
        Error::invalid(self.file_name, format!("has `{value}` for `{key}`; give {expected}"))
    }
}

/// The numbers in `0:2`, `1` or `:4`, or none in an empty text.
fn address(text: &str) -> Option<Vec<u8>> {
    if text.len() > "255:255".len() {
        return None;
    }
    text.trim_start_matches(':').split_terminator(':').map(|number| number.parse().ok()).collect()
}

/// A value needs no quotes, and a comment may follow it.
fn split(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.split_once('=')?;
    let value = value.trim();
    let value = match value.strip_prefix('"') {
        Some(quoted) => quoted.split_once('"')?.0,
        None => value.split('#').next()?.trim(),
    };
    Some((key.trim(), value))
}

/// Replaces each `|` and two hexadecimal digits with that byte.
fn unescape(value: &str) -> String {
    let mut parts = value.split('|');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let digits = part.get(..2).filter(|it| it.bytes().all(|digit| digit.is_ascii_hexdigit()));
        if let Some(byte) = digits.and_then(|it| u8::from_str_radix(it, 16).ok()) {
            bytes.push(byte);
            bytes.extend(&part.as_bytes()[2..]);
        } else {
            bytes.push(b'|');
            bytes.extend(part.as_bytes());
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
