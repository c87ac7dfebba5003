//! Attributes, and how their values pass between a configuration, the state and the API.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::plugin;
use crate::value::{UNKNOWN, is_blank, items, text};

#[derive(Clone, Copy)]
pub enum Type {
    Text,
    Secret,
    /// One of these words, which are separated by spaces.
    Word(&'static str),
    Number,
    Flag,
    List,
    Set,
    Map,
    Object(&'static [Attribute]),
    Objects(&'static [Attribute]),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Required,
    /// Leaving it out means zero or empty.
    Zero,
    /// If it is left out, the cluster's value is accepted and shown.
    Chosen,
    /// If it is left out, the cluster's value is accepted, and stays out of the state.
    Free,
    /// Like `Free`, and it stays out of the state after an import too.
    Given,
    /// The cluster does not return it.
    Unread,
    Output,
}

#[derive(Clone, Copy)]
pub struct Attribute(pub &'static str, pub Type, pub Mode);

const NESTING_SINGLE: i32 = 1;
const NESTING_LIST: i32 = 2;

impl Type {
    fn zero(self) -> Value {
        match self {
            Self::Text | Self::Secret | Self::Word(_) => json!(""),
            Self::Number => json!(0),
            Self::Flag => json!(false),
            Self::List | Self::Set | Self::Objects(_) => json!([]),
            Self::Map => json!({}),
            Self::Object(_) => Value::Null,
        }
    }
}

/// With `inputs`, this is the schema of a data source, whose other attributes are all outputs.
pub fn describe(attributes: &[Attribute], inputs: Option<&[&str]>) -> Vec<plugin::Attribute> {
    let one = |&Attribute(name, kind, mode): &Attribute| {
        let mode = inputs
            .map_or(mode, |it| if it.contains(&name) { Mode::Required } else { Mode::Output });
        let nested = |all, nesting| {
            Some(plugin::Nested { attributes: describe(all, inputs.and(Some(&[]))), nesting })
        };
        let (plain, nested) = match kind {
            Type::Text | Type::Secret | Type::Word(_) => (r#""string""#, None),
            Type::Number => (r#""number""#, None),
            Type::Flag => (r#""bool""#, None),
            Type::List => (r#"["list","string"]"#, None),
            Type::Set => (r#"["set","string"]"#, None),
            Type::Map => (r#"["map","string"]"#, None),
            Type::Object(all) => ("", nested(all, NESTING_SINGLE)),
            Type::Objects(all) => ("", nested(all, NESTING_LIST)),
        };
        plugin::Attribute {
            name: name.into(),
            r#type: plain.into(),
            required: mode == Mode::Required,
            optional: !matches!(mode, Mode::Required | Mode::Output),
            computed: matches!(mode, Mode::Chosen | Mode::Output),
            sensitive: matches!(kind, Type::Secret) && inputs.is_none(),
            nested,
        }
    };
    attributes.iter().map(one).collect()
}

pub fn validate(attributes: &[Attribute], config: &Value) -> Result<()> {
    for &Attribute(name, kind, _) in attributes {
        let value = &config[name];
        match kind {
            _ if value.is_null() || value == UNKNOWN => {}
            Type::Word(words) => ensure!(
                words.split(' ').any(|it| it == text(value)),
                "`{name}` is {value}; give one of: {words}"
            ),
            Type::Number => {
                ensure!(value.is_u64(), "`{name}` is {value}; give a whole number from 0 up")
            }
            Type::Object(inner) => validate(inner, value)?,
            Type::Objects(inner) => items(value).iter().try_for_each(|it| validate(inner, it))?,
            _ => {}
        }
    }
    Ok(())
}

/// Copies exactly the given attributes, and gives each null the value that `fill` returns.
fn copy(attributes: &[Attribute], from: &Value, fill: fn(&Attribute) -> Option<Value>) -> Value {
    let one = |attribute @ &Attribute(name, kind, _): &Attribute| {
        let value = match (kind, &from[name]) {
            (_, Value::Null) => fill(attribute)?,
            (Type::Object(inner), it) => copy(inner, it, fill),
            (Type::Objects(inner), all) => {
                items(all).iter().map(|it| copy(inner, it, fill)).collect()
            }
            (_, it) => it.clone(),
        };
        Some((name, value))
    };
    attributes.iter().filter_map(one).collect()
}

/// An object with all the attributes of the schema, and no others.
pub fn conform(attributes: &[Attribute], value: &Value) -> Value {
    copy(attributes, value, |_| Some(Value::Null))
}

/// An object with only those attributes that are not null.
pub fn without_nulls(attributes: &[Attribute], value: &Value) -> Value {
    copy(attributes, value, |_| None)
}

pub fn to_request(attributes: &[Attribute], config: &Value) -> Value {
    copy(attributes, config, |it| (it.2 == Mode::Zero).then(|| it.1.zero()))
}

/// The state for what the cluster has, in the spelling of the prior state wherever both mean the same.
pub fn to_state(attributes: &[Attribute], prior: &Value, actual: &Value) -> Value {
    let one = |&Attribute(name, kind, mode): &Attribute| {
        let (old, new) = (&prior[name], &actual[name]);
        let value = match kind {
            _ if mode == Mode::Unread => return (name, old.clone()),
            _ if mode == Mode::Given && old.is_null() => Value::Null,
            _ if mode == Mode::Free && old.is_null() && !is_blank(prior) => Value::Null,
            Type::Object(inner) => {
                Some(to_state(inner, old, new)).filter(|it| !old.is_null() || !is_blank(it)).into()
            }
            Type::Objects(inner) => {
                // The cluster answers in the order of the prior state, with a blank entry for a device that is gone.
                let mut devices = Vec::new();
                for (at, device) in items(new).iter().enumerate() {
                    if !is_blank(device) {
                        devices.push(to_state(inner, &old[at], device));
                    }
                }
                Value::Array(devices)
            }
            _ => new.clone(),
        };
        let is_unset = mode == Mode::Zero && old.is_null() && value == kind.zero();
        (name, if is_unset { Value::Null } else { value })
    };
    attributes.iter().map(one).collect()
}
