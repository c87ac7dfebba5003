//! Intel's 82540EM gigabit Ethernet controller, for guests without virtio drivers. Sections named in this folder are
//! those of the *PCI/PCI-X Family of Gigabit Ethernet Controllers Software Developer's Manual*.
//!
//! ```text
//! vCPUs -- registers --> Chip <-- descriptors and frames -- worker thread, inside the gate <--> tap
//! ```
//!
//! The [`Chip`] does no I/O and reads no clock. The tap and the rate limits are the same as virtio-net's.

mod chip;
mod eeprom;
mod offload;
mod phy;
mod receive;
mod registers;
mod ring;
mod saved;
mod statistics;
#[cfg(test)]
mod tests;
mod transmit;
mod worker;

pub use receive::Reception;
pub use ring::Fault;
pub use saved::{Chip, E1000V1};

use std::io;
use std::mem::replace;
use std::sync::Arc;

use bellwether_types::vm::NicOptions;
use bellwether_types::{LinkState, Mac};
use parking_lot::Mutex;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::intx::IntxFunction;
use super::line::Line;
use super::net::{Tap, Uplink};
use super::pci::{ConfigSpace, PciDevice};
use super::saved::SavedDevice;
use crate::GuestMemory;
use crate::base::barrier::{Outlet, Window};
use crate::base::clock;
use crate::base::gate::Gate;
use crate::devices::StateError;
use worker::Worker;

const VENDOR_INTEL: u16 = 0x8086;
const DEVICE_82540EM: u16 = 0x100e;
const SUBSYSTEM_PRO_1000_MT: u16 = 0x001e;
const REVISION: u8 = 3;
const CLASS_ETHERNET: u32 = 0x02_0000;
const MEMORY_BAR: u8 = 0;
const IO_BAR: u8 = 1;
const IO_BYTES: u16 = 0x40;

/// One NIC. Its worker ends when it is dropped.
pub struct E1000 {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    function: IntxFunction,
    uplink: Uplink,
    /// Wakes the worker.
    doorbell: EventFd,
}

struct State {
    chip: Chip,
    /// The transmit descriptors that the standby has.
    window: Window,
    /// Set while the worker holds a received frame for which the driver has no buffers.
    is_starved: bool,
    /// The interrupt throttle allows the next interrupt from this time on.
    quiet_until_ns: u64,
    /// Set if the throttle has deferred an interrupt, which the worker raises at `quiet_until_ns`.
    is_throttled: bool,
    is_retired: bool,
}

impl E1000 {
    /// The NIC's interrupt pin, INTA.
    pub const PIN: u8 = 1;

    /// A NIC after power-on. Its tap is not connected yet.
    pub fn new(
        tap: Tap,
        mac: Mac,
        options: &NicOptions,
        memory: GuestMemory,
        gate: Arc<Gate>,
        line: Line,
    ) -> io::Result<Self> {
        let uplink = Uplink::new(vec![tap], mac, options, Arc::clone(&gate));
        // Turn the offloads off, because an existing tap still has those that its last user set.
        uplink.set_offloads(0);
        let state = State {
            chip: Chip::new(mac, uplink.has_link()),
            window: Window::default(),
            is_starved: false,
            quiet_until_ns: 0,
            is_throttled: false,
            is_retired: false,
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            function: IntxFunction::new(config_space(), line),
            uplink,
            doorbell: EventFd::new(EFD_NONBLOCK)?,
        });
        gate.barrier.register(&shared);
        Worker::start(Arc::clone(&shared), options.mbit_s, memory, gate)?;
        Ok(Self { shared })
    }

    pub fn mac(&self) -> Mac {
        self.shared.uplink.mac
    }

    pub fn set_link(&self, state: LinkState) {
        if self.shared.uplink.set_link(state) {
            self.connect();
        }
    }

    /// Connects the tap when the guest resumes. The worker then tells the guest if the link has changed.
    pub fn connect(&self) {
        self.shared.uplink.connect();
        self.shared.ring();
    }

    /// Whether a driver has enabled the NIC and lets it access guest memory.
    pub fn is_active(&self) -> bool {
        let state = self.shared.state.lock();
        self.shared.is_bus_master(&state) && state.chip.is_enabled()
    }

    /// Stops the NIC permanently. It neither accesses guest memory nor interrupts afterwards.
    pub fn retire(&self) {
        self.access(|state| state.is_retired = true);
        self.shared.ring();
    }

    fn access(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.shared.state.lock();
        change(&mut state);
        self.shared.update_interrupt(&mut state);
    }

    fn write(&self, write: impl FnOnce(&mut Chip)) {
        let mut has_work = false;
        self.access(|state| {
            let next = state.chip.head_address(registers::TDBAL);
            write(&mut state.chip);
            if state.chip.head_address(registers::TDBAL) != next {
                state.window = Window::default();
            }
            has_work = state.chip.can_transmit() || state.is_starved;
        });
        if has_work {
            self.shared.ring();
        }
    }
}

impl Drop for E1000 {
    fn drop(&mut self) {
        self.retire();
    }
}

impl Outlet for Shared {
    fn cut(&self, is_first: bool) {
        let State { chip, window, .. } = &mut *self.state.lock();
        window.cut(u16::try_from(chip.owned(registers::TDBAL)).unwrap_or(u16::MAX), is_first);
    }

    fn release(&self, _: bool) {
        self.ring();
    }
}

impl Shared {
    fn ring(&self) {
        let _rung = self.doorbell.write(1);
    }

    fn is_bus_master(&self, state: &State) -> bool {
        !state.is_retired && self.function.config().is_bus_master()
    }

    /// Updates the interrupt pin, but raises it no more often than the driver's interrupt throttle allows.
    fn update_interrupt(&self, state: &mut State) {
        let is_wanted = state.chip.is_interrupting() && !state.is_retired;
        if is_wanted && !self.function.is_pending() {
            let now_ns = clock::boottime_ns();
            if now_ns < state.quiet_until_ns {
                if !replace(&mut state.is_throttled, true) {
                    self.ring();
                }
                return;
            }
            state.quiet_until_ns = now_ns + state.chip.interrupt_interval_ns();
        }
        state.is_throttled = false;
        self.function.set_pending(is_wanted);
    }
}

fn config_space() -> ConfigSpace {
    const CACHE_LINE_AND_LATENCY: u8 = 0x0c;
    let mut config = ConfigSpace::new(VENDOR_INTEL, DEVICE_82540EM, CLASS_ETHERNET);
    config.set_revision(REVISION);
    config.set_subsystem(VENDOR_INTEL, SUBSYSTEM_PRO_1000_MT);
    config.add_memory_bar(MEMORY_BAR, registers::BYTES, false);
    config.add_io_bar(IO_BAR, IO_BYTES.into());
    config.set_interrupt_pin(E1000::PIN);
    config.allow(CACHE_LINE_AND_LATENCY, &[0xff, 0xff]);
    config
}

impl PciDevice for E1000 {
    fn config_read(&self, register: u8, data: &mut [u8]) {
        self.shared.function.config().read(register, data);
    }

    fn config_write(&self, register: u8, data: &[u8]) {
        // Write under the chip's lock, so that no DMA happens after the guest has disabled bus mastering.
        self.write(|_| self.shared.function.write_config(register, data));
    }

    fn bar_offset(&self, address: u64) -> Option<u64> {
        let start = self.shared.function.config().memory_bar(MEMORY_BAR)?;
        address.checked_sub(start).filter(|offset| *offset < registers::BYTES.into())
    }

    fn bar_read(&self, offset: u64, data: &mut [u8]) {
        self.access(|state| state.chip.read_memory(offset, data));
    }

    fn bar_write(&self, offset: u64, data: &[u8]) {
        self.write(|chip| chip.write_memory(offset, data));
    }

    fn io_offset(&self, port: u16) -> Option<u16> {
        let start = self.shared.function.config().io_bar(IO_BAR)?;
        port.checked_sub(start).filter(|offset| *offset < IO_BYTES)
    }

    fn io_read(&self, offset: u16, data: &mut [u8]) {
        self.access(|state| state.chip.read_io(offset, data));
    }

    fn io_write(&self, offset: u16, data: &[u8]) {
        self.write(|chip| chip.write_io(offset, data));
    }
}

impl SavedDevice for E1000 {
    type Form = E1000V1;

    fn save(&self) -> E1000V1 {
        let state = self.shared.state.lock();
        E1000V1 { config: self.shared.function.save(), chip: state.chip.clone() }
    }

    fn restore(&self, saved: &E1000V1) -> Result<(), StateError> {
        saved.chip.check(self.mac())?;
        let mut state = self.shared.state.lock();
        self.shared.function.restore(&saved.config)?;
        state.chip = saved.chip.clone();
        Ok(())
    }
}
