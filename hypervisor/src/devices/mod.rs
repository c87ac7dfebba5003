//! The machine's devices, and the bus through which the guest accesses them.
//!
//! All device folders have the same layout: the device, its queue or register handling, and in `saved.rs` the saved
//! state `FooV1` with its `(kind, version)`.

pub mod ahci;
pub mod balloon;
pub mod block;
pub mod chipset;
pub mod cmos;
pub mod console;
pub mod counters;
mod debug_port;
pub mod e1000;
pub mod flash;
pub mod fw_cfg;
pub mod generation;
pub mod guest_agent;
mod intx;
pub mod line;
pub mod net;
pub mod nvram;
pub mod panic_port;
pub mod pci;
pub mod piix;
pub mod ports;
pub mod power;
pub mod ps2;
pub mod rng;
pub mod rtc;
pub mod saved;
pub mod serial;
mod state_error;
pub mod ticker;
pub mod tpm;
pub mod usb;
pub mod vga;
pub mod virtio;
pub mod vmclock;
pub mod vsock;
mod warnings;
pub mod watchdog;

use std::ops::Range;
use std::sync::Arc;

use crate::kvm::{GuestBus, GuestEnd};
use generation::GenerationId;
use pci::PciBus;

pub use state_error::StateError;

/// A device behind I/O ports.
pub trait PortDevice: Send + Sync {
    /// Reads one access of 1, 2 or 4 bytes at `offset` from the first port.
    fn read(&self, offset: u16, data: &mut [u8]);
    /// Handles one write. Returns the reason if the write ends the VM, as a reset or power-off does.
    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd>;
}

/// A device whose I/O port range the guest chooses.
pub trait MovablePortDevice: PortDevice {
    /// The offset of `port` within the device's current port range, or `None` if it is outside that range.
    fn offset_of(&self, port: u16) -> Option<u16>;
}

/// A device at a fixed place in the physical address space.
pub trait MemoryDevice: Send + Sync {
    /// Serves a guest's read of up to 8 bytes, at `offset` from the start of the device's address range.
    fn read(&self, offset: u64, data: &mut [u8]);
    fn write(&self, offset: u64, data: &[u8]);
}

/// Routes port and memory accesses. It is built once and then only read. A fixed range takes precedence over a BAR at
/// the same address.
pub struct Bus {
    ports: Vec<(Range<u16>, Arc<dyn PortDevice>)>,
    movable: Vec<Arc<dyn MovablePortDevice>>,
    memory: Vec<(Range<u64>, Arc<dyn MemoryDevice>)>,
    pci: Arc<PciBus>,
    generation: Arc<GenerationId>,
}

impl Bus {
    pub fn new(pci: Arc<PciBus>, generation: Arc<GenerationId>) -> Self {
        Self { ports: Vec::new(), movable: Vec::new(), memory: Vec::new(), pci, generation }
    }

    /// Attaches a device to a range of ports. The VMM chooses the ranges, and they must not overlap.
    pub fn attach(&mut self, ports: Range<u16>, device: Arc<dyn PortDevice>) {
        debug_assert!(
            self.ports
                .iter()
                .all(|(other, _)| ports.end <= other.start || other.end <= ports.start)
        );
        self.ports.push((ports, device));
    }

    pub fn attach_movable(&mut self, device: Arc<dyn MovablePortDevice>) {
        self.movable.push(device);
    }

    /// Attaches a device to addresses that no memory slot serves.
    pub fn attach_memory(&mut self, range: Range<u64>, device: Arc<dyn MemoryDevice>) {
        self.memory.push((range, device));
    }

    fn find(&self, port: u16) -> Option<(u16, &dyn PortDevice)> {
        if let Some((range, device)) = self.ports.iter().find(|(range, _)| range.contains(&port)) {
            return Some((port - range.start, device.as_ref()));
        }
        let mut movable = self.movable.iter();
        movable.find_map(|device| Some((device.offset_of(port)?, device.as_ref() as _)))
    }

    fn find_memory(&self, address: u64) -> Option<(u64, &dyn MemoryDevice)> {
        let (range, device) = self.memory.iter().find(|(range, _)| range.contains(&address))?;
        Some((address - range.start, device.as_ref()))
    }
}

impl GuestBus for Bus {
    fn port_read(&self, port: u16, data: &mut [u8]) {
        match self.find(port) {
            Some((offset, device)) => device.read(offset, data),
            None => self.pci.io_read(port, data),
        }
    }

    fn port_write(&self, port: u16, data: &[u8]) -> Option<GuestEnd> {
        if let Some((offset, device)) = self.find(port) {
            return device.write(offset, data);
        }
        self.pci.io_write(port, data);
        None
    }

    fn memory_read(&self, address: u64, data: &mut [u8]) {
        if let Some((offset, device)) = self.find_memory(address) {
            device.read(offset, data);
        } else if !self.pci.memory_read(address, data) && !self.generation.read(address, data) {
            data.fill(0xff);
        }
    }

    fn memory_write(&self, address: u64, data: &[u8]) {
        match self.find_memory(address) {
            Some((offset, device)) => device.write(offset, data),
            None => self.pci.memory_write(address, data),
        }
    }
}

/// Decodes the little-endian value of an access of up to 8 bytes.
pub(crate) fn to_number(data: &[u8]) -> u64 {
    data.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}
