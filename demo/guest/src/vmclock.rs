//! The VMClock page, which shows whether the guest was migrated (Linux: include/uapi/linux/vmclock-abi.h).

use crate::println;
use core::ptr::with_exposed_provenance;
use core::sync::atomic::{Ordering, fence};

/// The address of the VMClock page in Bellwether's VMM. Other VMMs publish the address in their ACPI tables.
const PAGE: usize = 0xfed1_1000;
const MAGIC: u32 = u32::from_le_bytes(*b"VCLK");
const SEQUENCE: usize = 12;
const MARKER: usize = 16;
const GENERATION: usize = 104;

fn read<T>(offset: usize) -> T {
    let at = with_exposed_provenance::<T>(PAGE + offset);
    // SAFETY: the page is mapped, and reads as all ones on a machine without the device. The fields are aligned.
    unsafe { at.read_volatile() }
}

pub fn print() {
    if read::<u32>(0) != MAGIC {
        return println!("vmclock none");
    }
    let (sequence, marker, generation) = loop {
        let sequence = read::<u32>(SEQUENCE) & !1;
        fence(Ordering::Acquire);
        let numbers = (sequence, read::<u64>(MARKER), read::<u64>(GENERATION));
        fence(Ordering::Acquire);
        if read::<u32>(SEQUENCE) == sequence {
            break numbers;
        }
    };
    println!("vmclock marker={marker} generation={generation} sequence={sequence}");
}
