//! The only module of the agent that reads clocks.

use std::time::{SystemTime, UNIX_EPOCH};

use bellwether_agent_core::Stamp;
use rustix::time::{ClockId, clock_gettime};

/// Reads both clocks that the lease uses.
pub fn now() -> Stamp {
    Stamp { boot_ns: read(ClockId::Boottime), raw_ns: read(ClockId::MonotonicRaw) }
}

/// The wall clock, in milliseconds since 1970. Use it only for comparison with the clocks of other hosts.
pub fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn read(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanoseconds = u64::try_from(time.tv_nsec).unwrap_or(0);
    seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds)
}
