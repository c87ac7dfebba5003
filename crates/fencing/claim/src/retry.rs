//! Waits for a lock, with a deadline.
//!
//! The kernel's blocking wait (`F_OFD_SETLKW`) has no timeout, cannot be cancelled from another thread without a
//! signal, and is itself a retry loop on NFS. So this module polls with backoff. The first polls are quick, because a
//! migrating guest stays paused until the source node releases the lock, which takes a millisecond or two.

use std::time::{Duration, Instant};

use rustix::event::{Timespec, poll};

const INTERVAL_MIN: Duration = Duration::from_micros(100);
const INTERVAL_MAX: Duration = Duration::from_millis(10);
/// The retry interval is the elapsed time divided by this.
const BACKOFF_DIVISOR: u32 = 32;

/// Repeats `attempt` while it fails with a `busy` error, until the deadline. Returns the last result.
pub(crate) fn until<T, E>(
    deadline: Instant,
    busy: impl Fn(&E) -> bool,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let started = Instant::now();
    loop {
        let outcome = attempt();
        let now = Instant::now();
        match &outcome {
            Err(error) if busy(error) && now < deadline => {
                let interval =
                    ((now - started) / BACKOFF_DIVISOR).clamp(INTERVAL_MIN, INTERVAL_MAX);
                wait(interval.min(deadline - now));
            }
            _ => return outcome,
        }
    }
}

/// Sleeps. A signal ends the sleep early, which only causes an early retry.
fn wait(longest: Duration) {
    if let Ok(timeout) = Timespec::try_from(longest) {
        let _interrupted = poll(&mut [], Some(&timeout));
    }
}
