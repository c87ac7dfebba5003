//! Tells which options of a disk or NIC a command gives.

use std::collections::BTreeSet;

/// The keys of the options that a command gives for a device.
#[derive(Clone, Debug)]
pub struct GivenKeys(BTreeSet<String>);

impl GivenKeys {
    pub(super) fn of(text: &str) -> Self {
        let mut keys = BTreeSet::new();
        // Two commas are part of a path.
        for part in text.replace(",,", "_").split(',') {
            keys.insert(match key_of(part) {
                "mib-s" | "mbit-s" => "bandwidth".to_owned(),
                key => key.to_owned(),
            });
        }
        Self(keys)
    }

    pub fn contains(&self, key: &str) -> bool {
        self.0.contains(key)
    }

    /// Whether the options say what a NIC is connected to.
    pub fn has_connection(&self) -> bool {
        self.contains("network") || self.contains("bridge") || self.contains("tap")
    }
}

/// New options for a device that exists. In `device`, those that were not given have their defaults.
#[derive(Clone, Debug)]
pub struct DeviceChange<T> {
    pub device: T,
    pub keys: GivenKeys,
}

/// The key of an option that is written `KEY` or `KEY=VALUE`.
pub(super) fn key_of(part: &str) -> &str {
    part.split_once('=').map_or(part, |(key, _)| key)
}
