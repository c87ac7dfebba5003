//! The TPM.

use std::sync::Arc;

use super::Board;
use crate::devices::tpm::{Tpm, crb};
use crate::machine::MachineError;

pub(super) fn attach(board: &mut Board<'_>) -> Result<Option<Arc<Tpm>>, MachineError> {
    if !board.spec.options.hardware.tpm {
        return Ok(None);
    }
    let tpm = Arc::new(Tpm::start(board.plugs.nvram(), Arc::clone(board.gate))?);
    board.bus.attach_memory(crb::MEMORY, Arc::clone(&tpm) as _);
    board.add(Arc::clone(&tpm));
    Ok(Some(tpm))
}
