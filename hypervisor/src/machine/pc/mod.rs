//! The machine type `pc-1`: what it has in addition to `virt-1` (docs/reference/machine-types.md).
//!
//! Each file here attaches one group of devices to the [`Board`].

mod display;
mod flash;
mod input;
mod sata;
mod sections;
mod south_bridge;
mod tpm;

pub use input::Input;
pub use sections::{Restore, SectionError};
pub use south_bridge::SouthBridge;

use std::sync::Arc;

use bellwether_memory::GuestRam;
use bellwether_statefile::{Section, Sections};
use bellwether_types::vm::Spec;

use crate::base::gate::Gate;
use crate::devices::Bus;
use crate::devices::chipset::Chipset;
use crate::devices::line::{Interrupts, Line};
use crate::devices::pci::PciBus;
use crate::devices::power::AcpiPm;
use crate::devices::saved::{SavedDevice, SavedError};
use crate::kvm::Vm;
use crate::machine::MachineError;
use crate::machine::slots::Plugs;
use sections::Sectioned;

/// A machine under construction, to which devices are attached.
pub struct Board<'a> {
    pub spec: &'a Spec,
    pub vm: &'a Arc<Vm>,
    pub ram: &'a Arc<GuestRam>,
    pub gate: &'a Arc<Gate>,
    pub pci: &'a Arc<PciBus>,
    pub bus: &'a mut Bus,
    /// The disks and NICs, which are already attached.
    pub plugs: &'a Plugs,
    pub chipset: &'a Chipset,
    pub acpi_pm: &'a Arc<AcpiPm>,
    pub interrupts: &'a Arc<Interrupts>,
    pub added: Added,
}

/// The devices to save, and the callbacks that wake devices when the vCPU gate opens.
#[derive(Default)]
pub struct Added {
    saved: Vec<Arc<dyn Sectioned>>,
    wakes: Vec<Box<dyn Fn() + Send + Sync>>,
}

impl Board<'_> {
    /// A new line to an ISA IRQ.
    pub fn isa_line(&self, irq: u32) -> Line {
        self.interrupts.isa(irq)
    }

    /// Registers a device to be saved and restored as one section of the state file. The device's `restore` must set
    /// its interrupt [`Line`] again. Devices are restored in the order in which they were added, before guest memory is
    /// loaded.
    pub fn add<D: SavedDevice + Send + Sync + 'static>(&mut self, device: Arc<D>) {
        self.added.saved.push(device);
    }

    /// Registers `wake` to be called whenever the gate opens.
    pub fn on_wake(&mut self, wake: impl Fn() + Send + Sync + 'static) {
        self.added.wakes.push(Box::new(wake));
    }
}

/// The devices that only `pc-1` has.
pub struct Pc {
    pub south_bridge: SouthBridge,
    pub display: Option<Arc<crate::devices::vga::Vga>>,
    /// The UEFI variables, if the firmware is UEFI.
    pub flash: Option<Arc<crate::devices::flash::Flash>>,
    pub tpm: Option<Arc<crate::devices::tpm::Tpm>>,
    pub input: Arc<Input>,
    added: Added,
}

impl Pc {
    pub fn build(mut board: Board<'_>) -> Result<Self, MachineError> {
        let board = &mut board;
        let south_bridge = south_bridge::attach(board)?;
        let flash = flash::attach(board);
        sata::attach(board);
        let tpm = tpm::attach(board)?;
        let display = display::attach(board);
        let input = input::attach(board)?;
        let added = std::mem::take(&mut board.added);
        Ok(Self { south_bridge, display, flash, tpm, input, added })
    }

    pub fn save(&self) -> Result<Vec<Section>, SavedError> {
        self.added.saved.iter().map(|device| device.section()).collect()
    }

    /// Takes the saved state of each `pc-1` device out of `sections` and decodes it, without changing the devices yet.
    pub fn take(&self, sections: &mut Sections) -> Result<Vec<Restore>, SectionError> {
        self.added.saved.iter().map(|device| Arc::clone(device).take(sections)).collect()
    }

    pub fn wake(&self) {
        self.added.wakes.iter().for_each(|wake| wake());
    }
}
