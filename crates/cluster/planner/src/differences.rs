//! Compares single values, and describes how they differ.

use std::collections::BTreeMap;
use std::fmt::Display;

use crate::current::bus_or_model;

/// Lines such as `vcpus: 1 -> 2`. Each comparison returns the wanted value if it differs from the current one, `is`.
#[derive(Default, Debug)]
pub struct Differences(pub Vec<String>);

impl Differences {
    pub fn of<T: PartialEq + Display>(&mut self, key: &str, is: T, wanted: T) -> Option<T> {
        self.shown_as(key, is, wanted, T::to_string)
    }

    pub fn of_lists<T>(&mut self, key: &str, is: Vec<T>, wanted: Vec<T>) -> Option<Vec<T>>
    where
        T: PartialEq + Display,
    {
        self.shown_as(key, is, wanted, |list| {
            Vec::from_iter(list.iter().map(T::to_string)).join(", ")
        })
    }

    pub fn shown_as<T: PartialEq>(
        &mut self,
        key: &str,
        is: T,
        wanted: T,
        show: impl Fn(&T) -> String,
    ) -> Option<T> {
        if is == wanted {
            return None;
        }
        self.0.push(format!("{key}: {} -> {}", or_none(&show(&is)), or_none(&show(&wanted))));
        Some(wanted)
    }

    pub(crate) fn if_given<T>(&mut self, key: &str, is: &T, wanted: &Option<T>) -> Option<T>
    where
        T: PartialEq + Display + Clone,
    {
        self.of(key, is, wanted.as_ref()?).cloned()
    }

    pub(crate) fn of_maps(
        &mut self,
        key: &str,
        is: &BTreeMap<String, String>,
        wanted: &Option<BTreeMap<String, String>>,
    ) -> Option<BTreeMap<String, String>> {
        self.shown_as(key, is.clone(), wanted.clone()?, show_map)
    }

    /// Gives a device's field the wanted value.
    pub(crate) fn set<T>(&mut self, key: &str, field: &mut T, wanted: &Option<T>)
    where
        T: PartialEq + Display + Clone,
    {
        if let Some(value) = self.if_given(key, field, wanted) {
            *field = value;
        }
    }

    pub(crate) fn set_bus_or_model(
        &mut self,
        key: &str,
        field: &mut String,
        wanted: &Option<String>,
    ) {
        let Some(wanted) = wanted else { return };
        if self.of(key, bus_or_model(field), bus_or_model(wanted)).is_some() {
            field.clone_from(wanted);
        }
    }

    pub(crate) fn set_slot(&mut self, field: &mut Option<u32>, wanted: Option<u32>) {
        if let Some(slot) = self.if_given("slot", &field.unwrap_or_default(), &wanted) {
            *field = Some(slot);
        }
    }

    /// Adds the differences of one device, such as `disk data`.
    pub(crate) fn add_of_device(&mut self, device: &str, differences: Self) {
        for line in differences.0 {
            self.0.push(format!("{device}: {line}"));
        }
    }
}

fn or_none(text: &str) -> &str {
    if text.is_empty() { "none" } else { text }
}

fn show_map(map: &BTreeMap<String, String>) -> String {
    let mut entries = Vec::new();
    for (key, value) in map {
        entries.push(if value.is_empty() { key.clone() } else { format!("{key}={value}") });
    }
    entries.join(", ")
}
