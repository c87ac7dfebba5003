//! The guest watchdog, an Intel 6300ESB, for which Linux has a driver. It is idle until a program in the guest
//! opens `/dev/watchdog`. After that, the VM is stopped if the program does not reload it in time.
//!
//! ```text
//! guest free to run      |=========|          |======|     |====> timeout: the VM is stopped
//! paused, saved, migrating         |- - - - - |      |- - -|
//! ```
//!
//! The timer runs only while the guest can reload it: not while the gate is closed, and not until all restored memory
//! is loaded. The watchdog's thread wakes at least once per `STEP`, and counts at most one `STEP` each time, however
//! long it has really slept. So a stall of the VMM or the host does not trigger the watchdog.

mod saved;
mod timer;

pub use saved::WatchdogV1;

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use bellwether_memory::GuestRam;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::pci::{ConfigSpace, PciDevice};
use super::saved::{SavedError, mismatch};
use super::to_number;
use crate::base::gate::{Gate, Hold};
use crate::base::{clock, layout};
use crate::kvm::{EndSink, GuestEnd};
use timer::{Mode, REGISTERS_BYTES, TimerV1};

const VENDOR_INTEL: u16 = 0x8086;
const DEVICE_6300ESB_WATCHDOG: u16 = 0x25ab;
/// A system peripheral that fits no other class.
const CLASS: u32 = 0x08_8000;
/// The 16-bit configuration register: clock rate, first-stage interrupt (not implemented) and output enable.
const CONFIG: u8 = 0x60;
const CONFIG_WRITABLE: u16 = 0x27;
/// The 8-bit lock register: enable, timer mode, and the bit that locks both.
const LOCK: u8 = 0x68;
const LOCK_WRITABLE: u8 = 0x7;
const LOCKED: u8 = 1;

const STEP: Duration = Duration::from_millis(500);

/// The watchdog of a VM.
pub struct Watchdog {
    state: Mutex<State>,
    /// Notified when the countdown starts or is reloaded.
    changed: Condvar,
    gate: Arc<Gate>,
    ram: Arc<GuestRam>,
    on_end: EndSink,
}

struct State {
    config: ConfigSpace,
    timer: TimerV1,
    /// The CLOCK_BOOTTIME up to which the guest's run time has been counted.
    counted_ns: u64,
}

impl Watchdog {
    /// Creates the device as firmware would leave it, and starts its thread. The thread idles until the guest enables
    /// the watchdog.
    pub fn start(gate: Arc<Gate>, ram: Arc<GuestRam>, on_end: EndSink) -> io::Result<Arc<Self>> {
        let state = State { config: new_config(), timer: TimerV1::default(), counted_ns: 0 };
        let (state, changed) = (Mutex::new(state), Condvar::new());
        let watchdog = Arc::new(Self { state, changed, gate, ram, on_end });
        let watcher = Arc::clone(&watchdog);
        thread::Builder::new().name("watchdog".into()).spawn(move || watcher.watch())?;
        Ok(watchdog)
    }

    /// Unassigns the BAR, as after power-on.
    pub fn unmap(&self) {
        self.state.lock().config.clear_bar0();
    }

    pub fn save(&self) -> WatchdogV1 {
        let state = self.state.lock();
        WatchdogV1 { config: state.config.save(), timer: state.timer }
    }

    pub fn restore(&self, saved: &WatchdogV1) -> Result<(), SavedError> {
        // Start from a new configuration space, because the guest may have made the current lock register read-only.
        let mut config = new_config();
        config.restore(&saved.config).map_err(mismatch::<WatchdogV1>)?;
        let mut state = self.state.lock();
        state.config = config;
        state.keep_locked();
        state.timer = saved.timer;
        self.begin_counting(state);
        Ok(())
    }

    fn watch(&self) {
        loop {
            self.gate.wait_open();
            // If the guest was paused just as the timer expired, `hold_if_open` fails. The loop then waits for the
            // guest to resume, and ends the VM at that point.
            if self.wait() && self.gate.hold_if_open(Hold::Ended) {
                tracing::warn!("guest watchdog expired");
                return (self.on_end)(GuestEnd::Watchdog);
            }
        }
    }

    /// Waits until the timer is running, and then sleeps for at most `STEP`. Returns true if the watchdog has expired.
    fn wait(&self) -> bool {
        let is_idle = |state: &mut State| state.timer.left_ns().is_none();
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, is_idle);
        let left = Duration::from_nanos(state.timer.left_ns().unwrap_or(0));
        self.changed.wait_for(&mut state, left.min(STEP));
        let free_since = if self.ram.is_whole() { self.gate.open_since() } else { None };
        state.count(free_since, clock::boottime_ns())
    }

    /// Starts counting from now, so that earlier time is not charged to the timer's new value.
    fn begin_counting(&self, mut state: MutexGuard<'_, State>) {
        state.counted_ns = clock::boottime_ns();
        drop(state);
        self.changed.notify_all();
    }
}

impl State {
    fn mode(&self) -> Mode {
        Mode::of(self.config.dword(CONFIG) as u16, self.config.dword(LOCK) as u8)
    }

    /// Makes the lock register read-only once its lock bit is set.
    fn keep_locked(&mut self) {
        if self.config.dword(LOCK) as u8 & LOCKED != 0 {
            self.config.allow(LOCK, &[0]);
        }
    }

    /// Subtracts from the timer the time for which the guest was able to run since the last call. Returns true if the
    /// watchdog has expired.
    fn count(&mut self, free_since: Option<u64>, now_ns: u64) -> bool {
        let from = free_since.map_or(now_ns, |since| since.max(self.counted_ns));
        self.counted_ns = now_ns;
        let passed = now_ns.saturating_sub(from).min(STEP.as_nanos() as u64);
        let mode = self.mode();
        self.timer.pass(passed, mode)
    }
}

fn new_config() -> ConfigSpace {
    let mut config = ConfigSpace::new(VENDOR_INTEL, DEVICE_6300ESB_WATCHDOG, CLASS);
    let bar = layout::PCI_WINDOW_START + layout::SLOT_WATCHDOG as u64 * layout::PCI_SLOT_BYTES;
    config.set_bar0(bar as u32, REGISTERS_BYTES);
    config.allow(CONFIG, &CONFIG_WRITABLE.to_le_bytes());
    config.allow(LOCK, &[LOCK_WRITABLE]);
    config
}

impl PciDevice for Watchdog {
    fn config_read(&self, register: u8, data: &mut [u8]) {
        self.state.lock().config.read(register, data);
    }

    fn config_write(&self, register: u8, data: &[u8]) {
        let mut state = self.state.lock();
        state.config.write(register, data);
        state.keep_locked();
        let mode = state.mode();
        if mode.is_on != state.timer.is_on {
            state.timer.switch(mode);
            self.begin_counting(state);
        }
    }

    fn bar_offset(&self, address: u64) -> Option<u64> {
        let offset = address.checked_sub(self.state.lock().config.bar0()?)?;
        (offset < u64::from(REGISTERS_BYTES)).then_some(offset)
    }

    fn bar_read(&self, offset: u64, data: &mut [u8]) {
        let word = self.state.lock().timer.read(offset).to_le_bytes();
        for (index, byte) in data.iter_mut().enumerate() {
            *byte = word.get(index).copied().unwrap_or(0);
        }
    }

    fn bar_write(&self, offset: u64, data: &[u8]) {
        let mut state = self.state.lock();
        let mode = state.mode();
        if state.timer.write(offset, to_number(data) as u32, mode) {
            self.begin_counting(state);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::{Receiver, channel};

    const ON: u8 = 1 << 1;
    const TICKS_A_SECOND: u32 = 1017;

    /// A running watchdog with `ticks` per stage, and the channel on which it reports its expiry.
    fn started(ticks: u32) -> (Arc<Watchdog>, Receiver<GuestEnd>) {
        let (sender, expiry) = channel();
        let on_end: EndSink = Arc::new(move |end| sender.send(end).unwrap());
        let ram = Arc::new(GuestRam::new(2 << 20).unwrap());
        let watchdog = Watchdog::start(Arc::new(Gate::new()), ram, on_end).unwrap();
        for (offset, value) in [(0x0, ticks), (0x4, ticks)] {
            for unlock in [0x80u16, 0x86] {
                watchdog.bar_write(0xc, &unlock.to_le_bytes());
            }
            watchdog.bar_write(offset, &value.to_le_bytes());
        }
        watchdog.config_write(LOCK, &[ON]);
        (watchdog, expiry)
    }

    #[test]
    fn watchdog_expires_only_while_the_guest_runs() {
        const LONG: Duration = Duration::from_secs(60);
        let (watchdog, expiry) = started(10);
        assert!(expiry.recv_timeout(Duration::from_millis(100)).is_err(), "it is held");
        watchdog.gate.release(Hold::NotStarted);
        assert!(expiry.recv_timeout(Duration::from_millis(100)).is_err(), "it has not run yet");
        let _vcpu = watchdog.gate.enter(|| {});
        assert_eq!(expiry.recv_timeout(LONG), Ok(GuestEnd::Watchdog));
        assert!(watchdog.gate.is_held(Hold::Ended));
    }

    #[test]
    fn only_the_guests_run_time_is_counted() {
        const SECOND: u64 = 1_000_000_000;
        let (watchdog, _receiver) = started(2 * TICKS_A_SECOND);
        let mut state = watchdog.state.lock();
        let begun = state.counted_ns;
        let mut left = |free_since: Option<u64>, at: u64| {
            assert!(!state.count(free_since.map(|since| begun + since), begun + at));
            state.timer.left_ns().unwrap() / 100_000_000
        };
        assert_eq!(left(Some(0), SECOND / 5), 17);
        assert_eq!(left(None, 9 * SECOND), 17, "held for a while");
        assert_eq!(left(Some(9 * SECOND), 9 * SECOND + SECOND / 5), 15);
        assert_eq!(
            left(Some(20 * SECOND), 20 * SECOND + SECOND / 5),
            13,
            "paused between two counts"
        );
        assert_eq!(left(Some(20 * SECOND), 99 * SECOND), 8, "the host stalled");
    }

    #[test]
    fn locked_watchdog_stays_enabled_after_a_restore() {
        let (watchdog, _receiver) = started(TICKS_A_SECOND);
        watchdog.config_write(LOCK, &[ON | LOCKED]);
        watchdog.config_write(LOCK, &[0]);
        let saved = watchdog.save();
        assert!(saved.timer.is_on);
        let (other, _receiver) = started(1);
        other.restore(&saved).unwrap();
        other.config_write(LOCK, &[0]);
        assert_eq!(other.save(), saved);
    }

    #[test]
    fn lock_does_not_prevent_restoring_an_earlier_state() {
        let (watchdog, _receiver) = started(TICKS_A_SECOND);
        let earlier = watchdog.save();
        watchdog.config_write(LOCK, &[ON | LOCKED]);
        watchdog.restore(&earlier).unwrap();
        watchdog.config_write(LOCK, &[0]);
        assert!(!watchdog.save().timer.is_on);
    }
}
