//! Credentials: bearer secrets, browser session cookies, and the protection against cross-site request forgery.

use bellwether_schema::ErrorCode;
use http::header::{AUTHORIZATION, COOKIE, HOST, ORIGIN, SET_COOKIE, UPGRADE};
use http::{Method, Response};
use tonic::body::Body;

use crate::error::ApiError;
use crate::reply;
use crate::request::Head;

const COOKIE_PREFIX: &str = "__Host-bellwether=";
const CSRF_HEADER: &str = "x-bellwether-csrf";

/// Returns the secret from the `Authorization` header or, if there is no such header, from the cookie.
pub fn secret(head: &Head) -> Option<&str> {
    if !head.parts.headers.contains_key(AUTHORIZATION) {
        return cookie(head);
    }
    let (scheme, secret) = head.header(AUTHORIZATION).split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") { Some(secret.trim()) } else { None }
}

fn cookie(head: &Head) -> Option<&str> {
    head.list(COOKIE, ';').find_map(|pair| pair.strip_prefix(COOKIE_PREFIX))
}

pub fn uses_cookie(head: &Head) -> bool {
    !head.parts.headers.contains_key(AUTHORIZATION) && cookie(head).is_some()
}

/// Refuses a cookie-authenticated request that a page of another origin could have made. `SameSite` is not enough,
/// because other ports and sibling domains count as the same site.
pub fn check_csrf(head: &Head, public_url: Option<&str>) -> Result<(), ApiError> {
    if !uses_cookie(head) {
        return Ok(());
    }
    if head.parts.method != Method::GET && head.header(CSRF_HEADER) != "1" {
        return Err(ApiError::new(
            ErrorCode::Csrf,
            "the request lacks the header X-Bellwether-Csrf",
        ));
    }
    if head.parts.method == Method::GET && !head.parts.headers.contains_key(UPGRADE) {
        Ok(())
    } else {
        check_origin(head, public_url)
    }
}

pub fn check_origin(head: &Head, public_url: Option<&str>) -> Result<(), ApiError> {
    let host = head.parts.uri.authority().map_or(head.header(HOST), |authority| authority.as_str());
    let origin = head.header(ORIGIN);
    let is_origin =
        |url: &str| url.trim_end_matches('/').trim_end_matches(":443").eq_ignore_ascii_case(origin);
    if is_origin(&format!("https://{host}")) || public_url.is_some_and(is_origin) {
        Ok(())
    } else {
        Err(ApiError::new(
            ErrorCode::Csrf,
            "the request does not come from the console's origin; behind a proxy, set `url` in the section \
             [web] of controller.toml",
        ))
    }
}

/// Sets the cookie. An empty secret removes it.
pub fn set_cookie(response: &mut Response<Body>, secret: &str) {
    let end = if secret.is_empty() { "; Max-Age=0" } else { "" };
    let cookie = format!("{COOKIE_PREFIX}{secret}; Path=/; Secure; HttpOnly; SameSite=Strict{end}");
    reply::set(response, SET_COOKIE, &cookie);
}
