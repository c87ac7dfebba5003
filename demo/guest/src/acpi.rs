//! The ACPI tables (ACPI 6.5, 5.2), located as on any PC through a pointer in the BIOS area.

use core::ops::Range;
use core::ptr::with_exposed_provenance;

const BIOS_AREA: Range<usize> = 0xe_0000..0x10_0000;
const POINTER: u64 = u64::from_le_bytes(*b"RSD PTR ");
/// The minimum revision of the root pointer (RSDP). Earlier ones have no table with 64-bit addresses (XSDT).
const REVISION: u8 = 2;
const HEADER_BYTES: usize = 36;

/// The address of the first table with this signature.
pub fn find(signature: [u8; 4]) -> Option<usize> {
    let pointer = BIOS_AREA.step_by(16).find(|at| read::<u64>(*at) == POINTER)?;
    if read::<u8>(pointer + 15) < REVISION {
        return None;
    }
    let list = read::<u64>(pointer + 24) as usize;
    let end = list + read::<u32>(list + 4) as usize;
    let mut tables = (list + HEADER_BYTES..end).step_by(8).map(|at| read::<u64>(at) as usize);
    tables.find(|table| read::<[u8; 4]>(*table) == signature)
}

/// Reads a field of an ACPI table at this address.
pub fn read<T: Copy>(at: usize) -> T {
    // SAFETY: the first 4 GiB are mapped, and tables are reserved memory that holds any bit pattern.
    unsafe { with_exposed_provenance::<T>(at).read_unaligned() }
}
