//! Backup repositories in a directory or on S3: deduplicated, compressed, encrypted and authenticated.
//!
//! Every call blocks, so async code uses `spawn_blocking` or a thread. No runtime is needed. All types are `Send` and
//! `Sync`. Calls on S3 end after bounded retries; calls on a stalled directory last as long as the stall. A process
//! may exit at any moment without harm to the repository, and that is how work is cancelled.
//!
//! ```text
//! manifest --> map of each file (a tree of nodes) --> chunks
//!              \__ nodes and chunks are blobs, which are stored in packs; the index caches the packs' tables
//! ```
//!
//! `docs/dev/formats.md` has the format, and ADR 0042 the reasons and the memory use.
#![forbid(unsafe_code)]

mod collect;
mod config;
mod copy;
mod error;
mod fetch;
pub mod host;
mod index;
mod keys;
mod manifest;
mod map;
mod names;
mod needs;
mod pack;
mod packer;
mod pins;
mod reader;
mod refusal;
mod repository;
mod retention;
mod session;
mod store;
mod threads;
mod verify;
mod writer;

pub use collect::Collected;
pub use error::{Error, ErrorKind, Result};
pub use jiff::tz::TimeZone;
pub use manifest::{BackupFile, Damage, Listing, Manifest};
pub use pins::Pin;
pub use reader::Reader;
pub use repository::{Repository, Tuning};
pub use retention::{Retention, time_zone};
pub use store::{Location, Locked, Object, S3Location, Store, s3_endpoint, s3_port};
pub use threads::Progress;
pub use verify::Verified;
pub use writer::{FileId, Parent, Writer};

/// Files are stored in chunks of this size. Chunk `n` begins at `n * CHUNK_BYTES`; the last may be shorter.
pub const CHUNK_BYTES: usize = 256 * 1024;

/// [`CHUNK_BYTES`], for offsets in files.
const CHUNK: u64 = CHUNK_BYTES as u64;
