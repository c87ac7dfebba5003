//! The PCI bus: a host bridge, configuration mechanism #1, and the devices' BARs.
//!
//! ```text
//! 0xcf8  address  enable(31) bus(23..16) device(15..11) function(10..8) register(7..2)
//! 0xcf9  reset control, a byte of its own in the same range
//! 0xcfc  data     of the register that the address selects
//! ```
//!
//! The same registers are also memory-mapped (`window.rs`).

mod assign;
mod config;
mod host_bridge;
mod plug;
mod saved;
mod window;

pub use config::ConfigSpace;
pub use host_bridge::HostBridge;
pub use plug::PlugPorts;
pub use saved::{HostBridgeV1, PciHostV1, PlugPortsV1};

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::RwLock;

use super::line::{Interrupts, Line};
use super::{PortDevice, power, to_number};
use crate::kvm::GuestEnd;

/// The number of slots on the bus. Slot 0 is the host bridge.
pub const SLOTS: usize = 32;

/// A function on bus 0.
pub trait PciDevice: Send + Sync {
    fn config_read(&self, register: u8, data: &mut [u8]);
    fn config_write(&self, register: u8, data: &[u8]);
    /// The offset of `address` in the device's BAR, if it is mapped there now. A device with several memory BARs
    /// puts the BAR's number into high bits of the offset.
    fn bar_offset(&self, _address: u64) -> Option<u64> {
        None
    }
    fn bar_read(&self, _offset: u64, _data: &mut [u8]) {}
    fn bar_write(&self, _offset: u64, _data: &[u8]) {}
    /// The offset of `port` in the device's I/O BAR, if it is mapped there now.
    fn io_offset(&self, _port: u16) -> Option<u16> {
        None
    }
    fn io_read(&self, _offset: u16, _data: &mut [u8]) {}
    fn io_write(&self, _offset: u16, _data: &[u8]) {}
}

/// The functions by slot and function number.
type Functions = BTreeMap<(usize, u8), Arc<dyn PciDevice>>;

/// The devices of bus 0. Some can be hotplugged.
pub struct PciBus {
    functions: RwLock<Functions>,
    interrupts: Option<Arc<Interrupts>>,
    pub bridge: Arc<HostBridge>,
}

impl PciBus {
    /// Creates a bus with a host bridge in slot 0, and `devices` in their slots. Interrupt pins are not connected yet.
    pub fn new(devices: Vec<(usize, Arc<dyn PciDevice>)>) -> Self {
        let bridge = Arc::new(HostBridge::new());
        let devices = devices.into_iter().chain([(0, Arc::clone(&bridge) as _)]);
        let functions = devices.map(|(slot, device)| ((slot, 0), device)).collect();
        Self { functions: RwLock::new(functions), interrupts: None, bridge }
    }

    /// Connects the interrupt pins of the bus's slots to `interrupts`.
    pub fn wired_to(self, interrupts: Arc<Interrupts>) -> Self {
        Self { interrupts: Some(interrupts), ..self }
    }

    /// Creates an interrupt line for a pin of a slot; INTA is pin 1.
    pub fn intx(&self, slot: usize, pin: u8) -> Line {
        self.interrupts.as_ref().map_or_else(Line::unconnected, |wires| wires.intx(slot, pin))
    }

    /// Sets or removes function 0 of a slot.
    pub fn set(&self, slot: usize, device: Option<Arc<dyn PciDevice>>) {
        self.set_function(slot, 0, device);
    }

    /// Sets or removes a PCI function. An access that is already in progress still reaches the previous function.
    pub fn set_function(&self, slot: usize, function: u8, device: Option<Arc<dyn PciDevice>>) {
        let mut functions = self.functions.write();
        match device {
            Some(device) => functions.insert((slot, function), device),
            None => functions.remove(&(slot, function)),
        };
    }

    fn function(&self, slot: usize, function: u8) -> Option<Arc<dyn PciDevice>> {
        self.functions.read().get(&(slot, function)).cloned()
    }

    /// Every function with its slot, in the order of their addresses.
    fn functions(&self) -> Vec<(usize, Arc<dyn PciDevice>)> {
        self.functions
            .read()
            .iter()
            .map(|((slot, _), device)| (*slot, Arc::clone(device)))
            .collect()
    }

    /// Reads a port of an I/O BAR. Other ports read as all ones.
    pub fn io_read(&self, port: u16, data: &mut [u8]) {
        data.fill(0xff);
        if let Some((offset, device)) = self.find(|device| device.io_offset(port)) {
            device.io_read(offset, data);
        }
    }

    pub fn io_write(&self, port: u16, data: &[u8]) {
        if let Some((offset, device)) = self.find(|device| device.io_offset(port)) {
            device.io_write(offset, data);
        }
    }

    /// Reads from the ECAM window or the BAR at `address`. Returns false if nothing is mapped there.
    pub fn memory_read(&self, address: u64, data: &mut [u8]) -> bool {
        self.window_read(address, data)
            || self.at(address).map(|(offset, device)| device.bar_read(offset, data)).is_some()
    }

    /// Writes to what is mapped at `address`.
    pub fn memory_write(&self, address: u64, data: &[u8]) {
        if !self.window_write(address, data)
            && let Some((offset, device)) = self.at(address)
        {
            device.bar_write(offset, data);
        }
    }

    fn at(&self, address: u64) -> Option<(u64, Arc<dyn PciDevice>)> {
        self.find(|device| device.bar_offset(address))
    }

    fn find<T>(
        &self,
        offset_in: impl Fn(&dyn PciDevice) -> Option<T>,
    ) -> Option<(T, Arc<dyn PciDevice>)> {
        let functions = self.functions.read();
        functions.values().find_map(|it| Some((offset_in(it.as_ref())?, Arc::clone(it))))
    }
}

/// The ports of configuration mechanism #1.
pub struct ConfigPorts {
    address: AtomicU32,
    bus: Arc<PciBus>,
}

impl ConfigPorts {
    pub const PORTS: std::ops::Range<u16> = 0xcf8..0xd00;
    const RESET_CONTROL: u16 = 1;

    pub fn new(bus: Arc<PciBus>) -> Self {
        Self { address: AtomicU32::new(0), bus }
    }

    pub fn save(&self) -> PciHostV1 {
        PciHostV1 { address: self.address.load(Ordering::SeqCst) }
    }

    pub fn restore(&self, state: PciHostV1) {
        self.address.store(state.address, Ordering::SeqCst);
    }

    /// The device and register that an access at `offset` of the data port selects.
    fn select(&self, offset: u16) -> Option<(Arc<dyn PciDevice>, u8)> {
        const ENABLE: u32 = 1 << 31;
        let address = self.address.load(Ordering::SeqCst);
        let bus = address >> 16 & 0xff;
        if address & ENABLE == 0 || bus != 0 {
            return None;
        }
        let slot = (address >> 11 & 0x1f) as usize;
        let register = (address & 0xfc) as u8 | (offset & 3) as u8;
        Some((self.bus.function(slot, (address >> 8 & 7) as u8)?, register))
    }
}

impl PortDevice for ConfigPorts {
    fn read(&self, offset: u16, data: &mut [u8]) {
        data.fill(0xff);
        if offset >= 4 {
            if let Some((device, register)) = self.select(offset) {
                device.config_read(register, data);
            }
        } else if offset == 0 && data.len() == 4 {
            data.copy_from_slice(&self.address.load(Ordering::SeqCst).to_le_bytes());
        }
    }

    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd> {
        match offset {
            0 if data.len() == 4 => self.address.store(to_number(data) as u32, Ordering::SeqCst),
            Self::RESET_CONTROL if power::is_reset_control(data) => return Some(GuestEnd::Reset),
            4.. => {
                if let Some((device, register)) = self.select(offset) {
                    device.config_write(register, data);
                }
            }
            _ => {}
        }
        None
    }
}
