//! Which devices an imported guest has drivers for. It gets emulated devices unless it is known to have virtio drivers.

use bellwether_types::vm::{DiskBus, NicModel};

/// Substrings of the guest OS names, in VMware and VirtualBox, of Linux distributions with a host-only initramfs. Such
/// an initramfs has only the drivers for the machine on which it was built. It is the default of dracut and mkinitcpio
/// on these distributions.
const HOST_ONLY_LINUX_NAMES: [&str; 16] = [
    "centos",
    "rhel",
    "redhat",
    "red hat",
    "fedora",
    "suse",
    "sles",
    "photon",
    "rocky",
    "alma",
    "asianux",
    "amazon",
    "oraclelinux",
    "oracle linux",
    "oracle_",
    "archlinux",
];
/// Substrings that identify a guest OS name from VMware or VirtualBox as Linux, in addition to those in
/// `HOST_ONLY_LINUX_NAMES`.
const LINUX_NAMES: [&str; 4] = ["linux", "ubuntu", "debian", "coreos"];

/// A kind of operating system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Guest {
    Windows,
    Linux,
    /// Linux whose initramfs has only the drivers of its original machine. It lacks virtio there, but usually has AHCI,
    /// for its CD drive or built into the kernel.
    HostOnlyLinux,
    /// Any other system, or an unknown one.
    Other,
}

/// The controller of a disk on its original machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Controller {
    Virtio,
    Scsi,
    Other,
}

impl Guest {
    /// Recognises another product's name for an operating system, in any letter case.
    pub(crate) fn named(os: &str) -> Self {
        let os = os.to_ascii_lowercase();
        if os.contains("windows") || os.starts_with("win") {
            Self::Windows
        } else if HOST_ONLY_LINUX_NAMES.iter().any(|name| os.contains(name)) {
            Self::HostOnlyLinux
        } else if LINUX_NAMES.iter().any(|name| os.contains(name)) {
            Self::Linux
        } else {
            Self::Other
        }
    }

    pub(crate) fn is_linux(self) -> bool {
        matches!(self, Self::Linux | Self::HostOnlyLinux)
    }

    /// The bus on which the guest finds a disk that was on `controller`.
    pub(crate) fn disk_bus(self, controller: Controller) -> DiskBus {
        match controller {
            Controller::Virtio => DiskBus::Virtio,
            Controller::Scsi if self == Self::Linux => DiskBus::Virtio,
            Controller::Scsi | Controller::Other => DiskBus::Sata,
        }
    }

    pub(crate) fn nic_model(self, was_virtio: bool) -> NicModel {
        if was_virtio || self.is_linux() { NicModel::Virtio } else { NicModel::E1000 }
    }
}
