//! The PCI-to-ISA bridge (Intel 82371SB, 2.2). Only its registers for routing PCI interrupts have an effect.

use std::sync::Arc;

use parking_lot::Mutex;

use super::IsaBridgeV1;
use crate::devices::StateError;
use crate::devices::line::{Interrupts, PIRQS};
use crate::devices::pci::{ConfigSpace, PciDevice};
use crate::devices::saved::SavedDevice;

/// One register for each PIRQ. It holds the IRQ that the PIRQ is routed to, and a bit that disables the route.
pub const PIRQ_ROUTES: u8 = 0x60;
pub const PIRQ_DISABLED: u8 = 0x80;
const COMMAND: u8 = 0x04;
/// The writable command bits: I/O, memory and bus mastering. If OVMF cannot enable I/O, it finds neither the serial
/// port nor the keyboard.
const COMMAND_WRITABLE: u8 = 0x07;
const HEADER_TYPE: u8 = 0x0e;
const MULTI_FUNCTION: u8 = 0x80;

pub struct IsaBridge {
    config: Mutex<ConfigSpace>,
    interrupts: Arc<Interrupts>,
}

impl IsaBridge {
    pub fn new(interrupts: Arc<Interrupts>) -> Self {
        let mut config = super::function(0x7000, 0x06_0100, 0);
        config.allow(COMMAND, &[COMMAND_WRITABLE]);
        config.set(HEADER_TYPE, &[MULTI_FUNCTION]);
        config.set(PIRQ_ROUTES, &[PIRQ_DISABLED; PIRQS]);
        config.allow(PIRQ_ROUTES, &[PIRQ_DISABLED | 0xf; PIRQS]);
        Self { config: Mutex::new(config), interrupts }
    }

    fn route(&self, config: &ConfigSpace) {
        // The other IRQs belong to the timer, the keyboard, the cascade, the RTC and the FPU.
        let usable = |route: u8| matches!(route, 3..=7 | 9..=12 | 14 | 15).then_some(route);
        self.interrupts.route(config.dword(PIRQ_ROUTES).to_le_bytes().map(usable));
    }
}

impl PciDevice for IsaBridge {
    fn config_read(&self, register: u8, data: &mut [u8]) {
        self.config.lock().read(register, data);
    }

    fn config_write(&self, register: u8, data: &[u8]) {
        let mut config = self.config.lock();
        config.write(register, data);
        self.route(&config);
    }
}

impl SavedDevice for IsaBridge {
    type Form = IsaBridgeV1;

    fn save(&self) -> IsaBridgeV1 {
        IsaBridgeV1 { config: self.config.lock().save() }
    }

    fn restore(&self, state: &IsaBridgeV1) -> Result<(), StateError> {
        let mut config = self.config.lock();
        config.restore(&state.config)?;
        self.route(&config);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::line::tests::recorded;

    #[test]
    fn firmware_can_enable_io() {
        let (bridge, mut command) = (IsaBridge::new(Interrupts::new(|_, _| ())), [0]);
        bridge.config_write(COMMAND, &[0x07]);
        bridge.config_read(COMMAND, &mut command);
        assert_eq!(command, [0x07]);
    }

    #[test]
    fn a_pirq_route_can_be_set_disabled_and_restored() {
        let (interrupts, changes) = recorded();
        let bridge = IsaBridge::new(Arc::clone(&interrupts));
        let line = interrupts.intx(2, 1);
        line.set(true);
        bridge.config_write(PIRQ_ROUTES, &[5, 8, 11, 11]);
        assert_eq!(changes(), [], "IRQ 8 cannot be used");
        bridge.config_write(PIRQ_ROUTES + 1, &[10]);
        let routed = bridge.save();
        bridge.config_write(PIRQ_ROUTES + 1, &[PIRQ_DISABLED | 10]);
        bridge.restore(&routed).unwrap();
        assert_eq!(changes(), [(10, true), (10, false), (10, true)]);
    }
}
