//! The ISA bridge, power management and the real-time clock.

use std::sync::Arc;

use super::Board;
use crate::base::layout::{RTC_IRQ, SLOT_PIIX};
use crate::devices::cmos::Cmos;
use crate::devices::line::PIRQS;
use crate::devices::pci::{PciBus, PciDevice};
use crate::devices::piix::{IsaBridge, PIRQ_ROUTES, PowerManagement};
use crate::devices::rtc::Rtc;
use crate::devices::saved::SavedDevice;
use crate::devices::ticker::{Ticker, Timed};
use crate::kvm::{KvmError, Vm};
use crate::machine::{MachineError, host};

const PM_FUNCTION: u8 = 3;
/// The IRQ of each PIRQ, as SeaBIOS and OVMF set them.
const DEFAULT_ROUTES: [u8; PIRQS] = [10, 10, 11, 11];

pub struct SouthBridge {
    pci: Arc<PciBus>,
    isa: Arc<IsaBridge>,
    pub rtc: Arc<Rtc>,
}

pub(super) fn attach(board: &mut Board) -> Result<SouthBridge, MachineError> {
    let isa = Arc::new(IsaBridge::new(Arc::clone(board.interrupts)));
    board.pci.set(SLOT_PIIX, Some(Arc::clone(&isa) as _));
    board.add(Arc::clone(&isa));

    let pm = Arc::new(PowerManagement::new(Arc::clone(board.acpi_pm)));
    board.pci.set_function(SLOT_PIIX, PM_FUNCTION, Some(Arc::clone(&pm) as _));
    board.bus.attach(PowerManagement::PORTS, Arc::clone(&pm) as _);
    board.bus.attach_movable(Arc::clone(&pm) as _);
    add_timed(board, "pm-timer", pm)?;

    let rtc = Arc::new(Rtc::new(Arc::clone(&board.chipset.cmos), board.isa_line(RTC_IRQ)));
    board.bus.attach(Cmos::PORTS, Arc::clone(&rtc) as _);
    rtc.set_ahead(board.spec.ext.clock_offset_minutes);
    add_timed(board, "rtc", Arc::clone(&rtc))?;
    Ok(SouthBridge { pci: Arc::clone(board.pci), isa, rtc })
}

fn add_timed<D: Timed + SavedDevice>(
    board: &mut Board,
    name: &str,
    device: Arc<D>,
) -> Result<(), MachineError> {
    Ticker::start(name, &device, Arc::clone(board.gate)).map_err(host("start a timer's thread"))?;
    board.add(Arc::clone(&device));
    board.on_wake(move || device.ticker().reschedule());
    Ok(())
}

impl SouthBridge {
    /// Sets up BARs and PCI interrupts as firmware would, for a kernel that is booted directly.
    pub fn configure(&self, vm: &Vm) -> Result<(), KvmError> {
        self.isa.config_write(PIRQ_ROUTES, &DEFAULT_ROUTES);
        self.pci.assign(DEFAULT_ROUTES);
        vm.set_level_triggered(DEFAULT_ROUTES.iter().fold(0, |irqs, irq| irqs | 1 << irq))
    }
}
