//! The UHCI USB controller of the PIIX3, with a tablet on its first port.
//!
//! A UHCI has no doorbell: it reads the driver's schedule in each frame of 1 ms. A thread does that in batches, inside
//! the gate.
//!
//! ```text
//! stopped --- run bit ---> busy: a batch each 1 ms --- 128 frames without a transfer ---> idle: each 50 ms
//!                            ^------------ a transfer, a register write, or pointer input -----/
//! ```

mod descriptors;
mod registers;
mod saved;
mod schedule;
mod tablet;
#[cfg(test)]
mod tests;

pub use saved::{Report, UhciV1};
pub use tablet::POSITION_MAX;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::intx::IntxFunction;
use super::line::Line;
use super::pci::{ConfigSpace, PciDevice};
use super::saved::SavedDevice;
use super::ticker::{Ticker, Timed};
use super::warnings::Warnings;
use crate::GuestMemory;
use crate::base::clock;
use crate::base::gate::Gate;
use crate::devices::StateError;
use saved::ControllerV1;

const VENDOR_INTEL: u16 = 0x8086;
const DEVICE_PIIX3_USB: u16 = 0x7020;
const CLASS_UHCI: u32 = 0x0c_0300;
const IO_BAR: u8 = 4;
const IO_BYTES: u16 = 0x20;
const CONFIG_USB_RELEASE: u8 = 0x60;
/// The legacy support register. Its bits route events to SMM, which this machine lacks, so they are only stored.
const CONFIG_LEGACY_SUPPORT: u8 = 0xc0;

const FRAME_NS: u64 = 1_000_000;
/// The maximum number of frames that one batch runs. If more are due, the rest are skipped. Drivers schedule each
/// interrupt endpoint at least once in this many frames, so a full batch still polls it.
const BATCH_FRAMES_MAX: u64 = 128;
const BUSY_FRAMES: u32 = 128;
const IDLE_PERIOD: Duration = Duration::from_millis(50);

pub struct Uhci {
    state: Mutex<State>,
    ticker: Ticker,
    function: IntxFunction,
    memory: GuestMemory,
    gate: Arc<Gate>,
    warnings: Warnings,
}

#[derive(Default)]
struct State {
    controller: ControllerV1,
    /// When the current frame began. `None` until the schedule runs.
    frame_start_ns: Option<u64>,
    busy_frames_left: u32,
}

impl Uhci {
    /// The controller's interrupt pin, INTD.
    pub const PIN: u8 = 4;

    /// Creates the USB controller in its power-on state. Once its [`Ticker`] is started, the controller processes USB
    /// frames as time passes.
    pub fn new(line: Line, memory: GuestMemory, gate: Arc<Gate>) -> Self {
        let mut config = ConfigSpace::new(VENDOR_INTEL, DEVICE_PIIX3_USB, CLASS_UHCI);
        config.add_io_bar(IO_BAR, IO_BYTES.into());
        config.set_interrupt_pin(Self::PIN);
        config.set(CONFIG_USB_RELEASE, &[0x10]);
        config.set(CONFIG_LEGACY_SUPPORT, &0x2000u16.to_le_bytes());
        config.allow(CONFIG_LEGACY_SUPPORT, &0x20bfu16.to_le_bytes());
        Self {
            state: Mutex::default(),
            ticker: Ticker::default(),
            function: IntxFunction::new(config, line),
            memory,
            gate,
            warnings: Warnings::default(),
        }
    }

    /// Restarts the frame timer when the vCPU gate opens. The time for which the gate was closed does not count as
    /// frames.
    pub fn resume(&self) {
        let mut state = self.state.lock();
        state.frame_start_ns = None;
        self.hurry(&mut state);
    }

    /// Runs the frames that have ended by this time. The caller is inside the gate.
    pub fn advance(&self, now_ns: u64) {
        let mut state = self.state.lock();
        if !state.controller.is_running() {
            return;
        }
        let start_ns = state.frame_start_ns.unwrap_or(now_ns);
        let frames = now_ns.saturating_sub(start_ns) / FRAME_NS;
        state.frame_start_ns = Some(start_ns + frames * FRAME_NS);
        let memory = self.function.config().is_bus_master().then_some(&self.memory);
        for _ in 0..frames.min(BATCH_FRAMES_MAX) {
            match state.controller.run_frame(memory) {
                Ok(true) => state.busy_frames_left = BUSY_FRAMES,
                Ok(false) => state.busy_frames_left = state.busy_frames_left.saturating_sub(1),
                Err(why) => {
                    if self.warnings.may_warn() {
                        tracing::warn!(%why, "USB controller halted until its driver restarts it");
                    }
                    break;
                }
            }
        }
        self.function.set_pending(state.controller.is_interrupting());
    }

    /// Queues a pointer report for the guest. If no driver is polling the tablet, drops the report and returns false.
    pub fn point(&self, report: Report) -> bool {
        let mut state = self.state.lock();
        let is_polled = state.controller.reaches_tablet() && state.controller.tablet.is_polled();
        if is_polled {
            state.controller.tablet.queue(report);
            self.hurry(&mut state);
        }
        is_polled
    }

    fn hurry(&self, state: &mut State) {
        state.busy_frames_left = BUSY_FRAMES;
        self.ticker.reschedule();
    }
}

impl Timed for Uhci {
    fn tick(&self) -> Option<Duration> {
        self.advance(clock::boottime_ns());
        let state = self.state.lock();
        let is_busy = state.busy_frames_left > 0;
        let period = if is_busy { Duration::from_nanos(FRAME_NS) } else { IDLE_PERIOD };
        state.controller.is_running().then_some(period)
    }

    fn ticker(&self) -> &Ticker {
        &self.ticker
    }
}

impl PciDevice for Uhci {
    fn config_read(&self, register: u8, data: &mut [u8]) {
        self.function.config().read(register, data);
    }

    fn config_write(&self, register: u8, data: &[u8]) {
        self.function.write_config(register, data);
    }

    fn bar_offset(&self, _address: u64) -> Option<u64> {
        None
    }

    fn bar_read(&self, _offset: u64, _data: &mut [u8]) {}

    fn bar_write(&self, _offset: u64, _data: &[u8]) {}

    fn io_offset(&self, port: u16) -> Option<u16> {
        port.checked_sub(self.function.config().io_bar(IO_BAR)?).filter(|at| *at < IO_BYTES)
    }

    fn io_read(&self, offset: u16, data: &mut [u8]) {
        // Drivers wait for the next frame by polling its number.
        if offset == registers::FRAME_NUMBER && self.gate.is_open() {
            self.advance(clock::boottime_ns());
        }
        self.state.lock().controller.read(offset, data);
    }

    fn io_write(&self, offset: u16, data: &[u8]) {
        let mut state = self.state.lock();
        let was_running = state.controller.is_running();
        for (offset, byte) in (offset..IO_BYTES).zip(data) {
            state.controller.write(offset, *byte);
        }
        if !was_running {
            state.frame_start_ns = None;
        }
        // A register write may announce a new transfer, so switch from the idle period to one tick per frame. The
        // exception is the status register, where a write only acknowledges an interrupt.
        if offset != registers::STATUS {
            self.hurry(&mut state);
        }
        self.function.set_pending(state.controller.is_interrupting());
    }
}

impl SavedDevice for Uhci {
    type Form = UhciV1;

    fn save(&self) -> UhciV1 {
        let state = self.state.lock();
        UhciV1 { config: self.function.save(), controller: state.controller.clone() }
    }

    fn restore(&self, saved: &UhciV1) -> Result<(), StateError> {
        saved.controller.tablet.check()?;
        let mut state = self.state.lock();
        self.function.restore(&saved.config)?;
        *state = State { controller: saved.controller.clone(), ..State::default() };
        Ok(())
    }
}
