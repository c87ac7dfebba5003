//! The configuration space and interrupt pin of a PCI function that uses legacy (INTx) interrupts.

use parking_lot::{Mutex, MutexGuard};

use super::line::Line;
use super::pci::ConfigSpace;
use crate::devices::StateError;

/// A PCI function with an interrupt pin. Its configuration space has its own lock, so that the bus can decode an
/// address while the device is busy.
pub struct IntxFunction {
    config: Mutex<ConfigSpace>,
    line: Line,
}

impl IntxFunction {
    pub fn new(config: ConfigSpace, line: Line) -> Self {
        Self { config: Mutex::new(config), line }
    }

    pub fn config(&self) -> MutexGuard<'_, ConfigSpace> {
        self.config.lock()
    }

    pub fn write_config(&self, register: u8, data: &[u8]) {
        let mut config = self.config();
        config.write(register, data);
        self.drive_pin(&config);
    }

    pub fn is_pending(&self) -> bool {
        self.config().has_interrupt_status()
    }

    /// Sets the interrupt status, and drives the pin accordingly unless the guest has disabled INTx.
    pub fn set_pending(&self, is_pending: bool) {
        let mut config = self.config();
        config.set_interrupt_status(is_pending);
        self.drive_pin(&config);
    }

    pub fn save(&self) -> Vec<u8> {
        self.config().save()
    }

    /// Restores the configuration space, and drives the pin to the level that the saved interrupt controllers expect.
    pub fn restore(&self, saved: &[u8]) -> Result<(), StateError> {
        let mut config = self.config();
        config.restore(saved)?;
        self.drive_pin(&config);
        Ok(())
    }

    fn drive_pin(&self, config: &ConfigSpace) {
        let level = config.has_interrupt_status() && !config.is_intx_disabled();
        if level != self.line.is_set() {
            self.line.set(level);
        }
    }
}
