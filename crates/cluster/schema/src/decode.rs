//! Parses messages from JSON, and fields from the text of a path or a query. Errors never repeat a value, which may be
//! a secret.

use bellwether_types::hex;
use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value,
};
use serde_json::Value as Json;

/// Why a request is not a message of the expected type.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{} {problem}", if field.is_empty() { "the body".into() } else { format!("`{field}`") })]
pub struct JsonError {
    /// The path of the field, such as `spec.disks.0.path`; empty for the whole message.
    pub field: String,
    pub problem: String,
}

impl JsonError {
    fn must_be(expected: &str) -> Self {
        Self { field: String::new(), problem: format!("must be {expected}") }
    }

    fn unknown(message: &MessageDescriptor) -> Self {
        let known: Vec<_> = message.fields().map(|field| field.name().to_owned()).collect();
        let problem = if known.is_empty() {
            format!("is not a field of {}, which has none", message.name())
        } else {
            format!("is not a field of {}; use {}", message.name(), known.join(", "))
        };
        Self { field: String::new(), problem }
    }

    fn within(mut self, name: &str) -> Self {
        let name: String = name.chars().take(64).collect();
        self.field = if self.field.is_empty() { name } else { format!("{name}.{}", self.field) };
        self
    }
}

/// Reads a message. Every field may be missing or null, and an unknown one is refused.
pub fn from_json(descriptor: MessageDescriptor, json: &Json) -> Result<DynamicMessage, JsonError> {
    let object = json.as_object().ok_or_else(|| JsonError::must_be("an object"))?;
    let mut message = DynamicMessage::new(descriptor.clone());
    for (name, json) in object {
        let field = descriptor.get_field_by_name(name);
        let field = field.ok_or_else(|| JsonError::unknown(&descriptor).within(name))?;
        if !json.is_null() {
            let value = field_value(&field, json).map_err(|error| error.within(name))?;
            message.set_field(&field, value);
        }
    }
    Ok(message)
}

/// Sets the field at a dotted `path` from text. A list gets one more element.
pub fn set_from_text(
    message: &mut DynamicMessage,
    path: &str,
    text: &str,
) -> Result<(), JsonError> {
    let (name, rest) = path.split_once('.').map_or((path, None), |(name, rest)| (name, Some(rest)));
    let descriptor = message.descriptor();
    let field = descriptor.get_field_by_name(name);
    let field = field.ok_or_else(|| JsonError::unknown(&descriptor).within(name))?;
    let result = match (rest, message.get_field_mut(&field)) {
        (Some(rest), Value::Message(inner)) => set_from_text(inner, rest, text),
        (Some(_), _) => Err(JsonError::must_be("given without a dot")),
        (None, Value::List(items)) => text_value(&field.kind(), text).map(|item| items.push(item)),
        (None, slot) => text_value(&field.kind(), text).map(|value| *slot = value),
    };
    result.map_err(|error| error.within(name))
}

fn text_value(kind: &Kind, text: &str) -> Result<Value, JsonError> {
    let json = match kind {
        Kind::String | Kind::Bytes => Json::from(text),
        Kind::Message(_) => return Err(JsonError::must_be("given as its single fields")),
        _ => text.parse().unwrap_or(Json::Null),
    };
    single_value(kind, &json)
}

fn field_value(field: &FieldDescriptor, json: &Json) -> Result<Value, JsonError> {
    match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let object = json.as_object().ok_or_else(|| JsonError::must_be("an object"))?;
            let entries = object
                .iter()
                .map(|(key, json)| map_entry(&entry, key, json).map_err(|error| error.within(key)));
            Ok(Value::Map(entries.collect::<Result<_, _>>()?))
        }
        kind if field.is_list() => {
            let array = json.as_array().ok_or_else(|| JsonError::must_be("an array"))?;
            let items = array.iter().enumerate().map(|(index, json)| {
                single_value(&kind, json).map_err(|error| error.within(&index.to_string()))
            });
            Ok(Value::List(items.collect::<Result<_, _>>()?))
        }
        kind => single_value(&kind, json),
    }
}

fn map_entry(
    entry: &MessageDescriptor,
    key: &str,
    json: &Json,
) -> Result<(prost_reflect::MapKey, Value), JsonError> {
    let key = text_value(&entry.map_entry_key_field().kind(), key)?.into_map_key();
    let key = key.ok_or_else(|| JsonError::must_be("a key"))?;
    Ok((key, single_value(&entry.map_entry_value_field().kind(), json)?))
}

fn single_value(kind: &Kind, json: &Json) -> Result<Value, JsonError> {
    let (value, expected) = match kind {
        Kind::Message(message) => return from_json(message.clone(), json).map(Value::Message),
        Kind::Bool => (json.as_bool().map(Value::Bool), "true or false"),
        Kind::String => (json.as_str().map(|text| Value::String(text.into())), "a string"),
        Kind::Bytes => (
            json.as_str().and_then(hex::decode).map(|bytes| Value::Bytes(bytes.into())),
            "a string of hexadecimal digits, two for each byte",
        ),
        Kind::Double => (json.as_f64().map(Value::F64), "a number"),
        Kind::Float => (json.as_f64().map(|number| Value::F32(number as f32)), "a number"),
        Kind::Uint32 | Kind::Fixed32 => {
            (integer(json).map(Value::U32), "a whole number from 0 to 4294967295")
        }
        Kind::Uint64 | Kind::Fixed64 => {
            (integer(json).map(Value::U64), "a whole number from 0 to 18446744073709551615")
        }
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
            (integer(json).map(Value::I32), "a whole number of 32 bits")
        }
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
            (integer(json).map(Value::I64), "a whole number of 64 bits")
        }
        Kind::Enum(_) => (integer(json).map(Value::EnumNumber), "a whole number of 32 bits"),
    };
    value.ok_or_else(|| JsonError::must_be(expected))
}

/// Reads an integer. As in JSON Schema, a number such as `2.0` is accepted, because PowerShell writes the result of a
/// division that way.
fn integer<T: TryFrom<i128>>(json: &Json) -> Option<T> {
    let number = json.as_number()?;
    let whole = || number.as_f64().filter(|float| float.fract() == 0.0).map(|float| float as i128);
    T::try_from(number.as_i128().or_else(whole)?).ok()
}
