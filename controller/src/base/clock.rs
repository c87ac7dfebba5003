//! The controller's clock: Unix time in milliseconds, read once at start-up and advanced by the monotonic clock, so
//! that a jump of the system clock affects no decision.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bellwether_core::backup::CLOCK_LEAD_MS_MAX;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

#[derive(Clone, Copy, Debug)]
pub struct Clock {
    base_ms: u64,
    started: Instant,
}

/// The system clock, which may jump. Only backup schedules and the times of backups follow it: they mean calendar
/// time, and must be right once a wrong clock has been corrected.
#[allow(clippy::disallowed_methods)]
pub fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX / 2)
}

/// Whether a stored time is so far ahead of the system clock that one of the two must be wrong.
pub fn is_in_future(at_ms: u64) -> bool {
    at_ms.saturating_sub(wall_ms()) > CLOCK_LEAD_MS_MAX
}

/// The age of a backup or an export. If it is dated in the future, its age is unknown, so it counts as one from
/// 1970 and meets no objective.
pub fn age_ms(at_ms: u64, now_ms: u64) -> u64 {
    if at_ms.saturating_sub(now_ms) > CLOCK_LEAD_MS_MAX {
        return now_ms;
    }
    now_ms.saturating_sub(at_ms)
}

/// Milliseconds since the host booted. Unlike [`Clock`], it also counts the time for which the host was suspended.
pub fn boot_ms() -> u64 {
    let since = Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX / 2)
}

impl Clock {
    /// Starts the clock at the current wall-clock time. From then on it advances with the monotonic clock.
    pub fn start() -> Self {
        Self { base_ms: wall_ms(), started: Instant::now() }
    }

    /// Milliseconds since 1970; never goes back in one process.
    pub fn now_ms(&self) -> u64 {
        self.base_ms + u64::try_from(self.started.elapsed().as_millis()).unwrap_or(0)
    }

    /// Microseconds since this clock was created. Only differences are meaningful.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(0)
    }
}
