//! Reading a request.

use std::net::IpAddr;
use std::time::Duration;

use bellwether_schema::ErrorCode;
use bytes::Bytes;
use http::Method;
use http::header::{ACCEPT, ACCEPT_ENCODING, AsHeaderName, HeaderName, IF_NONE_MATCH};
use http::request::Parts;
use http_body::Body as _;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use tonic::body::Body;

use crate::error::ApiError;

/// The time for a whole body, and for each part of an upload.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// A request without its body.
pub struct Head {
    pub parts: Parts,
    pub address: IpAddr,
}

impl Head {
    pub fn path(&self) -> &str {
        self.parts.uri.path()
    }

    /// Empty if it is missing or not ASCII.
    pub fn header(&self, name: impl AsHeaderName) -> &str {
        self.parts.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// The elements of a header that is a list, over all of its lines.
    pub fn list(&self, name: HeaderName, separator: char) -> impl Iterator<Item = &str> {
        let lines = self.parts.headers.get_all(name).into_iter();
        lines
            .flat_map(move |line| line.as_bytes().split(move |byte| char::from(*byte) == separator))
            .filter_map(|element| str::from_utf8(element).ok())
            .map(str::trim)
    }

    /// Whether a list such as `Accept` names `wanted` with a quality above 0.
    pub fn names(&self, name: HeaderName, wanted: &str) -> bool {
        self.list(name, ',').any(|element| {
            let mut parts = element.split(';').map(str::trim);
            parts.next().is_some_and(|first| first.eq_ignore_ascii_case(wanted))
                && parts.filter_map(|part| part.strip_prefix("q=")).all(|q| q.parse() != Ok(0.0))
        })
    }

    pub fn wants_events(&self) -> bool {
        self.names(ACCEPT, "text/event-stream")
    }

    pub fn accepts_gzip(&self) -> bool {
        self.names(ACCEPT_ENCODING, "gzip")
    }

    pub fn has_etag(&self, etag: &str) -> bool {
        self.list(IF_NONE_MATCH, ',').any(|tag| tag == "*" || tag.trim_start_matches("W/") == etag)
    }

    pub fn query(&self) -> Vec<(String, String)> {
        let query = self.parts.uri.query().unwrap_or_default();
        form_urlencoded::parse(query.as_bytes()).into_owned().collect()
    }

    /// For paths that are only read.
    pub fn require_get(&self) -> Result<(), ApiError> {
        match matches!(self.parts.method, Method::GET | Method::HEAD) {
            true => Ok(()),
            false => Err(ApiError::method_not_allowed("GET, HEAD")),
        }
    }
}

/// Reads a whole body, within the limits of size and time.
pub async fn read_body(body: Body, len_max: usize) -> Result<Bytes, ApiError> {
    let too_large =
        || ApiError::new(ErrorCode::TooLarge, format!("the body is larger than {len_max} bytes"));
    if body.size_hint().lower() > len_max as u64 {
        return Err(too_large());
    }
    match tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, len_max).collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large()),
        Ok(Err(_)) => Err(broken_body()),
        Err(_) => Err(too_slow()),
    }
}

pub fn broken_body() -> ApiError {
    ApiError::invalid("the body is incomplete; send the request again")
}

pub fn too_slow() -> ApiError {
    let message = format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs());
    ApiError::new(ErrorCode::RequestTimeout, message)
}
