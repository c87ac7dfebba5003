//! The hardware that suits each kind of operating system.

use super::{DiskBus, Display, Firmware, Hardware, MachineType, NicModel};
use crate::states::lowercase_names;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Os {
    Windows,
    Linux,
    Other,
}

lowercase_names!(Os { Windows => "windows", Linux => "linux", Other => "other" });

impl Os {
    pub fn hardware(self) -> Hardware {
        Hardware {
            machine: MachineType::Pc1,
            firmware: if self == Self::Other { Firmware::Bios } else { Firmware::Uefi },
            display: Display::Vga,
            tpm: self == Self::Windows,
            hyperv: self == Self::Windows,
            boot_order: Vec::new(),
        }
    }

    pub fn has_secure_boot(self) -> bool {
        self == Self::Windows
    }

    /// Whether it expects local time in the real-time clock.
    pub fn has_local_clock(self) -> bool {
        self == Self::Windows
    }

    /// The disk bus and the NIC model for which its installer has drivers.
    pub fn devices(self) -> (DiskBus, NicModel) {
        match self {
            Self::Linux => (DiskBus::Virtio, NicModel::Virtio),
            Self::Windows | Self::Other => (DiskBus::Sata, NicModel::E1000),
        }
    }
}
