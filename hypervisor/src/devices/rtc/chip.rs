//! The clock registers of an MC146818A, as a function of the host's wall clock.
//!
//! ```text
//! 0, 2, 4  second, minute, hour    1, 3, 5  the alarm     6..9  weekday, day, month, year    0x32  century
//! 0xa  update in progress, divider, rate                  0xb   SET, enabled interrupts, formats
//! 0xc  interrupt flags, cleared by a read                 0xd   the battery is good
//! ```

use bellwether_types::vm::CLOCK_OFFSET_MINUTES_MAX;

use super::{DateV1, RtcV1};
use crate::devices::cmos::Time;

const SECOND_NS: u64 = 1_000_000_000;
const DAY_SECONDS: u64 = 86_400;

const HOUR: u8 = 0x04;
const WEEKDAY: u8 = 0x06;
const RATE: u8 = 0x0a;
const CONTROL: u8 = 0x0b;
const FLAGS: u8 = 0x0c;
const BATTERY: u8 = 0x0d;
const CENTURY: u8 = 0x32;

/// Bits of register A.
const UPDATE_IN_PROGRESS: u8 = 0x80;
const DIVIDER_RESET: u8 = 0x60;
/// Bits of register B. The three interrupts have the same bits in register C.
const SET: u8 = 0x80;
const PERIODIC: u8 = 0x40;
const ALARM: u8 = 0x20;
const UPDATE: u8 = 0x10;
const BINARY: u8 = 0x04;
const HOURS_24: u8 = 0x02;

const AFTERNOON: u8 = 0x80;
const ALARM_ANY: u8 = 0xc0;
/// The update-in-progress flag is set this long before each update of the clock.
const UPDATE_NS: u64 = 500_000;

impl DateV1 {
    fn of(seconds: u64) -> Self {
        let Time { day_seconds, day, month, year, .. } = Time::of(seconds);
        Self {
            century: (year / 100 % 100) as u8,
            year: (year % 100) as u8,
            month: month as u8,
            day: day as u8,
            hour: (day_seconds / 3600) as u8,
            minute: (day_seconds / 60 % 60) as u8,
            second: (day_seconds % 60) as u8,
        }
    }

    /// Converts this date to seconds since 1970. A field that is out of range carries into the next larger unit. Dates
    /// before 1970 are clamped to its first day.
    fn seconds(self) -> u64 {
        const DAYS_TO_1970: u64 = 719_468;
        let year = u64::from(self.century) * 100 + u64::from(self.year);
        // Count in years that begin in March, so that a leap day comes last.
        let months = (year * 12 + u64::from(self.month)).saturating_sub(3);
        let (year, month) = (months / 12, months % 12);
        let days = year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5;
        let days = (days + u64::from(self.day)).saturating_sub(DAYS_TO_1970 + 1);
        let minutes = u64::from(self.hour) * 60 + u64::from(self.minute);
        days * DAY_SECONDS + minutes * 60 + u64::from(self.second)
    }

    fn field(&mut self, index: u8) -> Option<&mut u8> {
        Some(match index {
            0x00 => &mut self.second,
            0x02 => &mut self.minute,
            HOUR => &mut self.hour,
            0x07 => &mut self.day,
            0x08 => &mut self.month,
            0x09 => &mut self.year,
            CENTURY => &mut self.century,
            _ => return None,
        })
    }
}

impl RtcV1 {
    /// A clock that shows the host's time, in UTC.
    pub(super) fn new(now_ns: u64) -> Self {
        Self {
            index: 0,
            date: DateV1::of(now_ns / SECOND_NS),
            date_ns: now_ns - now_ns % SECOND_NS,
            seen_ns: now_ns,
            alarm: [0; 3],
            // 32,768 Hz, and a periodic rate of 1,024 Hz.
            rate: 0x26,
            control: HOURS_24,
            flags: 0,
        }
    }

    /// Sets a new clock ahead of UTC.
    pub(super) fn set_ahead(&mut self, minutes: i32) {
        self.date = DateV1::of(self.date.seconds().saturating_add_signed(i64::from(minutes) * 60));
    }

    /// The offset from UTC of the time zone whose time the clock shows, within two minutes. `None` for any other time,
    /// so that a guest's wrong clock does not outlast its reboot.
    pub(super) fn zone_minutes(&self) -> Option<i32> {
        const QUARTER_HOUR: i64 = 900;
        let ahead = self.date.seconds() as i64 - (self.date_ns / SECOND_NS) as i64;
        let zone = (ahead + QUARTER_HOUR / 2).div_euclid(QUARTER_HOUR) * QUARTER_HOUR;
        let minutes = i32::try_from(zone / 60).ok()?;
        let is_zone =
            ahead.abs_diff(zone) <= 120 && minutes.unsigned_abs() <= CLOCK_OFFSET_MINUTES_MAX;
        (is_zone && self.is_counting()).then_some(minutes)
    }

    /// Whether the selected register belongs to the clock rather than to the plain CMOS memory.
    pub(super) fn is_clock_selected(&self) -> bool {
        self.index <= BATTERY || self.index == CENTURY
    }

    pub(super) fn is_interrupting(&self) -> bool {
        self.flags & self.control & (PERIODIC | ALARM | UPDATE) != 0
    }

    /// Advances the date to `now_ns`, and sets the interrupt flags for the elapsed time. If the host's clock is set
    /// back, the date goes back too.
    pub(super) fn advance(&mut self, now_ns: u64) {
        if self.period_ns().is_some_and(|period| now_ns / period != self.seen_ns / period) {
            self.flags |= PERIODIC;
        }
        self.seen_ns = now_ns;
        let elapsed_ns = i128::from(now_ns) - i128::from(self.date_ns);
        let elapsed = elapsed_ns.div_euclid(SECOND_NS.into()) as i64;
        self.date_ns = now_ns.saturating_sub(elapsed_ns.rem_euclid(SECOND_NS.into()) as u64);
        if elapsed == 0 || !self.is_counting() {
            return;
        }
        let before = self.date.seconds();
        let after = before.saturating_add_signed(elapsed);
        self.date = DateV1::of(after);
        self.flags |= UPDATE;
        if (before + 1..=after.min(before + DAY_SECONDS)).any(|second| self.is_alarm(second)) {
            self.flags |= ALARM;
        }
    }

    /// The time from the last [`Self::advance`] until the interrupt may be raised.
    pub(super) fn next_interrupt_ns(&self) -> Option<u64> {
        if self.is_interrupting() {
            return None;
        }
        let period = if self.control & PERIODIC != 0 { self.period_ns() } else { None };
        let periodic = period.map(|period| period - self.seen_ns % period);
        let is_watched = self.control & (ALARM | UPDATE) != 0 && self.is_counting();
        let update = if is_watched { Some(self.until_update_ns()) } else { None };
        periodic.into_iter().chain(update).min()
    }

    /// Reads the selected register. The caller must call [`Self::advance`] first.
    pub(super) fn read(&mut self) -> u8 {
        const INTERRUPTING: u8 = 0x80;
        const BATTERY_GOOD: u8 = 0x80;
        match self.index {
            index @ (1 | 3 | 5) => self.alarm[usize::from(index / 2)],
            HOUR => self.encode_hour(self.date.hour),
            WEEKDAY => Time::of(self.date.seconds()).weekday as u8,
            RATE if self.is_counting() && self.until_update_ns() <= UPDATE_NS => {
                self.rate | UPDATE_IN_PROGRESS
            }
            RATE => self.rate,
            CONTROL => self.control,
            FLAGS => {
                let summary = if self.is_interrupting() { INTERRUPTING } else { 0 };
                std::mem::take(&mut self.flags) | summary
            }
            BATTERY => BATTERY_GOOD,
            index => self.date.field(index).copied().map_or(0, |value| self.encode(value)),
        }
    }

    /// Writes the selected register. Call [`Self::advance`] first. A write to the weekday is ignored, because the
    /// weekday is computed from the date.
    pub(super) fn write(&mut self, value: u8) {
        match self.index {
            index @ (1 | 3 | 5) => self.alarm[usize::from(index / 2)] = value,
            HOUR if self.control & HOURS_24 == 0 => {
                let half = if value & AFTERNOON == 0 { 0 } else { 12 };
                self.date.hour = self.decode(value & !AFTERNOON) % 12 + half;
            }
            RATE => {
                if !self.is_divider_running() {
                    // The first update comes half a second after the divider's reset ends.
                    self.date_ns = self.seen_ns.saturating_sub(SECOND_NS / 2);
                }
                self.rate = value & !UPDATE_IN_PROGRESS;
            }
            CONTROL if value & SET != 0 => self.control = value & !UPDATE,
            CONTROL => self.control = value,
            index => {
                let value = self.decode(value);
                if let Some(field) = self.date.field(index) {
                    *field = value;
                }
            }
        }
    }

    fn is_divider_running(&self) -> bool {
        self.rate & DIVIDER_RESET != DIVIDER_RESET
    }

    fn is_counting(&self) -> bool {
        self.is_divider_running() && self.control & SET == 0
    }

    fn until_update_ns(&self) -> u64 {
        SECOND_NS.saturating_sub(self.seen_ns.saturating_sub(self.date_ns))
    }

    fn period_ns(&self) -> Option<u64> {
        let rate = match self.rate & 0xf {
            0 => return None,
            // With a time base of 32,768 Hz, rates 1 and 2 are the same as rates 8 and 9.
            rate @ (1 | 2) => rate + 7,
            rate => rate,
        };
        if self.is_divider_running() { Some((SECOND_NS << rate) >> 16) } else { None }
    }

    fn is_alarm(&self, seconds: u64) -> bool {
        let time = [
            self.encode((seconds % 60) as u8),
            self.encode((seconds / 60 % 60) as u8),
            self.encode_hour((seconds / 3600 % 24) as u8),
        ];
        self.alarm.into_iter().zip(time).all(|(alarm, time)| alarm >= ALARM_ANY || alarm == time)
    }

    fn encode(&self, value: u8) -> u8 {
        if self.control & BINARY != 0 { value } else { value / 10 % 10 * 16 + value % 10 }
    }

    fn decode(&self, value: u8) -> u8 {
        if self.control & BINARY != 0 { value } else { value / 16 * 10 + value % 16 }
    }

    fn encode_hour(&self, hour: u8) -> u8 {
        if self.control & HOURS_24 != 0 {
            return self.encode(hour);
        }
        self.encode((hour % 12 + 11) % 12 + 1) | if hour < 12 { 0 } else { AFTERNOON }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_offset_of_a_time_zone_is_reported() {
        for (ahead, zone) in
            [(0, Some(0)), (-479, Some(-480)), (345, Some(345)), (67, None), (1440, None)]
        {
            let mut clock = RtcV1::new(1_800_000_000 * SECOND_NS);
            clock.set_ahead(ahead);
            clock.advance(1_800_004_000 * SECOND_NS);
            assert_eq!(clock.zone_minutes(), zone);
        }
    }

    /// 2000-02-28 23:59:59 UTC.
    const START_NS: u64 = 951_782_399 * SECOND_NS;
    const DATE: [u8; 7] = [CENTURY, 9, 8, 7, HOUR, 2, 0];

    fn read(rtc: &mut RtcV1, index: u8) -> u8 {
        rtc.index = index;
        rtc.read()
    }

    fn write(rtc: &mut RtcV1, values: impl IntoIterator<Item = (u8, u8)>) {
        for (index, value) in values {
            rtc.index = index;
            rtc.write(value);
        }
    }

    fn date_after(rtc: &mut RtcV1, ms: u64) -> [u8; 7] {
        rtc.advance(START_NS + ms * 1_000_000);
        DATE.map(|index| read(rtc, index))
    }

    #[test]
    fn a_date_and_its_seconds_convert_both_ways() {
        for seconds in (0..8_000_000_000).step_by(999_983) {
            assert_eq!(DateV1::of(seconds).seconds(), seconds);
        }
    }

    #[test]
    fn a_time_set_by_the_guest_keeps_its_offset_from_the_host_clock() {
        let rtc = &mut RtcV1::new(START_NS);
        assert_eq!(date_after(rtc, 1000), [0x20, 0, 2, 0x29, 0, 0, 0]);
        write(rtc, [(CONTROL, SET | HOURS_24), (RATE, 0x76)]);
        let set = [0x20, 0x99, 0x12, 0x31, 0x23, 0x59, 0x59];
        write(rtc, DATE.into_iter().zip(set).rev());
        assert_eq!(date_after(rtc, 9000), set, "it is stopped");
        write(rtc, [(CONTROL, HOURS_24), (RATE, 0x26)]);
        assert_eq!(date_after(rtc, 9499), set);
        assert_eq!(date_after(rtc, 9500), [0x21, 0, 1, 1, 0, 0, 0]);
        assert_eq!(read(rtc, WEEKDAY), 6);
        assert_eq!(date_after(rtc, 8500), set, "the host's clock was set back");
    }

    #[test]
    fn twelve_hour_mode_is_supported() {
        let rtc = &mut RtcV1::new(START_NS);
        write(rtc, [(CONTROL, 0)]);
        assert_eq!([0, 1000].map(|ms| date_after(rtc, ms)[4]), [AFTERNOON | 0x11, 0x12]);
        write(rtc, [(HOUR, AFTERNOON | 0x12), (CONTROL, HOURS_24 | BINARY)]);
        assert_eq!(read(rtc, HOUR), 12);
    }

    #[test]
    fn the_periodic_interrupt_waits_until_its_flag_is_read() {
        let rtc = &mut RtcV1::new(START_NS);
        assert_eq!(rtc.next_interrupt_ns(), None);
        write(rtc, [(RATE, 0x2a), (CONTROL, PERIODIC | HOURS_24)]);
        assert_eq!(rtc.next_interrupt_ns(), Some(SECOND_NS / 64));
        rtc.advance(START_NS + SECOND_NS / 64);
        assert_eq!((rtc.is_interrupting(), rtc.next_interrupt_ns()), (true, None));
        assert_eq!([FLAGS; 2].map(|index| read(rtc, index)), [0x80 | PERIODIC, 0]);
        assert_eq!(rtc.next_interrupt_ns(), Some(SECOND_NS / 64));
    }

    #[test]
    fn an_alarm_is_not_missed_while_the_vm_is_saved() {
        let rtc = &mut RtcV1::new(START_NS);
        write(
            rtc,
            [(1, 0x30), (3, 0x10), (5, ALARM_ANY), (RATE, 0x20), (CONTROL, ALARM | HOURS_24)],
        );
        rtc.advance(START_NS + 631 * SECOND_NS - 1);
        assert_eq!((read(rtc, RATE), read(rtc, FLAGS)), (UPDATE_IN_PROGRESS | 0x20, UPDATE));
        assert_eq!(rtc.next_interrupt_ns(), Some(1));
        rtc.advance(START_NS + 2000 * SECOND_NS);
        assert_eq!(read(rtc, FLAGS), 0x80 | ALARM | UPDATE);
    }
}
