//! The section `hardware`: the machine type, the firmware and the optional devices of the saved VM.
//!
//! A guest cannot resume on other hardware. The boot order is left out, because it only matters at the next boot.

use bellwether_types::vm::{Display, Firmware, Hardware, MachineType};
use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

/// The hardware of a saved VM. The default is `virt-1`, whose state files do not have this section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardwareV1 {
    pub machine: MachineType,
    pub firmware: Firmware,
    pub display: Display,
    pub tpm: bool,
    pub hyperv: bool,
}

impl SavedForm for HardwareV1 {
    const KIND: &'static str = "hardware";
    const VERSION: u32 = 1;
}

impl HardwareV1 {
    pub fn of(hardware: &Hardware) -> Self {
        let Hardware { machine, firmware, display, tpm, hyperv, boot_order: _ } = *hardware;
        Self { machine, firmware, display, tpm, hyperv }
    }

    /// Describes the settings that differ, as (this one's, the other's). `None` if all match.
    pub(super) fn difference(&self, other: &Self) -> Option<(String, String)> {
        let pairs = self.settings().into_iter().zip(other.settings());
        let (ours, theirs): (Vec<_>, Vec<_>) = pairs.filter(|(a, b)| a != b).unzip();
        if ours.is_empty() {
            return None;
        }
        Some((ours.join(" and "), theirs.join(" and ")))
    }

    fn settings(&self) -> [String; 5] {
        let either = |is_on, on: &str, off: &str| if is_on { on } else { off }.to_owned();
        [
            format!("the machine type {}", self.machine),
            format!("the firmware {}", self.firmware),
            format!("the display {}", self.display),
            either(self.tpm, "a TPM", "no TPM"),
            either(self.hyperv, "Hyper-V support", "no Hyper-V support"),
        ]
    }
}

#[cfg(test)]
mod tests {
    use bellwether_types::vm::BootDevice;

    use super::*;

    #[test]
    fn every_setting_but_the_boot_order_must_match() {
        let pc = Hardware { machine: MachineType::Pc1, ..Default::default() };
        let against = |other: Hardware| HardwareV1::of(&pc).difference(&HardwareV1::of(&other));
        assert_eq!(against(Hardware { boot_order: vec![BootDevice::Cdrom], ..pc.clone() }), None);
        let (ours, theirs) = against(Hardware { tpm: true, ..Default::default() }).unwrap();
        assert_eq!(ours, "the machine type pc-1 and no TPM");
        assert_eq!(theirs, "the machine type virt-1 and a TPM");
    }
}
