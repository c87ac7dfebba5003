//! The two-stage timer of Intel's 6300ESB (document 300641). It reads no clock: the caller passes the elapsed time.
//! Each stage ends when its own timeout has passed.
//!
//! ```text
//! off --on--> first stage --its time--> second stage --its time--> the guest has hung
//!                  ^------- reload ---------/
//! ```
//!
//! Each write to a memory-mapped register must be preceded by writing 0x80 and 0x86 to the reload register, so that a
//! runaway program cannot reload the timer by accident.

use serde::{Deserialize, Serialize};

const FIRST_PRELOAD: u64 = 0x0;
const SECOND_PRELOAD: u64 = 0x4;
const RELOAD: u64 = 0xc;
pub const REGISTERS_BYTES: u32 = 0x10;

const UNLOCK: [u32; 2] = [0x80, 0x86];
const RELOAD_NOW: u32 = 1 << 8;
const EXPIRED: u32 = 1 << 9;

/// The counter has 20 bits, all set after power-on.
const TICKS_MAX: u32 = 0xf_ffff;
/// The duration of a PCI clock cycle. One tick of the timer lasts 2^5 or 2^15 cycles, depending on the mode.
const CYCLE_NS: u64 = 30;

/// The timer's settings, from the registers in its configuration space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mode {
    pub is_on: bool,
    /// Whether the first stage is skipped.
    is_single: bool,
    /// Whether the expiry of the second stage stops the VM.
    has_output: bool,
    tick_ns: u64,
}

impl Mode {
    pub fn of(config: u16, lock: u8) -> Self {
        const NO_OUTPUT: u16 = 1 << 5;
        const MEGAHERTZ: u16 = 1 << 2;
        const ON: u8 = 1 << 1;
        const SINGLE: u8 = 1 << 2;
        let tick_cycles = if config & MEGAHERTZ == 0 { 1 << 15 } else { 1 << 5 };
        Self {
            is_on: lock & ON != 0,
            is_single: lock & SINGLE != 0,
            has_output: config & NO_OUTPUT == 0,
            tick_ns: tick_cycles * CYCLE_NS,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountdownV1 {
    pub is_second: bool,
    pub left_ns: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimerV1 {
    /// The duration of each stage, in ticks.
    pub preloads: [u32; 2],
    /// How many steps of the unlock sequence (0x80, then 0x86, to the reload register) the guest has written.
    pub unlocked: u8,
    pub is_on: bool,
    /// The timer has expired while it was configured not to stop the VM (its output was disabled).
    pub has_run_out: bool,
    pub countdown: Option<CountdownV1>,
}

impl Default for TimerV1 {
    fn default() -> Self {
        let preloads = [TICKS_MAX; 2];
        Self { preloads, unlocked: 0, is_on: false, has_run_out: false, countdown: None }
    }
}

impl TimerV1 {
    pub fn read(&self, offset: u64) -> u32 {
        if offset == RELOAD && self.has_run_out { EXPIRED } else { 0 }
    }

    /// Handles a register write. Returns true if it restarted the countdown.
    pub fn write(&mut self, offset: u64, value: u32, mode: Mode) -> bool {
        let is_unlocked = self.unlocked == 2;
        self.unlocked = match (offset, self.unlocked) {
            (RELOAD, _) if value == UNLOCK[0] => 1,
            (RELOAD, 1) if value == UNLOCK[1] => 2,
            _ => 0,
        };
        is_unlocked && self.unlocked == 0 && self.write_unlocked(offset, value, mode)
    }

    fn write_unlocked(&mut self, offset: u64, value: u32, mode: Mode) -> bool {
        match offset {
            FIRST_PRELOAD => self.preloads[0] = value & TICKS_MAX,
            SECOND_PRELOAD => self.preloads[1] = value & TICKS_MAX,
            RELOAD => {
                self.has_run_out &= value & EXPIRED == 0;
                if value & RELOAD_NOW != 0 && self.is_on {
                    self.begin(mode.is_single, mode);
                    return true;
                }
            }
            _ => {}
        }
        false
    }

    /// Starts or stops the countdown if a configuration write has changed the enable bit.
    pub fn switch(&mut self, mode: Mode) {
        if self.is_on == mode.is_on {
            return;
        }
        self.is_on = mode.is_on;
        if mode.is_on { self.begin(mode.is_single, mode) } else { self.countdown = None }
    }

    fn begin(&mut self, is_second: bool, mode: Mode) {
        let ticks = self.preloads[usize::from(is_second)];
        self.countdown = Some(CountdownV1 { is_second, left_ns: u64::from(ticks) * mode.tick_ns });
    }

    /// The time left in the current stage, if the timer is running.
    pub fn left_ns(&self) -> Option<u64> {
        self.countdown.map(|countdown| countdown.left_ns)
    }

    /// Counts down by `ns` of the guest's run time. Returns true once the watchdog has expired, and on all later
    /// calls.
    pub fn pass(&mut self, ns: u64, mode: Mode) -> bool {
        let Some(countdown) = &mut self.countdown else { return false };
        countdown.left_ns = countdown.left_ns.saturating_sub(ns);
        match (countdown.left_ns, countdown.is_second) {
            (1.., _) => return false,
            (0, false) => self.begin(true, mode),
            (0, true) if mode.has_output => return true,
            (0, true) => (self.has_run_out, self.countdown) = (true, None),
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ON: u8 = 2;
    const TICK_NS: u64 = 983_040;

    fn unlock(timer: &mut TimerV1, mode: Mode) {
        assert!(!UNLOCK.into_iter().any(|value| timer.write(RELOAD, value, mode)));
    }

    fn write(timer: &mut TimerV1, offset: u64, value: u32, mode: Mode) -> bool {
        unlock(timer, mode);
        timer.write(offset, value, mode)
    }

    /// A running timer with stages of 3 and 5 ticks.
    fn started(config: u16, lock: u8) -> (TimerV1, Mode) {
        let (mut timer, mode) = (TimerV1::default(), Mode::of(config, lock));
        write(&mut timer, FIRST_PRELOAD, 3, mode);
        write(&mut timer, SECOND_PRELOAD, 5, mode);
        timer.switch(mode);
        (timer, mode)
    }

    #[test]
    fn timer_expires_after_both_stages() {
        let (mut timer, mode) = started(0, ON);
        assert_eq!(timer.left_ns(), Some(3 * TICK_NS));
        assert!(!timer.pass(3 * TICK_NS, mode));
        assert!(!timer.pass(5 * TICK_NS - 1, mode));
        assert!(timer.pass(1, mode));
        assert!(timer.pass(0, mode), "it stays so");
    }

    #[test]
    fn reload_restarts_the_timer_and_needs_an_unlock_each_time() {
        let (mut timer, mode) = started(0, ON);
        timer.pass(3 * TICK_NS, mode);
        assert!(write(&mut timer, RELOAD, RELOAD_NOW, mode));
        assert_eq!(timer.left_ns(), Some(3 * TICK_NS));
        timer.pass(TICK_NS, mode);
        let wild = [(RELOAD, RELOAD_NOW), (RELOAD, UNLOCK[1]), (RELOAD, RELOAD_NOW), (0, 9)];
        assert!(!wild.into_iter().any(|(offset, value)| timer.write(offset, value, mode)));
        assert_eq!((timer.left_ns(), timer.preloads), (Some(2 * TICK_NS), [3, 5]));
    }

    #[test]
    fn disabled_timer_does_not_count_and_re_enabling_is_idempotent() {
        let (mut timer, mode) = started(0, ON);
        timer.pass(TICK_NS, mode);
        timer.switch(mode);
        assert_eq!(timer.left_ns(), Some(2 * TICK_NS));
        let off = Mode::of(0, 0);
        timer.switch(off);
        write(&mut timer, RELOAD, RELOAD_NOW, off);
        assert!(timer.left_ns().is_none() && !timer.pass(u64::MAX, off));
    }

    #[test]
    fn expiry_without_output_only_sets_the_timeout_flag() {
        const NO_OUTPUT: u16 = 1 << 5;
        const MEGAHERTZ: u16 = 1 << 2;
        const SINGLE: u8 = 1 << 2;
        let (mut timer, mode) = started(NO_OUTPUT | MEGAHERTZ, ON | SINGLE);
        assert_eq!(timer.left_ns(), Some(5 * 960));
        assert!(!timer.pass(5 * 960, mode));
        assert_eq!((timer.read(RELOAD), timer.left_ns()), (EXPIRED, None));
        write(&mut timer, RELOAD, EXPIRED | RELOAD_NOW, mode);
        assert_eq!((timer.read(RELOAD), timer.left_ns()), (0, Some(5 * 960)));
    }
}
