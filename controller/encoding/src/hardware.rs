//! Maps a VM's hardware to its protobuf messages.

use bellwether_types::vm::{BootDevice, Display, Firmware, Hardware, MachineType};

use crate::{Convert, DecodeError, pb};

enumeration!(MachineType { Virt1, Pc1 });
enumeration!(Firmware { Bios, Uefi });
enumeration!(Display { None, Vga });
enumeration!(BootDevice { Disk, Cdrom, Network });

/// Default hardware is encoded as an unset field. That way, a VM that the first release created can still be encoded in
/// the first release's format.
impl Convert<Option<pb::Hardware>> for Hardware {
    fn to_wire(&self) -> Option<pb::Hardware> {
        let Self { machine, firmware, display, tpm, hyperv, boot_order } = self;
        (*self != Self::default()).then(|| pb::Hardware {
            machine: machine.to_wire(),
            firmware: firmware.to_wire(),
            display: display.to_wire(),
            tpm: *tpm,
            hyperv: *hyperv,
            boot_order: boot_order.to_wire(),
        })
    }

    fn from_wire(wire: Option<pb::Hardware>) -> Result<Self, DecodeError> {
        let wire = wire.unwrap_or_default();
        Ok(Self {
            machine: Convert::from_wire(wire.machine)?,
            firmware: Convert::from_wire(wire.firmware)?,
            display: Convert::from_wire(wire.display)?,
            tpm: wire.tpm,
            hyperv: wire.hyperv,
            boot_order: Convert::from_wire(wire.boot_order)?,
        })
    }
}
