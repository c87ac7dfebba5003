//! Disk images that are no raw disks: told apart, read, and made into raw ones.
//!
//! A VM writes to raw disks only. A qcow2 image, the form in which distributions give out their cloud
//! images, is read here: by a VMM as a disk that is never written, and by `bell disk import`, which
//! makes a raw disk out of it ([ADR 0026](../../../docs/adr/0026-qcow2-is-read-and-never-written.md)).
//!
//! ```text
//! foreign  files that are not raw disks, by their signatures
//! header   what an image says of itself, and what is refused
//! qcow2    where the bytes of the disk are, and reading them
//! packed   clusters that are compressed
//! import   a raw disk out of an image
//! ```
//!
//! Images come from anywhere. Every number in one is checked before it is used, memory is bounded by the
//! format's largest cluster, and what is damaged is an error and never a guess.
#![forbid(unsafe_code)]

mod foreign;
mod header;
mod import;
mod packed;
mod qcow2;

pub use foreign::{Foreign, other_format};
pub use header::ImageError;
pub use import::{Import, ImportError, Imported, Source};
pub use qcow2::Qcow2;

/// What a disk has from some byte on, up to this one: data, or zeroes that nobody has to read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stretch {
    pub end: u64,
    pub is_data: bool,
}
