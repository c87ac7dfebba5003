//! The syntax of a Proxmox VE configuration: lines of `key: value`, and sections after the current settings.

use std::collections::BTreeMap;

use bellwether_types::text::excerpt;
use percent_encoding::percent_decode_str;

use crate::Error;

/// The most settings of a VM. Proxmox VE has about 500 keys.
const SETTINGS_MAX: usize = 1024;

pub(super) struct Config<'a> {
    pub settings: Properties<'a>,
    pub description: String,
    pub snapshots: Vec<String>,
    /// The keys that change at the next start.
    pub pending: Vec<String>,
}

#[derive(PartialEq)]
enum Section {
    Current,
    Pending,
    Other,
}

impl<'a> Config<'a> {
    pub(super) fn parse(file_name: &'a str, text: &'a str) -> Result<Self, Error> {
        let settings = Properties { file_name, key: "", values: BTreeMap::new() };
        let mut config =
            Self { settings, description: String::new(), snapshots: vec![], pending: vec![] };
        let mut section = Section::Current;
        for (index, line) in text.lines().map(str::trim).enumerate() {
            if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                section = Section::Other;
                if name.eq_ignore_ascii_case("pending") {
                    section = Section::Pending;
                } else if !name.starts_with("special:") {
                    config.snapshots.push(name.into());
                }
            } else if let Some(comment) = line.strip_prefix('#') {
                // The copy in a backup lists its disks in such comments.
                if section == Section::Current && !comment.starts_with("qmdump#") {
                    config.describe(comment);
                }
            } else if !line.is_empty() && section != Section::Other {
                // The line is not quoted, because an unrelated file may have secrets.
                let Some((key, value)) = setting(line) else {
                    return Err(unrelated(file_name, &format!("line {} is no setting", index + 1)));
                };
                config.add(&section, key, value);
            }
        }
        if config.settings.values.len() > SETTINGS_MAX {
            return Err(unrelated(file_name, &format!("it has over {SETTINGS_MAX} settings")));
        }
        config.description.truncate(config.description.trim_end().len());
        Ok(config)
    }

    fn add(&mut self, section: &Section, key: &'a str, value: &'a str) {
        match (section, key) {
            (Section::Pending, "delete") => self.pending.extend(words(value).map(String::from)),
            (Section::Pending, _) => self.pending.push(key.into()),
            (_, "description") => self.describe(value),
            (_, "cdrom") => drop(self.settings.values.insert("ide2", value)),
            _ => drop(self.settings.values.insert(key, value)),
        }
    }

    fn describe(&mut self, encoded_line: &str) {
        self.description += &decode(encoded_line);
        self.description.push('\n');
    }
}

fn setting(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.split_once(':')?;
    let is_key = key.starts_with(|first: char| first.is_ascii_lowercase())
        && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));
    is_key.then_some((key, value.trim()))
}

pub(super) fn unrelated(file_name: &str, evidence: &str) -> Error {
    let reason = format!(
        "is not the configuration of a Proxmox VE VM, because {evidence}; give a file from /etc/pve/qemu-server"
    );
    Error::invalid(file_name, reason)
}

pub(super) fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// The items of a list, which may have any of three separators.
pub(super) fn words(list: &str) -> impl Iterator<Item = &str> {
    list.split([';', ',', ' ']).filter(|word| !word.is_empty())
}

/// The settings of a VM, or the options of one setting. A reader takes those that it knows, and reports the rest.
pub(super) struct Properties<'a> {
    file_name: &'a str,
    /// The setting whose options these are; empty for the settings themselves.
    pub key: &'a str,
    values: BTreeMap<&'a str, &'a str>,
}

impl<'a> Properties<'a> {
    pub(super) fn get(&self, name: &str) -> Option<&'a str> {
        self.values.get(name).copied()
    }

    pub(super) fn take(&mut self, name: &str) -> Option<&'a str> {
        self.values.remove(name)
    }

    pub(super) fn take_flag(&mut self, name: &str) -> Option<bool> {
        let value = self.take(name)?.to_ascii_lowercase();
        Some(matches!(value.as_str(), "1" | "on" | "yes" | "true"))
    }

    /// Takes a value and parses it. It is an error if `parse` returns `None`.
    pub(super) fn take_parsed<T>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let Some(text) = self.take(name) else { return Ok(None) };
        match parse(text) {
            Some(value) => Ok(Some(value)),
            None => {
                Err(self.invalid(&format!("`{}` as `{}`", excerpt(text), self.full_name(name))))
            }
        }
    }

    /// `what` completes "the file has …".
    pub(super) fn invalid(&self, what: &str) -> Error {
        let reason = format!("has {what}, which is not valid; copy the file again from its host");
        Error::invalid(self.file_name, reason)
    }

    /// Takes a setting of the form `a=1,b=2`. A value without a name belongs to `default_name`.
    pub(super) fn take_options(&mut self, key: &str, default_name: &'a str) -> Option<Self> {
        let (key, text) = self.values.remove_entry(key)?;
        let mut values = BTreeMap::new();
        for option in text.split(',').map(str::trim).filter(|option| !option.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((default_name, option));
            values.insert(name, value);
        }
        Some(Self { file_name: self.file_name, key, values })
    }

    /// The names that consist of `prefix` and a number, in the order of their numbers.
    pub(super) fn numbered(&self, prefix: &str) -> Vec<String> {
        let mut names = Vec::new();
        for name in self.values.keys() {
            if name.strip_prefix(prefix).is_some_and(|number| number.parse::<u8>().is_ok()) {
                names.push((*name).to_owned());
            }
        }
        names.sort_by_key(String::len);
        names
    }

    /// The names of what nobody took. `harmless` has names, or `name=value`, that need no mention.
    pub(super) fn rest(&self, harmless: &[&str]) -> Vec<String> {
        let mut names = Vec::new();
        for (name, value) in &self.values {
            if !harmless.contains(name) && !harmless.contains(&format!("{name}={value}").as_str()) {
                names.push(self.full_name(name));
            }
        }
        names
    }

    fn full_name(&self, name: &str) -> String {
        if self.key.is_empty() { name.into() } else { format!("{}.{name}", self.key) }
    }
}
