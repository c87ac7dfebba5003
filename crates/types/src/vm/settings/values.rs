//! The values of settings.

use std::collections::BTreeMap;
use std::fmt;

use super::{Effect, Home, Setting, SettingError, table};
use crate::RestartLimit;

/// The value of one setting.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Value {
    Unset,
    Number(u64),
    Offset(i32),
    Switch(bool),
    Text(String),
    Limit(RestartLimit),
}

impl Value {
    /// The number, or 0 for another kind of value.
    pub(super) fn number(&self) -> u64 {
        match self {
            Self::Number(number) => *number,
            _ => 0,
        }
    }
}

/// The value without its unit. [`Setting::format`] gives it as a user writes it.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unset => Ok(()),
            Self::Number(number) => number.fmt(f),
            Self::Offset(offset) => offset.fmt(f),
            Self::Switch(is_on) => is_on.fmt(f),
            Self::Text(text) => text.fmt(f),
            Self::Limit(limit) => write!(f, "{}/{}s", limit.times, limit.period_s),
        }
    }
}

/// A new value for one setting.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Assignment {
    pub setting: &'static Setting,
    pub value: Value,
}

impl Assignment {
    /// Parses an entry of a map of named settings.
    pub fn named(name: &str, text: &str) -> Result<Self, SettingError> {
        let setting = Setting::find(name)?;
        if setting.home != Home::Named {
            return Err(SettingError::HasField(setting.name));
        }
        Ok(Self { setting, value: setting.read(text)? })
    }

    pub fn text(&self) -> String {
        self.setting.format(&self.value)
    }
}

/// A setting that is not as it should be.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Difference {
    pub setting: &'static Setting,
    pub is: Value,
    pub wanted: Value,
}

/// Values for some of the settings.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Values(BTreeMap<&'static str, Value>);

impl Values {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, setting: &Setting) -> Option<&Value> {
        self.0.get(setting.name)
    }

    pub fn get_or_default(&self, setting: &Setting) -> Value {
        self.get(setting).cloned().unwrap_or_else(|| setting.default_value())
    }

    pub fn insert(&mut self, setting: &Setting, value: Value) {
        self.0.insert(setting.name, value);
    }

    pub fn remove(&mut self, setting: &Setting) -> Option<Value> {
        self.0.remove(setting.name)
    }

    /// Adds the other values, which take precedence.
    pub fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// The values, in the order of the table.
    pub fn iter(&self) -> impl Iterator<Item = (&'static Setting, &Value)> {
        table::ALL.iter().filter_map(|&setting| Some((setting, self.get(setting)?)))
    }

    /// Gives each missing setting its default.
    pub fn with_defaults(mut self) -> Self {
        for setting in table::ALL {
            self.0.entry(setting.name).or_insert_with(|| setting.default_value());
        }
        self
    }

    pub fn without_defaults(mut self) -> Self {
        for setting in table::ALL {
            if self.get(setting).is_some_and(|value| *value == setting.default_value()) {
                self.remove(setting);
            }
        }
        self
    }

    /// Each value as a user writes it, by the name of its setting.
    pub fn to_texts(&self) -> BTreeMap<String, String> {
        self.iter().map(|(setting, value)| (setting.name.into(), setting.format(value))).collect()
    }

    pub fn check(&self) -> Result<(), SettingError> {
        self.iter().try_for_each(|(setting, value)| setting.check(value))
    }

    /// The setting among these that needs the highest cluster version.
    pub fn newest(&self) -> Option<&'static Setting> {
        self.iter().map(|(setting, _)| setting).max_by_key(|setting| setting.version)
    }

    /// The lowest cluster version that has all these settings.
    pub fn min_version(&self) -> u32 {
        self.newest().map_or(1, |setting| setting.version)
    }

    /// Compares a VM's settings, of which a missing one has its default, with those that are wanted. A setting that
    /// `wanted` lacks is left alone, and so is one that only a new VM takes.
    pub fn differences(&self, wanted: &Self) -> Vec<Difference> {
        let mut found = Vec::new();
        for (setting, value) in wanted.iter() {
            let is = self.get_or_default(setting);
            if is != *value && setting.effect != Effect::Creation {
                found.push(Difference { setting, is, wanted: value.clone() });
            }
        }
        found
    }
}
