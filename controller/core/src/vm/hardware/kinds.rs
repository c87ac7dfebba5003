//! Sorts changes of hardware: by their setting, by the release that introduced them, and by when they apply.

use bellwether_types::vm::settings::{Effect, Setting, Values, table};
use bellwether_types::vm::{DiskBus, DiskSpec};

use super::HardwareChange;

/// The named settings that these changes set.
pub fn named_settings(changes: &[HardwareChange]) -> Values {
    let mut values = Values::default();
    for change in changes {
        if let HardwareChange::Setting(new) = change {
            values.insert(new.setting, new.value.clone());
        }
    }
    values
}

impl HardwareChange {
    /// The plain setting that the change sets, if any.
    pub fn setting(&self) -> Option<&'static Setting> {
        Some(match self {
            Self::Setting(assignment) => assignment.setting,
            Self::MemoryMib(_) => &table::MEMORY,
            Self::Vcpus(_) => &table::VCPUS,
            Self::MaxVcpus(_) => &table::MAX_VCPUS,
            Self::MaxMemoryMib(_) => &table::MAX_MEMORY,
            Self::Kernel(_) => &table::KERNEL,
            Self::Initrd(_) => &table::INITRD,
            Self::Cmdline(_) => &table::CMDLINE,
            Self::Cpu(_) => &table::CPU,
            Self::Arbiter(_) => &table::ARBITER,
            Self::Firmware(_) => &table::FIRMWARE,
            Self::Display(_) => &table::DISPLAY,
            Self::Tpm(_) => &table::TPM,
            Self::Hyperv(_) => &table::HYPERV,
            Self::SecureBoot(_) => &table::SECURE_BOOT,
            Self::MemoryTarget(_) => &table::MEMORY_TARGET,
            _ => return None,
        })
    }

    /// Whether the change, if it is of no plain setting, came with the revisions of the machine types.
    pub(crate) fn is_about_revisions(&self) -> bool {
        match self {
            Self::Machine(_) | Self::Revision(_) | Self::UpdateFirmware => true,
            Self::AddLargeDisk(_) => true,
            other => other.disk().is_some_and(DiskSpec::is_second_cd),
        }
    }

    /// Whether the change, if it is of no plain setting, concerns hardware that only the machine type `pc-1` has.
    pub(crate) fn is_about_pc(&self) -> bool {
        match self {
            Self::BootOrder(_) => true,
            Self::AddNic(nic) | Self::SetNic(nic) => nic.options.model != Default::default(),
            other => other.disk().is_some_and(|disk| disk.options.bus != DiskBus::Virtio),
        }
    }

    /// Whether the change adds or modifies a NIC that has a trunk.
    pub(crate) fn has_trunk(&self) -> bool {
        matches!(self, Self::AddNic(nic) | Self::SetNic(nic) if nic.has_trunk())
    }

    /// Whether the change applies at once, even to a running VM.
    pub(crate) fn is_immediate(&self) -> bool {
        self.setting().is_some_and(|setting| setting.effect == Effect::Live)
    }
}
