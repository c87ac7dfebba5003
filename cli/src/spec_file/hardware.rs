//! The machine type, firmware and CD of a new VM.

use bellwether_proto::v1;
use bellwether_types::DISKS_MAX;
use bellwether_types::vm::{DiskBus, DiskSpec, Hardware, MachineType};
use serde::Deserialize;

use super::{Draft, invalid, word};
use crate::args::PcArgs;
use crate::exit::Failure;
use crate::parse;

/// The table `hardware`, with the fields and values of the API message `Hardware`.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct HardwareEntry {
    machine: String,
    firmware: String,
    display: String,
    tpm: bool,
    hyperv: bool,
    boot_order: Vec<String>,
}

impl HardwareEntry {
    /// Merges these settings with the options, which take precedence. Also returns the machine type if either names it.
    pub fn under(self, args: &PcArgs) -> Result<(Hardware, Option<MachineType>), Failure> {
        let Self { machine, firmware, display, tpm, hyperv, boot_order } = self;
        let named = args.machine.or(word(Some(machine.as_str()), parse::machine)?);
        let file = v1::Hardware { machine, firmware, display, tpm, hyperv, boot_order };
        let file = Hardware::try_from(file).map_err(invalid)?;
        let hardware = Hardware {
            machine: named.unwrap_or_default(),
            firmware: args.firmware.unwrap_or(file.firmware),
            display: args.display.unwrap_or(file.display),
            tpm: args.tpm || file.tpm,
            hyperv: args.hyperv || file.hyperv,
            boot_order: args.boot_order.clone().map_or(file.boot_order, |order| order.0),
        };
        Ok((hardware, named))
    }
}

impl Draft {
    /// The CD drive as a disk specification, placed after the VM's other disks.
    pub fn cd_at(&self, path: String) -> DiskSpec {
        let disks = self.disks.iter().enumerate();
        let taken = Vec::from_iter(disks.map(|(index, disk)| disk.spec.slot_at(index)));
        let mut cd = DiskSpec { read_only: true, ..DiskSpec::raw(path) };
        cd.options.bus = DiskBus::Cdrom;
        if taken.contains(&taken.len()) {
            let free = (0..DISKS_MAX).find(|slot| !taken.contains(slot));
            cd.options.slot = free.and_then(|slot| u8::try_from(slot).ok());
        }
        cd
    }
}
