//! An emulation of `/dev/kvm` that runs the test guest, and no other (ADR 0064).
//!
//! It is loaded with `LD_PRELOAD`, and answers KVM's ioctls inside the calling process. It starts no thread, and makes
//! only system calls that the VMM's jail allows. It does not isolate the guest from the VMM, so only the demo and the
//! tests load it.
//!
//! ```text
//! preload      replaces open, ioctl, close and strerror_r
//!  └ ioctl     KVM's API: the device, a VM, a vCPU
//!     ├ vm     memory slots and the dirty log, irqfds and ioeventfds, the clock
//!     └ cpu    KVM_RUN: the local APIC, and the instructions that are interpreted
//!        └ translate   the other instructions, which run natively
//! ```
//!
//! The PICs, the IOAPIC, the PIT and most MSRs are only stored. `guest` lists what is assumed of the guest.

mod cpu;
mod error;
mod events;
mod guest;
mod ioctl;
mod memory;
mod mutex;
mod preload;
mod sys;
#[cfg(test)]
mod tests;
mod translate;
mod vm;
