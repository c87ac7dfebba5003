//! Files on storages: sparse copies, uploads and cloud-init seeds.
//!
//! A new file is written as `PATH.part`, flushed, and then renamed, so its name never shows an incomplete file. An
//! error or a cancellation removes the `.part`. A `.part` that a crash leaves is reused by the next attempt, or deleted
//! by [`remove`]. An interrupted resumable copy or upload keeps its `.part`, and the next attempt continues from there.
//!
//! An existing disk is changed only under the lock that VMMs take. A disk that an instant restore has not filled yet
//! can only be removed, overwritten as a whole, or copied as part of a copy of its whole storage.
//!
//! Every function here blocks, and never returns if the mount hangs. The caller provides the threads and the timeouts,
//! and checks that the storage is mounted.
#![forbid(unsafe_code)]

pub mod adopt;
mod copy;
mod disk;
mod error;
pub mod marker;
mod part;
mod restore;
mod seed;
mod source;
mod space;
mod target;
mod thin;
mod transfer;
mod tree;
mod update;
mod writer;

pub use copy::{CreateOptions, Draft, create, create_with};
pub use disk::{grow, lock_until, remove, replace, require_complete};
pub use error::{Context, Result, VolumeError, if_found};
pub use part::{part_path, resume_offset, sidecar_path};
pub use restore::Restored;
pub use seed::{SeedFiles, create_seed};
pub use source::{Source, next_extent};
pub use space::{Space, require_space, space};
pub use target::{Target, checked_path, sync_parent};
pub use thin::ThinDisk;
pub use transfer::{FRAME_BYTES_MAX, Frame, download, download_from, upload, upload_from};
pub use tree::{
    Attempt, MOVED_TO, begin_storage_copy, copy_storage, discard_storage_copy, finish_storage_copy,
    resume_storage_copy,
};
pub use update::Updated;

/// The progress of long work. Holes count as copied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    pub bytes: u64,
    pub total_bytes: u64,
}

/// Called between the steps of long work. An error, usually [`VolumeError::Cancelled`], stops the work.
pub type Report<'a> = &'a dyn Fn(Progress) -> Result<()>;
