//! Stores a repository's objects in an S3 bucket. Only unconditional PUT, GET, DELETE and list requests are used.

use std::error::Error as StdError;
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bellwether_types::backoff::Backoff;
use bytes::Bytes;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential, Checksum};
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt, RetryConfig};
use tokio::runtime::{Builder, Runtime};

use super::transport::{BoxError, Refusal, Transport};
use super::versions::{ObjectPage, Versions};
use super::{FULL_REMEDY, Object, S3Location, Store};
use crate::threads::{cpus, pause_until};
use crate::{Error, ErrorKind, Result};

/// With the pauses between them, this many attempts outlast 35 s of errors, such as a server restart.
const ATTEMPTS: u32 = 12;
/// The number of attempts while the server has never answered. It is smaller than `ATTEMPTS`, because a wrong address
/// is then more likely than an outage.
const FIRST_ATTEMPTS: u32 = 5;
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// Retrying stops once this many stall timeouts have passed since the first failure.
const STALLS: u32 = 3;

pub struct S3 {
    url: String,
    prefix: Path,
    bucket: Arc<AmazonS3>,
    /// A client for the same bucket that sends a checksum with each PUT. Object Lock requires one, but some older
    /// servers refuse it.
    with_checksums: Arc<AmazonS3>,
    refuses_checksums: Arc<AtomicBool>,
    versions: Arc<Versions>,
    stall_timeout: Duration,
    has_answered: AtomicBool,
    /// The client's runtime; `None` only while the store is being dropped.
    runtime: Option<Runtime>,
}

impl S3 {
    pub fn new(location: &S3Location, stall_timeout: Duration) -> Result<Self> {
        let region = region_or_default(&location.region);
        if !is_name(region) {
            return Err(Error::invalid("an S3 region is a name such as us-east-1"));
        }
        let (endpoint, bucket, prefix) = parse(&location.url, region).ok_or_else(|| {
            Error::invalid(
                "an S3 URL has the form https://HOST[:PORT]/BUCKET[/PREFIX] or \
                 s3://BUCKET[/PREFIX], without credentials or a query",
            )
        })?;
        let (id, secret) = (&location.access_key_id, &location.secret_access_key);
        if id.is_empty() || secret.is_empty() || !id.bytes().all(|it| it.is_ascii_graphic()) {
            return Err(Error::invalid("S3 needs an access key ID and a secret access key"));
        }
        let transport = Transport::new(endpoint.starts_with("https:"), location, stall_timeout)?;
        // With static credentials the client asks neither the environment nor a metadata service.
        let builder = AmazonS3Builder::new()
            .with_access_key_id(id)
            .with_secret_access_key(secret)
            .with_endpoint(&endpoint)
            .with_bucket_name(bucket)
            .with_region(region)
            .with_disable_bulk_delete(true)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_http_connector(transport.clone());
        let build = |builder: AmazonS3Builder| {
            let built = builder.build().map(Arc::new);
            built.map_err(|error| Error::invalid(format!("set up the S3 client: {error}")))
        };
        let versions = Versions {
            transport,
            bucket_url: format!("{endpoint}/{bucket}"),
            region: region.to_owned(),
            credential: AwsCredential {
                key_id: id.clone(),
                secret_key: secret.clone(),
                token: None,
            },
        };
        let runtime =
            Builder::new_multi_thread().worker_threads(cpus().min(3)).enable_all().build();
        let runtime = runtime.map_err(|error| {
            Error::new(ErrorKind::Busy, format!("start the S3 client: {error}"))
        })?;
        Ok(Self {
            url: location.url.trim_end_matches('/').to_owned(),
            prefix,
            bucket: build(builder.clone())?,
            with_checksums: build(builder.with_checksum_algorithm(Checksum::SHA256))?,
            refuses_checksums: Arc::default(),
            versions: Arc::new(versions),
            stall_timeout,
            has_answered: AtomicBool::new(false),
            runtime: Some(runtime),
        })
    }

    /// The key of an object in the bucket.
    pub fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(Path::from(name).parts()).collect()
    }

    /// Runs a request until it succeeds, is refused permanently, or has used up its attempts.
    fn call<T, F>(
        &self,
        operation: &str,
        name: &str,
        request: impl Fn(Arc<AmazonS3>, Path) -> F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        let path = self.path(name);
        let (mut attempts, mut backoff, mut first_failure) = (0, RETRY, None);
        loop {
            let error = match self.wait_for(request(self.bucket.clone(), path.clone()))? {
                Ok(value) => {
                    self.has_answered.store(true, Relaxed);
                    return Ok(value);
                }
                Err(error) => error,
            };
            attempts += 1;
            let limit = if self.has_answered.load(Relaxed) { ATTEMPTS } else { FIRST_ATTEMPTS };
            let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
            let (kind, remedy) = classify(refusal(&error));
            if kind != ErrorKind::Unreachable
                || attempts >= limit
                || failing_for > STALLS * self.stall_timeout
            {
                let cause = causes(&error).last().map(ToString::to_string).unwrap_or_default();
                let message = format!("{operation} {self}/{name}: {}. {remedy}", cause.trim_end());
                return Err(Error::new(kind, message));
            }
            pause_until(Instant::now() + backoff.next_delay());
        }
    }

    /// Lists part of what is below a folder, with names that are relative to it.
    fn list_page(&self, folder: &str, token: Option<&str>) -> Result<ObjectPage> {
        let prefix = format!("{}/", self.path(folder)).trim_start_matches('/').to_owned();
        let mut page = self.call("list", folder, |_, _| {
            let (client, prefix, token) =
                (self.versions.clone(), prefix.clone(), token.map(String::from));
            async move {
                let failed = |source| object_store::Error::Generic { store: "S3", source };
                client.list_objects(&prefix, token.as_deref()).await.map_err(failed)
            }
        })?;
        for object in &mut page.objects {
            let Some(name) = object.name.strip_prefix(&prefix) else {
                return Err(Error::invalid(format!(
                    "list {self}/{folder}: the server lists objects of another folder. Use another server"
                )));
            };
            object.name = name.to_owned();
        }
        Ok(page)
    }

    /// Frees the space of an object's old versions, unless Object Lock or the bucket's policy keeps them.
    fn remove_old_versions(&self, name: &str) -> Result<()> {
        if !self.versions.transport.has_seen_versions() {
            return Ok(());
        }
        let remove = async |it: Arc<Versions>, key: Path| it.remove_old(key.as_ref()).await;

        self.on_versions("delete the old versions of", name, is_declined, self.path(name), remove)
            .map(drop)
    }

    /// Like [`Self::call`], for a request of [`Versions`]. Returns `None` for an error that `is_expected` accepts.
    pub fn on_versions<A: Clone, T, F>(
        &self,
        operation: &str,
        name: &str,
        is_expected: fn(&object_store::Error) -> bool,
        argument: A,
        request: impl Fn(Arc<Versions>, A) -> F,
    ) -> Result<Option<T>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        self.call(operation, name, |_, _| {
            let reply = request(self.versions.clone(), argument.clone());
            async move {
                let failed = |source| object_store::Error::Generic { store: "S3", source };
                match reply.await.map_err(failed) {
                    Err(error) if is_expected(&error) => Ok(None),
                    outcome => outcome.map(Some),
                }
            }
        })
    }

    /// Runs a future on the store's runtime and waits for its result. Unlike `block_on`, this works on any thread.
    fn wait_for<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = mpsc::channel();
        if let Some(runtime) = &self.runtime {
            runtime.spawn(async move { sender.send(future.await).is_ok() });
        }
        receiver.recv().map_err(|_| Error::invalid(format!("the S3 client for {self} failed")))
    }
}

impl Store for S3 {
    fn put(&self, name: &str, data: Bytes) -> Result<()> {
        self.call("write", name, |bucket, path| {
            let (data, with_checksums) = (data.clone(), self.with_checksums.clone());
            let refuses_checksums = self.refuses_checksums.clone();
            async move {
                if refuses_checksums.load(Relaxed) {
                    return bucket.put(&path, data.into()).await.map(drop);
                }
                match with_checksums.put(&path, data.clone().into()).await {
                    Err(error) if is_unsupported(&error) => {
                        bucket.put(&path, data.into()).await?;
                        refuses_checksums.store(true, Relaxed);
                        Ok(())
                    }
                    outcome => outcome.map(drop),
                }
            }
        })
    }

    fn overwrite(&self, name: &str, data: Bytes) -> Result<()> {
        self.put(name, data)?;
        self.remove_old_versions(name)
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        self.call("read", name, |bucket, path| {
            let options = GetOptions { range: range.clone().map(Into::into), ..Default::default() };
            async move {
                match bucket.get_opts(&path, options).await {
                    Ok(reply) => reply.bytes().await.map(Some),
                    Err(error) if is_absent(&error) => Ok(None),
                    // The requested range begins beyond the end of the object.
                    Err(error) if refusal(&error).is_some_and(|it| it.status == 416) => {
                        Ok(Some(Bytes::new()))
                    }
                    Err(error) => Err(error),
                }
            }
        })
    }

    fn list(&self, folder: &str) -> Result<Vec<Object>> {
        let (mut objects, mut token) = (Vec::new(), None);
        loop {
            let page = self.list_page(folder, token.as_deref())?;
            objects.extend(
                page.objects.into_iter().filter(|it| !it.name.is_empty() && !it.name.contains('/')),
            );
            if page.next.is_none() {
                return Ok(objects);
            }
            if page.next == token {
                return Err(Error::invalid(format!(
                    "list {self}/{folder}: the server cannot list all objects"
                )));
            }
            token = page.next;
        }
    }

    fn delete(&self, name: &str) -> Result<()> {
        self.call("delete", name, |bucket, path| async move {
            bucket.delete(&path).await.or_else(|it| if is_absent(&it) { Ok(()) } else { Err(it) })
        })?;
        self.remove_old_versions(name)
    }

    fn is_empty(&self) -> Result<bool> {
        // S3 web consoles represent an empty folder as an object with the folder's own name.
        Ok(self.list_page("", None)?.objects.iter().all(|object| object.name.is_empty()))
    }
}

impl fmt::Display for S3 {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.url)
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        // An ordinary drop of a Tokio runtime panics in async code, so shut the runtime down in the background.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

/// Splits an S3 URL into the endpoint, the bucket and the prefix.
fn parse<'a>(url: &'a str, region: &str) -> Option<(String, &'a str, Path)> {
    if url.contains(['@', '?', '#']) {
        return None;
    }
    let (scheme, rest) = url.split_once("://")?;
    let (endpoint, path) = match scheme {
        "s3" => (format!("https://s3.{region}.amazonaws.com"), rest),
        "http" | "https" => {
            let (host, path) = rest.split_once('/')?;
            let authority: http::uri::Authority = host.parse().ok()?;
            let has_valid_port = authority.port_u16().is_some() || authority.host() == host;
            let is_host = is_name(authority.host()) || host.starts_with('[');
            if !has_valid_port || !is_host {
                return None;
            }
            (format!("{scheme}://{host}"), path)
        }
        _ => return None,
    };
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    if !is_name(bucket) {
        return None;
    }
    Some((endpoint, bucket, Path::parse(prefix).ok()?))
}

/// The server that an [`S3Location::url`] names, for choosing a proxy; `None` if the URL is invalid.
pub fn endpoint(url: &str, region: &str) -> Option<http::Uri> {
    parse(url, region_or_default(region))?.0.parse().ok()
}

fn region_or_default(region: &str) -> &str {
    if region.is_empty() { "us-east-1" } else { region }
}

/// The TCP port of the server that an [`S3Location::url`] names; `None` if the URL is invalid.
pub fn port(url: &str) -> Option<u16> {
    let endpoint = endpoint(url, "")?;
    endpoint.port_u16().or(Some(if endpoint.scheme_str() == Some("http") { 80 } else { 443 }))
}

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    std::iter::successors(Some(error as &(dyn StdError + 'static)), |&error| error.source())
}

fn refusal(error: &object_store::Error) -> Option<&Refusal> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

/// Whether the object, its version or its retention does not exist.
pub fn is_absent(error: &object_store::Error) -> bool {
    // The last is what Ceph's RGW answers for a version without a retention.
    let codes = [
        "NoSuchKey",
        "NoSuchVersion",
        "NoSuchObjectLockConfiguration",
        "ObjectLockConfigurationNotFoundError",
    ];
    refusal(error).is_some_and(|it| it.status.is_client_error() && codes.contains(&&*it.code))
}

/// Whether the server may have refused a header that it does not know.
fn is_unsupported(error: &object_store::Error) -> bool {
    refusal(error).is_some_and(|it| {
        it.status == 501 || matches!(it.code.as_str(), "InvalidArgument" | "InvalidRequest")
    })
}

/// Whether the server will refuse this request again.
pub fn is_declined(error: &object_store::Error) -> bool {
    is_unsupported(error) || classify(refusal(error)).0 != ErrorKind::Unreachable
}

/// The kind of a failure, and its remedy. Only `Unreachable` is worth another attempt.
fn classify(refusal: Option<&Refusal>) -> (ErrorKind, &'static str) {
    let (status, code) = refusal.map_or((0, ""), |it| (it.status.as_u16(), it.code.as_str()));
    let is_full = ["StorageFull", "QuotaExceeded"].iter().any(|it| code.contains(it));
    match (status, code) {
        _ if is_full || status == 507 => (ErrorKind::Full, FULL_REMEDY),
        (_, "RequestTimeTooSkewed") => (ErrorKind::Denied, "Correct this host's clock"),
        (401 | 403, _) => (ErrorKind::Denied, "Check the credentials and the bucket's policy"),
        (404, _) => (ErrorKind::NotFound, "Check the URL, and that the bucket exists"),
        (0 | 408 | 409 | 429 | 500.., _)
        | (_, "RequestTimeout" | "IncompleteBody" | "XAmzContentSHA256Mismatch") => {
            (ErrorKind::Unreachable, "Check the server, its certificate and the network")
        }
        _ => (ErrorKind::Invalid, "Check the URL and the region"),
    }
}
