//! Configures the bus as firmware would, for a kernel that is booted directly.

use super::config::{
    BAR_IO, BAR0, COMMAND, COMMAND_IO, COMMAND_MEMORY, INTERRUPT_LINE, INTERRUPT_PIN,
};
use super::{PciBus, PciDevice};
use crate::devices::line::{PIRQS, pirq_of};

/// The first address that is assigned to memory BARs. It lies above the initial BAR addresses of the virtio devices.
const MEMORY_START: u32 = 0xe000_0000;
const PORTS_START: u32 = 0xc000;
const BARS: u8 = 6;

impl PciBus {
    /// Places and enables the BARs that have no address, and tells each function the IRQ of its interrupt pin.
    pub fn assign(&self, irqs: [u8; PIRQS]) {
        let (mut memory, mut ports) = (MEMORY_START, PORTS_START);
        for (slot, device) in self.functions() {
            let device = device.as_ref();
            let mut command = read(device, COMMAND) as u16;
            for register in (0..BARS).map(|index| BAR0 + 4 * index) {
                let Some((is_io, bytes)) = size_if_unassigned(device, register) else { continue };
                let next = if is_io { &mut ports } else { &mut memory };
                let address = next.next_multiple_of(bytes);
                *next = address + bytes;
                device.config_write(register, &address.to_le_bytes());
                command |= if is_io { COMMAND_IO } else { COMMAND_MEMORY };
            }
            device.config_write(COMMAND, &command.to_le_bytes());
            if let pin @ 1.. = read(device, INTERRUPT_PIN) as u8 {
                device.config_write(INTERRUPT_LINE, &[irqs[pirq_of(slot, pin)]]);
            }
        }
    }
}

/// Returns whether a BAR is an I/O BAR, and its size. Returns `None` if the BAR does not exist or already has an
/// address.
fn size_if_unassigned(device: &dyn PciDevice, register: u8) -> Option<(bool, u32)> {
    let value = read(device, register);
    let is_io = value & BAR_IO != 0;
    let address_bits = if is_io { !0x3 } else { !0xf };
    if value & address_bits != 0 {
        return None;
    }
    device.config_write(register, &[0xff; 4]);
    let writable = read(device, register) & address_bits;
    if writable == 0 {
        return None;
    }
    Some((is_io, 1 << writable.trailing_zeros()))
}

fn read(device: &dyn PciDevice, register: u8) -> u32 {
    let mut data = [0; 4];
    device.config_read(register, &mut data);
    u32::from_le_bytes(data)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::super::{ConfigPorts, ConfigSpace};
    use super::*;
    use crate::base::layout::PCI_CONFIG_START;
    use crate::devices::PortDevice;

    /// A device whose I/O ports each read as their own offset.
    struct TestDevice(Mutex<ConfigSpace>);

    impl PciDevice for TestDevice {
        fn config_read(&self, register: u8, data: &mut [u8]) {
            self.0.lock().read(register, data);
        }

        fn config_write(&self, register: u8, data: &[u8]) {
            self.0.lock().write(register, data);
        }

        fn io_offset(&self, port: u16) -> Option<u16> {
            port.checked_sub(self.0.lock().io_bar(4)?).filter(|offset| *offset < 32)
        }

        fn io_read(&self, offset: u16, data: &mut [u8]) {
            data.fill(offset as u8);
        }
    }

    #[test]
    fn second_function_gets_bars_and_an_irq_and_is_reachable() {
        let mut config = ConfigSpace::new(0x1234, 0x5678, 0);
        config.add_memory_bar(0, 0x1000, false);
        config.add_memory_bar(2, 0x100_0000, true);
        config.add_io_bar(4, 32);
        config.set_interrupt_pin(4);
        let (device, bus) =
            (Arc::new(TestDevice(Mutex::new(config))), Arc::new(PciBus::new(vec![])));
        bus.set_function(1, 2, Some(Arc::clone(&device) as _));
        bus.assign([5, 10, 10, 11]);
        let bars = [0, 1, 2].map(|index| device.0.lock().memory_bar(index));
        assert_eq!(bars, [Some(0xe000_0000), None, Some(0xe100_0000)]);
        let mut data = [[0]; 4];
        bus.io_read(0xc007, &mut data[0]);
        bus.io_read(0xc020, &mut data[1]);
        bus.memory_read(PCI_CONFIG_START + (1 << 15 | 2 << 12 | 0x3c), &mut data[2]);
        let ports = ConfigPorts::new(bus);
        ports.write(0, &0x8000_0a3cu32.to_le_bytes());
        ports.read(4, &mut data[3]);
        assert_eq!(data, [[7], [0xff], [11], [11]]);
    }
}
