//! Calls from ring 3 into the *gates* of `boot.s`: short routines that run privileged instructions in ring 0.
//!
//! Some KVM hosts run ring 3 without hardware virtualization. There, CPUID in ring 3 would show the host's CPU, so
//! CPUID goes through ring 0.
//!
//! RDTSC can stay in ring 3, because it reads the same value in both rings. The hosts without hardware virtualization
//! give every guest the host's counter unchanged, and ignore writes to it. All other hosts apply the guest's TSC offset
//! in every ring.

use core::arch::asm;

// The numbers of the ring 0 routines, which are indexes into the table `gates` in boot.s.
const IDLE: u64 = 0;
const RDMSR: u64 = 1;
const WRMSR: u64 = 2;
const CPUID: u64 = 3;
const ENABLE_INTERRUPTS: u64 = 4;
const STOP: u64 = 5;
const FORGET_IDT: u64 = 6;

/// Calls a *gate*, a ring 0 routine in `boot.s`, through `int3`, and declares the registers that every gate clobbers.
/// If the VM is saved while the breakpoint is pending, the breakpoint may be lost, because KVM expects the instruction
/// to be executed again. So the call is repeated until it has reached ring 0. Every gate tolerates being called twice.
macro_rules! gate {
    ($number:ident => $result:tt $(, $($operand:tt)+)?) => {
        asm!("2:", "xor r10d, r10d", "int3", "test r10d, r10d", "jz 2b",
             inlateout("rax") $number => $result, $($($operand)+,)?
             out("rcx") _, out("r10") _, options(nostack))
    };
}

pub fn rdtsc() -> u64 {
    // SAFETY: reading the counter has no effect, and CR4.TSD is clear.
    unsafe { core::arch::x86_64::_rdtsc() }
}

/// Sleeps until the next interrupt, or returns at once if one has come since the last call.
pub fn idle() {
    // SAFETY: the ring 0 routine changes only the registers that `gate!` declares. Interrupts may change memory, hence
    // no `nomem`.
    unsafe { gate!(IDLE => _) };
}

/// # Safety
/// The register must exist: a general protection fault is fatal.
pub unsafe fn rdmsr(register: u32) -> u64 {
    let (low, high): (u64, u64);
    // SAFETY: the caller guarantees that the MSR exists, and the ring 0 routine writes only eax and edx.
    unsafe { gate!(RDMSR => low, in("r8") u64::from(register), lateout("rdx") high) };
    (high << 32) | (low & 0xffff_ffff)
}

/// # Safety
/// The register must exist, and the value must not break what the guest relies on.
pub unsafe fn wrmsr(register: u32, value: u64) {
    // SAFETY: the caller vouches for register and value.
    unsafe {
        gate!(WRMSR => _, in("r8") u64::from(register), inlateout("r9") value => _, lateout("rdx") _)
    };
}

#[derive(Clone, Copy)]
pub struct Cpuid {
    pub eax: u32,
    pub ebx: u32,
    pub ecx: u32,
    pub edx: u32,
}

pub fn cpuid(leaf: u32) -> Cpuid {
    let (eax, ebx, ecx, edx): (u64, u64, u64, u64);
    // SAFETY: the compiler reserves rbx, so it is saved and restored; the other registers are declared as operands.
    unsafe {
        asm!("mov {ebx}, rbx", "2:", "xor r10d, r10d", "int3", "test r10d, r10d", "jz 2b",
             "xchg {ebx}, rbx", ebx = out(reg) ebx, out("r10") _,
             inout("rax") CPUID => eax, in("r8") u64::from(leaf), out("rcx") ecx, out("rdx") edx,
             options(nostack));
    };
    Cpuid { eax: eax as u32, ebx: ebx as u32, ecx: ecx as u32, edx: edx as u32 }
}

pub fn enable_interrupts() {
    // SAFETY: the ring 0 routine sets the interrupt flag (IF) in the flags that it returns with; all vectors have
    // handlers by now.
    unsafe { gate!(ENABLE_INTERRUPTS => _) };
}

/// Halts with interrupts off, so that the guest's state can be inspected.
pub fn stop() -> ! {
    // SAFETY: the ring 0 routine `STOP` never returns.
    unsafe { asm!("2:", "int3", "jmp 2b", in("rax") STOP, options(nostack, noreturn)) };
}

/// Causes a triple fault, as a crashing kernel does: removes the IDT, and then executes an invalid instruction.
pub fn triple_fault() -> ! {
    // SAFETY: the guest crashes here on purpose, so none of its code runs afterwards.
    unsafe { asm!("int3", "ud2", in("rax") FORGET_IDT, options(nostack, noreturn)) };
}
