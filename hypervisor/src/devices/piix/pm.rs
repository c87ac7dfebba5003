//! The power management function (Intel 82371AB, chapter 7): ACPI's fixed hardware with the PM timer, and an SMBus
//! without devices.
//!
//! ```text
//! +0  PM1 status, enable and control    +8  timer, 24 bits at 3.579545 MHz    +12  GPE status and enable
//! ```
//!
//! The firmware chooses where these ports are: SeaBIOS 0x600, OVMF 0xb000. They are always at 0x600 as well, so the
//! ACPI tables can be written before the firmware runs.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::PowerManagementV1;
use crate::base::{clock, layout};
use crate::devices::StateError;
use crate::devices::pci::{ConfigSpace, PciDevice};
use crate::devices::power::AcpiPm;
use crate::devices::saved::SavedDevice;
use crate::devices::ticker::{Ticker, Timed};
use crate::devices::{MovablePortDevice, PortDevice};
use crate::kvm::GuestEnd;

/// Registers of the configuration space.
const PM_BASE: u8 = 0x40;
const PM_BASE_MASK: u16 = 0xffc0;
const DEVICE_ACTIVITY_B: u8 = 0x58;
const PM_MISC: u8 = 0x80;
const PM_PORTS_ENABLED: u8 = 1;
const SMBUS_BASE: u8 = 0x90;
const SMBUS_CONFIG: u8 = 0xd2;

const PORT_COUNT: u16 = 16;
const TIMER: u16 = layout::PM_TIMER_PORT - layout::PM1_EVENT_PORT;
const EVENTS: u16 = layout::PC_GENERAL_EVENT_PORT - layout::PM1_EVENT_PORT;
/// The offset of the general-purpose event registers within [`AcpiPm`].
const ACPI_PM_EVENTS: u16 = layout::GENERAL_EVENT_PORT - layout::PM1_EVENT_PORT;

const TIMER_HZ: u128 = 3_579_545;
const TIMER_MASK: u64 = 0xff_ffff;
/// The timer's event is raised whenever its top bit changes.
const OVERFLOW_TICKS: u64 = 1 << 23;

const SMBUS_STATUS: u16 = 0;
const SMBUS_CONTROL: u16 = 2;
const SMBUS_START: u8 = 1 << 6;
const SMBUS_NO_ANSWER: u8 = 1 << 2;

pub struct PowerManagement {
    state: Mutex<State>,
    acpi_pm: Arc<AcpiPm>,
    ticker: Ticker,
}

struct State {
    config: ConfigSpace,
    timer: Timer,
    smbus_status: u8,
}

/// The PM timer. Like the TSC, it runs during a pause, and continues from its saved value after a restore.
struct Timer {
    start_ticks: u64,
    /// The CLOCK_BOOTTIME at which the timer's count was `start_ticks`.
    start_ns: u64,
    /// The tick count at which the timer's top bit next changes, which raises the timer's ACPI event.
    overflow_at: u64,
}

impl Timer {
    fn starting(ticks: u32, has_overflowed: bool, now_ns: u64) -> Self {
        let start_ticks = u64::from(ticks);
        let overflow_at = if has_overflowed { 0 } else { next_overflow(start_ticks) };
        Self { start_ticks, start_ns: now_ns, overflow_at }
    }

    fn ticks(&self, now_ns: u64) -> u64 {
        let elapsed_ns = u128::from(now_ns.saturating_sub(self.start_ns));
        self.start_ticks + (elapsed_ns * TIMER_HZ / 1_000_000_000) as u64
    }
}

fn next_overflow(ticks: u64) -> u64 {
    (ticks + 1).next_multiple_of(OVERFLOW_TICKS)
}

impl PowerManagement {
    /// The fixed ports of the device. It responds here even if firmware also maps it elsewhere.
    pub const PORTS: Range<u16> = layout::PM1_EVENT_PORT..layout::PM1_EVENT_PORT + PORT_COUNT;

    pub fn new(acpi_pm: Arc<AcpiPm>) -> Self {
        /// SeaBIOS takes this bit to mean that SMM is set up, and then does not use SMM.
        const SMI_FROM_APM_PORT: u32 = 1 << 25;
        const SMBUS_ENABLED_ON_IRQ_9: u8 = 0x09;
        // Use revision 3, because Linux assumes that the timer of earlier revisions is faulty.
        let mut config = super::function(0x7113, 0x06_8000, 3);
        config.set(PM_BASE, &[1]);
        config.allow(PM_BASE, &PM_BASE_MASK.to_le_bytes());
        config.allow(PM_MISC, &[PM_PORTS_ENABLED]);
        config.set(DEVICE_ACTIVITY_B, &SMI_FROM_APM_PORT.to_le_bytes());
        config.set(SMBUS_BASE, &(layout::SMBUS_PORT | 1).to_le_bytes());
        config.set(SMBUS_CONFIG, &[SMBUS_ENABLED_ON_IRQ_9]);
        let timer = Timer::starting(0, false, clock::boottime_ns());
        let state = Mutex::new(State { config, timer, smbus_status: 0 });
        Self { state, acpi_pm, ticker: Ticker::default() }
    }

    /// Raises the timer's ACPI event if it is due, and returns the current tick count.
    fn advance(&self) -> u64 {
        let timer = &mut self.state.lock().timer;
        let ticks = timer.ticks(clock::boottime_ns());
        if ticks >= timer.overflow_at {
            timer.overflow_at = next_overflow(ticks);
            self.acpi_pm.raise_timer_event();
        }
        ticks
    }
}

/// Translates a port offset to the corresponding offset in [`AcpiPm`]. `None` for the timer, and beyond the registers.
fn in_acpi_pm(offset: u16) -> Option<u16> {
    match offset {
        ..TIMER => Some(offset),
        EVENTS..PORT_COUNT => Some(offset - EVENTS + ACPI_PM_EVENTS),
        _ => None,
    }
}

impl PortDevice for PowerManagement {
    fn read(&self, offset: u16, data: &mut [u8]) {
        let timer = (self.advance() & TIMER_MASK).to_le_bytes();
        for (at, byte) in (offset..).zip(data) {
            match in_acpi_pm(at) {
                Some(at) => self.acpi_pm.read(at, std::slice::from_mut(byte)),
                None => *byte = timer.get(usize::from(at - TIMER)).copied().unwrap_or(0),
            }
        }
    }

    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd> {
        self.advance();
        let had_listener = self.acpi_pm.is_timer_event_enabled();
        let mut bytes = (offset..).zip(data);
        let end = bytes.find_map(|(at, byte)| self.acpi_pm.write(in_acpi_pm(at)?, &[*byte]));
        if self.acpi_pm.is_timer_event_enabled() != had_listener {
            self.ticker.reschedule();
        }
        end
    }
}

impl MovablePortDevice for PowerManagement {
    fn offset_of(&self, port: u16) -> Option<u16> {
        let config = &self.state.lock().config;
        let is_enabled = config.dword(PM_MISC) as u8 & PM_PORTS_ENABLED != 0;
        let offset = port.checked_sub(config.dword(PM_BASE) as u16 & PM_BASE_MASK)?;
        (is_enabled && offset < PORT_COUNT).then_some(offset)
    }
}

impl Timed for PowerManagement {
    fn tick(&self) -> Option<Duration> {
        let ticks = self.advance();
        let left_ns = (u128::from(next_overflow(ticks) - ticks) * 1_000_000_000).div_ceil(TIMER_HZ);
        if !self.acpi_pm.is_timer_event_enabled() {
            return None;
        }
        Some(Duration::from_nanos(left_ns as u64))
    }

    fn ticker(&self) -> &Ticker {
        &self.ticker
    }
}

/// The I/O ports of this PCI function are the SMBus registers. Without those registers, Linux logs an error at every
/// boot.
impl PciDevice for PowerManagement {
    fn config_read(&self, register: u8, data: &mut [u8]) {
        self.state.lock().config.read(register, data);
    }

    fn config_write(&self, register: u8, data: &[u8]) {
        self.state.lock().config.write(register, data);
    }

    fn io_offset(&self, port: u16) -> Option<u16> {
        port.checked_sub(layout::SMBUS_PORT).filter(|offset| *offset < PORT_COUNT)
    }

    fn io_read(&self, offset: u16, data: &mut [u8]) {
        data.fill(0);
        if let (SMBUS_STATUS, [status, ..]) = (offset, data) {
            *status = self.state.lock().smbus_status;
        }
    }

    fn io_write(&self, offset: u16, data: &[u8]) {
        let status = &mut self.state.lock().smbus_status;
        match (offset, data) {
            (SMBUS_STATUS, [cleared, ..]) => *status &= !cleared,
            (SMBUS_CONTROL, [control, ..]) if control & SMBUS_START != 0 => {
                *status = SMBUS_NO_ANSWER;
            }
            _ => {}
        }
    }
}

impl SavedDevice for PowerManagement {
    type Form = PowerManagementV1;

    fn save(&self) -> PowerManagementV1 {
        let State { config, timer, smbus_status } = &*self.state.lock();
        let ticks = timer.ticks(clock::boottime_ns());
        PowerManagementV1 {
            config: config.save(),
            ticks: (ticks & TIMER_MASK) as u32,
            has_overflowed: ticks >= timer.overflow_at,
            smbus_status: *smbus_status,
        }
    }

    fn restore(&self, saved: &PowerManagementV1) -> Result<(), StateError> {
        let mut state = self.state.lock();
        state.config.restore(&saved.config)?;
        state.timer = Timer::starting(saved.ticks, saved.has_overflowed, clock::boottime_ns());
        state.smbus_status = saved.smbus_status;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::line::tests::recorded;

    fn device() -> (PowerManagement, impl Fn() -> Vec<(u32, bool)>) {
        let (interrupts, changes) = recorded();
        (PowerManagement::new(Arc::new(AcpiPm::new(interrupts.isa(layout::SCI_IRQ)))), changes)
    }

    fn read(pm: &PowerManagement, offset: u16) -> u32 {
        let mut data = [0; 4];
        pm.read(offset, &mut data);
        u32::from_le_bytes(data)
    }

    #[test]
    fn pm_ports_can_be_relocated_and_power_off_works_at_the_new_base() {
        let (pm, _) = device();
        pm.config_write(PM_BASE, &0xb001u32.to_le_bytes());
        assert_eq!(pm.offset_of(0xb004), None);
        pm.config_write(PM_MISC, &[1]);
        assert_eq!([0xafff, 0xb004, 0xb010].map(|port| pm.offset_of(port)), [None, Some(4), None]);
        assert_eq!(pm.write(4, &[0, 0]), None);
        assert_eq!(pm.write(4, &[0, 0x20]), Some(GuestEnd::Shutdown));
    }

    #[test]
    fn the_timer_has_acpis_frequency_and_continues_after_a_restore() {
        assert_eq!(Timer::starting(5, false, 7).ticks(2_000_000_007), 5 + 2 * 3_579_545);
        let (pm, _) = device();
        let begun = Timer::starting(0x12_3456, false, clock::boottime_ns());
        pm.restore(&PowerManagementV1 { ticks: 0x12_3456, ..pm.save() }).unwrap();
        let ticks = u64::from(read(&pm, TIMER));
        assert!((0x12_3456..=begun.ticks(clock::boottime_ns())).contains(&ticks));
    }

    #[test]
    fn a_timer_overflow_raises_the_interrupt_once_it_is_enabled() {
        let (pm, changes) = device();
        pm.restore(&PowerManagementV1 { has_overflowed: true, ..pm.save() }).unwrap();
        assert_eq!((pm.tick(), read(&pm, 0), changes()), (None, 1, vec![]));
        pm.write(2, &[1, 0]);
        assert!(pm.tick().unwrap() < Duration::from_millis(2344));
        pm.write(0, &[1, 0]);
        assert_eq!(changes(), [(9, true), (9, false)]);
    }

    #[test]
    fn general_purpose_events_raise_and_clear_the_acpi_interrupt() {
        let (pm, changes) = device();
        pm.write(EVENTS + 2, &[2]);
        pm.acpi_pm.raise(1);
        assert_eq!(read(&pm, EVENTS), 0x0002_0002);
        pm.write(EVENTS, &[2]);
        assert_eq!(changes(), [(9, true), (9, false)]);
    }
}
