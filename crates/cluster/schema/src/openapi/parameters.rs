//! The parameters of an operation: in its path, its query and its headers.

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Value, json};

use super::schemas::{Schemas, Use};
use super::{comment, described, undotted};
use crate::constraints::is_required;
use crate::{Operation, PAGE_SIZE_MAX, field_at};

/// The parameters that the gateway adds to those of the RPCs.
pub fn shared() -> Value {
    let text = json!({"type": "string"});
    json!({
        "PageSize": {
            "name": "page_size", "in": "query", "description": "0 for the most.",
            "schema": {"type": "integer", "minimum": 0, "maximum": PAGE_SIZE_MAX},
        },
        "PageToken": {
            "name": "page_token", "in": "query", "description": "From the previous reply.", "schema": text,
        },
        "Filter": {
            "name": "filter", "in": "query",
            "description": "`FIELD=VALUE`, where `FIELD` may be nested, as in `spec.name`. An item must match all.",
            "schema": {"type": "array", "items": {"type": "string", "pattern": "^[^=]+="}},
        },
        "IfMatch": {
            "name": "If-Match", "in": "header", "schema": text,
            "description": "Make the change only if the resource still has this ETag.",
        },
        "IfNoneMatch": {
            "name": "If-None-Match", "in": "header", "schema": text,
            "description": "Reply with 304 if the ETag is still this one.",
        },
        "IdempotencyKey": {
            "name": "Idempotency-Key", "in": "header", "schema": text,
            "description": "A request that is repeated with the same key is carried out only once.",
        },
    })
}

pub fn of(op: &Operation, schemas: &mut Schemas) -> Vec<Value> {
    let request = op.method.input();
    let mut all = Vec::new();
    for (name, field) in op.path_fields().filter_map(|name| Some((name, field_at(&request, name)?)))
    {
        let mut parameter = parameter(&undotted(name), "path", &field, schemas);
        parameter["required"] = true.into();
        if field.kind() == Kind::String {
            parameter["schema"]["minLength"] = 1.into();
        }
        all.push(parameter);
    }
    if !op.has_request_body() {
        let fields = single_fields(&request, "").into_iter();
        let fields = fields.filter(|(name, _)| op.path_fields().all(|taken| taken != name));
        all.extend(fields.map(|(name, field)| query(&name, &field, op.needs(&name), schemas)));
    }
    let paged = op.paged_item().is_some();
    let streams = op.method.is_server_streaming() || op.method.is_client_streaming();
    let shared = [
        ("PageSize", paged),
        ("PageToken", paged),
        ("Filter", paged),
        ("IfMatch", !op.resource.is_empty()),
        ("IfNoneMatch", op.http_method == "GET" && !streams && op.name() != "Screenshot"),
        ("IdempotencyKey", !op.read_only && op.http_method != "GET" && op.permission != "public"),
    ];
    let shared = shared.into_iter().filter(|(_, applies)| *applies);
    all.extend(shared.map(|(name, _)| json!({"$ref": format!("#/components/parameters/{name}")})));
    all
}

/// The query parameters of an upload that sends the file as the HTTP body. They are the fields of the upload's header
/// message.
pub fn of_raw_upload(op: &Operation, schemas: &mut Schemas) -> Vec<Value> {
    let fields = single_fields(&op.method.input(), "");
    let header =
        fields.iter().filter_map(|(name, field)| Some((name.strip_prefix("header.")?, field)));
    header.map(|(name, field)| query(name, field, is_required(field), schemas)).collect()
}

fn query(name: &str, field: &FieldDescriptor, is_needed: bool, schemas: &mut Schemas) -> Value {
    let mut parameter = parameter(name, "query", field, schemas);
    if is_needed {
        parameter["required"] = true.into();
    }
    parameter
}

fn parameter(name: &str, place: &str, field: &FieldDescriptor, schemas: &mut Schemas) -> Value {
    let parameter =
        json!({"name": name, "in": place, "schema": schemas.field(field, Use::Request)});
    described(parameter, comment(&field.parent_file(), field.path()))
}

/// The fields that a URL's query can set, with their dotted paths. Fields of type `bytes` are left out, because binary
/// data does not belong in a URL.
fn single_fields(message: &MessageDescriptor, prefix: &str) -> Vec<(String, FieldDescriptor)> {
    let mut found = Vec::new();
    for field in message.fields() {
        let name = format!("{prefix}{}", field.name());
        match field.kind() {
            Kind::Message(inner) if field.supports_presence() => {
                found.extend(single_fields(&inner, &format!("{name}.")));
            }
            Kind::Message(_) | Kind::Bytes => {}
            _ => found.push((name, field)),
        }
    }
    found
}
