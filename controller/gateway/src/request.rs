//! Reading a request.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bellwether_schema::ErrorCode;
use bytes::{Bytes, BytesMut};
use http::Method;
use http::header::{ACCEPT, ACCEPT_ENCODING, AsHeaderName, HeaderName, IF_NONE_MATCH};
use http::request::Parts;
use http_body::Body as _;
use http_body_util::BodyExt;
use tonic::body::Body;

use crate::error::ApiError;

/// The timeout for reading a whole body, and for each part of an upload.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit of a body or message from a caller whom this controller cannot authenticate. A request within the
/// limit is forwarded to the leader, which authenticates the caller.
pub const UNAUTHENTICATED_LEN_MAX: usize = 32 << 10;

/// A request without its body.
pub struct Head {
    pub parts: Parts,
    pub address: IpAddr,
}

impl Head {
    pub fn path(&self) -> &str {
        self.parts.uri.path()
    }

    /// The value of a header; empty if the header is missing or not ASCII.
    pub fn header(&self, name: impl AsHeaderName) -> &str {
        self.parts.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// The elements of a list-valued header. If the header occurs several times, all occurrences are included.
    pub fn list(&self, name: HeaderName, separator: char) -> impl Iterator<Item = &str> {
        let lines = self.parts.headers.get_all(name).into_iter();
        lines
            .flat_map(move |line| line.as_bytes().split(move |byte| char::from(*byte) == separator))
            .filter_map(|element| str::from_utf8(element).ok())
            .map(str::trim)
    }

    /// Whether a list header such as `Accept` contains `wanted` with a quality value above 0.
    pub fn names(&self, name: HeaderName, wanted: &str) -> bool {
        for element in self.list(name, ',') {
            let (value, parameters) = element.split_once(';').unwrap_or((element, ""));
            if value.trim().eq_ignore_ascii_case(wanted) && !has_zero_quality(parameters) {
                return true;
            }
        }
        false
    }

    /// The last entry of `X-Forwarded-For`, which the nearest proxy has added. The client may have written the others.
    pub fn forwarded_for(&self) -> Option<IpAddr> {
        let last = self.list(HeaderName::from_static("x-forwarded-for"), ',').last()?;
        let address = match last.parse::<IpAddr>() {
            Ok(address) => address,
            Err(_) => last.parse::<SocketAddr>().ok()?.ip(),
        };
        Some(address.to_canonical())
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

    /// Refuses any method except GET and HEAD.
    pub fn require_get(&self) -> Result<(), ApiError> {
        if matches!(self.parts.method, Method::GET | Method::HEAD) {
            Ok(())
        } else {
            Err(ApiError::method_not_allowed("GET, HEAD"))
        }
    }
}

fn has_zero_quality(parameters: &str) -> bool {
    for parameter in parameters.split(';') {
        if let Some(quality) = parameter.trim().strip_prefix("q=")
            && quality.parse() == Ok(0.0)
        {
            return true;
        }
    }
    false
}

/// Reads a whole body, within the limits of size and time. Only an authenticated caller may send a large one.
pub async fn read_body(mut body: Body, len_max: usize, is_known: bool) -> Result<Bytes, ApiError> {
    let check = |len: u64| {
        if !is_known && len > UNAUTHENTICATED_LEN_MAX as u64 {
            return Err(large_from_stranger());
        }
        if len > len_max as u64 {
            let text = format!("the body is larger than {len_max} bytes");
            return Err(ApiError::new(ErrorCode::TooLarge, text));
        }
        Ok(())
    };
    check(body.size_hint().lower())?;
    let read = async {
        // Copy the data, because each small frame would otherwise keep a whole connection buffer alive.
        let mut bytes = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let data = frame.map_err(|_| broken_body())?.into_data().unwrap_or_default();
            check((bytes.len() + data.len()) as u64)?;
            bytes.extend_from_slice(&data);
        }
        Ok::<_, ApiError>(bytes.freeze())
    };
    tokio::time::timeout(BODY_TIMEOUT, read).await.map_err(|_| too_slow())?
}

pub fn large_from_stranger() -> ApiError {
    let text = format!(
        "a request of more than {UNAUTHENTICATED_LEN_MAX} bytes needs a token or session that this controller knows; \
         log in, or try again if the token is new"
    );
    ApiError::new(ErrorCode::Unauthenticated, text)
}

pub fn broken_body() -> ApiError {
    ApiError::invalid("the body is incomplete; send the request again")
}

pub fn too_slow() -> ApiError {
    let message = format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs());
    ApiError::new(ErrorCode::RequestTimeout, message)
}
