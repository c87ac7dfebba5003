//! The AHCI controller at 00:01.1, with the CD drive and the SATA disks.

use std::sync::Arc;

use bellwether_types::vm::DiskBus;

use super::Board;
use crate::base::layout::SLOT_PIIX;
use crate::devices::ahci::Ahci;

const FUNCTION: u8 = 1;

pub(super) fn attach(board: &mut Board<'_>) {
    let line = board.pci.intx(SLOT_PIIX, 1);
    let ahci = Ahci::new(board.ram.memory().clone(), Arc::clone(board.gate), line);
    if board.spec.is_revised() {
        ahci.add_second_drive();
    }
    for bus in [DiskBus::Cdrom, DiskBus::Sata] {
        board.plugs.connect(bus, Arc::clone(&ahci) as _);
    }
    board.pci.set_function(SLOT_PIIX, FUNCTION, Some(Arc::clone(&ahci) as _));
    board.add(Arc::clone(&ahci));
    board.on_wake(move || ahci.wake());
}
