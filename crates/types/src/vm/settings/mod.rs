//! The plain settings of a VM: its numbers, switches, words, texts and durations (ADR 0066).
//!
//! ```text
//!   flag, file, definition --parse--> Values <--Holder--> specification, profile, request
//! ```
//!
//! Each setting is one row of [`table`]. A released setting has fields of its own, which
//! [`bind_settings!`](crate::bind_settings) ties to its row. Every later one is stored and sent by name.

mod holder;
mod kinds;
pub mod table;
#[cfg(test)]
mod tests;
mod values;

use std::fmt;

pub use self::holder::{Field, Holder};
pub use self::kinds::{Kind, LINE_BYTES_MAX, Shape, check_line};
pub use self::values::{Assignment, Difference, Value, Values};
use crate::text::excerpt;

/// The first cluster version that has settings by name.
pub const NAMED_VERSION: u32 = 4;

/// One row of the [`table`].
#[non_exhaustive]
pub struct Setting {
    /// Its key in files, definitions and stored data.
    pub name: &'static str,
    /// Its option of `bell vm create` and `bell vm set`, if it has one.
    pub flag: Option<&'static str>,
    /// Its name in a sentence.
    pub label: &'static str,
    /// One line without a full stop, and optionally further paragraphs.
    pub help: &'static str,
    pub group: Group,
    pub kind: Kind,
    /// As a user writes it.
    pub default: &'static str,
    /// A valid value other than the default. The reference shows it, and the tests use it.
    pub example: &'static str,
    /// Refuses a value that is well-formed, but not allowed. Once released, it must decide the same forever.
    check: fn(&Value) -> Result<(), SettingError>,
    pub in_pool: InPool,
    /// The cluster version that introduced it.
    pub version: u32,
    pub effect: Effect,
    /// The copies that keep it. Any other copy gets the default.
    pub kept_by: &'static [Purpose],
    pub home: Home,
}

/// The subject under which the help lists a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Group {
    Hardware,
    /// Any value but the default needs the machine type `pc-1`. A file has these keys in its table `hardware`.
    Pc,
    Resources,
    Rules,
    Guest,
}

/// When a change takes effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Effect {
    Live,
    NextStop,
    /// Only a new VM takes the setting.
    Creation,
}

/// Where a setting is stored and sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Home {
    /// In the fields with which it was released.
    Fields,
    /// By its name, in [`Extensions::settings`](super::Extensions::settings) and the maps `settings` of the API.
    Named,
}

/// Why a VM is made from another VM, or from its record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Purpose {
    /// A new VM that exists alongside its source.
    Clone,
    /// The same VM, restored from a backup.
    Restore,
    /// A new VM, restored from a backup.
    RestoreAs,
    /// The same VM at the other site.
    Replica,
    /// A copy for a test failover or a restore test. Backup policies, and the placement rules of other VMs, must ignore it.
    Test,
}

/// The changes that a role on a pool allows. Every change needs the permission `vm.edit`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum InPool {
    Any,
    NoChange,
    NoRaise,
    /// The value cannot rise above this one, or above what it is.
    NoRaiseAbove(u64),
    /// A limit, of which 0 means none, can only get stricter.
    OnlyStricter,
}

/// A change that a role on a pool does not allow.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Denial {
    pub action: String,
    pub remedy: &'static str,
}

/// Why a setting or its value is refused. The messages are shown to operators.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SettingError {
    #[error("this release has no setting `{}`; correct the name, or upgrade", excerpt(.0))]
    Unknown(String),
    #[error("the setting `{0}` has a field of its own; give it there")]
    HasField(&'static str),
    #[error("`{}` is not {what}; {remedy}", excerpt(.text))]
    Malformed { text: String, what: &'static str, remedy: &'static str },
    #[error("{cause}; {remedy}")]
    NotAllowed { cause: String, remedy: String },
    /// The error of the parser of sizes or durations.
    #[error("{0}")]
    Unit(String),
    #[error("use on or off")]
    NotASwitch,
    #[error("fault_tolerance is `{}`; use off, slow-down or drop", excerpt(.0))]
    FaultTolerance(String),
    #[error("the {what} must be one line of at most {bytes_max} bytes, without control characters")]
    NotALine { what: String, bytes_max: usize },
    #[error("the heartbeat timeout must be at least {0} s, or a busy guest would be restarted")]
    HeartbeatTooShort(u64),
}

impl Setting {
    pub fn find(name: &str) -> Result<&'static Self, SettingError> {
        let found = table::ALL.iter().find(|it| it.name == name);
        found.copied().ok_or_else(|| SettingError::Unknown(name.to_owned()))
    }

    /// The settings that are stored and sent by name.
    pub fn named() -> impl Iterator<Item = &'static Self> {
        table::ALL.iter().copied().filter(|it| it.home == Home::Named)
    }

    /// Parses a value as the command line has it. The value is not checked.
    pub fn parse(&self, text: &str) -> Result<Value, SettingError> {
        self.kind.parse(text)
    }

    /// Parses a value of a file or of the API. These also have the number 0 for a word such as `none`.
    pub fn read(&self, text: &str) -> Result<Value, SettingError> {
        if self.kind.shape == Shape::Number && text == "0" {
            return self.parse(&self.format(&Value::Number(0)));
        }
        self.parse(text)
    }

    /// The text that [`Self::parse`] takes for this value.
    pub fn format(&self, value: &Value) -> String {
        self.kind.format(value)
    }

    pub fn default_value(&self) -> Value {
        self.parse(self.default).expect("a test parses each default")
    }

    pub fn check(&self, value: &Value) -> Result<(), SettingError> {
        (self.check)(value)
    }

    /// Checks a change by a user who has only a role on the VM's pool.
    pub fn check_in_pool(&self, old: &Value, new: &Value) -> Result<(), Denial> {
        let (label, was, is) = (self.label, old.number(), new.number());
        let deny = |action| Err(Denial { action, remedy: "leave it as it is" });
        match self.in_pool {
            InPool::NoChange if old != new => deny(format!("choose the {label} of a VM")),
            InPool::NoRaise if is > was => deny(format!("raise the {label} of a VM")),
            InPool::NoRaiseAbove(most) if is > was.max(most) => Err(Denial {
                action: format!("raise the {label} of a VM above {}", was.max(most)),
                remedy: "choose a lower one",
            }),
            InPool::OnlyStricter if was != 0 && (is == 0 || is > was) => {
                deny(format!("raise or remove the {label} of a VM"))
            }
            _ => Ok(()),
        }
    }

    /// The first line of the help.
    pub fn summary(&self) -> &'static str {
        self.help.lines().next().unwrap_or_default()
    }

    /// The label, as a line or a heading begins with it.
    pub fn title(&self) -> String {
        let mut title = self.label.to_owned();
        if let Some(first) = title.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        title
    }

    /// The capability of a VMM that knows this named setting.
    pub fn vmm_capability(&self) -> String {
        format!("setting:{}", self.name)
    }

    /// The capability of an agent that passes this named setting on to its VMM.
    pub fn agent_capability(&self) -> String {
        format!("agent-setting:{}", self.name)
    }
}

/// Each setting exists once, as a static of the table.
impl PartialEq for Setting {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Setting {}

impl fmt::Debug for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}
