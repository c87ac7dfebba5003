//! Power off, reset and crash. Each prints a line first.

use crate::ports::{inw, outb, outw};
use crate::{console, gates};

/// The ACPI PM1a event block: status, then enable (ACPI 6.5, 4.8.3.1).
const PM1A_STATUS: u16 = 0x600;
const PM1A_ENABLE: u16 = 0x602;
const POWER_BUTTON: u16 = 1 << 8;
/// The value read from a port without a device.
const NO_DEVICE: u16 = 0xffff;
/// The button's polling interval. It is long, because a port access costs about as much as an interrupt.
const POLL_INTERVAL_NS: u64 = 100_000_000;

/// The ACPI power button, polled.
pub struct PowerButton {
    next_look_ns: u64,
}

impl PowerButton {
    /// Enables the power button. Returns `None` if the machine has none.
    pub fn find() -> Option<Self> {
        // SAFETY: reading the status has no effect, and the enable bit only makes the button's status visible.
        unsafe {
            if inw(PM1A_STATUS) == NO_DEVICE {
                return None;
            }
            outw(PM1A_ENABLE, POWER_BUTTON);
        }
        Some(Self { next_look_ns: 0 })
    }

    /// Whether the button has been pressed.
    pub fn is_pressed(&mut self, now_ns: u64) -> bool {
        if now_ns < self.next_look_ns {
            return false;
        }
        self.next_look_ns = now_ns + POLL_INTERVAL_NS;
        // SAFETY: reading the status has no effect.
        unsafe { inw(PM1A_STATUS) & POWER_BUTTON != 0 }
    }
}

/// The port of the ACPI PM1a control block, in both QEMU and Bellwether's VMM.
const PM1A_CONTROL: u16 = 0x604;
const SLEEP_ENABLE: u16 = 0x2000;
const KEYBOARD_CONTROLLER: u16 = 0x64;
const PULSE_RESET: u8 = 0xfe;
const RESET_CONTROL: u16 = 0xcf9;
/// pvpanic (QEMU: docs/specs/pvpanic.rst).
const PANIC_PORT: u16 = 0x505;
const PANICKED: u8 = 1;

pub fn off(reason: &str) -> ! {
    say(reason);
    // SAFETY: the machine is meant to stop here.
    unsafe { outw(PM1A_CONTROL, SLEEP_ENABLE) };
    pulse_reset()
}

pub fn reset() -> ! {
    say("reset");
    pulse_reset()
}

pub fn crash() -> ! {
    say("crash");
    gates::triple_fault()
}

/// Reports a kernel panic to the host through pvpanic, and halts.
pub fn panic() -> ! {
    say("panic");
    // SAFETY: the machine is meant to stop here.
    unsafe { outb(PANIC_PORT, PANICKED) };
    gates::stop()
}

/// Prints a line and halts without signalling the VMM, so that only a watchdog notices.
pub fn hang() -> ! {
    say("hang");
    gates::stop()
}

fn say(reason: &str) {
    console::line(format_args!("exit {reason}"));
    console::flush();
}

fn pulse_reset() -> ! {
    // SAFETY: the machine is meant to stop here.
    unsafe {
        outb(KEYBOARD_CONTROLLER, PULSE_RESET);
        outb(RESET_CONTROL, 6);
    }
    gates::stop()
}
