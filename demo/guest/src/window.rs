//! Checks that PCI bus 0 has the same configuration space through memory-mapped access as through port I/O. ACPI's MCFG
//! table gives the address of the mapping.

use core::ptr::{with_exposed_provenance, with_exposed_provenance_mut};

use crate::pci::{self, Function};
use crate::{acpi, println};

/// The offset of the MCFG field that holds the address of the first memory-mapped configuration space.
const WINDOW: usize = 44;
const ABSENT_FUNCTION: usize = 7 << 12;
const BEYOND: usize = 0x100;
/// A register that only software uses, so it is safe to write.
const INTERRUPT_LINE: u8 = 0x3c;

pub fn print() {
    let Some(table) = acpi::find(*b"MCFG") else {
        return println!("config none");
    };
    let window = acpi::read::<u64>(table + WINDOW) as usize;
    let differing: usize = pci::functions().map(|function| differing(window, function)).sum();
    println!(
        "config functions={} differing={differing} beyond={:#x} absent={:#x}",
        pci::functions().count(),
        read::<u32>(window + BEYOND),
        read::<u32>(window + ABSENT_FUNCTION),
    );
}

/// Counts the configuration registers that differ between memory-mapped access and port I/O, for reads of 4, 2 and 1
/// bytes and for a write.
fn differing(window: usize, function: Function) -> usize {
    let space = window + (usize::from(function.slot) << 15);
    let registers = (0..=u8::MAX).step_by(4);
    let differing = registers.filter(|&register| {
        let at = space + usize::from(register);
        let expected = function.read(register).to_le_bytes();
        let words = [read::<u16>(at), read(at + 2)].map(u16::to_le_bytes);
        let bytes = [0, 1, 2, 3].map(|byte| read::<u8>(at + byte));
        read::<u32>(at).to_le_bytes() != expected
            || words.as_flattened() != expected
            || bytes != expected
    });
    differing.count() + usize::from(!is_written(space, function))
}

fn is_written(space: usize, function: Function) -> bool {
    let before = function.read_u8(INTERRUPT_LINE);
    let at = with_exposed_provenance_mut::<u8>(space + usize::from(INTERRUPT_LINE));
    // SAFETY: the configuration space is mapped, and no device does anything with this register.
    unsafe { at.write_volatile(!before) };
    let after = function.read_u8(INTERRUPT_LINE);
    // SAFETY: the configuration space is mapped, and no device does anything with this register.
    unsafe { at.write_volatile(before) };
    after == !before && function.read_u8(INTERRUPT_LINE) == before
}

fn read<T>(at: usize) -> T {
    // SAFETY: the window is mapped, reading it has no effect, and accesses are aligned.
    unsafe { with_exposed_provenance::<T>(at).read_volatile() }
}
