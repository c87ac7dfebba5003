//! Memory-mapped configuration space, or ECAM (PCI Express 5.0, 7.2.2), which the guest finds through the ACPI MCFG
//! table. It exposes the same registers as the I/O ports, without a separate select step.
//!
//! ```text
//! device(19..15) function(14..12) register(11..0)
//! ```
//!
//! Devices implement only the first 256 bytes. The rest reads as zero, which means no extended capabilities, and
//! ignores writes. Absent functions read as all ones.

use super::PciBus;
use crate::base::layout::{PCI_CONFIG_BYTES, PCI_CONFIG_START};

/// The function and register that an address in the memory-mapped configuration space selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Place {
    slot: usize,
    function: u8,
    register: u16,
}

impl Place {
    fn at(address: u64) -> Option<Self> {
        let offset = address.checked_sub(PCI_CONFIG_START).filter(|at| *at < PCI_CONFIG_BYTES)?;
        Some(Self {
            slot: (offset >> 15) as usize,
            function: (offset >> 12 & 7) as u8,
            register: (offset & 0xfff) as u16,
        })
    }

    /// Returns the register and how many of the `length` bytes lie within the first 256 bytes of the configuration
    /// space. Returns `None` if the register lies beyond those.
    fn known(self, length: usize) -> Option<(u8, usize)> {
        let register = u8::try_from(self.register).ok()?;
        Some((register, length.min(0x100 - usize::from(register))))
    }
}

impl PciBus {
    /// Reads from the memory-mapped configuration space (ECAM). Returns false if `address` is outside it.
    pub(super) fn window_read(&self, address: u64, data: &mut [u8]) -> bool {
        let Some(place) = Place::at(address) else { return false };
        let Some(device) = self.function(place.slot, place.function) else {
            data.fill(0xff);
            return true;
        };
        data.fill(0);
        if let Some((register, length)) = place.known(data.len()) {
            device.config_read(register, &mut data[..length]);
        }
        true
    }

    /// Writes to the memory-mapped configuration space (ECAM). Returns false if `address` is outside it.
    pub(super) fn window_write(&self, address: u64, data: &[u8]) -> bool {
        let Some(place) = Place::at(address) else { return false };
        if let Some((register, length)) = place.known(data.len())
            && let Some(device) = self.function(place.slot, place.function)
        {
            device.config_write(register, &data[..length]);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::ConfigPorts;
    use super::*;
    use crate::devices::PortDevice;

    const BRIDGE: u64 = PCI_CONFIG_START;
    /// The address of the host bridge's shadow RAM registers, of which only some bytes are writable.
    const SHADOW: u64 = BRIDGE + 0x58;

    fn read<const N: usize>(bus: &PciBus, address: u64) -> [u8; N] {
        let mut data = [0x5a; N];
        assert!(bus.memory_read(address, &mut data));
        data
    }

    #[test]
    fn ecam_and_the_io_ports_show_the_same_registers() {
        let bus = Arc::new(PciBus::new(vec![]));
        let ports = ConfigPorts::new(Arc::clone(&bus));
        bus.memory_write(SHADOW, &[0xff; 4]);
        assert_eq!(read(&bus, SHADOW), [0, 0x33, 0x33, 0x33]);
        for slot in 0..32 {
            for register in (0..0x100).step_by(4) {
                ports.write(0, &(1u32 << 31 | slot << 11 | register).to_le_bytes());
                let mut data = [0; 4];
                ports.read(4, &mut data);
                let address = BRIDGE + u64::from(slot << 15 | register);
                assert_eq!(read(&bus, address), data, "slot {slot}, register {register:#x}");
                assert_eq!(read::<2>(&bus, address + 2), data[2..], "its upper half");
                assert_eq!(read::<1>(&bus, address + 3), data[3..], "its last byte");
            }
        }
    }

    #[test]
    fn extended_config_space_reads_as_zero_and_ignores_writes() {
        let bus = PciBus::new(vec![]);
        let written = read::<8>(&bus, BRIDGE + 0xfc);
        assert_eq!(written, [0; 8]);
        for address in [BRIDGE + 0x100, BRIDGE + 0x158, BRIDGE + 0xffc] {
            bus.memory_write(address, &[0xff; 4]);
            assert_eq!(read(&bus, address), [0; 4], "{address:#x}");
        }
        assert_eq!(read(&bus, SHADOW), [0; 4], "the write must not wrap around");
    }

    #[test]
    fn absent_functions_read_as_all_ones() {
        let bus = PciBus::new(vec![]);
        let (second_function, second_slot) = (BRIDGE + (1 << 12), BRIDGE + (1 << 15));
        let last = PCI_CONFIG_START + PCI_CONFIG_BYTES - 4;
        for address in [second_function, second_slot, second_slot + 0x100, last] {
            bus.memory_write(address, &[0; 4]);
            assert_eq!(read(&bus, address), [0xff; 4], "{address:#x}");
        }
        for outside in [PCI_CONFIG_START - 1, last + 4] {
            assert!(!bus.memory_read(outside, &mut [0]), "{outside:#x}");
        }
    }
}
