//! Messages to JSON: field names as in the `.proto` files, every field present, 64-bit integers as numbers, bytes
//! in hexadecimal, and null for what is unset.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::sync::LazyLock;

use bellwether_types::hex;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, ReflectMessage, Value};
use serde::ser::{Serialize, SerializeMap, Serializer};

use crate::pool;

/// The placeholder for a secret.
const HIDDEN: &str = "[hidden]";

static SECRET: LazyLock<HashSet<String>> = LazyLock::new(|| fields_with("bellwether.v1.secret"));
static VOLATILE: LazyLock<HashSet<String>> =
    LazyLock::new(|| fields_with("bellwether.v1.volatile"));

fn fields_with(option: &str) -> HashSet<String> {
    let option = pool().get_extension_by_name(option).expect("api.proto declares the option");
    let mut names = HashSet::new();
    for message in pool().all_messages() {
        let marked = message.fields().filter(|field| field.options().has_extension(&option));
        names.extend(marked.map(|field| field.full_name().to_owned()));
    }
    names
}

/// The JSON form of a generated message.
pub fn to_json<M: prost::Message + prost::Name>(message: &M) -> serde_json::Value {
    dynamic_to_json(&to_dynamic(message))
}

pub fn to_dynamic<M: prost::Message + prost::Name>(message: &M) -> DynamicMessage {
    let descriptor = pool().get_message_by_name(&M::full_name());
    let descriptor = descriptor.expect("the message is one of ours");
    let dynamic = DynamicMessage::decode(descriptor, message.encode_to_vec().as_slice());
    dynamic.expect("a message decodes with its own descriptor")
}

/// The JSON form of any message.
pub fn dynamic_to_json(message: &DynamicMessage) -> serde_json::Value {
    to_value(Json(message))
}

/// The JSON form for logs: only the fields that are set, with secrets and bytes hidden.
pub fn redacted(message: &DynamicMessage) -> serde_json::Value {
    to_value(Shown(message, Form::Redacted))
}

/// Hides what lies between the first `://` and the last `@`, where a URL has its user and password.
pub fn hide_url_password(text: &str) -> Cow<'_, str> {
    let Some((scheme, rest)) = text.split_once("://") else { return text.into() };
    match rest.rsplit_once('@') {
        Some((_, host)) => format!("{scheme}://{HIDDEN}@{host}").into(),
        None => text.into(),
    }
}

fn to_value(value: impl Serialize) -> serde_json::Value {
    serde_json::to_value(value).expect("all keys are strings")
}

/// Serializes a message without building a tree of values first.
pub struct Json<'a>(pub &'a DynamicMessage);

/// Serializes one field of a message.
pub struct FieldJson<'a>(pub &'a DynamicMessage, pub &'a FieldDescriptor);

impl Serialize for Json<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        Shown(self.0, Form::Whole).serialize(out)
    }
}

impl Serialize for FieldJson<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        Shown((self.0, self.1), Form::Whole).serialize(out)
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Form {
    Whole,
    /// Only the fields that are set and not marked as volatile. Omitting unset fields gives the same output in a later
    /// release that has more fields.
    Stable,
    Redacted,
}

pub(crate) struct Shown<T>(pub T, pub Form);

impl Serialize for Shown<&DynamicMessage> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Self(message, form) = *self;
        let mut map = out.serialize_map(None)?;
        for field in message.descriptor().fields() {
            match form {
                Form::Stable | Form::Redacted if !message.has_field(&field) => {}
                Form::Stable if VOLATILE.contains(field.full_name()) => {}
                Form::Redacted
                    if SECRET.contains(field.full_name()) || field.kind() == Kind::Bytes =>
                {
                    map.serialize_entry(field.name(), HIDDEN)?;
                }
                _ => map.serialize_entry(field.name(), &Shown((message, &field), form))?,
            }
        }
        map.end()
    }
}

impl Serialize for Shown<(&DynamicMessage, &FieldDescriptor)> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Self((message, field), form) = *self;
        if field.supports_presence() && !message.has_field(field) {
            return out.serialize_none();
        }
        Shown(&*message.get_field(field), form).serialize(out)
    }
}

impl Serialize for Shown<&Value> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Self(value, form) = *self;
        match value {
            Value::Bool(value) => value.serialize(out),
            Value::I32(value) | Value::EnumNumber(value) => value.serialize(out),
            Value::I64(value) => value.serialize(out),
            Value::U32(value) => value.serialize(out),
            Value::U64(value) => value.serialize(out),
            Value::F32(value) => value.serialize(out),
            Value::F64(value) => value.serialize(out),
            Value::String(value) if form == Form::Redacted => {
                hide_url_password(value).serialize(out)
            }
            Value::String(value) => value.serialize(out),
            Value::Bytes(bytes) => hex::encode(bytes).serialize(out),
            Value::Message(message) => Shown(message, form).serialize(out),
            Value::List(items) => out.collect_seq(items.iter().map(|item| Shown(item, form))),
            // Sorted, so that equal messages have equal ETags.
            Value::Map(entries) => entries
                .iter()
                .map(|(key, value)| (key_text(key, form), Shown(value, form)))
                .collect::<BTreeMap<_, _>>()
                .serialize(out),
        }
    }
}

fn key_text(key: &MapKey, form: Form) -> String {
    match key {
        MapKey::Bool(key) => key.to_string(),
        MapKey::I32(key) => key.to_string(),
        MapKey::I64(key) => key.to_string(),
        MapKey::U32(key) => key.to_string(),
        MapKey::U64(key) => key.to_string(),
        MapKey::String(key) if form == Form::Redacted => hide_url_password(key).into_owned(),
        MapKey::String(key) => key.clone(),
    }
}
