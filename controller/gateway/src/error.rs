//! Errors as `{"error": {"code", "message", "remedy"}}`, with a `"field"` if one is to blame.

use bellwether_member::{CallFailure, reason_of};
use bellwether_schema::{
    CODE_HEADER, ErrorCode, FIELD_HEADER, JsonError, REMEDY_HEADER, split_remedy,
};
use http::header::{ALLOW, RETRY_AFTER, UPGRADE, WWW_AUTHENTICATE};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use serde_json::json;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::reply;

#[derive(Debug)]
pub struct ApiError {
    pub code: ErrorCode,
    /// The cause, and optionally a semicolon and the remedy.
    text: String,
    /// The remedy, if the error carries it separately from its text.
    remedy: Option<String>,
    /// The field of the request that is wrong.
    field: Option<Box<str>>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl ApiError {
    pub fn new(code: ErrorCode, text: impl Into<String>) -> Self {
        Self { code, text: text.into(), remedy: None, field: None, headers: Vec::new() }
    }

    pub fn invalid(text: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidArgument, text)
    }

    pub fn method_not_allowed(allowed: &str) -> Self {
        Self::new(ErrorCode::MethodNotAllowed, format!("this path takes only {allowed}"))
            .with_header(ALLOW, allowed)
    }

    pub fn with_header(mut self, name: HeaderName, value: &str) -> Self {
        self.headers.extend(HeaderValue::from_str(value).map(|value| (name, value)));
        self
    }

    /// Converts the error of a call. A read-only call never has an unknown outcome.
    pub fn of(status: &Status, read_only: bool) -> Self {
        let metadata = |name| status.metadata().get(name).and_then(|value| value.to_str().ok());
        let code = match metadata(CODE_HEADER).and_then(ErrorCode::named).unwrap_or(code_of(status))
        {
            ErrorCode::OutcomeUnknown if read_only => ErrorCode::Unavailable,
            code => code,
        };
        let reason = reason_of(status);
        let text = match reason.as_str() {
            "" if code == ErrorCode::Unimplemented => "the leader is too old for this",
            "" => status.code().description(),
            text => text,
        };
        let error = Self {
            remedy: metadata(REMEDY_HEADER).map(str::to_owned),
            field: metadata(FIELD_HEADER).map(Box::from),
            ..Self::new(code, text)
        };
        match metadata("retry-after") {
            Some(seconds) => error.with_header(RETRY_AFTER, seconds),
            None => error,
        }
    }

    pub fn json(&self) -> String {
        let (message, remedy) = match self.remedy.as_deref() {
            None => split_remedy(&self.text),
            remedy => (self.text.as_str(), remedy),
        };
        let remedy = remedy.unwrap_or(self.code.remedy());
        let mut error = json!({"code": self.code.name(), "message": message, "remedy": remedy});
        if let Some(field) = &self.field {
            error["field"] = json!(field);
        }
        json!({"error": error}).to_string()
    }

    pub fn into_response(self) -> Response<Body> {
        let mut response = reply::full(reply::JSON, self.json());
        *response.status_mut() = StatusCode::from_u16(self.code.status()).unwrap_or_default();
        let implied = match self.code.status() {
            401 => Some((WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))),
            426 => Some((UPGRADE, HeaderValue::from_static("websocket"))),
            429 | 503 => Some((RETRY_AFTER, HeaderValue::from_static("1"))),
            _ => None,
        };
        for (name, value) in implied.into_iter().chain(self.headers) {
            response.headers_mut().insert(name, value);
        }
        response
    }

    /// Converts the gateway's own refusal of a gRPC request into a status.
    pub fn into_status(self) -> Status {
        let code = match self.code {
            ErrorCode::RateLimited | ErrorCode::TooLarge => Code::ResourceExhausted,
            ErrorCode::Unauthenticated => Code::Unauthenticated,
            ErrorCode::Unimplemented => Code::Unimplemented,
            _ => Code::InvalidArgument,
        };
        let mut status = Status::new(code, self.text);
        status.metadata_mut().insert(CODE_HEADER, MetadataValue::from_static(self.code.name()));
        status
    }
}

impl From<JsonError> for ApiError {
    fn from(error: JsonError) -> Self {
        let field = if error.field.is_empty() { None } else { Some(error.field.as_str().into()) };
        Self { field, ..Self::invalid(error.to_string()) }
    }
}

impl From<prost::DecodeError> for ApiError {
    fn from(error: prost::DecodeError) -> Self {
        Self::new(ErrorCode::Internal, format!("cannot read the leader's reply: {error}"))
    }
}

fn code_of(status: &Status) -> ErrorCode {
    match CallFailure::of(status) {
        CallFailure::Answered => {}
        CallFailure::Lost(_) => return ErrorCode::OutcomeUnknown,
        _ => return ErrorCode::NoQuorum,
    }
    match status.code() {
        Code::InvalidArgument => ErrorCode::InvalidArgument,
        Code::OutOfRange => ErrorCode::OutOfRange,
        Code::Unauthenticated => ErrorCode::Unauthenticated,
        Code::PermissionDenied => ErrorCode::PermissionDenied,
        Code::NotFound => ErrorCode::NotFound,
        Code::AlreadyExists => ErrorCode::AlreadyExists,
        Code::FailedPrecondition => ErrorCode::FailedPrecondition,
        Code::Aborted => ErrorCode::Aborted,
        Code::ResourceExhausted => ErrorCode::ResourceExhausted,
        Code::Unimplemented => ErrorCode::Unimplemented,
        Code::Unavailable => ErrorCode::Unavailable,
        Code::DataLoss => ErrorCode::DataLoss,
        Code::Internal | Code::Ok => ErrorCode::Internal,
        Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => ErrorCode::OutcomeUnknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_value_or_a_second_problem_is_not_mistaken_for_the_remedy() {
        let mut listed = Status::invalid_argument("no kernel; no disk");
        listed.metadata_mut().insert(REMEDY_HEADER, MetadataValue::from_static("fix both"));
        for (status, message, remedy) in [
            (listed, "no kernel; no disk", "fix both"),
            (
                Status::not_found("there is no VM `a; b`"),
                "there is no VM `a; b`",
                ErrorCode::NotFound.remedy(),
            ),
            (Status::aborted("`a; b` is busy; run `c`"), "`a; b` is busy", "run `c`"),
        ] {
            let json: serde_json::Value =
                serde_json::from_str(&ApiError::of(&status, true).json()).unwrap();
            assert_eq!(json["error"]["message"], message);
            assert_eq!(json["error"]["remedy"], remedy);
        }
    }
}
