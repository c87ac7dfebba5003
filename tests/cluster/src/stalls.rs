//! Detects stalls of the machine itself, during which nothing ran on any CPU.
//!
//! A machine that is itself a VM gets no CPU when its host is busy, or when it has used up its quota for a period. To a
//! test, such a stall looks like a fault of the program that it measures. To tell the two apart, a top-priority thread
//! on each CPU wakes every two milliseconds. If all of them wake late together, the machine stalled.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bellwether_schedule::be_on_time;
use parking_lot::Mutex;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The interval at which the monitor threads wake. If this machine is a VM and its vCPUs sleep only briefly, its host
/// busy-waits for their next wake-up, which costs CPU time. More frequent wake-ups would therefore use up this
/// machine's CPU quota.
const WAKE_INTERVAL: Duration = Duration::from_millis(2);
/// The shortest delay that counts as a stall. Ordinary scheduling delays are shorter.
const SHORTEST: Duration = Duration::from_millis(1);
/// A real-time priority above everything but the kernel's migration threads.
const PRIORITY: u8 = 98;

/// A time from one moment to another.
type Span = (Instant, Instant);

/// Records the stalls of this machine. Dropping it stops the monitor threads.
pub struct Stalls {
    late: Vec<Arc<Mutex<Vec<Span>>>>,
    has_ended: Arc<AtomicBool>,
}

impl Stalls {
    /// Starts the monitor threads. Fails if they cannot get real-time priority, because at normal priority they would
    /// wake late even without a stall.
    pub fn watch() -> Result<Self> {
        let allowed = sched_getaffinity(None).context("read this thread's CPU affinity")?;
        // On an error, dropping this stops the threads that have already started.
        let mut stalls = Self { late: Vec::new(), has_ended: Arc::default() };
        for cpu in (0..CpuSet::MAX_CPU).filter(|number| allowed.is_set(*number)) {
            let (spans, end) = (Arc::default(), Arc::clone(&stalls.has_ended));
            stalls.late.push(Arc::clone(&spans));
            let (sender, begins) = std::sync::mpsc::sync_channel(1);
            thread::spawn(move || {
                let begun = stay_on(cpu);
                let may_watch = begun.is_ok();
                if sender.send(begun).is_ok() && may_watch {
                    watch(&spans, &end);
                }
            });
            begins.recv().context("a stall monitor thread died")??;
        }
        Ok(stalls)
    }

    /// The time within this range during which no CPU ran anything.
    pub fn within(&self, from: Instant, to: Instant) -> Duration {
        let whole = vec![(from, to)];
        let stood = self.late.iter().fold(whole, |spans, late| common(&spans, &late.lock()));
        stood.iter().map(|(from, to)| *to - *from).sum()
    }
}

impl Drop for Stalls {
    fn drop(&mut self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }
}

fn stay_on(cpu: usize) -> Result<()> {
    let mut only = CpuSet::new();
    only.set(cpu);
    sched_setaffinity(None, &only).with_context(|| format!("pin the thread to CPU {cpu}"))?;
    be_on_time(PRIORITY).context("set real-time priority to detect machine stalls")
}

#[expect(clippy::disallowed_methods, reason = "how late a sleep ends is what is looked for")]
fn watch(late: &Mutex<Vec<Span>>, has_ended: &AtomicBool) {
    let mut last = Instant::now();
    while !has_ended.load(Ordering::Relaxed) {
        thread::sleep(WAKE_INTERVAL);
        let now = Instant::now();
        if now - last > WAKE_INTERVAL + SHORTEST {
            late.lock().push((last + WAKE_INTERVAL, now));
        }
        last = now;
    }
}

/// The intersection of two sorted lists of spans.
fn common(some: &[Span], others: &[Span]) -> Vec<Span> {
    let both = |one: &Span| {
        let one = *one;
        others.iter().map(move |other| (one.0.max(other.0), one.1.min(other.1)))
    };
    some.iter().flat_map(both).filter(|(from, to)| from < to).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_stalls_only_when_all_cpus_do() {
        let zero = Instant::now();
        let spans = |all: &[(u64, u64)]| -> Vec<Span> {
            let at = |ms| zero + Duration::from_millis(ms);
            all.iter().map(|(from, to)| (at(*from), at(*to))).collect()
        };
        let late = [spans(&[(10, 30), (50, 60)]), spans(&[(5, 12), (20, 55), (70, 80)])];
        let late = late.map(|spans| Arc::new(Mutex::new(spans))).into();
        let stalls = Stalls { late, has_ended: Arc::default() };
        let within = |from, to| {
            let span = spans(&[(from, to)])[0];
            stalls.within(span.0, span.1).as_millis()
        };
        assert_eq!([within(0, 100), within(11, 25), within(60, 100)], [2 + 10 + 5, 1 + 5, 0]);
    }
}
