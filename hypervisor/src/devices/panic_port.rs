//! The pvpanic port, through which a guest reports a kernel panic (QEMU: docs/specs/pvpanic.rst). If the kernel
//! cannot recover, the VM is stopped so that it can be restarted.

use super::warnings::Warnings;
use super::{PortDevice, to_number};
use crate::kvm::GuestEnd;

#[derive(Default)]
pub struct PanicPort {
    warnings: Warnings,
}

const PANICKED: u8 = 1;
/// The guest has loaded a crash kernel, which will record the panic and reboot.
const CRASH_LOADED: u8 = 1 << 1;

impl PanicPort {
    pub const PORT: u16 = 0x505;
}

impl PortDevice for PanicPort {
    /// Returns the events that the device supports.
    fn read(&self, _offset: u16, data: &mut [u8]) {
        data.fill(PANICKED | CRASH_LOADED);
    }

    fn write(&self, _offset: u16, data: &[u8]) -> Option<GuestEnd> {
        let events = to_number(data);
        if events & u64::from(CRASH_LOADED) != 0 && self.warnings.may_warn() {
            tracing::warn!("guest kernel panic; its crash kernel is taking over");
        }
        (events & u64::from(PANICKED) != 0).then_some(GuestEnd::Panic)
    }
}
