//! KVM: the virtual machine, its vCPUs, its interrupts, and their complete saved state.
//!
//! Everything that is `unsafe` outside guest memory lives here. The rest of the VMM sees a [`Vm`],
//! [`Vcpu`]s that run against a [`GuestBus`], and an [`IrqRouter`].
//!
//! Optional KVM features (nested state, TSC control, clock flags) are probed once into [`Capabilities`] and
//! recorded in the state file. A missing one is never fatal by itself.

mod allow_list;
pub mod caps;
pub mod cpu_model;
pub mod cpuid;
pub mod dirty;
mod entry;
pub mod hyperv;
mod ioctl;
pub mod irq;
pub mod kick;
pub mod msr;
pub mod platform;
#[cfg(test)]
mod server_cpus;
mod slots;
pub mod vcpu;
pub mod vcpu_state;
pub mod vm;

pub use caps::Capabilities;
pub use entry::LongMode;
pub use irq::{IrqRouter, MsiMessage};
pub use vcpu::{EndSink, GuestBus, GuestEnd, RunOutcome, Vcpu};
pub use vm::Vm;

use std::io;
use std::sync::LazyLock;

use kvm_ioctls::Kvm;

/// A failed KVM operation.
#[derive(Debug, thiserror::Error)]
pub enum KvmError {
    #[error(
        "open /dev/kvm: {0}; check that the kvm module is loaded and that this user may open the device"
    )]
    Open(#[source] io::Error),
    #[error("this kernel's KVM has API version {0}; 12 is needed")]
    ApiVersion(i32),
    #[error("this kernel's KVM lacks {0}")]
    Missing(&'static str),
    #[error(
        "this host's KVM lacks {0}, which the Hyper-V enlightenments need; use a kernel with \
         CONFIG_KVM_HYPERV, or turn them off for this VM"
    )]
    NoHyperv(&'static str),
    #[error("{operation}: {source}")]
    Call { operation: &'static str, source: io::Error },
    #[error("vCPU {vcpu}: {operation}: {source}")]
    Vcpu { vcpu: u8, operation: &'static str, source: io::Error },
    #[error("vCPU {vcpu}: set {registers}: {source}")]
    Registers { vcpu: u8, registers: String, source: io::Error },
    #[error("vCPU {vcpu}: KVM rejected the value {value:#x} for MSR {msr:#x}")]
    Msr { vcpu: u8, msr: u32, value: u64 },
    #[error("vCPU {vcpu}: this host cannot scale its TSC from {host_khz} to {guest_khz} kHz")]
    Tsc { vcpu: u8, host_khz: u32, guest_khz: u32 },
    #[error(
        "the dirty log is still in use by an earlier pre-copy that is waiting for storage; try again later"
    )]
    LogInUse,
    #[error("too many {what}: {count}")]
    TooMany { what: &'static str, count: usize },
}

/// `/dev/kvm`, which is opened at the first call. A jailed VMM makes that call before it enters the jail.
pub(crate) fn device() -> Result<&'static Kvm, KvmError> {
    static DEVICE: LazyLock<Result<Kvm, kvm_ioctls::Error>> = LazyLock::new(Kvm::new);
    DEVICE.as_ref().map_err(|source| KvmError::Open((*source).into()))
}

/// Returns a function for `map_err` that adds the name of the failed operation to a KVM error.
pub(crate) fn call(operation: &'static str) -> impl Fn(kvm_ioctls::Error) -> KvmError {
    move |source| KvmError::Call { operation, source: source.into() }
}
