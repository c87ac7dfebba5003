//! Imports disk images and OVAs, and exports OVAs. `bell` runs this for local files, and a node's data mover in its
//! jail. Nothing here contacts the cluster.
//!
//! ```text
//! fetch (download, checksum, unpack) -> format -> chain -> qemu -> raw disk -> extents
//!                                    \-> ova (archive, manifest, ovf) -> the same for each disk
//! ```
//!
//! Images are untrusted. They can name other files, such as another VM's disk. `chain` therefore reads those names
//! itself, and gives `qemu-img` only the descriptors of files that the user listed.
#![forbid(unsafe_code)]

mod chain;
pub mod changes;
mod checksum;
mod download;
mod error;
mod extents;
mod fetch;
mod format;
mod guest;
mod job;
mod ova;
mod qemu;
mod reconnect;
mod resume;
pub mod source_vm;
mod unpack;

pub use bellwether_image::Source;
pub use chain::{Companions, Image};
pub use checksum::{Checksum, InvalidChecksum};
pub use download::Reach;
pub use error::Error;
pub use extents::{Visit, for_each_extent, for_each_extent_in};
pub use fetch::{InvalidUrl, Location, fetch, fetch_into};
pub use format::{Format, UnknownFormat};
pub use job::{Job, Scratch};
pub use ova::{Appliance, Configurations, Devices, Export, Machine, describe, is_appliance, pack};
pub use resume::Destination;

/// The largest disk or unpacked file: 64 TiB, the limit of VHDX.
const BYTES_MAX: u64 = 64 << 40;
