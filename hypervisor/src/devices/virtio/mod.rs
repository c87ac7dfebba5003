//! Code shared by all virtio devices (virtio 1.2): the PCI transport, MSI-X and the device interface.

mod chain;
mod common;
pub mod engine;
mod intx;
mod msix;
mod pci;
mod saved;
pub mod suppression;

pub use chain::{Chain, ChainError, Piece};
pub use common::{COMMON_BYTES, Common};
pub use msix::Msix;
pub use pci::VirtioPci;
pub use saved::{MsixEntryV1, QueueConfigV1, QueueV1, VirtioPciV1};

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, Ordering};
use std::sync::{Arc, OnceLock};

use virtio_queue::Queue;
use vmm_sys_util::eventfd::EventFd;

use super::line::Line;
use crate::GuestMemory;
use intx::Intx;

/// `VIRTIO_F_VERSION_1`
pub const FEATURE_VERSION_1: u64 = 1 << 32;
/// `VIRTIO_F_INDIRECT_DESC`
pub const FEATURE_INDIRECT: u64 = 1 << 28;
/// `VIRTIO_F_EVENT_IDX`
pub const FEATURE_EVENT_INDEX: u64 = 1 << 29;
/// `VIRTIO_MSI_NO_VECTOR`
pub const NO_VECTOR: u16 = 0xffff;

/// The part of a virtio device that its transport needs.
pub trait VirtioDevice: Send + Sync {
    /// The virtio device type.
    fn device_type(&self) -> u16;
    /// The PCI class, subclass and interface.
    fn pci_class(&self) -> u32;
    fn features(&self) -> u64;
    /// The largest size of each queue.
    fn queue_sizes(&self) -> &[u16];
    /// Reduces the number of queues. That is needed when a restored guest's driver knows fewer queues than this device
    /// has. It is called only while no driver is active.
    fn limit_queues(&self, _queues: usize) {}
    fn read_config(&self, offset: u64, data: &mut [u8]);
    /// Does nothing by default, because most configuration spaces are read-only.
    fn write_config(&self, _offset: u64, _data: &[u8]) {}
    /// The eventfd that the guest signals for each queue.
    fn queue_events(&self) -> &[EventFd];
    /// Starts the device with the driver's queues, which have been checked to lie in guest memory.
    fn activate(&self, features: u64, queues: Vec<Option<Queue>>);
    /// Gives a restored device the negotiated features, in case its own saved state lacks them.
    fn restore_features(&self, _features: u64) {}
    /// Returns to the state before `activate`. The device no longer accesses guest memory when this returns.
    fn reset(&self);
}

/// Serves a read from the register image `image`. Bytes past its end read as 0.
pub fn read_image(image: &[u8], offset: u64, data: &mut [u8]) {
    for (at, byte) in (offset as usize..).zip(data) {
        *byte = image.get(at).copied().unwrap_or(0);
    }
}

/// The means by which a device interrupts its driver. The PCI transport holds its own locks while it waits for the
/// device, so a `Link` must never take those locks.
pub struct Link {
    pub(super) msix: Msix,
    intx: OnceLock<Intx>,
    is_revised: AtomicBool,
    pub(super) isr: AtomicU8,
    pub(super) config_vector: AtomicU16,
    pub(super) queue_vectors: Vec<AtomicU16>,
    pub(super) needs_reset: AtomicBool,
}

impl Link {
    /// The interrupt pin of virtio devices, INTA.
    pub const PIN: u8 = 1;
    const ISR_QUEUE: u8 = 1;
    const ISR_CONFIG: u8 = 2;

    pub fn new(msix: Msix, queues: usize) -> Arc<Self> {
        Arc::new(Self {
            msix,
            intx: OnceLock::new(),
            is_revised: AtomicBool::new(false),
            isr: AtomicU8::new(0),
            config_vector: AtomicU16::new(NO_VECTOR),
            queue_vectors: (0..queues).map(|_| AtomicU16::new(NO_VECTOR)).collect(),
            needs_reset: AtomicBool::new(false),
        })
    }

    /// Has the device offer the features of machine revision 2. Call this before its transport is made.
    pub fn revise(&self) {
        self.is_revised.store(true, Ordering::Relaxed);
    }

    pub fn if_revised(&self, features: u64) -> u64 {
        if self.is_revised.load(Ordering::Relaxed) { features } else { 0 }
    }

    /// Gives the device an interrupt pin. Call this before its transport is made.
    pub fn connect_pin(&self, line: Line, memory: GuestMemory) {
        self.intx.get_or_init(|| Intx::new(line, memory));
    }

    /// Applies a change to the interrupt pin, if there is one. Returns whether its interrupt is pending.
    fn update_pin(&self, change: impl FnOnce(&Intx)) -> bool {
        self.intx.get().is_some_and(|intx| {
            change(intx);
            intx.update(&self.isr)
        })
    }

    fn raise(&self, cause: u8) {
        self.isr.fetch_or(cause, Ordering::SeqCst);
        self.update_pin(|_| ());
    }

    /// Reads the ISR status, which acknowledges the interrupt.
    fn take_isr(&self) -> u8 {
        let isr = self.isr.swap(0, Ordering::SeqCst);
        self.update_pin(|_| ());
        isr
    }

    pub fn queues(&self) -> usize {
        self.queue_vectors.len()
    }

    /// Tells the driver that a queue has used buffers.
    pub fn notify_queue(&self, queue: usize) {
        if self.intx.get().is_none_or(|intx| intx.is_wanted_for(queue)) {
            self.raise(Self::ISR_QUEUE);
        }
        if let Some(vector) = self.queue_vectors.get(queue) {
            self.msix.trigger(vector.load(Ordering::SeqCst));
        }
    }

    /// Tells the driver that the device cannot continue before a reset.
    pub fn set_needs_reset(&self) {
        if !self.needs_reset.swap(true, Ordering::SeqCst) {
            self.notify_config();
        }
    }

    /// Tells the driver to read the device's configuration.
    pub fn notify_config(&self) {
        self.raise(Self::ISR_CONFIG);
        self.msix.trigger(self.config_vector.load(Ordering::SeqCst));
    }

    pub fn needs_reset(&self) -> bool {
        self.needs_reset.load(Ordering::SeqCst)
    }

    /// Clears the NEEDS_RESET status, as a device reset does.
    pub fn clear_needs_reset(&self) {
        self.needs_reset.store(false, Ordering::SeqCst);
    }

    pub(super) fn reset(&self) {
        self.isr.store(0, Ordering::SeqCst);
        self.clear_needs_reset();
        self.config_vector.store(NO_VECTOR, Ordering::SeqCst);
        for vector in &self.queue_vectors {
            vector.store(NO_VECTOR, Ordering::SeqCst);
        }
    }
}
