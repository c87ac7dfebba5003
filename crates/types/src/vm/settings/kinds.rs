//! The types of settings: how users write their values.

use uuid::Uuid;

use super::{Field, SettingError, Value};
use crate::rules::DOWNTIME_MS_MAX;
use crate::size::parse_memory_mib;
use crate::vm::{Display, Firmware};
use crate::{Arbiter, CpuModel, Failback, PreCopy, RestartLimit, RestartPolicy, duration};

pub const LINE_BYTES_MAX: usize = 1_024;

type Parsed = Result<Value, SettingError>;

/// The type of a setting.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Kind {
    /// The placeholder for a value in the help.
    pub value_name: &'static str,
    pub shape: Shape,
    blank: Blank,
    /// The suffix of a number.
    unit: &'static str,
    parse: fn(&str) -> Parsed,
}

/// How JSON and TOML hold a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Shape {
    Number,
    Switch,
    /// A text with a syntax, which is never empty.
    Word,
    /// Any text.
    Text,
    /// Any text. `bell vm set` takes `none` for the empty one.
    RemovableText,
}

/// The word for having no value.
#[derive(Clone, Copy)]
enum Blank {
    Impossible,
    /// The released fields have the number 0 for it.
    Zero(&'static str),
    Unset(&'static str),
}

impl Kind {
    pub(super) fn parse(&self, text: &str) -> Parsed {
        match self.blank {
            Blank::Zero(word) if word == text => Ok(Value::Number(0)),
            Blank::Unset(word) if word == text => Ok(Value::Unset),
            _ => (self.parse)(text),
        }
    }

    pub(super) fn format(&self, value: &Value) -> String {
        match (value, self.blank) {
            (Value::Number(0), Blank::Zero(word)) | (Value::Unset, Blank::Unset(word)) => {
                word.into()
            }
            (Value::Switch(true), _) => "on".into(),
            (Value::Switch(false), _) => "off".into(),
            _ => format!("{value}{}", self.unit),
        }
    }

    /// `None` for an empty word, with which the API leaves a setting open.
    pub fn unless_open(&self, value: Value) -> Option<Value> {
        match value {
            Value::Text(text) if text.is_empty() && self.shape == Shape::Word => None,
            value => Some(value),
        }
    }
}

const fn kind(value_name: &'static str, shape: Shape, parse: fn(&str) -> Parsed) -> Kind {
    Kind { value_name, shape, blank: Blank::Impossible, unit: "", parse }
}

pub const SWITCH: Kind = kind("on|off", Shape::Switch, |text| match text {
    "on" => Ok(Value::Switch(true)),
    "off" => Ok(Value::Switch(false)),
    _ => Err(SettingError::NotASwitch),
});

pub const TEXT: Kind = kind("TEXT", Shape::Text, |text| Ok(Value::Text(text.into())));
pub const REMOVABLE_TEXT: Kind = Kind { shape: Shape::RemovableText, ..TEXT };
pub const PATH: Kind = Kind { value_name: "PATH", ..REMOVABLE_TEXT };

pub const COUNT: Kind = kind("N", Shape::Number, |text| {
    number(text).ok_or_else(|| malformed(text, "a valid number", "use 0 to 4294967295"))
});
pub const COUNT_OR_NONE: Kind = Kind {
    blank: Blank::Zero("none"),
    parse: |text| number(text).ok_or_else(|| malformed(text, "known", "use a number or none")),
    ..COUNT
};

/// In MiB.
pub const SIZE: Kind = kind("SIZE", Shape::Number, |text| {
    parse_memory_mib(text).map(Value::Number).map_err(SettingError::Unit)
});
pub const SIZE_OR_NONE: Kind = Kind { blank: Blank::Zero("none"), ..SIZE };
pub const SIZE_OR_ALL: Kind = Kind { blank: Blank::Zero("all"), ..SIZE };

pub const MINUTES: Kind = kind("MINUTES", Shape::Word, |text| match text.parse() {
    Ok(minutes) => Ok(Value::Offset(minutes)),
    Err(_) => Err(malformed(text, "a number of minutes", "write it like 60 or -300")),
});

pub const DOWNTIME: Kind = kind("MS", Shape::Number, |text| match number(text) {
    Some(ms) if ms.number() <= DOWNTIME_MS_MAX.into() => Ok(ms),
    _ => Err(malformed(text, "a downtime", "use 1 to 60000, or 0 for the default")),
});

/// In seconds.
pub const HEARTBEAT: Kind =
    Kind { blank: Blank::Zero("off"), unit: "s", ..kind("TIME", Shape::Word, heartbeat) };

pub const WEIGHT: Kind = Kind {
    blank: Blank::Zero("default"),
    ..kind("WEIGHT", Shape::Word, |text| {
        positive(text).ok_or_else(|| malformed(text, "a CPU weight", "use 1 to 10000, or default"))
    })
};

pub const CPU_PERCENT: Kind =
    Kind { blank: Blank::Zero("off"), unit: "%", ..kind("PERCENT", Shape::Word, cpu_percent) };

pub const RESTART_LIMIT: Kind =
    Kind { blank: Blank::Unset("none"), ..kind("N/TIME", Shape::Word, restart_limit) };

pub const CPU_MODEL: Kind = kind("MODEL", Shape::Word, |text| {
    word::<CpuModel>(text, "a CPU model", "use common, host, x86-64-v2, x86-64-v3 or x86-64-v4")
});
pub const ARBITER: Kind = kind("ARBITER", Shape::Word, |text| {
    word::<Arbiter>(text, "an arbiter", "use storage or lease")
});
pub const FIRMWARE: Kind =
    kind("FIRMWARE", Shape::Word, |text| word::<Firmware>(text, "known", "use bios or uefi"));
pub const DISPLAY: Kind =
    kind("DISPLAY", Shape::Word, |text| word::<Display>(text, "known", "use vga or none"));
pub const RESTART_POLICY: Kind = kind("POLICY", Shape::Word, |text| {
    word::<RestartPolicy>(text, "a restart policy", "use restart or never")
});
pub const FAILBACK: Kind = kind("WHEN", Shape::Word, |text| {
    word::<Failback>(text, "a failback policy", "use never, immediately, or UTC hours such as 22-6")
});
pub const PRE_COPY: Kind = kind("HOW", Shape::Word, |text| {
    word::<PreCopy>(text, "a pre-copy policy", "use finish, slow-down, give-up or never")
});
pub const FAULT_TOLERANCE: Kind = kind("HOW", Shape::Word, |text| match text {
    "off" | "slow-down" | "drop" => Ok(Value::Text(text.into())),
    _ => Err(SettingError::FaultTolerance(text.into())),
});

pub const UUID_OR_DEFAULT: Kind =
    Kind { blank: Blank::Unset("default"), ..kind("UUID", Shape::Word, uuid) };

fn malformed(text: &str, what: &'static str, remedy: &'static str) -> SettingError {
    SettingError::Malformed { text: text.into(), what, remedy }
}

fn number(text: &str) -> Option<Value> {
    text.parse::<u32>().ok()?.to_value()
}

fn positive(text: &str) -> Option<Value> {
    number(text).filter(|it| it.number() > 0)
}

/// Parses a word of the type `T`, and gives it that type's spelling.
fn word<T: Field>(text: &str, what: &'static str, remedy: &'static str) -> Parsed {
    let parsed = T::from_value(&Value::Text(text.into()));
    parsed.and_then(|it| it.to_value()).ok_or_else(|| malformed(text, what, remedy))
}

fn uuid(text: &str) -> Parsed {
    let remedy = "write it like 4c4c4544-0042-3510-8054-b4c04f4d3732, or use default";
    let uuid = Uuid::try_parse(text).map_err(|_| malformed(text, "a UUID", remedy))?;
    Ok(Value::Text(uuid.to_string()))
}

fn heartbeat(text: &str) -> Parsed {
    if let Err(error) = duration::parse(text) {
        return Err(SettingError::Unit(format!("{error}; `off` disables the restart")));
    }
    let seconds = duration::parse_seconds(text).map_err(|it| SettingError::Unit(it.to_string()))?;
    Ok(Value::Number(seconds.into()))
}

/// A bare number is refused, because it could mean CPUs.
fn cpu_percent(text: &str) -> Parsed {
    let remedy = "use a percentage of one host CPU, such as 150%, or off";
    text.strip_suffix('%').and_then(positive).ok_or_else(|| malformed(text, "a CPU limit", remedy))
}

fn restart_limit(text: &str) -> Parsed {
    let bad = || malformed(text, "a restart limit", "write it like 3/10m, or none");
    let (times, period) = text.split_once('/').ok_or_else(bad)?;
    let times = times.parse().ok().filter(|times| *times > 0).ok_or_else(bad)?;
    let period = duration::parse(period).map_err(|it| SettingError::Unit(it.to_string()))?;
    Ok(Value::Limit(RestartLimit { times, period_s: period.as_secs() }))
}

/// Checks a text that tables and events show.
pub fn check_line(what: &str, text: &str) -> Result<(), SettingError> {
    if text.len() > LINE_BYTES_MAX || text.contains(char::is_control) {
        return Err(SettingError::NotALine { what: what.into(), bytes_max: LINE_BYTES_MAX });
    }
    Ok(())
}
