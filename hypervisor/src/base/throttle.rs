//! Throttles the vCPUs of a guest that dirties memory faster than pre-copy can write it.
//!
//! ```text
//! each 20 ms:  engaged -> vCPUs are kicked out and wait here -> released -> they run for the rest
//!              |<------------ the requested percentage ------>|
//! ```
//!
//! Only vCPUs are throttled. Disk and network I/O continue, and interrupts are delivered when the vCPUs run again.
//! Throttling ends when its [`ThrottleGuard`] is dropped or the pre-copy is aborted.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{io, thread};

use bellwether_memory::StopSignal;
use parking_lot::{Condvar, Mutex};

use crate::base::clock;
use crate::base::gate::Kick;

/// The length of one throttling cycle. It is short enough that the guest's network peers do not notice a pause.
const THROTTLE_PERIOD: Duration = Duration::from_millis(20);

#[derive(Default)]
pub struct VcpuThrottle {
    engaged: Mutex<bool>,
    changed: Condvar,
    kick: OnceLock<Kick>,
    engaged_at_ns: AtomicU64,
}

impl VcpuThrottle {
    /// Sets the callback that kicks the vCPUs. Later calls are ignored.
    pub fn set_kick(&self, kick: Kick) {
        let _set_before = self.kick.set(kick);
    }

    /// Blocks while the throttle is engaged. A vCPU calls it before it enters the guest.
    pub fn pass(&self) {
        self.changed.wait_while(&mut self.engaged.lock(), |engaged| *engaged);
    }

    /// CLOCK_BOOTTIME when the throttle last stopped the vCPUs, or 0 if it never has.
    pub fn engaged_at_ns(&self) -> u64 {
        self.engaged_at_ns.load(Ordering::Relaxed)
    }

    fn engage(&self) {
        self.engaged_at_ns.store(clock::boottime_ns(), Ordering::Relaxed);
        *self.engaged.lock() = true;
        // A vCPU that has just returned from `pass` may miss this kick. It is then stopped in the next throttling
        // cycle.
        if let Some(kick) = self.kick.get() {
            kick();
        }
    }

    fn release(&self) {
        *self.engaged.lock() = false;
        self.changed.notify_all();
    }
}

/// The guest is throttled until this is dropped.
pub struct ThrottleGuard {
    percent: Arc<AtomicU8>,
    end: Arc<StopSignal>,
}

impl ThrottleGuard {
    /// Starts keeping the vCPUs out of the guest for `percent` of the time. The throttling ends when the guard is
    /// dropped or `given_up` is set. The signal is needed because the guard's owner may be blocked on storage.
    pub fn start(
        throttle: Arc<VcpuThrottle>,
        percent: u8,
        given_up: Arc<StopSignal>,
    ) -> io::Result<Self> {
        let this = Self { percent: Arc::new(percent.into()), end: Arc::default() };
        let (percent, end) = (Arc::clone(&this.percent), Arc::clone(&this.end));
        let work = move || {
            while !end.is_set() && !given_up.is_set() {
                let part =
                    THROTTLE_PERIOD * u32::from(percent.load(Ordering::Relaxed).min(99)) / 100;
                throttle.engage();
                let _ended = end.wait(part);
                throttle.release();
                let _ended = end.wait(THROTTLE_PERIOD - part);
            }
        };
        thread::Builder::new().name("brake".to_owned()).spawn(work)?;
        Ok(this)
    }

    pub fn set(&self, percent: u8) {
        self.percent.store(percent, Ordering::Relaxed);
    }
}

impl Drop for ThrottleGuard {
    fn drop(&mut self) {
        self.end.set();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use bellwether_test_support::wait::eventually;

    use super::*;

    #[test]
    fn throttle_delays_vcpus_until_it_is_ended() {
        let throttle = Arc::new(VcpuThrottle::default());
        let kicks = Arc::new(AtomicU64::new(0));
        let seen = Arc::clone(&kicks);
        throttle.set_kick(Box::new(move || {
            seen.fetch_add(1, Ordering::Relaxed);
        }));
        let given_up = Arc::new(StopSignal::default());
        let _held = ThrottleGuard::start(Arc::clone(&throttle), 50, Arc::clone(&given_up)).unwrap();
        // The throttle is at 50%, so each call of `pass` blocks for at most half a period.
        let (begun, mut longest) = (Instant::now(), Duration::ZERO);
        while kicks.load(Ordering::Relaxed) < 4 || longest < THROTTLE_PERIOD / 4 {
            let entering = Instant::now();
            throttle.pass();
            longest = longest.max(entering.elapsed());
            assert!(begun.elapsed() < Duration::from_secs(30), "the throttle never engages");
        }
        // Setting `given_up` must end the throttling even though the `ThrottleGuard` still exists, because the thread
        // that holds the guard may be blocked.
        given_up.set();
        eventually("the thread is still running", || Arc::strong_count(&given_up) == 1);
        throttle.pass();
        let throttle_guard =
            ThrottleGuard::start(Arc::clone(&throttle), 99, Arc::default()).unwrap();
        drop(throttle_guard);
        throttle.pass();
    }
}
