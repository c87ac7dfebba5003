//! Fuzzes the emulated input devices and the e1000. Each fuzz input starts with a new device, and needs no KVM.

pub mod e1000;
pub mod ps2;
pub mod uhci;

use bellwether_memory::GuestRam;
use bellwether_statefile::MemoryRegion;
use bellwether_vmm::GuestMemory;
use bellwether_vmm::devices::saved::{SavedDevice, SavedForm, decode, encode};
use vm_memory::{Bytes, GuestAddress};

use crate::input::Input;

const STEPS_MAX: usize = 256;
const RAM_BYTES: usize = 64 << 10;

fn small_ram() -> GuestRam {
    GuestRam::with_regions(&[MemoryRegion { start: 0, length: RAM_BYTES as u64 }]).unwrap()
}

fn clear(memory: &GuestMemory) {
    memory.write_slice(&vec![0; RAM_BYTES], GuestAddress(0)).unwrap();
}

/// The guest writes to its memory.
fn poke(memory: &GuestMemory, input: &mut Input<'_>) {
    let address = GuestAddress(input.below(RAM_BYTES) as u64);
    let _may_be_partial = memory.write(input.bytes(), address);
}

/// The state after the input's edits, if it still decodes.
fn edited<T: SavedForm>(state: &T, input: &mut Input<'_>) -> Option<T> {
    let mut section = encode(None, state).unwrap();
    input.edit(&mut section.bytes);
    decode(&section).ok()
}

/// Checks that the device accepts the state that it has saved. Then tries to restore an edited copy of that state.
fn migrate(device: &impl SavedDevice, input: &mut Input<'_>) {
    let saved = device.save();
    device.restore(&saved).unwrap();
    let _may_be_refused = edited(&saved, input).map(|state| device.restore(&state));
}
