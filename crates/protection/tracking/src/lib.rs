//! Changed-block tracking, and the map of a disk that is being restored (ADR 0041). Thin checkpoints are in [`thin`].
//!
//! A tracked disk has two files beside its VM's claim:
//!
//! | file | holds | written |
//! |---|---|---|
//! | `<vm>.disk-<slot>.bits` | for each recent point, the 64 KiB blocks that have changed since | every few seconds |
//! | `<vm>.disk-<slot>.marks` | the 4 MiB regions that may have changes which `.bits` lacks | before a write to an unmarked region |
//!
//! Together the two files cover every write at every moment, so a crash only makes the marked regions count as changed.
//! Any sign that something else wrote the disk is a [`Doubt`], and the caller then compares the whole disk by hash.
//!
//! Every function here blocks.
#![forbid(unsafe_code)]

mod at_rest;
mod bitmap;
mod files;
mod record;
pub mod restoring;
pub mod thin;
mod tracker;

pub use at_rest::{
    DiskAtRest, begin_at_rest, changes_at_rest, forget_at_rest, grow_at_rest, remove_files,
};
pub use bitmap::Bitmap;
pub use record::Doubt;
pub use tracker::{Cut, Owner, SAVE_PERIOD, Tracker};

/// The unit in which changes are recorded.
pub const BLOCK_BYTES: u64 = 64 << 10;
