//! Builds a request message from the body, the query and the path.

use bellwether_schema::{DynamicMessage, ErrorCode, Operation, field_at, set_from_text};
use http::header::CONTENT_TYPE;
use tonic::body::Body;

use crate::error::ApiError;
use crate::request::{Head, read_body};
use crate::{Gateway, reply, session};

/// Pairs of a field's dotted name and its value as text.
pub type Fields = Vec<(String, String)>;

/// Collects the request fields that are given in the URL's query and path.
pub fn fields(
    op: &Operation,
    mut query: Fields,
    path_values: Vec<String>,
) -> Result<Fields, ApiError> {
    if op.has_request_body() && !query.is_empty() {
        return Err(ApiError::invalid(
            "this operation takes no query; put the fields into a JSON body",
        ));
    }
    query.extend(op.path_fields().map(str::to_owned).zip(path_values));
    // Only a list parameter may be repeated. Otherwise a reverse proxy and the leader might each use a different value.
    let mut single = Vec::new();
    for (name, _) in &query {
        if field_at(&op.method.input(), name).is_some_and(|field| !field.is_list()) {
            if single.contains(&name) {
                return Err(ApiError::invalid(format!("`{name}` is given twice")));
            }
            single.push(name);
        }
    }
    Ok(query)
}

pub async fn read(
    gateway: &Gateway,
    op: &'static Operation,
    head: &Head,
    body: Body,
    fields: &Fields,
) -> Result<DynamicMessage, ApiError> {
    let is_known = gateway.knows(session::secret(head));
    let body = read_body(body, gateway.limits.body_bytes.get() as usize, is_known).await?;
    let mut message = DynamicMessage::new(op.method.input());
    if !body.is_empty() {
        if op.has_request_body() && !head.names(CONTENT_TYPE, reply::JSON) {
            return Err(ApiError::new(
                ErrorCode::UnsupportedMediaType,
                "the body is not marked as JSON",
            ));
        }
        if !op.has_request_body() && body != "{}" {
            return Err(ApiError::invalid(
                "this operation takes no body; put the fields into the query",
            ));
        }
        message = reply::work(body.len(), move || parse(op, &body)).await?;
    }
    merge(message, fields)
}

pub fn parse(op: &Operation, json: &[u8]) -> Result<DynamicMessage, ApiError> {
    // Files that were saved on Windows may begin with a byte order mark.
    let json = serde_json::from_slice(json.strip_prefix(b"\xef\xbb\xbf").unwrap_or(json));
    let json = json.map_err(|error| ApiError::invalid(format!("the body is not JSON: {error}")))?;
    Ok(op.request_from_json(json)?)
}

/// Sets `fields` in the message, overwriting any values that the message already has for them.
pub fn merge(mut message: DynamicMessage, fields: &Fields) -> Result<DynamicMessage, ApiError> {
    for (name, text) in fields {
        set_from_text(&mut message, name, text)?;
    }
    Ok(message)
}

pub fn is_true(message: &DynamicMessage, field: &str) -> bool {
    message.get_field_by_name(field).is_some_and(|value| value.as_bool() == Some(true))
}
