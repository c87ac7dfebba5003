//! The JSON schemas of messages.

use std::collections::BTreeMap;

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Value, json};

use super::{comment, described};
use crate::ErrorCode;

/// A reply has all its fields. A request may leave out any, so its schema is another one.
#[derive(Clone, Copy, PartialEq)]
pub enum Use {
    Reply,
    Request,
}

/// The schemas that have been referred to.
#[derive(Default)]
pub struct Schemas(BTreeMap<String, Value>);

impl Schemas {
    /// A reference to a message's schema.
    pub fn message(&mut self, message: &MessageDescriptor, usage: Use) -> Value {
        let name =
            format!("{}{}", message.name(), if usage == Use::Request { "Input" } else { "" });
        if !self.0.contains_key(&name) {
            // The name is taken first, in case the message contains itself.
            self.0.insert(name.clone(), Value::Null);
            let schema = self.object(message, usage);
            self.0.insert(name.clone(), schema);
        }
        reference(&name)
    }

    /// A reference to the schema of a reply, to which the gateway adds `next_page_token`.
    pub fn paged(&mut self, message: &MessageDescriptor) -> Value {
        let name = message.name();
        let schema = with_page_token(self.object(message, Use::Reply));
        self.0.insert(name.to_owned(), schema);
        reference(name)
    }

    /// A reference to the schema of a stream that is sent as one list.
    pub fn items(&mut self, item: &MessageDescriptor) -> Value {
        let name = format!("{}List", item.name());
        let items = json!({"type": "array", "items": self.message(item, Use::Reply)});
        let list = json!({"type": "object", "properties": {"items": items}, "required": ["items"]});
        self.0.insert(name.clone(), with_page_token(list));
        reference(&name)
    }

    fn object(&mut self, message: &MessageDescriptor, usage: Use) -> Value {
        let mut schema = json!({"type": "object", "properties": {}});
        for field in message.fields() {
            let mut property = self.field(&field, usage);
            if usage == Use::Request || field.supports_presence() {
                property = nullable(property);
            }
            let about = comment(&field.parent_file(), field.path());
            schema["properties"][field.name()] = described(property, about);
        }
        match usage {
            Use::Reply => {
                schema["required"] =
                    message.fields().map(|field| field.name().to_owned()).collect();
            }
            Use::Request => schema["additionalProperties"] = false.into(),
        }
        described(schema, comment(&message.parent_file(), message.path()))
    }

    pub fn field(&mut self, field: &FieldDescriptor, usage: Use) -> Value {
        match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                let values = self.single(&entry.map_entry_value_field().kind(), usage);
                json!({"type": "object", "additionalProperties": values})
            }
            kind if field.is_list() => json!({"type": "array", "items": self.single(&kind, usage)}),
            kind => self.single(&kind, usage),
        }
    }

    fn single(&mut self, kind: &Kind, usage: Use) -> Value {
        match kind {
            Kind::Message(message) => self.message(message, usage),
            Kind::Bool => json!({"type": "boolean"}),
            Kind::String => json!({"type": "string"}),
            Kind::Bytes => json!({"type": "string", "pattern": "^([0-9a-fA-F]{2})*$"}),
            Kind::Double | Kind::Float => json!({"type": "number"}),
            Kind::Uint32 | Kind::Fixed32 => {
                json!({"type": "integer", "format": "int64", "minimum": 0, "maximum": u32::MAX})
            }
            Kind::Uint64 | Kind::Fixed64 => {
                json!({"type": "integer", "format": "uint64", "minimum": 0, "maximum": u64::MAX})
            }
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 | Kind::Enum(_) => {
                json!({"type": "integer", "format": "int32"})
            }
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
                json!({"type": "integer", "format": "int64"})
            }
        }
    }

    pub fn finish(mut self) -> BTreeMap<String, Value> {
        let codes: Vec<_> = ErrorCode::ALL.iter().map(|code| code.name()).collect();
        let error = json!({
            "type": "object",
            "required": ["code", "message", "remedy"],
            "properties": {
                "code": {"type": "string", "description": "Stable. Later releases may add codes.", "examples": codes},
                "message": {"type": "string", "description": "What went wrong."},
                "remedy": {"type": "string", "description": "What to do about it."},
            },
        });
        let body = json!({"type": "object", "required": ["error"], "properties": {"error": error}});
        self.0.insert("Error".into(), body);
        self.0
    }
}

pub fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn nullable(mut schema: Value) -> Value {
    match schema.get_mut("type") {
        Some(kind) => *kind = json!([kind.take(), "null"]),
        None => schema = json!({"anyOf": [schema, {"type": "null"}]}),
    }
    schema
}

fn with_page_token(mut schema: Value) -> Value {
    schema["properties"]["next_page_token"] =
        json!({"type": "string", "description": "Empty on the last page."});
    if let Some(required) = schema["required"].as_array_mut() {
        required.push("next_page_token".into());
    }
    schema
}
