//! Counts the guest's disk and network traffic.
//!
//! A process runs one VM, so the counters are static. They still include the traffic of devices that were unplugged.

use std::sync::atomic::{AtomicU64, Ordering};

pub static DISK_READS: Traffic = Traffic::new();
pub static DISK_WRITES: Traffic = Traffic::new();
pub static NETWORK_RECEIVED: Traffic = Traffic::new();
pub static NETWORK_SENT: Traffic = Traffic::new();

/// The traffic counters for one direction. Each instance has its own cache line, because different threads update the
/// instances.
#[repr(align(64))]
pub struct Traffic {
    operations: AtomicU64,
    bytes: AtomicU64,
}

impl Traffic {
    const fn new() -> Self {
        Self { operations: AtomicU64::new(0), bytes: AtomicU64::new(0) }
    }

    /// Counts one request or frame.
    pub fn add(&self, bytes: u64) {
        self.operations.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn operations(&self) -> u64 {
        self.operations.load(Ordering::Relaxed)
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}
