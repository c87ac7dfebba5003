//! Describes changes of hardware.

use std::fmt;
use std::path::PathBuf;

use bellwether_types::vm::{BootDevice, DiskBus, NicSpec};

use super::HardwareChange;

impl fmt::Display for HardwareChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file = |f: &mut fmt::Formatter<'_>, what, path: &Option<PathBuf>| match path {
            Some(path) => write!(f, "{what} {}", path.display()),
            None => write!(f, "no {what}"),
        };
        let mac_of = |nic: &NicSpec| nic.mac.map(|mac| mac.to_string()).unwrap_or_default();
        match self {
            Self::MemoryMib(mib) => write!(f, "{mib} MiB of memory"),
            Self::Vcpus(1) => write!(f, "1 vCPU"),
            Self::Vcpus(vcpus) => write!(f, "{vcpus} vCPUs"),
            Self::Kernel(kernel) => file(f, "kernel", kernel),
            Self::Initrd(initrd) => file(f, "initrd", initrd),
            Self::Cmdline(cmdline) => write!(f, "command line `{cmdline}`"),
            Self::AddDisk(disk) | Self::AddLargeDisk(disk) => match disk.options.bus {
                DiskBus::Cdrom => write!(f, "insert CD {}", disk.path.display()),
                DiskBus::Nvram => write!(f, "add NVRAM disk {}", disk.path.display()),
                DiskBus::Virtio | DiskBus::Sata => write!(f, "add disk {}", disk.path.display()),
            },
            Self::SetDisk(disk) => write!(f, "change the options of disk {}", disk.path.display()),
            Self::RemoveDisk(path) => write!(f, "remove disk {}", path.display()),
            Self::AddNic(nic) => write!(f, "add NIC {}", mac_of(nic)),
            Self::SetNic(nic) => write!(f, "change the options of NIC {}", mac_of(nic)),
            Self::RemoveNic(mac) => write!(f, "remove NIC {mac}"),
            Self::Arbiter(arbiter) => write!(f, "arbiter {arbiter}"),
            Self::Cpu(model) => write!(f, "CPU model {model}"),
            Self::OemStrings(strings) => write!(f, "{} OEM strings", strings.len()),
            Self::MemoryTarget(Some(mib)) => write!(f, "balloon target {mib} MiB"),
            Self::MemoryTarget(None) => write!(f, "no balloon target"),
            Self::Firmware(firmware) => write!(f, "firmware {firmware}"),
            Self::Display(display) => write!(f, "display {display}"),
            Self::Tpm(has) => write!(f, "TPM {}", on_off(*has)),
            Self::Hyperv(has) => write!(f, "Hyper-V enlightenments {}", on_off(*has)),
            Self::BootOrder(order) => write!(f, "boot order {}", order_in_words(order)),
            Self::Machine(machine) => write!(f, "machine type {machine}"),
            Self::Revision(revision) => write!(f, "machine revision {}", revision.number()),
            Self::SecureBoot(is_on) => write!(f, "Secure Boot {}", on_off(*is_on)),
            Self::Setting(new) => write!(f, "{} {}", new.setting.label, new.text()),
            Self::UpdateFirmware => write!(f, "update the firmware"),
            Self::MaxVcpus(0) => write!(f, "no maximum of vCPUs"),
            Self::MaxVcpus(vcpus) => write!(f, "a maximum of {vcpus} vCPUs"),
            Self::MaxMemoryMib(0) => write!(f, "no maximum of memory"),
            Self::MaxMemoryMib(mib) => write!(f, "a maximum of {mib} MiB of memory"),
        }
    }
}

pub(super) fn on_off(is_on: bool) -> &'static str {
    if is_on { "on" } else { "off" }
}

pub(super) fn order_in_words(order: &[BootDevice]) -> String {
    match order {
        [] => "default".to_owned(),
        _ => Vec::from_iter(order.iter().map(|device| device.as_str())).join(","),
    }
}

/// Describes changes in one line.
pub fn in_words(changes: &[HardwareChange]) -> String {
    changes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
