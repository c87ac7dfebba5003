//! The test guest: a small operating system whose only purpose is to detect errors of the VMM.
//!
//! It rewrites and verifies patterned memory, keeps a journal on its disk, reads a paravirtual clock,
//! and reports on the first serial port. README.md lists its output lines and its commands.
//!
//! Only `boot.s` runs in ring 0, with a few instructions for each privileged call and each interrupt. Everything else
//! runs in ring 3, which has native speed on every KVM. Only the boot CPU runs. A second CPU would need its own TSS,
//! ring-0 stack and ring-3 stack (`boot.s`), and its own share of `Machine::work`.
#![no_std]
#![no_main]

mod acpi;
mod agent;
mod bench;
mod boot;
mod clock;
mod console;
mod disk;
mod fatal;
mod gates;
mod interrupts;
mod lapic;
mod machine;
mod mem;
mod paging;
mod pci;
mod pit;
mod ports;
mod power;
mod pvh;
mod ram;
mod slots;
mod stats;
mod sync;
mod virtio;
mod vmclock;
mod watchdog;
mod window;

pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Called from `boot.s` in ring 3, on the ring-3 stack, with `.bss` cleared.
#[unsafe(no_mangle)]
extern "C" fn guest_main() -> ! {
    console::init();
    interrupts::init();
    machine::Machine::boot().run()
}
