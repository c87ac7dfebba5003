//! Halts the CPU until a device interrupts, as an idle operating system does.

use crate::clock::Clock;
use crate::lapic::Lapic;
use crate::{boot, gates, interrupts};
use core::sync::atomic::Ordering;

/// The period of the timer that detects a hung device. One long period covers many waits, because arming the timer for
/// each wait would cost more than a request.
const WATCH_NS: u64 = 1_000_000_000;
/// A device that is silent for this many periods of `WATCH_NS` has lost a request or an interrupt.
const SILENT_PERIODS_MAX: u32 = 10;

pub struct Waiter {
    lapic: Lapic,
    clock: Clock,
    seen_device: u32,
    seen_timer: u32,
}

impl Waiter {
    pub fn new(lapic: Lapic, clock: Clock) -> Self {
        Self { lapic, clock, seen_device: 0, seen_timer: 0 }
    }

    pub fn now_ns(&mut self) -> u64 {
        self.clock.now_ns()
    }

    /// The number of interrupts so far, from all queues.
    pub fn interrupts(&self) -> u32 {
        interrupts::counts().disk
    }

    /// Sleeps for at most this long.
    pub fn sleep(&self, ns: u64) {
        self.lapic.arm(ns);
        gates::idle();
    }

    /// Starts the timer that keeps [`Self::wait`] from blocking forever.
    pub fn watch(&mut self) {
        self.seen_timer = interrupts::counts().timer;
        self.lapic.arm(WATCH_NS);
    }

    /// Returns once a queue has raised an interrupt since the previous call returned.
    pub fn wait(&mut self) {
        let mut silent_periods = 0;
        loop {
            // Clear the wake flag. Otherwise an interrupt that was already handled would end the next halt, which
            // wastes a call into ring 0.
            // SAFETY: the flag is an atomic. The interrupt handlers set it after they have incremented their counter.
            unsafe { boot::wake.store(0, Ordering::SeqCst) };
            let counts = interrupts::counts();
            if core::mem::replace(&mut self.seen_device, counts.disk) != counts.disk {
                return;
            }
            if counts.timer != self.seen_timer {
                silent_periods += 1;
                if silent_periods > SILENT_PERIODS_MAX {
                    crate::fatal!("virtio no interrupt for {SILENT_PERIODS_MAX} s");
                }
                self.watch();
            }
            gates::idle();
        }
    }
}
