//! Building responses.

use std::io::Write;

use bellwether_schema::ErrorCode;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{Stream, TryStreamExt};
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, ETAG, IntoHeaderName, VARY};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;

use crate::error::ApiError;
use crate::request::Head;
use crate::runtime::THREADS;

pub const JSON: &str = "application/json";
/// Smaller bodies are not worth compressing.
const GZIP_LEN_MIN: usize = 4096;
/// Work on more bytes than this runs on a blocking thread, so that it does not delay other requests.
const INLINE_LEN_MAX: usize = 8192;

/// The security headers of all responses except the console's page. HSTS is omitted, because it would apply to all
/// ports of the host.
const SECURITY_HEADERS: [(&str, &str); 7] = [
    ("cache-control", "no-store"),
    ("content-security-policy", "default-src 'none'; frame-ancestors 'none'"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
];

pub fn add_security_headers(headers: &mut HeaderMap) {
    for (name, value) in SECURITY_HEADERS {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
}

/// Sets a header. Does nothing if `value` is not a valid header value.
pub fn set(response: &mut Response<Body>, name: impl IntoHeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
        response.headers_mut().insert(name, value);
    }
}

pub fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

pub fn full(content_type: &str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(body.into())));
    set(&mut response, CONTENT_TYPE, content_type);
    response
}

/// Builds a streaming response. An error in the stream aborts the response, so that the client can tell that the body
/// is incomplete.
pub fn streamed(
    content_type: &str,
    parts: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Response<Body> {
    let mut response = Response::new(Body::new(StreamBody::new(parts.map_ok(Frame::data))));
    set(&mut response, CONTENT_TYPE, content_type);
    response
}

/// A response with a body that is compressed already.
pub fn gzipped(content_type: &str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = full(content_type, body);
    set(&mut response, CONTENT_ENCODING, "gzip");
    set(&mut response, VARY, "accept-encoding");
    response
}

/// Builds a response, and compresses its body if it is large and the client accepts gzip.
pub async fn compressed(
    head: &Head,
    content_type: &str,
    body: Bytes,
) -> Result<Response<Body>, ApiError> {
    if body.len() < GZIP_LEN_MIN || !head.accepts_gzip() {
        return Ok(full(content_type, body));
    }
    let compress = move |body: Bytes| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&body).and_then(|()| encoder.finish()).map_err(internal)
    };
    Ok(gzipped(content_type, work(body.len(), move || compress(body)).await?))
}

/// Returns 304 Not Modified if the client already has this ETag, and otherwise the full response.
pub async fn unless_unchanged(
    head: &Head,
    etag: &str,
    response: impl Future<Output = Result<Response<Body>, ApiError>>,
) -> Result<Response<Body>, ApiError> {
    let mut response =
        if head.has_etag(etag) { empty(StatusCode::NOT_MODIFIED) } else { response.await? };
    set(&mut response, ETAG, etag);
    Ok(response)
}

/// Runs work that processes `len` bytes: inline if `len` is small, and otherwise on a blocking thread.
pub async fn work<T: Send + 'static>(
    len: usize,
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    // Wait on this semaphore, not in the blocking pool's own queue. Work that waits here is cancelled when its request
    // is dropped; work in the pool's queue cannot be cancelled.
    static FREE_THREADS: Semaphore = Semaphore::const_new(THREADS);
    if len <= INLINE_LEN_MAX {
        return work();
    }
    let permit = FREE_THREADS.acquire().await.map_err(internal)?;
    let done = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    done.await.map_err(internal)?
}

pub fn internal(error: impl std::fmt::Display) -> ApiError {
    tracing::warn!(%error, "cannot build a reply");
    ApiError::new(ErrorCode::Internal, format!("cannot build the reply: {error}"))
}
