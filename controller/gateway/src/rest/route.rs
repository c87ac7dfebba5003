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
    let at_path = || operations().iter().filter(|op| op.path == best.path);
    let Some(op) = at_path().find(|op| methods(op).any(|allowed| allowed == method)) else {
        let allowed: Vec<_> = at_path().flat_map(methods).collect();
        return Err(ApiError::method_not_allowed(&allowed.join(", ")));
    };
    let parts = op.path.split('/').zip(path.split('/'));
    let values = parts.filter(|(pattern, _)| pattern.starts_with('{')).map(|(_, value)| {
        let decoded = percent_decode_str(value).decode_utf8();
        decoded.map(String::from).map_err(|_| ApiError::invalid("the path is not UTF-8"))
    });
    Ok((op, values.collect::<Result<_, _>>()?))
}

/// The HTTP methods that an operation accepts. An upload can be a WebSocket, or a POST of the raw contents.
fn methods(op: &Operation) -> impl Iterator<Item = &str> {
    std::iter::once(op.http_method.as_str()).chain((op.name() == "Upload").then_some("POST"))
}

fn fits(pattern: &str, path: &str) -> bool {
    let mut parts = path.split('/');
    let all_fit = pattern.split('/').all(|pattern| {
        parts
            .next()
            .is_some_and(|part| part == pattern || (pattern.starts_with('{') && !part.is_empty()))
    });
    all_fit && parts.next().is_none()
}
