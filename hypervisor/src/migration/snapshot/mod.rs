//! Saves and loads the machine's state as sections of a state file.
//!
//! | section | what |
//! |---|---|
//! | `machine` | vCPU and disk counts, and the capabilities of the source's KVM |
//! | `hardware` | machine type, firmware and optional devices; absent for `virt-1` |
//! | `revision` | machine revision, present size, sector sizes and MTUs; absent for revision 1 |
//! | `devices` | the attached disks and NICs, and the hotplug registers |
//! | `disk-files` | inode, size and modification time of each disk file |
//! | `vcpu.N` | one vCPU |
//! | `hyperv.N` | its Hyper-V MSRs, if the VM has the enlightenments |
//! | `platform` | interrupt controllers, timer, clock |
//! | `serial`, `acpi-pm`, `pci-host`, `host-bridge`, `cmos`, `fw-cfg` | single-instance devices |
//! | `hvc` | the console port of `virtio-console` |
//! | `watchdog` | registers, and the time remaining |
//! | `virtio-pci.N`, `virtio-blk.N` | transport and device of disk N |
//! | `disk.N` | size of disk N, if it is not a virtio device |
//! | `virtio-rng`, `virtio-console`, `virtio-balloon`, `virtio-vsock`, `virtio-net.N` | other devices; transports are numbered after the disk slots |
//!
//! Everything is decoded and validated before anything is changed, so an incompatible file leaves the machine
//! unchanged.

mod disk_unit;
mod disks;
mod hardware;
mod load;
mod nic_unit;
mod revision;
mod save;
mod sealed;
mod send;
mod unit;

pub use disks::{DiskChange, DiskFilesV1, ExamineError};
pub use hardware::HardwareV1;
pub use load::{LoadError, LoadOptions, Loaded};
pub use save::{SaveError, SaveTimes, Saved};
pub use sealed::Sealed;
pub use unit::UnitState;

use serde::{Deserialize, Serialize};

use crate::devices::pci::PlugPortsV1;
use crate::devices::power::GeneralEventsV1;
use crate::devices::saved::SavedForm;
use crate::kvm::Capabilities;
use crate::kvm::hyperv::HypervV1;
use crate::kvm::platform::PlatformStateV1;
use crate::kvm::vcpu_state::VcpuStateV1;
use crate::machine::slots::Devices;

/// The vCPU and disk counts, which must match on restore. Also the source's KVM capabilities, which help to explain a
/// failed restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineV1 {
    pub vcpus: u32,
    pub disks: u32,
    pub capabilities: Capabilities,
}

impl SavedForm for MachineV1 {
    const KIND: &'static str = "machine";
    const VERSION: u32 = 1;
}

/// The devices and hotplug state, which may have changed since the machine was built. Files from builds without
/// hotplug lack this section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevicesV1 {
    pub plugged: Devices,
    pub ports: PlugPortsV1,
    pub events: GeneralEventsV1,
}

impl SavedForm for DevicesV1 {
    const KIND: &'static str = "devices";
    const VERSION: u32 = 1;
}

impl SavedForm for VcpuStateV1 {
    const KIND: &'static str = "vcpu";
    const VERSION: u32 = 1;
}

impl SavedForm for HypervV1 {
    const KIND: &'static str = "hyperv";
    const VERSION: u32 = 1;
}

impl SavedForm for PlatformStateV1 {
    const KIND: &'static str = "platform";
    const VERSION: u32 = 1;
}
