//! Decides whether an interrupted download can continue with a range request (RFC 9110, sections 13.1.5 and 14).

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::ops::Range;

use ureq::http::header::{CONTENT_RANGE, DATE, ETAG, LAST_MODIFIED};
use ureq::http::{HeaderMap, HeaderName, Uri};

use crate::Location;

/// The file that a download writes.
pub trait Destination {
    fn file(&self) -> &File;
    /// The length of the file, and the version that was given to `restart` before its data was written.
    fn stored(&self) -> (u64, &str);
    /// Empties the file. `version` identifies the contents that will be downloaded next, and is empty if they cannot be
    /// identified.
    fn restart(&mut self, version: &str) -> io::Result<()>;
    /// Notes that all bytes before `offset` are written.
    fn advance(&self, offset: u64) -> io::Result<()>;
}

/// A temporary file as the destination. A download into it can continue only within this process.
pub(crate) struct Temporary {
    pub file: File,
    version: String,
    bytes: Cell<u64>,
}

impl Temporary {
    /// `file` must be empty.
    pub fn new(file: File) -> Self {
        Self { file, version: String::new(), bytes: Cell::new(0) }
    }
}

impl Destination for Temporary {
    fn file(&self) -> &File {
        &self.file
    }

    fn stored(&self) -> (u64, &str) {
        (self.bytes.get(), &self.version)
    }

    fn restart(&mut self, version: &str) -> io::Result<()> {
        version.clone_into(&mut self.version);
        self.bytes.set(0);
        bellwether_broker::fs::set_interim_len(&self.file, 0)
    }

    fn advance(&self, offset: u64) -> io::Result<()> {
        self.bytes.set(offset);
        Ok(())
    }
}

/// Identifies the contents of a response; empty if the response has no strong validator.
///
/// A validator is valid only for its own URL, and the next attempt may be redirected to another one. So the version
/// includes the URL, without the password and the query, which are secret or change with each request.
pub(crate) fn version(url: &Uri, headers: &HeaderMap) -> String {
    strong_validator(headers).map(|it| prefix(url) + it).unwrap_or_default()
}

fn prefix(url: &Uri) -> String {
    format!("{} ", Location::Url(url.clone()))
}

fn strong_validator(headers: &HeaderMap) -> Option<&str> {
    // `Last-Modified` may serve as the validator only if the response has no `ETag`, not even a weak one.
    if headers.contains_key(ETAG) {
        return text(headers, ETAG).filter(|it| is_strong_tag(it));
    }
    // `Last-Modified` has a resolution of one second. If it equals the response's `Date`, the file can change again
    // within that second and keep its date, so the date cannot be used. Any other `Last-Modified` is at least a second
    // older, because a server never sends one that is later than its `Date` (RFC 9110, section 8.8.2.1).
    let date = text(headers, DATE)?;
    text(headers, LAST_MODIFIED).filter(|modified| !modified.is_empty() && *modified != date)
}

fn is_strong_tag(validator: &str) -> bool {
    validator.starts_with('"')
}

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// The start of a file, from an interrupted download.
pub(crate) struct Partial {
    pub bytes: u64,
    /// The value for `If-Range`.
    pub validator: String,
}

impl Partial {
    /// The part of the file at `url` that the destination `to` already holds. `None` if there is nothing to resume
    /// from.
    pub fn of(to: &dyn Destination, url: &Uri) -> Option<Self> {
        let (bytes, version) = to.stored();
        let validator = version.strip_prefix(prefix(url).as_str())?.to_owned();
        (bytes > 0).then_some(Self { bytes, validator })
    }

    /// The byte range of a 206 (Partial Content) response. Returns `None` unless the response continues the same
    /// version of the file, from the end of the stored part to the end of the file.
    pub fn rest(&self, headers: &HeaderMap) -> Option<Range<u64>> {
        // Compare the validator, because some servers ignore `If-Range`. A 206 response must repeat the entity tag, but
        // may omit the date.
        let is_same = if is_strong_tag(&self.validator) {
            text(headers, ETAG) == Some(self.validator.as_str())
        } else {
            text(headers, LAST_MODIFIED).is_none_or(|it| it == self.validator)
        };
        let range = text(headers, CONTENT_RANGE)?;
        let total: u64 = range.rsplit_once('/')?.1.parse().ok()?;
        let expected = format!("bytes {}-{}/{total}", self.bytes, total.checked_sub(1)?);
        (is_same && range == expected).then_some(self.bytes..total)
    }
}
