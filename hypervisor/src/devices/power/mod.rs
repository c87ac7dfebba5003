//! The devices through which a guest powers off or resets, and the power button.

mod acpi_pm;
mod saved;

pub use acpi_pm::AcpiPm;
pub use saved::{AcpiPmV1, GeneralEventsV1};

use super::{PortDevice, to_number};
use crate::kvm::GuestEnd;

/// A stub of the keyboard controller that implements only the reset line.
pub struct I8042;

/// Port 0x92: the A20 gate, which is always on, and the fast reset.
pub struct SystemControl;

/// Port 0x64, command 0xfe: pulse the reset line.
const COMMAND_RESET: u8 = 0xfe;

impl PortDevice for I8042 {
    fn read(&self, _offset: u16, data: &mut [u8]) {
        // Return all ones, as if there were no keyboard controller, so that firmware and drivers stop probing for a
        // keyboard.
        data.fill(0xff);
    }

    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd> {
        (offset == 4 && data == [COMMAND_RESET]).then_some(GuestEnd::Reset)
    }
}

impl PortDevice for SystemControl {
    fn read(&self, _offset: u16, data: &mut [u8]) {
        const ADDRESS_LINE_20: u8 = 1 << 1;
        data.fill(ADDRESS_LINE_20);
    }

    fn write(&self, _offset: u16, data: &[u8]) -> Option<GuestEnd> {
        const RESET: u64 = 1;
        (to_number(data) & RESET != 0).then_some(GuestEnd::Reset)
    }
}

/// Whether this byte written to the reset control port 0xcf9 resets the machine.
pub fn is_reset_control(data: &[u8]) -> bool {
    const RESET_CPU: u64 = 1 << 2;
    data.len() == 1 && to_number(data) & RESET_CPU != 0
}
