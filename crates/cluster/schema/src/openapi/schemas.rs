//! The JSON schemas of messages.

use std::collections::BTreeMap;

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Value, json};

use super::{comment, described};
use crate::constraints::is_required;
use crate::{ErrorCode, field_at, operations, values};

/// Whether a schema describes a reply or a request. The two need separate schemas, because a reply has all its fields,
/// while a request may omit most.
#[derive(Clone, Copy, PartialEq)]
pub enum Use {
    Reply,
    Request,
}

/// The schemas that the OpenAPI description refers to so far, by name.
#[derive(Default)]
pub struct Schemas(BTreeMap<String, Value>);

impl Schemas {
    /// A reference to a message's schema.
    pub fn message(&mut self, message: &MessageDescriptor, usage: Use) -> Value {
        let name =
            format!("{}{}", message.name(), if usage == Use::Request { "Input" } else { "" });
        if !self.0.contains_key(&name) {
            // Reserve the name first, in case the message contains itself.
            self.0.insert(name.clone(), Value::Null);
            let schema = self.object(message, usage);
            self.0.insert(name.clone(), schema);
        }
        reference(&name)
    }

    /// A reference to the schema of a paged reply: the message's fields plus the gateway's `next_page_token`.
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
                if let Some(Value::Array(words)) = property.get_mut("enum")
                    && !is_required(&field)
                {
                    words.push(Value::Null);
                }
            }
            let about = comment(&field.parent_file(), field.path());
            schema["properties"][field.name()] = described(property, about);
        }
        match usage {
            Use::Reply => {
                schema["required"] =
                    message.fields().map(|field| field.name().to_owned()).collect();
            }
            Use::Request => constrain_request(&mut schema, message),
        }
        described(schema, comment(&message.parent_file(), message.path()))
    }

    pub fn field(&mut self, field: &FieldDescriptor, usage: Use) -> Value {
        let kind = match field.kind() {
            Kind::Message(entry) if field.is_map() => entry.map_entry_value_field().kind(),
            kind => kind,
        };
        let mut single = self.single(&kind, usage);
        let words = words(field, usage);
        if !words.is_empty() {
            single["enum"] = words.into();
        }
        if field.is_map() {
            json!({"type": "object", "additionalProperties": single})
        } else if field.is_list() {
            json!({"type": "array", "items": single})
        } else {
            single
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
                "field": {"type": "string", "description": "The field of the request that is wrong, if it is known: its path, or the end of that, such as `name` for `vm.spec.name`."},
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

/// The values that a field with a fixed set of values can have in a reply, or accepts in a request.
fn words(field: &FieldDescriptor, usage: Use) -> Vec<String> {
    let mut words = values(field);
    if usage == Use::Request && !words.is_empty() {
        words.retain(|word| !word.is_empty());
        // For a plain string field, the empty string is the same as unset.
        if !(is_required(field) || field.supports_presence() || field.is_list() || field.is_map()) {
            words.push(String::new());
        }
    }
    words
}

/// Says which fields a request must have, and which others it may have.
fn constrain_request(schema: &mut Value, message: &MessageDescriptor) {
    schema["additionalProperties"] = false.into();
    let required = required_in_body(message);
    if !required.is_empty() {
        schema["required"] = required.into();
    }
    let takers = operations().iter().filter(|op| op.method.input() == *message);
    for name in takers.flat_map(|op| op.ignored_fields()) {
        schema["properties"][name] = json!({"description": "Read-only, and ignored here."});
    }
}

/// The fields that a request body must contain: the message's required fields, except those that any operation with a
/// body takes from its URL path instead.
pub fn required_in_body(message: &MessageDescriptor) -> Vec<String> {
    let is_from_path = |field: &FieldDescriptor| {
        operations().iter().filter(|op| op.has_request_body()).any(|op| {
            // A path parameter such as `{point.name}` also sets its parent field, `point`.
            let parents = op.path_fields().filter_map(|path| Some(path.rsplit_once('.')?.0));
            let mut paths = op.path_fields().chain(parents);
            paths.any(|path| field_at(&op.method.input(), path).as_ref() == Some(field))
        })
    };
    let required = message.fields().filter(|field| is_required(field) && !is_from_path(field));
    required.map(|field| field.name().to_owned()).collect()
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
