//! The south bridge of `pc-1`: the ISA bridge of an Intel PIIX3 and the power management function of a PIIX4, which
//! is the combination that SeaBIOS and OVMF expect.

mod isa;
mod pm;
mod saved;

pub use isa::{IsaBridge, PIRQ_DISABLED, PIRQ_ROUTES};
pub use pm::PowerManagement;
pub use saved::{IsaBridgeV1, PowerManagementV1};

use super::pci::ConfigSpace;

/// The configuration space of a chipset function, with the subsystem IDs by which firmware recognises a virtual
/// machine.
fn function(device: u16, class: u32, revision: u8) -> ConfigSpace {
    const VENDOR_INTEL: u16 = 0x8086;
    let mut config = ConfigSpace::new(VENDOR_INTEL, device, class);
    config.set_subsystem(0x1af4, 0x1100);
    config.set_revision(revision);
    config
}
