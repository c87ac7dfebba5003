//! Routes an HTTP method and path to an API operation.

use bellwether_schema::{API_PREFIX, Operation, operations};
use http::Method;
use percent_encoding::percent_decode_str;

use super::no_such_path;
use crate::error::ApiError;

/// Returns the matching operation, and the values of its path parameters.
pub fn find(method: &Method, path: &str) -> Result<(&'static Operation, Vec<String>), ApiError> {
    let path = path.strip_prefix(API_PREFIX).ok_or_else(no_such_path)?;
    // As in OpenAPI, `/backups/verify` takes precedence over `/backups/{id}`.
    let fitting = operations().iter().filter(|op| fits(&op.path, path));
    let best = fitting.min_by_key(|op| op.path_fields().count()).ok_or_else(no_such_path)?;
    let mut allowed = Vec::new();
    for op in operations() {
        if op.path != best.path {
            continue;
        }
        let accepted = methods(op);
        if accepted.contains(&method.as_str()) {
            return Ok((op, parameter_values(&op.path, path)?));
        }
        allowed.extend(accepted);
    }
    Err(ApiError::method_not_allowed(&allowed.join(", ")))
}

/// The HTTP methods that an operation accepts. An upload can be a WebSocket, or a POST of the raw contents.
fn methods(op: &Operation) -> Vec<&str> {
    let mut methods = vec![op.http_method.as_str()];
    if op.name() == "Upload" {
        methods.push("POST");
    }
    methods
}

fn fits(pattern: &str, path: &str) -> bool {
    let mut parts = path.split('/');
    for expected in pattern.split('/') {
        let Some(part) = parts.next() else { return false };
        let is_parameter_value = expected.starts_with('{') && !part.is_empty();
        if part != expected && !is_parameter_value {
            return false;
        }
    }
    parts.next().is_none()
}

fn parameter_values(pattern: &str, path: &str) -> Result<Vec<String>, ApiError> {
    let mut values = Vec::new();
    for (expected, part) in pattern.split('/').zip(path.split('/')) {
        if !expected.starts_with('{') {
            continue;
        }
        let Ok(value) = percent_decode_str(part).decode_utf8() else {
            return Err(ApiError::invalid("the path is not UTF-8"));
        };
        values.push(value.into_owned());
    }
    Ok(values)
}
