//! The S3 requests on versions and their retention, which `object_store` does not have.

use std::ops::Range;
use std::time::SystemTime;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::{Method, Request};
use jiff::Timestamp;
use md5::{Digest, Md5};
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::HttpService;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use roxmltree::{Document, Node};

use super::Object;
use super::transport::{BoxError, Transport};

/// The characters that Signature Version 4 escapes in a query, and in a path.
const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const IN_PATH: &AsciiSet = &IN_QUERY.remove(b'/');
const COMPLIANCE: &str = "COMPLIANCE";

type Result<T> = std::result::Result<T, BoxError>;

pub struct Versions {
    pub transport: Transport,
    /// The endpoint and the bucket.
    pub bucket_url: String,
    pub region: String,
    pub credential: AwsCredential,
}

/// A version of an object, or a delete marker.
#[derive(Clone)]
pub struct Version {
    pub key: String,
    /// Empty if the server has given none.
    pub id: String,
    pub bytes: u64,
    /// When the server received it; 1970 if the server does not tell.
    pub modified: SystemTime,
    pub is_latest: bool,
    pub is_marker: bool,
}

/// Part of a listing. The versions of each key come newest first.
pub struct Page {
    pub versions: Vec<Version>,
    /// The query that continues the listing, if it is incomplete.
    pub next: Option<String>,
}

/// Part of a listing of current objects. Their names are whole keys.
pub struct ObjectPage {
    pub objects: Vec<Object>,
    /// The token that continues the listing, if it is incomplete.
    pub next: Option<String>,
}

#[derive(Clone, Copy)]
pub struct Retention {
    pub until: Timestamp,
    pub is_compliance: bool,
}

impl Versions {
    /// Deletes the old versions of an object, up to the first that the server refuses to delete.
    ///
    /// Readers see no change: the current version stays, and a current delete marker is removed last, once
    /// no version is left behind it.
    pub async fn remove_old(&self, key: &str) -> Result<()> {
        let Page { versions, next } = self.list(key, "").await?;
        let own = versions.into_iter().filter(|it| it.key == key);
        let (latest, mut old): (Vec<_>, Vec<_>) =
            own.partition(|it| it.is_latest || it.id.is_empty());
        if matches!(&latest[..], [only] if only.is_marker && !only.id.is_empty()) && next.is_none()
        {
            old.extend(latest);
        }
        for version in old {
            self.delete(&version).await?;
        }
        Ok(())
    }

    pub async fn list(&self, prefix: &str, after: &str) -> Result<Page> {
        // Without the encoding, a key with a control character would make the reply invalid XML.
        let query = format!("?encoding-type=url&prefix={}{after}&versions=", in_query(prefix));
        let listing = self.send(Method::GET, &query, &[], Bytes::new()).await?;
        let document = Document::parse(std::str::from_utf8(&listing)?)?;
        Ok(page(document.root_element()).ok_or("the list of versions is malformed")?)
    }

    /// Lists the current objects. `object_store` would fail at a key that is no valid path, such as `index//x`.
    pub async fn list_objects(&self, prefix: &str, token: Option<&str>) -> Result<ObjectPage> {
        let token =
            token.map(|it| format!("continuation-token={}&", in_query(it))).unwrap_or_default();
        let query = format!("?{token}encoding-type=url&list-type=2&prefix={}", in_query(prefix));
        let listing = self.send(Method::GET, &query, &[], Bytes::new()).await?;
        let document = Document::parse(std::str::from_utf8(&listing)?)?;
        Ok(object_page(document.root_element()).ok_or("the list of objects is malformed")?)
    }

    pub async fn get(&self, version: &Version, range: Range<u64>) -> Result<Bytes> {
        let range = [("range", format!("bytes={}-{}", range.start, range.end - 1))];
        self.send(Method::GET, &target(version, ""), &range, Bytes::new()).await
    }

    pub async fn delete(&self, version: &Version) -> Result<()> {
        self.send(Method::DELETE, &target(version, ""), &[], Bytes::new()).await.map(drop)
    }

    pub async fn put_locked(&self, key: &str, data: Bytes, until: Timestamp) -> Result<()> {
        let headers = [
            ("x-amz-object-lock-mode", COMPLIANCE.into()),
            ("x-amz-object-lock-retain-until-date", until.to_string()),
        ];
        let path = format!("/{}", utf8_percent_encode(key, IN_PATH));
        self.send(Method::PUT, &path, &headers, data).await.map(drop)
    }

    pub async fn retain(&self, version: &Version, until: Timestamp) -> Result<()> {
        let body = format!(
            "<Retention xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Mode>{COMPLIANCE}</Mode>\
             <RetainUntilDate>{until}</RetainUntilDate></Retention>"
        );
        self.send(Method::PUT, &target(version, "retention=&"), &[], body.into()).await.map(drop)
    }

    pub async fn retention(&self, version: &Version) -> Result<Option<Retention>> {
        let target = target(version, "retention=&");
        let reply = self.send(Method::GET, &target, &[], Bytes::new()).await?;
        let document = Document::parse(std::str::from_utf8(&reply)?)?;
        let root = document.root_element();
        let is_compliance = field(root, "Mode") == Some(COMPLIANCE);
        // A date that is too far away to be represented still locks.
        let until = field(root, "RetainUntilDate").map(|it| it.parse().unwrap_or(Timestamp::MAX));
        Ok(until.map(|until| Retention { until, is_compliance }))
    }

    async fn send(
        &self,
        method: Method,
        target: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<Bytes> {
        let mut request = Request::builder().uri(format!("{}{target}", self.bucket_url));
        if method == Method::PUT {
            request = request.header("content-md5", BASE64_STANDARD.encode(Md5::digest(&body)));
        }
        for (name, value) in headers {
            request = request.header(*name, value);
        }
        let mut request = request.method(method).body(body.into())?;
        AwsAuthorizer::new(&self.credential, "s3", &self.region)
            .try_authorize(&mut request, None)?;
        Ok(self.transport.call(request).await?.into_body().bytes().await?)
    }
}

fn in_query(text: &str) -> String {
    utf8_percent_encode(text, IN_QUERY).to_string()
}

fn target(Version { key, id, .. }: &Version, query: &str) -> String {
    format!("/{}?{query}versionId={}", utf8_percent_encode(key, IN_PATH), in_query(id))
}

fn field<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    node.children().find(|child| child.has_tag_name(name))?.text()
}

fn decode(key: &str, is_encoded: bool) -> String {
    if is_encoded {
        percent_decode_str(&key.replace('+', " ")).decode_utf8_lossy().into_owned()
    } else {
        key.to_owned()
    }
}

/// Parses the reply to ListObjectsV2.
fn object_page(root: Node<'_, '_>) -> Option<ObjectPage> {
    // Any other document must not pass for an empty listing.
    if !root.tag_name().name().starts_with("List") {
        return None;
    }
    let is_encoded = field(root, "EncodingType").is_some();
    let mut objects = Vec::new();
    for entry in root.children().filter(|it| it.has_tag_name("Contents")) {
        let modified: Timestamp = field(entry, "LastModified")?.parse().ok()?;
        objects.push(Object {
            name: decode(field(entry, "Key")?, is_encoded),
            bytes: field(entry, "Size")?.parse().ok()?,
            modified: SystemTime::try_from(modified).ok()?,
        });
    }
    let next = match field(root, "IsTruncated") {
        Some("false") => None,
        Some("true") => Some(field(root, "NextContinuationToken")?),
        _ => field(root, "NextContinuationToken"),
    };
    Some(ObjectPage { objects, next: next.map(String::from) })
}

/// Parses the reply to ListObjectVersions.
fn page(root: Node<'_, '_>) -> Option<Page> {
    let is_encoded = field(root, "EncodingType").is_some();
    let version = |entry| {
        let modified = field(entry, "LastModified").and_then(|it| it.parse::<Timestamp>().ok());
        Some(Version {
            modified: modified.and_then(|it| it.try_into().ok()).unwrap_or(SystemTime::UNIX_EPOCH),
            key: decode(field(entry, "Key")?, is_encoded),
            id: field(entry, "VersionId").unwrap_or_default().into(),
            bytes: field(entry, "Size").map_or(Ok(0), str::parse).ok()?,
            is_latest: field(entry, "IsLatest") != Some("false"),
            is_marker: entry.has_tag_name("DeleteMarker"),
        })
    };
    let entries =
        root.children().filter(|it| it.has_tag_name("Version") || it.has_tag_name("DeleteMarker"));
    let versions: Vec<Version> = entries.map(version).collect::<Option<_>>()?;
    let mut next = None;
    if field(root, "IsTruncated") != Some("false") {
        // Older releases of Ceph's RGW encode the keys, but not the marker.
        let marker = field(root, "NextKeyMarker").unwrap_or_default();
        let is_plain = versions.last().is_some_and(|it| it.key == marker);
        let key = in_query(&decode(marker, is_encoded && !is_plain));
        let id = field(root, "NextVersionIdMarker");
        let id = id.map(|it| format!("&version-id-marker={}", in_query(it))).unwrap_or_default();
        next = Some(format!("&key-marker={key}{id}"));
    }
    Some(Page { versions, next })
}
