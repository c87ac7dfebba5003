//! Recognises the test guest and the few instructions that `bellwether-vmm selftest` boots, so that any other guest is
//! refused before it runs.
//!
//! The emulation relies on these properties of both. Addresses are identity mapped, so page tables are never
//! read. Segments are flat. The code does not change, and raises no exception but `int3` and `ud2`. Only the first
//! vCPU runs, and its interrupts are MSIs and the APIC timer. No privilege is enforced.

use std::ops::Range;

use kvm_bindings::kvm_sregs;

use crate::error::Errno;
use crate::memory::Memory;

/// The addresses of the test guest's code and initialised data.
pub const IMAGE: Range<u64> = 0x10_0000..0x18_0000;
/// The beginning of the guest's first line of output. Every version has it in its image.
pub const SIGNATURE: &[u8] = b"boot bellwether-guest ";
const GDT_LIMIT: u16 = 63;
/// The first instructions of the self-test's guest, and the limit of the IDT that they load.
const SELFTEST_ENTRY: [u8; 13] = [0xbc, 0, 0, 0x18, 0, 0x0f, 0x01, 0x1c, 0x25, 0, 0, 0x10, 0];
const SELFTEST_IDT_LIMIT: u16 = 0x20f;
const RESET_VECTOR: u64 = 0xffff_fff0;

/// Checks the guest whose registers the VMM is setting, for a boot or a restore.
pub fn check_kernel(memory: &Memory, sregs: &kvm_sregs, rip: u64) -> Result<(), Errno> {
    if !IMAGE.contains(&rip) {
        return Err(Errno::OTHER_KERNEL);
    }
    // The memory of a restored guest may not have arrived yet, so its registers must be enough.
    let is_test_guest = IMAGE.contains(&sregs.gdt.base) && sregs.gdt.limit == GDT_LIMIT;
    let is_selftest = IMAGE.contains(&sregs.idt.base) && sregs.idt.limit == SELFTEST_IDT_LIMIT;
    if is_test_guest || is_selftest {
        return Ok(());
    }
    let mut entry = [0; SELFTEST_ENTRY.len()];
    if memory.read(rip, &mut entry).is_ok() && entry == SELFTEST_ENTRY {
        return Ok(());
    }
    let mut bytes = [0; 4096 + SIGNATURE.len()];
    for page in IMAGE.step_by(4096) {
        if memory.read(page, &mut bytes).is_ok()
            && bytes.windows(SIGNATURE.len()).any(|window| window == SIGNATURE)
        {
            return Ok(());
        }
    }
    Err(Errno::OTHER_KERNEL)
}

/// Whether the VMM has loaded firmware.
pub fn has_firmware(memory: &Memory) -> bool {
    memory.load(RESET_VECTOR, 8).is_ok_and(|code| code != 0)
}
