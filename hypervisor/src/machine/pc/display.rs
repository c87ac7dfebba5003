//! Attaches the graphics adapter.

use std::sync::Arc;

use bellwether_types::vm::Display;

use super::Board;
use crate::base::layout;
use crate::devices::vga::{DispiPorts, Vga};

/// The adapter, if the VM has a display.
pub(super) fn attach(board: &mut Board<'_>) -> Option<Arc<Vga>> {
    if board.spec.options.hardware.display == Display::None {
        return None;
    }
    let vm = Arc::clone(board.vm);
    let map_video = Box::new(move |address| vm.map_video(address));
    let vga = Arc::new(Vga::new(board.ram.memory().clone(), map_video));
    board.pci.set(layout::SLOT_VGA, Some(Arc::clone(&vga) as _));
    board.bus.attach(Vga::PORTS, Arc::clone(&vga) as _);
    board.bus.attach(Vga::DISPI_PORTS, Arc::new(DispiPorts(Arc::clone(&vga))));
    board.bus.attach_memory(Vga::WINDOW, Arc::clone(&vga) as _);
    board.add(Arc::clone(&vga));
    Some(vga)
}
