//! Detects and reads disk images that are not raw, and converts them to raw disks.
//!
//! A VM writes only to raw disks. This crate reads qcow2, the format of most distributions' cloud images: for a VMM
//! as a read-only disk, and for `bell disk import`, which converts it to a raw disk ([ADR
//! 0026](../../../../docs/dev/adr/0026-read-only-qcow2.md)).
//!
//! ```text
//! foreign  files that are not raw disks, by their signatures
//! layout   the size that a raw disk's partition table or file system describes
//! header   parses the qcow2 header and refuses unsupported images
//! qcow2    maps disk offsets to the file, and reads them
//! packed   compressed clusters
//! vhdx     reads the disks of Hyper-V, for the import of its VMs
//! vmdk     reads the sparse disks of VMware Workstation, likewise
//! parent   the disk below an image that holds only changes
//! joined   a disk that consists of ranges of raw files
//! import   converts an image to a raw disk
//! ```
//!
//! Images are untrusted input. Every number is checked before it is used, memory use is bounded by the format's
//! largest cluster, and damage always causes an error, never a guess.
#![forbid(unsafe_code)]

mod foreign;
mod header;
mod import;
mod joined;
mod layout;
mod packed;
mod parent;
mod qcow2;
pub mod vhdx;
mod vmdk;

pub use foreign::{Foreign, other_format};
pub use header::{ImageError, Packing};
pub use import::{Import, ImportError, Imported, Source, check_complete, identify};
pub use joined::Joined;
pub use layout::{LAYOUT_BYTES, described_bytes, is_cd};
pub use packed::unpack as unpack_cluster;
pub use qcow2::Qcow2;
pub use vmdk::Vmdk;

/// An extent of a disk that ends at `end`. It holds data, or zeroes that need not be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stretch {
    pub end: u64,
    pub is_data: bool,
}
