//! The users' manual of this release. Like the console's files, it needs no login.

mod markdown;

use std::sync::OnceLock;

use bellwether_schema::{ErrorCode, etag_of_bytes};
use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY};
use http::{Response, StatusCode};
use tonic::body::Body;

use crate::error::ApiError;
use crate::reply;
use crate::request::Head;

include!(concat!(env!("OUT_DIR"), "/manual.rs"));

pub const ROOT: &str = "/manual/";
const HTML: &str = "text/html; charset=utf-8";
const STYLE_NAME: &str = "style.css";
const STYLE: &str =
    concat!(include_str!("../../../../web/src/styles/tokens.css"), include_str!("style.css"));
const POLICY: &str = "default-src 'none'; style-src 'self'; img-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const MISSING: &str = "# Page not found\n\nThe manual of this release has no such page. Choose one from the contents.";

/// The Markdown files and their images, by their paths below `docs/`.
type Pages = &'static [(&'static str, &'static [u8])];

static PAGES: OnceLock<Pages> = OnceLock::new();

/// Makes every gateway of this process serve these pages. Only the first call counts.
pub fn install_manual(pages: Pages) {
    PAGES.get_or_init(|| pages);
}

fn file(path: &str) -> Option<&'static [u8]> {
    let (_, contents) = PAGES.get()?.iter().find(|(known, _)| *known == path)?;
    Some(contents)
}

fn find(page: &str) -> Option<&'static str> {
    str::from_utf8(file(&format!("{page}.md"))?).ok()
}

pub async fn answer(head: &Head) -> Result<Response<Body>, ApiError> {
    head.require_get()?;
    let name = match head.path().strip_prefix(ROOT) {
        None | Some("") => "README",
        Some(STYLE_NAME) => return cached(head, "text/css; charset=utf-8", STYLE.into()).await,
        Some(name) => name,
    };
    if name.ends_with(".png")
        && let Some(image) = file(name)
    {
        return cached(head, "image/png", image.into()).await;
    }
    let unbuilt =
        "this controller was built without the manual; read it in /usr/share/doc/bellwether";
    let summary = find("SUMMARY").ok_or_else(|| ApiError::new(ErrorCode::NotFound, unbuilt))?;
    let mut response = match find(name) {
        Some(text) => {
            let name = name.to_owned();
            let html = reply::work(text.len(), move || Ok(document(&name, text, summary))).await?;
            cached(head, HTML, html.into()).await?
        }
        None => {
            let mut response = reply::full(HTML, document("", MISSING, summary));
            *response.status_mut() = StatusCode::NOT_FOUND;
            response
        }
    };
    reply::set(&mut response, CONTENT_SECURITY_POLICY, POLICY);
    Ok(response)
}

/// A response that the browser may keep, until an upgrade changes it.
async fn cached(head: &Head, content_type: &str, body: Bytes) -> Result<Response<Body>, ApiError> {
    let etag = etag_of_bytes(&body);
    let full = reply::compressed(head, content_type, body);
    let mut response = reply::unless_unchanged(head, &etag, full).await?;
    reply::set(&mut response, CACHE_CONTROL, "no-cache");
    Ok(response)
}

fn document(name: &str, text: &str, summary: &str) -> String {
    let (title, article) = (markdown::title(text), markdown::article(name, text));
    let (contents, release) = (markdown::contents(name, summary), env!("CARGO_PKG_VERSION"));
    format!(
        r##"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title} · Bellwether</title>
<link rel="icon" type="image/svg+xml" href="/icon.svg">
<link rel="stylesheet" href="{ROOT}{STYLE_NAME}">
<header><a href="{ROOT}">Manual of Bellwether {release}</a><a href="#_contents">Contents</a><a href="/">Console</a></header>
<main>
{article}</main>
<nav id="_contents" aria-label="Contents">
{contents}</nav>
</html>
"##
    )
}
