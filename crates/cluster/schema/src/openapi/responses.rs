//! The responses of an operation.

use serde_json::{Value, json};

use super::schemas::{Schemas, Use, reference};
use crate::{ErrorCode, Operation};

/// One response for each HTTP error status, listing the error codes that map to that status.
pub fn errors() -> Value {
    let mut responses = json!({});
    for status in ErrorCode::ALL.iter().map(|code| code.status()) {
        let codes = ErrorCode::ALL.iter().filter(|code| code.status() == status);
        let codes: Vec<_> = codes.map(|code| format!("`{}`", code.name())).collect();
        let mut response = json(reference("Error"));
        response["description"] = codes.join(", ").into();
        if matches!(status, 429 | 503) {
            response["headers"] = json!({"Retry-After": header("Seconds to wait.")});
        }
        responses[format!("Error{status}")] = response;
    }
    responses
}

/// A `$ref` to each response that [`errors`] defines.
pub fn failures() -> Value {
    let statuses = ErrorCode::ALL.iter().map(|code| code.status());
    statuses
        .map(|status| {
            (status.to_string(), json!({"$ref": format!("#/components/responses/Error{status}")}))
        })
        .collect()
}

pub fn of(op: &Operation, schemas: &mut Schemas) -> Value {
    let mut responses = failures();
    if op.method.is_client_streaming() {
        responses["101"] = json!({"description": match op.name() {
            "Vnc" => "A WebSocket, with RFB in binary frames, and notices and errors as JSON in text frames.",
            _ => "A WebSocket, with one JSON message in each text frame.",
        }});
        return responses;
    }
    if op.name() == "Screenshot" {
        let content = json!({"image/png": {"schema": binary()}});
        responses["200"] = json!({"description": "Success.", "content": content});
        return responses;
    }
    let mut success = match op.stream.as_str() {
        "endless" => json!({"description": "Success.", "content": {}}),
        "list" => json(schemas.items(&op.method.output())),
        _ if op.paged_field().is_some() => json(schemas.paged(&op.method.output())),
        _ => json(match op.body_field() {
            Some(field) => schemas.field(&field, Use::Reply),
            None => schemas.message(&op.method.output(), Use::Reply),
        }),
    };
    if op.method.is_server_streaming() {
        success["content"]["text/event-stream"] = json!({});
    } else if op.http_method == "GET" {
        success["headers"] = json!({"ETag": header("For `If-None-Match` and `If-Match`.")});
        responses["304"] = json!({"description": "The ETag is unchanged."});
    }
    if op.is_download() {
        success["content"]["application/octet-stream"] = json!({"schema": binary()});
    }
    if op.task_field().is_some() {
        responses["202"] = accepted(&success);
    }
    responses["200"] = success;
    responses
}

/// The response to a request whose work continues in a task. It has the same body as `success`.
pub fn accepted(success: &Value) -> Value {
    let mut accepted = success.clone();
    accepted["description"] = "A task carries out the request.".into();
    accepted["headers"] = json!({"Location": header("The path of the task.")});
    accepted
}

pub fn json(schema: Value) -> Value {
    json!({"description": "Success.", "content": {"application/json": {"schema": schema}}})
}

pub fn binary() -> Value {
    json!({"type": "string", "format": "binary"})
}

fn header(about: &str) -> Value {
    json!({"description": about, "schema": {"type": "string"}})
}
