//! The CMOS memory and real-time clock (MC146818A), from which firmware reads the time and the values that it cannot
//! probe.
//!
//! ```text
//! 0x70  index; bit 7 masks the NMI         0x00..0x0a  the time, UTC      0x34, 0x5b  sizes of memory
//! 0x71  the register that it selects       0x0a..0x0e  control            0x5f        CPUs
//! ```
//!
//! The clock raises no interrupt, so ACPI reports it as absent. Operating systems use kvm-clock. `pc-1` has its own
//! [clock](super::rtc), which uses this device only for the registers that are plain memory.

mod saved;

pub use saved::{CmosV1, REGISTERS};

use parking_lot::Mutex;

use super::PortDevice;
use crate::base::clock;
use crate::devices::StateError;
use crate::kvm::GuestEnd;

const INDEX_MASK: u8 = 0x7f;
const CONTROL_A: u8 = 0x0a;
const CONTROL_B: u8 = 0x0b;
const CONTROL_C: u8 = 0x0c;
const CONTROL_D: u8 = 0x0d;
const CENTURY: u8 = 0x32;
/// The registers for the size of memory from 16 MiB to the PCI hole, and above 4 GiB, in units of 64 KiB.
const MEMORY_LOW: usize = 0x34;
const MEMORY_HIGH: usize = 0x5b;
const CPU_COUNT: usize = 0x5f;

const UPDATE_IN_PROGRESS: u8 = 0x80;
const BINARY: u8 = 4;
const HOURS_24: u8 = 2;
const VALID: u8 = 0x80;
/// After the update flag reads as clear, the time does not change for at least this long.
const UPDATE_NS: u64 = 1_000_000;

pub struct Cmos(Mutex<CmosV1>);

impl Default for Cmos {
    fn default() -> Self {
        let mut registers = vec![0; REGISTERS];
        // The usual divider and rate.
        registers[usize::from(CONTROL_A)] = 0x26;
        registers[usize::from(CONTROL_B)] = HOURS_24;
        registers[usize::from(CONTROL_D)] = VALID;
        Self(Mutex::new(CmosV1 { index: 0, registers }))
    }
}

impl Cmos {
    pub const PORTS: std::ops::Range<u16> = 0x70..0x72;

    /// Stores the vCPU count and the memory size. `low` is the bytes below the PCI hole, and `high` the bytes above 4
    /// GiB.
    pub fn describe(&self, low: u64, high: u64, vcpus: u8) {
        const BELOW: u64 = 16 << 20;
        let registers = &mut self.0.lock().registers;
        let low = (low.saturating_sub(BELOW) >> 16) as u16;
        registers[MEMORY_LOW..][..2].copy_from_slice(&low.to_le_bytes());
        registers[MEMORY_HIGH..][..3].copy_from_slice(&(high >> 16).to_le_bytes()[..3]);
        registers[CPU_COUNT] = vcpus.saturating_sub(1);
    }

    /// Reads a byte of the CMOS memory. On `pc-1`, the RTC device serves the CMOS's I/O ports, and calls this.
    pub fn byte(&self, index: u8) -> u8 {
        self.0.lock().registers[usize::from(index & INDEX_MASK)]
    }

    pub fn set_byte(&self, index: u8, value: u8) {
        self.0.lock().registers[usize::from(index & INDEX_MASK)] = value;
    }

    pub fn save(&self) -> CmosV1 {
        self.0.lock().clone()
    }

    pub fn restore(&self, state: CmosV1) -> Result<(), StateError> {
        if state.registers.len() != REGISTERS {
            return Err(StateError::CmosSize { saved: state.registers.len(), expected: REGISTERS });
        }
        *self.0.lock() = state;
        Ok(())
    }
}

impl CmosV1 {
    fn read(&self, now_ns: u64) -> u8 {
        let index = self.index & INDEX_MASK;
        let stored = self.registers[usize::from(index)];
        let is_binary = self.registers[usize::from(CONTROL_B)] & BINARY != 0;
        match Time::of(now_ns / 1_000_000_000).register(index) {
            Some(value) if is_binary => value,
            Some(value) => value / 10 * 16 + value % 10,
            None if index == CONTROL_A => stored | update_flag(now_ns),
            None => stored,
        }
    }

    /// Writes the selected register. Registers C and D are read-only, and the time always comes from the host.
    fn write(&mut self, value: u8) {
        let index = self.index & INDEX_MASK;
        if !matches!(index, CONTROL_C | CONTROL_D) {
            self.registers[usize::from(index)] = value;
        }
    }
}

/// The update-in-progress flag. It is set shortly before each second ends, so a guest that sees it clear can read a
/// consistent time.
fn update_flag(now_ns: u64) -> u8 {
    let is_near = now_ns % 1_000_000_000 >= 1_000_000_000 - UPDATE_NS;
    if is_near { UPDATE_IN_PROGRESS } else { 0 }
}

pub(super) struct Time {
    pub day_seconds: u64,
    pub weekday: u64,
    pub day: u64,
    pub month: u64,
    pub year: u64,
}

impl Time {
    /// Converts seconds since 1970 to a Gregorian date. The calculation uses years that begin in March.
    pub(super) fn of(seconds: u64) -> Self {
        const DAYS_TO_1970: u64 = 719_468;
        const DAYS_400_YEARS: u64 = 146_097;
        let days = seconds / 86_400;
        let (era, day) =
            ((days + DAYS_TO_1970) / DAYS_400_YEARS, (days + DAYS_TO_1970) % DAYS_400_YEARS);
        let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
        let day = day - (365 * year + year / 4 - year / 100);
        let month = (5 * day + 2) / 153;
        let is_next_year = month >= 10;
        Self {
            day_seconds: seconds % 86_400,
            // The first of January 1970 was a Thursday, and Sunday is 1.
            weekday: (days + 4) % 7 + 1,
            day: day - (153 * month + 2) / 5 + 1,
            month: if is_next_year { month - 9 } else { month + 3 },
            year: era * 400 + year + u64::from(is_next_year),
        }
    }

    fn register(&self, index: u8) -> Option<u8> {
        let value = match index {
            0x00 => self.day_seconds % 60,
            0x02 => self.day_seconds / 60 % 60,
            0x04 => self.day_seconds / 3_600,
            0x06 => self.weekday,
            0x07 => self.day,
            0x08 => self.month,
            0x09 => self.year % 100,
            CENTURY => self.year / 100,
            _ => return None,
        };
        Some(value as u8)
    }
}

impl PortDevice for Cmos {
    fn read(&self, offset: u16, data: &mut [u8]) {
        data.fill(0xff);
        if let ([byte], 1) = (data, offset) {
            *byte = self.0.lock().read(clock::wall_ns());
        }
    }

    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd> {
        match (offset, data) {
            (0, [index]) => self.0.lock().index = *index,
            (1, [value]) => self.0.lock().write(*value),
            _ => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(cmos: &Cmos, seconds: u64, index: u8) -> u8 {
        let mut state = cmos.save();
        state.index = index;
        state.read(seconds * 1_000_000_000)
    }

    #[test]
    fn date_registers_match_the_calendar() {
        let cmos = Cmos::default();
        let all = |seconds| [CENTURY, 9, 8, 7, 6, 4, 2, 0].map(|index| at(&cmos, seconds, index));
        assert_eq!(all(0), [0x19, 0x70, 1, 1, 5, 0, 0, 0]);
        // The 29th of February 2000, a Tuesday, and the second before it.
        assert_eq!(all(951_782_400), [0x20, 0, 2, 0x29, 3, 0, 0, 0]);
        assert_eq!(all(951_782_399), [0x20, 0, 2, 0x28, 2, 0x23, 0x59, 0x59]);
        assert_eq!(all(4_102_444_800), [0x21, 0, 1, 1, 6, 0, 0, 0]);
        assert_eq!(update_flag(1_999_500_000), UPDATE_IN_PROGRESS);
        assert_eq!(update_flag(2_000_500_000), 0);
    }

    #[test]
    fn memory_sizes_and_cpu_count_are_stored_for_firmware() {
        let cmos = Cmos::default();
        cmos.describe(3 << 30, 5 << 30, 4);
        let word = |index| u16::from(at(&cmos, 0, index)) | u16::from(at(&cmos, 0, index + 1)) << 8;
        assert_eq!((word(0x34), word(0x5b), at(&cmos, 0, 0x5f)), (0xbf00, 0x4000, 3));
        assert_eq!(at(&cmos, 0, 0x5d), 1);
    }

    #[test]
    fn guest_writes_change_only_the_memory_registers() {
        let cmos = Cmos::default();
        for index in 0..=0xff {
            cmos.write(0, &[index]);
            cmos.write(1, &[0x5a]);
            cmos.read(1, &mut [0; 4]);
        }
        assert_eq!((at(&cmos, 0, 0x0f), at(&cmos, 0, CONTROL_D)), (0x5a, VALID));
        assert!(cmos.restore(CmosV1 { index: 0, registers: vec![0; 3] }).is_err());
    }
}
