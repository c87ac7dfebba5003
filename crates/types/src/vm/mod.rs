//! The specification of a VM with its disks, NICs and hardware.
//!
//! [`Spec`] is the whole specification. It wraps the released [`VmSpec`], and new settings go into its [`Extensions`],
//! as a row of the table of [`settings`].
//! The structs of the same names at the crate's root keep the fields of the first release, and convert to and from
//! this module's.

pub(crate) mod disk;
mod extensions;
mod hardware;
mod monitor;
pub(crate) mod nic;
mod os;
pub mod settings;
pub(crate) mod spec;
mod trunk;

pub use disk::{DiskOptions, DiskSpec};
pub use extensions::{CLOCK_OFFSET_MINUTES_MAX, LARGE_SECTOR_BYTES, SECOND_CD_SERIAL};
pub use extensions::{Extensions, MachineName, Revision, Spec};
pub use hardware::{BootDevice, DiskBus, Display, Firmware, Hardware, MachineType, NicModel};
pub use hardware::{NVRAM_BYTES, OVMF_PATHS};
pub use monitor::check_monitor_limits;
pub use nic::{NicOptions, NicSpec};
pub use os::Os;
pub use spec::{VmOptions, VmSpec};
pub use trunk::{TRUNK_RANGES_MAX, Trunk};
