//! The files of the web console.

use std::path::Path;

use bellwether_schema::{ErrorCode, etag_of_bytes};
use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, ETAG, VARY};
use http::{Response, StatusCode};
use tonic::body::Body;

use crate::error::ApiError;
use crate::reply;
use crate::request::Head;

/// Each embedded file: its path, its contents, and its compressed contents.
const EMBEDDED: &[(&str, &[u8], &[u8])] = include!(concat!(env!("OUT_DIR"), "/assets.rs"));
const PAGE: &str = "/index.html";
/// The files under this path have a content hash in their names.
const HASHED: &str = "/assets/";
const NONCE_MARK: &str = "__CSP_NONCE__";

struct File {
    plain: Bytes,
    gzip: Option<&'static [u8]>,
}

pub fn answer(head: &Head) -> Result<Response<Body>, ApiError> {
    head.require_get()?;
    let path = head.path();
    if path != PAGE
        && let Some(file) = find(path)
    {
        return Ok(asset(head, file));
    }
    let missing = |text| ApiError::new(ErrorCode::NotFound, text);
    if path.starts_with(HASHED) {
        return Err(missing("this release of the console has no such file; reload the page"));
    }
    // The console does its own routing in the browser, so any other path gets the console's HTML page.
    let unbuilt = "this controller was built without the web console; build `web/dist` first";
    Ok(page(&find(PAGE).ok_or_else(|| missing(unbuilt))?.plain))
}

fn find(path: &str) -> Option<File> {
    if cfg!(debug_assertions)
        && let Some(directory) = std::env::var_os("BELLWETHER_WEB_DIR")
    {
        let path = Some(path.trim_start_matches('/')).filter(|path| !path.contains(".."))?;
        let plain = std::fs::read(Path::new(&directory).join(path)).ok()?;
        return Some(File { plain: plain.into(), gzip: None });
    }
    let (_, plain, gzip) = EMBEDDED.iter().find(|(name, ..)| *name == path)?;
    Some(File { plain: Bytes::from_static(plain), gzip: Some(gzip) })
}

fn asset(head: &Head, file: File) -> Response<Body> {
    let etag = etag_of_bytes(file.gzip.unwrap_or(&file.plain));
    let content_type = content_type(head.path());
    let mut response = match file.gzip {
        _ if head.has_etag(&etag) => reply::empty(StatusCode::NOT_MODIFIED),
        Some(gzip) if head.accepts_gzip() => reply::gzipped(content_type, gzip),
        _ => reply::full(content_type, file.plain),
    };
    reply::set(&mut response, ETAG, &etag);
    reply::set(&mut response, VARY, "accept-encoding");
    let is_hashed = head.path().starts_with(HASHED);
    let caching = if is_hashed { "public, max-age=31536000, immutable" } else { "no-cache" };
    reply::set(&mut response, CACHE_CONTROL, caching);
    response
}

pub fn page(html: &[u8]) -> Response<Body> {
    let nonce = format!("{:032x}", rand::random::<u128>());
    let html = String::from_utf8_lossy(html).replace(NONCE_MARK, &nonce);
    let mut response = reply::full(content_type(PAGE), html);
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self' 'nonce-{nonce}'; img-src 'self'; \
         font-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'"
    );
    reply::set(&mut response, CONTENT_SECURITY_POLICY, &policy);
    response
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("txt" | "md") => "text/plain; charset=utf-8",
        Some("json" | "map") => reply::JSON,
        Some("svg") => "image/svg+xml",
        Some("png") => "image/png",
        Some("ico") => "image/x-icon",
        Some("woff2") => "font/woff2",
        _ => "application/octet-stream",
    }
}
