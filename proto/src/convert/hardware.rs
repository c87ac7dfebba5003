//! Conversions of a VM's hardware.

use bellwether_types::vm::{BootDevice, DiskBus, Display, Firmware, Hardware, MachineType};

use super::{ConvertError, word};
use crate::v1;

impl v1::Vm {
    /// The disks without the cloud-init seed, the CD and the NVRAM.
    pub fn hard_disks(&self) -> impl Iterator<Item = &v1::Disk> {
        self.spec.iter().flat_map(|spec| &spec.disks).filter(move |disk| {
            disk.path != self.seed
                && DiskBus::from_word(&disk.bus).unwrap_or_default().is_hard_disk()
        })
    }
}

impl From<&Hardware> for v1::Hardware {
    fn from(hardware: &Hardware) -> Self {
        Self {
            machine: hardware.machine.to_string(),
            firmware: hardware.firmware.to_string(),
            display: hardware.display.to_string(),
            tpm: hardware.tpm,
            hyperv: hardware.hyperv,
            boot_order: hardware.boot_order.iter().map(ToString::to_string).collect(),
            secure_boot: false,
        }
    }
}

impl TryFrom<v1::Hardware> for Hardware {
    type Error = ConvertError;

    fn try_from(hardware: v1::Hardware) -> Result<Self, ConvertError> {
        let v1::Hardware { machine, firmware, display, tpm, hyperv, boot_order, .. } = hardware;
        let device = |value: String| {
            let expected = "give disk, cdrom or network";
            let field = "hardware.boot_order";
            BootDevice::from_word(&value).ok_or(ConvertError::Invalid { field, value, expected })
        };
        Ok(Self {
            machine: word(
                "hardware.machine",
                machine,
                "give virt-1 or pc-1",
                MachineType::from_word,
            )?,
            firmware: word(
                "hardware.firmware",
                firmware,
                "give bios or uefi",
                Firmware::from_word,
            )?,
            display: word("hardware.display", display, "give none or vga", Display::from_word)?,
            tpm,
            hyperv,
            boot_order: boot_order.into_iter().map(device).collect::<Result<_, _>>()?,
        })
    }
}
