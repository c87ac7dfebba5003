//! The specification of a VM with its disks, NICs and hardware.
//!
//! The structs of this module gain fields as the hardware grows, so build their options with `..Default::default()`.
//! The structs of the same names at the crate's root keep the fields of the first release, and convert to and from
//! these.

pub(crate) mod disk;
mod hardware;
pub(crate) mod nic;
pub(crate) mod spec;

pub use disk::{DiskOptions, DiskSpec};
pub use hardware::{BootDevice, DiskBus, Display, Firmware, Hardware, MachineType, NicModel};
pub use hardware::{NVRAM_BYTES, OVMF_PATHS};
pub use nic::{NicOptions, NicSpec};
pub use spec::{VmOptions, VmSpec};
