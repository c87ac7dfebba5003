//! The built-in guest, as a bzImage for the 64-bit boot protocol of Linux.
//!
//! It sleeps between interrupts of the local APIC timer. Each interrupt increments one counter in a
//! register and one in memory, and writes the low byte of both to the serial port. A restore that
//! loses registers, memory or the timer therefore shows in the output.

/// The guest address of the counter that each timer interrupt increments in memory. No code shares its page, so only
/// the guest's writes dirty that page.
pub const COUNTER_ADDRESS: u64 = 0x20_0000;
pub const MEMORY_MIB: u64 = 4;
/// Bytes of serial output for each interrupt.
pub const TICK_BYTES: usize = 2;

/// The file offset and the guest address of everything after the real-mode part.
const BODY: usize = 0x400;
const LOAD_ADDRESS: u32 = 0x10_0000;
/// The offsets of the entry code, the interrupt handler and the IDT within the part of the file that is loaded at
/// `LOAD_ADDRESS`. That part starts at `BODY`, with the operand of the `lidt` instruction.
const ENTRY: usize = 0x200;
const HANDLER: usize = 0x300;
const IDT: usize = 0x400;
const TIMER_VECTOR: usize = 0x20;
const GATE_BYTES: usize = 16;
const IDT_BYTES: usize = (TIMER_VECTOR + 1) * GATE_BYTES;

#[rustfmt::skip]
const ENTRY_CODE: &[u8] = &[
    0xbc, 0x00, 0x00, 0x18, 0x00,                               // mov esp, 0x180000
    0x0f, 0x01, 0x1c, 0x25, 0x00, 0x00, 0x10, 0x00,             // lidt [LOAD_ADDRESS]
    0xbe, 0x00, 0x00, 0xe0, 0xfe,                               // mov esi, 0xfee00000       local APIC
    0xc7, 0x86, 0xf0, 0x00, 0x00, 0x00, 0xff, 0x01, 0x00, 0x00, // mov [rsi+0xf0], 0x1ff     enable it
    0xc7, 0x86, 0xe0, 0x03, 0x00, 0x00, 0x0b, 0x00, 0x00, 0x00, // mov [rsi+0x3e0], 0xb      divide by 1
    0xc7, 0x86, 0x20, 0x03, 0x00, 0x00, 0x20, 0x00, 0x02, 0x00, // mov [rsi+0x320], 0x20020  periodic
    0xc7, 0x86, 0x80, 0x03, 0x00, 0x00, 0x80, 0x84, 0x1e, 0x00, // mov [rsi+0x380], 2000000  2 ms
    0xba, 0xf8, 0x03, 0x00, 0x00,                               // mov edx, 0x3f8            COM1
    0x31, 0xdb,                                                 // xor ebx, ebx
    0xfb,                                                       // sti
    0xf4,                                                       // hlt
    0xeb, 0xfd,                                                 // jmp to the hlt
];

#[rustfmt::skip]
const HANDLER_CODE: &[u8] = &[
    0xff, 0xc3,                                                 // inc ebx
    0xff, 0x04, 0x25, 0x00, 0x00, 0x20, 0x00,                   // inc dword [COUNTER_ADDRESS]
    0x89, 0xd8,                                                 // mov eax, ebx
    0xee,                                                       // out dx, al
    0x8b, 0x04, 0x25, 0x00, 0x00, 0x20, 0x00,                   // mov eax, [COUNTER_ADDRESS]
    0xee,                                                       // out dx, al
    0xc7, 0x86, 0xb0, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, // mov [rsi+0xb0], 0         EOI
    0x48, 0xcf,                                                 // iretq
];

/// The kernel file.
pub fn bzimage() -> Vec<u8> {
    const BODY_BYTES: usize = IDT + IDT_BYTES;
    let address = |offset: usize| LOAD_ADDRESS + offset as u32;
    let mut file = vec![0; BODY + BODY_BYTES];
    let mut put = |at: usize, bytes: &[u8]| file[at..at + bytes.len()].copy_from_slice(bytes);
    // The setup header (Linux, Documentation/arch/x86/boot.rst).
    put(0x1f1, &[1]); // setup_sects
    put(0x1f4, &(BODY_BYTES as u32 / 16).to_le_bytes()); // syssize
    put(0x200, b"\xeb\x66HdrS\x0c\x02"); // jump, header, version 2.12
    put(0x236, &[1]); // xloadflags: XLF_KERNEL_64
    put(0x258, &LOAD_ADDRESS.to_le_bytes()); // pref_address
    put(BODY, &(IDT_BYTES as u16 - 1).to_le_bytes());
    put(BODY + 2, &address(IDT).to_le_bytes());
    put(BODY + ENTRY, ENTRY_CODE);
    put(BODY + HANDLER, HANDLER_CODE);
    // An interrupt gate with the boot protocol's code selector, 0x10 (Intel SDM 3, 7.14.1).
    let [a, b, c, d] = address(HANDLER).to_le_bytes();
    put(BODY + IDT + TIMER_VECTOR * GATE_BYTES, &[a, b, 0x10, 0, 0, 0x8e, c, d]);
    file
}

/// Whether `output` is what the guest writes if it runs without interruption from its boot.
pub fn is_continuous(output: &[u8]) -> bool {
    output.iter().enumerate().all(|(index, byte)| *byte == (index / TICK_BYTES + 1) as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_and_a_lost_counter_are_noticed() {
        let long: Vec<u8> = (1..600_u32).flat_map(|tick| [tick as u8; TICK_BYTES]).collect();
        assert!(is_continuous(&long));
        assert!(is_continuous(&[1, 1, 2]));
        assert!(!is_continuous(&[1, 1, 2, 2, 1, 1]), "booted again");
        assert!(!is_continuous(&[1, 1, 2, 2, 3, 1]), "lost its memory");
        assert!(!is_continuous(&[1, 1, 2, 2, 1, 3]), "lost its registers");
    }
}
