//! The flash with the UEFI variables.

use std::sync::Arc;

use bellwether_types::vm::Firmware;

use super::Board;
use crate::devices::flash::{Flash, Wanted};

/// Attaches the flash. Returns `None` unless the firmware is UEFI.
pub(super) fn attach(board: &mut Board<'_>) -> Option<Arc<Flash>> {
    if board.spec.options.hardware.firmware != Firmware::Uefi {
        return None;
    }
    let (vm, memory) = (Arc::clone(board.vm), board.ram.memory().clone());
    let ext = &board.spec.ext;
    let wanted = Wanted { secure_boot: ext.secure_boot, is_kept: ext.keeps_firmware };
    let flash = Flash::new(vm, memory, board.plugs.nvram());
    let flash = Arc::new(flash.keeping(board.spec.is_revised().then_some(wanted)));
    board.bus.attach_memory(Flash::RANGE, Arc::clone(&flash) as _);
    board.add(Arc::clone(&flash));
    let woken = Arc::clone(&flash);
    board.on_wake(move || woken.wake());
    Some(flash)
}
