//! The flash with the UEFI variables.

use std::sync::Arc;

use bellwether_types::vm::Firmware;

use super::Board;
use crate::devices::flash::Flash;
use crate::nvram::Nvram;

/// Attaches the flash. Returns `None` unless the firmware is UEFI.
pub(super) fn attach(board: &mut Board<'_>) -> Option<Arc<Flash>> {
    if board.spec.options.hardware.firmware != Firmware::Uefi {
        return None;
    }
    let (vm, memory) = (Arc::clone(board.vm), board.ram.memory().clone());
    let flash = Arc::new(Flash::new(vm, memory, Nvram::of(board.plugs)));
    board.bus.attach_memory(Flash::RANGE, Arc::clone(&flash) as _);
    board.add(Arc::clone(&flash));
    let woken = Arc::clone(&flash);
    board.on_wake(move || woken.wake());
    Some(flash)
}
