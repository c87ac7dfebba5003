//! The AHCI 1.3 controller of `pc-1`. The CD drive is on port 0, and the SATA disk in slot N is on port N + 1.
//! Machine revision 2 has a second CD drive after those.
//!
//! The controller does no I/O itself. It turns commands into requests for each disk's worker ([`Block::submit`]), which
//! checks the gate and the limits and tracks changes as it does for virtio. Only ports with a device are implemented,
//! so firmware and drivers do not wait for empty ports.
//!
//! One lock covers all ports. A worker takes that lock to complete a request, so no thread may wait for a worker while
//! holding the lock.

mod ata;
mod atapi;
mod command;
mod engine;
mod identify;
mod mmc;
mod port;
mod saved;

pub use saved::{AhciV1, AtaV1, DeviceV1, DriveV1, PortV1, QueueErrorV1, RegistersV1};

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::sync::{Arc, Weak};

use bellwether_types::vm::DiskBus;
use parking_lot::{Mutex, MutexGuard};

use super::block::{Block, Client, DiskController};
use super::line::Line;
use super::pci::{ConfigSpace, PciDevice};
use super::saved::SavedDevice;
use crate::GuestMemory;
use crate::base::gate::Gate;
use crate::devices::StateError;
use port::{Abandoned, Port};

/// Intel's ICH9 in AHCI mode. Drivers bind to the class; OVMF's boot order also needs these IDs.
const VENDOR: u16 = 0x8086;
const DEVICE: u16 = 0x2922;
const CLASS: u32 = 0x01_0601;
const BAR: u8 = 5;
const BAR_BYTES: u32 = 0x1000;
const CD_PORT: u8 = 0;
const SECOND_CD_PORT: u8 = 1 + bellwether_types::DISKS_MAX as u8;

const CAP: u64 = 0x00;
const GHC: u64 = 0x04;
const IS: u64 = 0x08;
const PI: u64 = 0x0c;
const VS: u64 = 0x10;
const PORTS: u64 = 0x100;
const PORT_BYTES: u64 = 0x80;

/// 64-bit addresses, NCQ, command list override, 6 Gbit/s, AHCI only, PIO with several blocks, and 32 slots.
const CAPABILITIES: u32 = 1 << 31 | 1 << 30 | 1 << 24 | 3 << 20 | 1 << 18 | 1 << 15 | 31 << 8;
const VERSION: u32 = 0x0001_0300;
const GHC_RESET: u32 = 1;
const GHC_INTERRUPTS: u32 = 1 << 1;
const GHC_AHCI: u32 = 1 << 31;

pub struct Ahci {
    this: Weak<Self>,
    memory: GuestMemory,
    gate: Arc<Gate>,
    line: Line,
    /// The PCI configuration space. It has its own lock, because the bus reads this device's BAR whenever it looks for
    /// the device that an address belongs to. Take this lock after `state`.
    config: Mutex<ConfigSpace>,
    state: Mutex<State>,
}

struct State {
    is_interrupt_enabled: bool,
    ports: BTreeMap<u8, Port>,
}

impl Ahci {
    /// Creates a controller in its power-on state, with an empty CD drive. Disks are attached through
    /// [`DiskController`].
    pub fn new(memory: GuestMemory, gate: Arc<Gate>, line: Line) -> Arc<Self> {
        let mut config = ConfigSpace::new(VENDOR, DEVICE, CLASS);
        config.set_revision(2);
        config.set_subsystem(VENDOR, DEVICE);
        config.set_interrupt_pin(1);
        config.add_memory_bar(BAR, BAR_BYTES, false);
        let ports = BTreeMap::from([(CD_PORT, Port::cd_drive(CD_PORT))]);
        let (config, state) = (config.into(), State { is_interrupt_enabled: false, ports }.into());
        Arc::new_cyclic(|this| Self { this: this.clone(), memory, gate, line, config, state })
    }

    pub fn add_second_drive(&self) {
        self.state.lock().ports.insert(SECOND_CD_PORT, Port::cd_drive(SECOND_CD_PORT));
    }

    /// Starts the waiting commands if the vCPU gate is open. Call this whenever the gate opens.
    pub fn wake(&self) {
        if let Some(_pass) = self.gate.try_enter(None) {
            self.run(&mut self.state.lock(), ..);
        }
    }

    pub fn is_interrupting(&self) -> bool {
        self.line.is_set()
    }

    /// Starts the waiting commands of `ports`, and updates the interrupt line. The caller must have entered the vCPU
    /// gate.
    fn run(&self, state: &mut State, ports: impl std::ops::RangeBounds<u8>) {
        if self.config.lock().is_bus_master() {
            state.ports.range_mut(ports).for_each(|(_, port)| port.run(&self.memory));
        }
        self.update_line(state);
    }

    fn update_line(&self, state: &State) {
        let is_pending =
            state.is_interrupt_enabled && state.ports.values().any(Port::has_interrupt);
        let mut config = self.config.lock();
        config.set_interrupt_status(is_pending);
        self.line.set(is_pending && !config.is_intx_disabled());
    }

    /// Waits until the disk requests that ports have abandoned no longer access guest memory or their disks. The state
    /// is unlocked during the wait.
    fn drain<'a>(
        &'a self,
        state: MutexGuard<'a, State>,
        abandoned: Vec<Abandoned>,
    ) -> MutexGuard<'a, State> {
        if abandoned.is_empty() {
            return state;
        }
        drop(state);
        abandoned.iter().for_each(|it| it.disk.cancel());
        let mut state = self.state.lock();
        for Abandoned { port, .. } in abandoned {
            state.ports.entry(port).and_modify(|it| it.draining = it.draining.saturating_sub(1));
        }
        state
    }

    /// Applies `change` to the port of `disk`, and waits for any disk requests that the port has abandoned.
    fn change_port(&self, disk: &Block, change: impl FnOnce(&mut Port)) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let abandoned = state.ports.get_mut(&port_of(disk)).and_then(|port| {
            let abandoned = port.abandon();
            change(port);
            abandoned
        });
        self.drain(state, Vec::from_iter(abandoned))
    }

    /// Writes the bits of `mask` in one register.
    fn write(&self, offset: u64, value: u32, mask: u32) {
        let mut state = self.state.lock();
        let abandoned = match offset {
            GHC if value & GHC_RESET != 0 => {
                state.is_interrupt_enabled = false;
                state.ports.values_mut().filter_map(Port::reset).collect()
            }
            GHC if mask & GHC_INTERRUPTS != 0 => {
                state.is_interrupt_enabled = value & GHC_INTERRUPTS != 0;
                Vec::new()
            }
            _ => {
                let port = port_at(offset).and_then(|number| state.ports.get_mut(&number));
                Vec::from_iter(port.and_then(|port| port.write(offset % PORT_BYTES, value, mask)))
            }
        };
        let mut state = self.drain(state, abandoned);
        match port_at(offset) {
            Some(number) => self.run(&mut state, number..=number),
            None => self.run(&mut state, ..),
        }
    }
}

impl State {
    fn read(&self, offset: u64) -> u32 {
        let bits = |is_set: fn(&Port) -> bool| {
            self.ports.values().map(|port| u32::from(is_set(port)) << port.number).sum()
        };
        match offset {
            CAP => CAPABILITIES | self.ports.keys().last().map_or(0, |last| u32::from(*last)),
            GHC => GHC_AHCI | if self.is_interrupt_enabled { GHC_INTERRUPTS } else { 0 },
            IS => bits(Port::has_interrupt),
            PI => bits(|_| true),
            VS => VERSION,
            _ => {
                let port = port_at(offset).and_then(|number| self.ports.get(&number));
                port.map_or(0, |port| port.read(offset % PORT_BYTES))
            }
        }
    }
}

/// The port to which a register belongs.
fn port_at(offset: u64) -> Option<u8> {
    u8::try_from(offset.checked_sub(PORTS)? / PORT_BYTES).ok()
}

fn port_of(block: &Block) -> u8 {
    match block.disk().bus() {
        DiskBus::Cdrom if block.disk().is_second_cd() => SECOND_CD_PORT,
        DiskBus::Cdrom => CD_PORT,
        _ => 1 + block.disk().index() as u8,
    }
}

impl DiskController for Ahci {
    fn attach(&self, disk: &Arc<Block>) {
        disk.set_client(self.this.clone());
        let (number, mut state) = (port_of(disk), self.state.lock());
        let port =
            state.ports.entry(number).or_insert_with(|| Port::disk(number, Arc::clone(disk)));
        port.disk = Some(Arc::clone(disk));
        // Report no media change until a driver has set the port up.
        if let DeviceV1::Cd(drive) = &mut port.device
            && port.registers.command_list != 0
        {
            drive.load();
        }
    }

    fn replace(&self, disk: &Arc<Block>) {
        disk.set_client(self.this.clone());
        drop(self.change_port(disk, |port| port.disk = Some(Arc::clone(disk))));
    }

    fn detach(&self, disk: &Block) {
        let mut state = self.change_port(disk, |port| {
            port.disk = None;
            if let DeviceV1::Cd(drive) = &mut port.device {
                drive.unload();
            }
        });
        state.ports.retain(|_, port| matches!(port.device, DeviceV1::Cd(_)) || port.disk.is_some());
        drop(state);
        // A read that was running fails now, because the drive is empty.
        self.wake();
    }
}

impl Client for Ahci {
    fn complete(&self, tag: u32, is_ok: bool) {
        let [slot, number, ..] = tag.to_le_bytes();
        let mut state = self.state.lock();
        if let Some(port) = state.ports.get_mut(&number) {
            port.complete(&self.memory, slot, is_ok);
        }
        self.run(&mut state, number..=number);
    }
}

impl PciDevice for Ahci {
    fn config_read(&self, register: u8, data: &mut [u8]) {
        self.config.lock().read(register, data);
    }

    fn config_write(&self, register: u8, data: &[u8]) {
        let mut state = self.state.lock();
        let is_cut_off = {
            let mut config = self.config.lock();
            let was_master = config.is_bus_master();
            config.write(register, data);
            was_master && !config.is_bus_master()
        };
        let abandoned = if is_cut_off {
            state.ports.values_mut().filter_map(Port::cut_off).collect()
        } else {
            Vec::new()
        };
        self.run(&mut self.drain(state, abandoned), ..);
    }

    fn bar_offset(&self, address: u64) -> Option<u64> {
        let offset = address.checked_sub(self.config.lock().memory_bar(BAR)?)?;
        (offset < u64::from(BAR_BYTES)).then_some(offset)
    }

    fn bar_read(&self, offset: u64, data: &mut [u8]) {
        let state = self.state.lock();
        for (at, byte) in (offset..).zip(data) {
            *byte = state.read(at & !3).to_le_bytes()[at as usize % 4];
        }
    }

    /// Handles a write to the controller's registers. Drivers write one whole register at a time, but any other access
    /// is handled too, by splitting it at register boundaries.
    fn bar_write(&self, mut offset: u64, mut data: &[u8]) {
        while !data.is_empty() {
            let skipped = offset as usize % 4;
            let (part, rest) = data.split_at(data.len().min(4 - skipped));
            let mask = u32::MAX >> (32 - 8 * part.len());
            let value = super::to_number(part) as u32;
            self.write(offset & !3, value << (8 * skipped), mask << (8 * skipped));
            offset += part.len() as u64;
            data = rest;
        }
    }
}

impl SavedDevice for Ahci {
    type Form = AhciV1;

    fn save(&self) -> AhciV1 {
        let state = self.state.lock();
        let saved = |port: &Port| PortV1 {
            number: port.number,
            registers: port.registers,
            device: port.device,
        };
        AhciV1 {
            config: self.config.lock().save(),
            is_interrupt_enabled: state.is_interrupt_enabled,
            ports: state.ports.values().map(saved).collect(),
        }
    }

    /// Restores the controller's saved state. Commands that were incomplete at the save are restarted later, by
    /// [`Ahci::wake`].
    fn restore(&self, saved: &AhciV1) -> Result<(), StateError> {
        let mut state = self.state.lock();
        let theirs = Vec::from_iter(saved.ports.iter().map(|port| port.number));
        let ours = Vec::from_iter(state.ports.keys().copied());
        if theirs != ours {
            return Err(StateError::SataPorts { saved: theirs, actual: ours });
        }
        for (port, saved) in state.ports.values().zip(&saved.ports) {
            if discriminant(&port.device) != discriminant(&saved.device)
                || !saved.registers.is_valid()
            {
                return Err(StateError::SataPort { port: port.number });
            }
        }
        self.config.lock().restore(&saved.config)?;
        state.is_interrupt_enabled = saved.is_interrupt_enabled;
        let mut abandoned = Vec::new();
        for (port, saved) in state.ports.values_mut().zip(&saved.ports) {
            port.registers = saved.registers;
            port.device = saved.device;
            abandoned.extend(port.abandon());
        }
        self.update_line(&self.drain(state, abandoned));
        Ok(())
    }
}
