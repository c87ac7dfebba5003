//! The storage back ends that hold a repository's objects: a directory, or an S3 bucket.

mod directory;
mod locked;
mod s3;
mod transport;
mod versions;

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bellwether_proxy::ProxyUrl;
use bytes::Bytes;

pub use self::locked::Locked;
pub use self::s3::{endpoint as s3_endpoint, port as s3_port};
pub use self::versions::Version;
use crate::Result;

/// The size limit of one read, however large the object on the repository's storage is.
pub const READ_BYTES_MAX: u64 = 64 << 20;

const FULL_REMEDY: &str = "Free space on the target, or delete old backups";

/// The results of [`Store::get_each`]. Each version is read when the iterator gets to it.
pub type Reads<'a> = Box<dyn Iterator<Item = Result<Option<Bytes>>> + 'a>;

/// A store of named objects. A name is `NAME` or `FOLDER/NAME`. Each call sees the effects of all calls that have
/// already returned, on any host. `Display` shows the store's location.
pub trait Store: fmt::Display + Send + Sync {
    /// Writes an object durably and atomically. After an error it may or may not exist.
    fn put(&self, name: &str, data: Bytes) -> Result<()>;
    /// Writes an object that changes often, and whose earlier contents are of no use.
    fn overwrite(&self, name: &str, data: Bytes) -> Result<()> {
        self.put(name, data)
    }
    /// Reads an object, or the part of `range` that lies within it. `None` if it does not exist.
    fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>>;
    /// Like [`Self::get`], for each version of a pack or a manifest that may be the genuine one.
    fn get_each<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> Result<Reads<'a>> {
        Ok(Box::new(std::iter::once(self.get(name, range))))
    }
    /// The objects in a folder, in any order.
    fn list(&self, folder: &str) -> Result<Vec<Object>>;
    /// Deletes an object durably, if it exists.
    fn delete(&self, name: &str) -> Result<()>;
    /// Whether a repository may be created here.
    fn is_empty(&self) -> Result<bool>;
    /// The store's locks, if it holds a locked repository.
    fn locks(&self) -> Option<&Locked> {
        None
    }
}

/// An entry of [`Store::list`].
#[derive(Clone, Debug)]
pub struct Object {
    /// The object's name, without its folder.
    pub name: String,
    pub bytes: u64,
    pub modified: SystemTime,
}

/// The location of a repository.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a process has only a few")]
pub enum Location {
    Directory(PathBuf),
    S3(S3Location),
}

impl Location {
    /// Creates the store for this location. An S3 request that transfers nothing for `stall_timeout` is retried.
    pub fn store(&self, stall_timeout: Duration) -> Result<Arc<dyn Store>> {
        Ok(match self {
            Self::Directory(path) => Arc::new(directory::Directory::new(path)?),
            Self::S3(it) if it.lock_s > 0 => Arc::new(Locked::new(it, stall_timeout)?),
            Self::S3(location) => Arc::new(s3::S3::new(location, stall_timeout)?),
        })
    }

    /// Like [`Self::store`], for a repository that may be locked although the location does not say so.
    pub(crate) fn discover(&self, stall_timeout: Duration) -> Result<Arc<dyn Store>> {
        match self {
            Self::S3(it) if it.lock_s == 0 => Locked::new(it, stall_timeout)?.or_plain(),
            _ => self.store(stall_timeout),
        }
    }
}

/// A bucket and its credentials. Its `Debug` form shows nothing.
#[derive(Clone, Default)]
pub struct S3Location {
    /// `http(s)://HOST[:PORT]/BUCKET[/PREFIX]`, or `s3://BUCKET[/PREFIX]` for Amazon S3.
    pub url: String,
    /// The region; empty means `us-east-1`.
    pub region: String,
    /// PEM certificates to trust besides the host's own.
    pub ca_pem: String,
    pub access_key_id: String,
    pub secret_access_key: String,
    /// The proxy through which a server is reached by HTTPS.
    pub proxy: Option<ProxyUrl>,
    /// For how long new backups are locked. With 0, a locked repository keeps the period that it was created with.
    pub lock_s: u32,
}

impl fmt::Debug for S3Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("S3Location").finish_non_exhaustive()
    }
}
