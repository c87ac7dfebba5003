//! What the vCPUs of a VM share.

use std::sync::Arc;

use kvm_bindings::{kvm_irqchip, kvm_pit_state2};

use crate::error::Errno;
use crate::events::Events;
use crate::memory::Memory;
use crate::sys;

/// A counter of nanoseconds that can be set. Both kvm-clock and the TSC are such counters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Clock {
    offset: u64,
}

impl Clock {
    pub fn starting_at(value: u64) -> Self {
        Self { offset: value.wrapping_sub(sys::now_ns()) }
    }

    /// Its value at this time of the host's monotonic clock.
    pub fn at(self, host_ns: u64) -> u64 {
        host_ns.wrapping_add(self.offset)
    }

    pub fn now(self) -> u64 {
        self.at(sys::now_ns())
    }
}

pub struct Vm {
    /// A vCPU keeps its copy for one `KVM_RUN`.
    pub memory: Arc<Memory>,
    /// The flags of `KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2`.
    pub dirty_log_flags: u32,
    pub events: Events,
    pub clock: Clock,
    /// Whether the first vCPU has been given the registers of the test guest.
    pub has_guest: bool,
    pub irqchips: [kvm_irqchip; 3],
    pub pit: kvm_pit_state2,
}

impl Vm {
    pub fn new() -> Result<Self, Errno> {
        Ok(Self {
            memory: Arc::default(),
            dirty_log_flags: 0,
            events: Events::new()?,
            clock: Clock::starting_at(0),
            has_guest: false,
            irqchips: [0, 1, 2].map(|chip_id| kvm_irqchip { chip_id, ..Default::default() }),
            pit: kvm_pit_state2::default(),
        })
    }
}
