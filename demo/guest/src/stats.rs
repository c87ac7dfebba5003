//! The counters of the main loop.

#[derive(Default)]
pub struct Stats {
    pub ticks: u64,
    /// The number of ticks that were skipped, because the guest was not running or woke up too late.
    pub missed: u64,
    pub late_ns_max: u64,
    pub passes: u64,
    pub sleeps: u64,
    /// Time spent asleep.
    pub idle_ns: u64,
}
