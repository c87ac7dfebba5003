//! Replicas of disks, with their journal of recovery points (ADR 0043). Every function here blocks.
//!
//! A replica's files are ordinary sparse disks that hold its newest point. An older point is rebuilt by applying the
//! undo data in the journal.
//!
//! ```text
//!            commit: the record             the undo data             the files are flushed, and
//!   staging ---------------------> pending ---------------> applying ---------------------------> staging
//!            names the new point            is durable                the record says so
//! ```
//!
//! A crash while staging leaves the old point and the staged pages. A crash after the commit leaves the new point,
//! which the next job applies again. Storing a point costs five flushes plus one for each changed file, and two of the
//! flushes precede its acknowledgement. A point that changes nothing costs one flush. A file that is not yet part of
//! any point is written in place, without staging.
//!
//! # Format
//!
//! The directory `replicas/ID` on the default storage holds:
//!
//! | file | holds |
//! |---|---|
//! | `record.0`, `record.1` | one `Record` each, overwritten in turn; the valid one with the higher serial counts |
//! | `staging` | `Chunk`s with the pages of the next point; later ones win |
//! | `journal/N.point` | the `Point` N, `Chunk`s that turn the point N + 1 into it, and an empty `Chunk` |
//! | `kept/N.point` | a `Point` of the kind `unreplicated`, which names its standalone copies |
//! | `readers` | nothing; a copy locks it to postpone trimming |
//!
//! Each file is a sequence of frames. Numbers are little-endian:
//!
//! | bytes | field |
//! |---|---|
//! | 8 | `BWREPLI1`, whose last byte is the version |
//! | 8 | XXH3 of the rest of the frame |
//! | 4, 4 | the lengths of the message and of the data |
//! | | the message in Protocol Buffers, as `record.rs` and `frame.rs` define it |
//! | | the data: for a `Chunk`, the contents of its ranges |
//!
//! A writer holds OFD locks on the records, the staging log and the replica's files, and writes only through the locked
//! descriptors. Readers take none of these locks for longer than a moment.
//!
//! # Limits
//!
//! The index of the staged pages takes about 60 bytes of memory for each contiguous run of at most 1 MiB. A point has
//! at most 2^24 runs, which is 16 TiB of sequential changes or 64 GiB of scattered pages. A first copy needs no index.
#![forbid(unsafe_code)]

mod apply;
mod begin;
mod copy;
mod demote;
mod disk;
mod error;
mod frame;
#[cfg(test)]
mod golden;
mod hashes;
mod journal;
mod kept;
mod points;
mod promote;
mod receive;
mod record;
mod remove;
mod staging;
mod store;
pub mod wire;

pub use copy::copy_point;
pub use demote::demote;
pub use error::{Error, Result};
pub use hashes::Hasher;
pub use points::Points;
pub use promote::promote;
pub use receive::Receiver;
pub use remove::{drop_stale_journal, remove};
pub use store::{READERS, directory, owned_generation, replica_files};
