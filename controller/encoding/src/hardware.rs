//! Maps a VM's hardware to its protobuf messages.

use bellwether_types::vm::settings::Assignment;
use bellwether_types::vm::{
    BootDevice, Display, Extensions, Firmware, Hardware, MachineType, Spec,
};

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

required!(Spec => pb::VmSpec);

impl Convert<pb::VmSpec> for Spec {
    fn to_wire(&self) -> pb::VmSpec {
        pb::VmSpec { ext: self.ext.to_wire(), ..self.base.to_wire() }
    }

    fn from_wire(mut wire: pb::VmSpec) -> Result<Self, DecodeError> {
        let ext = Convert::from_wire(wire.ext.take())?;
        Ok(Self::new(Convert::from_wire(wire)?, ext))
    }
}

impl Convert<Option<pb::Extensions>> for Extensions {
    fn to_wire(&self) -> Option<pb::Extensions> {
        (*self != Self::default()).then(|| pb::Extensions {
            revision: self.revision.to_wire(),
            secure_boot: self.secure_boot,
            keeps_firmware: self.keeps_firmware,
            max_vcpus: self.max_vcpus,
            max_memory_mib: self.max_memory_mib,
            added_memory_mib: self.added_memory_mib,
            large_sectors: self.large_sectors.to_wire(),
            clock_offset_minutes: self.clock_offset_minutes,
            settings: self.settings.to_texts(),
        })
    }

    fn from_wire(wire: Option<pb::Extensions>) -> Result<Self, DecodeError> {
        let mut ext = Self::default();
        let Some(wire) = wire else { return Ok(ext) };
        ext.revision = Convert::from_wire(wire.revision)?;
        ext.secure_boot = wire.secure_boot;
        ext.keeps_firmware = wire.keeps_firmware;
        ext.max_vcpus = wire.max_vcpus;
        ext.max_memory_mib = wire.max_memory_mib;
        ext.added_memory_mib = wire.added_memory_mib;
        ext.large_sectors = Convert::from_wire(wire.large_sectors)?;
        ext.clock_offset_minutes = wire.clock_offset_minutes;
        ext.read_named(&wire.settings).map_err(|_| DecodeError::Invalid("setting"))?;
        Ok(ext)
    }
}

impl Convert<pb::Assignment> for Assignment {
    fn to_wire(&self) -> pb::Assignment {
        pb::Assignment { name: self.setting.name.into(), value: self.text() }
    }

    fn from_wire(wire: pb::Assignment) -> Result<Self, DecodeError> {
        Self::named(&wire.name, &wire.value).map_err(|_| DecodeError::Invalid("setting"))
    }
}
