//! Removes the old versions of an object from a bucket that keeps them. `object_store` has no requests for that.
//!
//! Only objects that we have just deleted or overwritten are cleaned. What a reader sees never changes: the current
//! version stays, and a current delete marker is removed last, once no version is left behind it.

use bytes::Bytes;
use http::{Method, Request};
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{HttpRequestBody, HttpService};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::transport::{BoxError, Transport};

/// The characters that Signature Version 4 escapes in a query, and in a path.
const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const IN_PATH: &AsciiSet = &IN_QUERY.remove(b'/');
/// The most versions that are listed. An object has only one or two, unless Object Lock keeps them.
const LISTED_MAX: usize = 100;

pub struct Versions {
    pub transport: Transport,
    /// The endpoint and the bucket.
    pub bucket_url: String,
    pub region: String,
    pub credential: AwsCredential,
}

impl Versions {
    /// Deletes the old versions of an object. Stops at the first version that the server refuses to delete.
    pub async fn remove_old(&self, key: &str) -> Result<(), BoxError> {
        let prefix = utf8_percent_encode(key, IN_QUERY);
        let query = format!("?max-keys={LISTED_MAX}&prefix={prefix}&versions=");
        let listing = self.send(Method::GET, &query).await?;
        let path = utf8_percent_encode(key, IN_PATH).to_string();
        for id in removable(std::str::from_utf8(&listing)?, key)? {
            let target = format!("/{path}?versionId={}", utf8_percent_encode(&id, IN_QUERY));
            self.send(Method::DELETE, &target).await?;
        }
        Ok(())
    }

    async fn send(&self, method: Method, target: &str) -> Result<Bytes, BoxError> {
        let request = Request::builder().method(method).uri(format!("{}{target}", self.bucket_url));
        let mut request = request.body(HttpRequestBody::empty())?;
        AwsAuthorizer::new(&self.credential, "s3", &self.region)
            .try_authorize(&mut request, None)?;
        Ok(self.transport.call(request).await?.into_body().bytes().await?)
    }
}

/// The IDs of the versions to delete, in order, from the reply to ListObjectVersions.
fn removable(listing: &str, key: &str) -> Result<Vec<String>, roxmltree::Error> {
    fn field<'a>(node: roxmltree::Node<'a, '_>, name: &str) -> Option<&'a str> {
        node.children().find(|child| child.has_tag_name(name))?.text()
    }
    let document = roxmltree::Document::parse(listing)?;
    let root = document.root_element();
    let entries = root.children().filter(|entry| field(*entry, "Key") == Some(key));
    let (old, others): (Vec<_>, Vec<_>) =
        entries.partition(|entry| field(*entry, "IsLatest") == Some("false"));
    let id = |entry: &roxmltree::Node<'_, '_>| field(*entry, "VersionId").map(str::to_owned);
    let mut ids: Vec<String> = old.iter().filter_map(id).collect();
    let is_complete = field(root, "IsTruncated") == Some("false") && ids.len() == old.len();
    if let [latest] = &others[..]
        && latest.has_tag_name("DeleteMarker")
        && is_complete
    {
        ids.extend(id(latest));
    }
    Ok(ids)
}
