//! Decides from each round's measurements when a pre-copy should stop. Pure: no I/O, no clock.
//!
//! ```text
//! after a round:  the remaining dirty memory fits the downtime budget,
//!                 and is small or has stopped shrinking fast                       -> Converged
//!                 it has not shrunk four times in a row,
//!                 or the limit on rounds, bytes or time is reached                 -> Stuck
//!                 otherwise                                                        -> Continue
//! ```
//!
//! The budget is an upper bound, not a target: as long as each round leaves much less than the previous one, another
//! round costs the guest nothing and shortens its downtime.
//!
//! If throttling is allowed, the guest is throttled one step further after each round that made no progress.
//!
//! The same rule estimates a pre-copy in advance ([`Measured::pre_copy`]).
#![forbid(unsafe_code)]

mod estimate;
mod last;

use std::time::Duration;

pub use estimate::{DirtyRate, Estimate, Measured};
pub use last::LastRounds;

/// The limits of a pre-copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The downtime budget.
    pub downtime: Duration,
    /// The most rounds after round 0.
    pub rounds_max: u32,
    /// The rounds after round 0 may together write `append_factor` times the memory size, or `append_bytes_min` if that
    /// is more.
    pub append_factor: u64,
    pub append_bytes_min: u64,
    /// The time limit for all rounds together is the longer of `time_max` and `time_factor` times the duration of round
    /// 0.
    pub time_max: Duration,
    pub time_factor: u32,
    /// The maximum throttling of the vCPUs, as a percentage of time, for a guest with a high dirty rate. 0 disables
    /// throttling.
    pub brake_max: u8,
}

impl Limits {
    /// The default downtime budget of a migration.
    pub const DOWNTIME: Duration = Duration::from_millis(50);

    /// The default limits for a given downtime budget. The rounds after round 0 may together write several times the
    /// memory size, but always at least `append_bytes_min`, which helps small but busy guests.
    pub const fn usual(downtime: Duration) -> Self {
        Self {
            downtime,
            rounds_max: 30,
            append_factor: 4,
            append_bytes_min: 4 << 30,
            time_max: Duration::from_secs(600),
            time_factor: 5,
            brake_max: 0,
        }
    }

    /// The same limits, adjusted for a guest that may be throttled. Such a pre-copy needs extra rounds, because the
    /// throttle rises only after a round without progress.
    pub const fn slowing(self) -> Self {
        Self {
            brake_max: 90,
            append_factor: 2 * self.append_factor,
            append_bytes_min: 2 * self.append_bytes_min,
            ..self
        }
    }
}

/// The measurements of one round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Round {
    /// The bytes written.
    pub bytes: u64,
    /// The round's duration, including waits for a rate limit and for the destination. `remaining` was dirtied in this
    /// time.
    pub took: Duration,
    /// The average time that each thread was busy with the round.
    pub busy: Duration,
    /// The bytes that were dirty at the end of the round.
    pub remaining: u64,
    /// How long the data took to become durable.
    pub sync: Duration,
}

/// The decision after a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoundDecision {
    Continue,
    Converged,
    Stuck,
}

/// The state of a pre-copy, accumulated over its rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Convergence {
    limits: Limits,
    bytes_max: u64,
    rounds: u32,
    bytes: u64,
    elapsed: Duration,
    /// The storage's bandwidth, in bytes per second.
    bandwidth: f64,
    /// The guest's dirty rate, in bytes per second.
    dirty_rate: f64,
    sync: Duration,
    remaining: u64,
    /// The remaining dirty memory after the previous round.
    before: u64,
    /// Consecutive rounds after which the remaining dirty memory was barely smaller.
    stalled: u32,
    /// The vCPU throttling in percent: `brake` for the next round, and `braked` during the last round.
    brake: u8,
    braked: u8,
}

/// The fixed part of the downtime: stopping the vCPUs and disks, and saving the device state.
const STOP_COST: Duration = Duration::from_millis(5);
/// The syncs that sealing a state file takes: one for the data, and then one for the header.
const SYNCS: u32 = 2;
/// A round makes no progress if it leaves at least this fraction of the previous round's dirty memory.
const PROGRESS_RATIO: f64 = 0.9;
/// Once the predicted downtime fits the budget, the pre-copy stops after a round that leaves more than this fraction of
/// the previous round's dirty memory.
const WORTHWHILE_RATIO: f64 = 0.7;
/// Dirty memory that can be written in this time is small enough for the pre-copy to converge. The final rounds shrink
/// it further.
const SMALL_WRITE_TIME: Duration = Duration::from_millis(16);
/// The normal delay of a destination that keeps up with the source: the time to learn of new data, read it and
/// acknowledge it.
const WINDOW: Duration = Duration::from_millis(60);
/// Dirty memory that can be written in this time is negligible.
const NEGLIGIBLE_WRITE_TIME: Duration = Duration::from_micros(500);
/// The step by which the throttle is raised.
const THROTTLE_STEP_PERCENT: u8 = 25;
/// The consecutive rounds without progress after which the pre-copy gives up. A few can be noise, and giving up too
/// early costs the guest a long downtime.
const STALLED_MAX: u32 = 4;
/// A round that writes less than this is not used to measure the bandwidth, because latency dominates its duration.
const BANDWIDTH_SAMPLE_BYTES_MIN: u64 = 1 << 20;

/// How many bytes the source may be ahead of the destination in round 0. The destination has read `read` bytes in the
/// time `elapsed`. The result grows with that mean speed, so that a fast destination always has data to read.
pub fn window_in_round_zero(read: u64, elapsed: Duration) -> u64 {
    /// The lower bound of the result. It covers the data of two of the leader's prefetch commands, so the destination
    /// can read one batch while the source writes the next.
    const BYTES_MIN: u64 = 64 << 20;
    let lead = 3 * WINDOW;
    BYTES_MIN.max((read as f64 * lead.div_duration_f64(elapsed.max(lead))) as u64)
}

impl Convergence {
    pub fn new(limits: Limits, memory_bytes: u64) -> Self {
        let bytes_max = memory_bytes.saturating_mul(limits.append_factor);
        Self {
            limits,
            bytes_max: bytes_max.max(limits.append_bytes_min),
            rounds: 0,
            bytes: 0,
            elapsed: Duration::ZERO,
            bandwidth: 0.0,
            dirty_rate: 0.0,
            sync: Duration::ZERO,
            remaining: u64::MAX,
            before: u64::MAX,
            stalled: 0,
            brake: 0,
            braked: 0,
        }
    }

    /// Decides what follows round 0. That is the initial copy of the memory, so it counts towards neither the round
    /// limit nor the byte limit.
    pub fn after_round_zero(&mut self, round: &Round) -> RoundDecision {
        let Limits { time_max, time_factor, .. } = &mut self.limits;
        *time_max = round.took.saturating_mul(*time_factor).max(*time_max);
        self.measure(round);
        self.verdict()
    }

    pub fn after_round(&mut self, round: &Round) -> RoundDecision {
        self.rounds += 1;
        self.bytes += round.bytes;
        self.measure(round);
        let is_stalled = self.remaining as f64 >= self.before as f64 * PROGRESS_RATIO;
        let fits = self.downtime(self.remaining) <= self.limits.downtime;
        self.stalled = match is_stalled {
            true if !fits && self.press() => 0,
            true => self.stalled + 1,
            false => 0,
        };
        self.verdict()
    }

    /// Raises the throttle by one step. Returns false if it is already at its maximum.
    fn press(&mut self) -> bool {
        let next = self.brake.saturating_add(THROTTLE_STEP_PERCENT).min(self.limits.brake_max);
        next > std::mem::replace(&mut self.brake, next)
    }

    /// How much to throttle the guest's vCPUs from now on, in percent of the time.
    pub fn brake(&self) -> u8 {
        self.brake
    }

    fn measure(&mut self, round: &Round) {
        let rate = |bytes: u64, time: Duration| bytes as f64 / time.as_secs_f64().max(1e-6);
        if round.bytes >= BANDWIDTH_SAMPLE_BYTES_MIN || self.bandwidth == 0.0 {
            self.bandwidth = rate(round.bytes.max(1), round.busy);
        }
        self.elapsed += round.took;
        self.dirty_rate = rate(round.remaining, round.took);
        (self.sync, self.braked) = (round.sync, self.brake);
        self.before = std::mem::replace(&mut self.remaining, round.remaining);
    }

    fn verdict(&self) -> RoundDecision {
        let Limits { downtime, rounds_max, time_max, .. } = self.limits;
        let fits = self.downtime(self.remaining) <= downtime;
        if fits
            && (self.is_small(self.remaining)
                || self.remaining as f64 > self.before as f64 * WORTHWHILE_RATIO)
        {
            return RoundDecision::Converged;
        }
        let is_over =
            self.rounds >= rounds_max || !self.has_room(self.remaining) || self.elapsed >= time_max;
        match is_over || self.stalled >= STALLED_MAX {
            true if fits => RoundDecision::Converged,
            true => RoundDecision::Stuck,
            false => RoundDecision::Continue,
        }
    }

    /// Whether `remaining` bytes of dirty memory can be written within `SMALL_WRITE_TIME`. Such an amount can be left
    /// to the final rounds.
    pub fn is_small(&self, remaining: u64) -> bool {
        self.writing(remaining) <= SMALL_WRITE_TIME
    }

    /// Whether another round is worthwhile with `remaining` bytes of dirty memory. It is if that amount is not
    /// negligible, and the round would leave clearly less. The prediction uses the rates of the last round.
    pub fn is_worth_a_round(&self, remaining: u64) -> bool {
        let took = self.writing(remaining) + self.sync;
        let left = self.dirty_rate * took.as_secs_f64();
        self.writing(remaining) > NEGLIGIBLE_WRITE_TIME
            && left < remaining as f64 * WORTHWHILE_RATIO
    }

    /// How many bytes the destination may lag behind at the end of a round. This does not apply to round 0, which the
    /// destination must read completely.
    pub fn window(&self) -> u64 {
        (self.bandwidth * WINDOW.as_secs_f64()) as u64
    }

    /// Whether writing this much would by itself exceed the downtime budget.
    pub fn exceeds_budget(&self, remaining: u64) -> bool {
        remaining >= BANDWIDTH_SAMPLE_BYTES_MIN && self.writing(remaining) > self.limits.downtime
    }

    /// Whether a round may write `bytes` more without exceeding the byte limit. For the final rounds, see
    /// [`Self::has_room_at_last`].
    pub fn has_room(&self, bytes: u64) -> bool {
        self.bytes.saturating_add(bytes) <= self.bytes_max
    }

    /// Like [`Self::has_room`], but for the final rounds, whose byte limit is 50 % higher. The final rounds do not wait
    /// for the destination, so they may converge even after the ordinary rounds have reached their byte limit.
    pub fn has_room_at_last(&self, bytes: u64) -> bool {
        self.bytes.saturating_add(bytes) <= self.bytes_max.saturating_add(self.bytes_max / 2)
    }

    /// The downtime if the guest were paused now with this much left to write.
    pub fn downtime(&self, remaining: u64) -> Duration {
        predicted_downtime(remaining, self.bandwidth, self.sync)
    }

    fn writing(&self, bytes: u64) -> Duration {
        writing(bytes, self.bandwidth)
    }

    pub fn bandwidth(&self) -> u64 {
        self.bandwidth as u64
    }

    /// The dirty rate that the guest would have without throttling, in bytes per second.
    pub fn dirty_rate(&self) -> u64 {
        (self.dirty_rate / f64::from(100 - self.braked.min(99)) * 100.0) as u64
    }
}

/// How long a guest is paused while `bytes` are written and sealed.
fn predicted_downtime(bytes: u64, bandwidth: f64, sync: Duration) -> Duration {
    STOP_COST + sync * SYNCS + writing(bytes, bandwidth)
}

fn writing(bytes: u64, bandwidth: f64) -> Duration {
    let writing = Duration::try_from_secs_f64(bytes as f64 / bandwidth.max(1.0));
    writing.unwrap_or(Duration::MAX / 2)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;
    const MS: Duration = Duration::from_millis(1);

    fn limits() -> Limits {
        Limits {
            downtime: 50 * MS,
            rounds_max: 30,
            append_factor: 4,
            append_bytes_min: 10_000 * MIB,
            time_max: Duration::from_secs(300),
            time_factor: 0,
            brake_max: 0,
        }
    }

    #[test]
    fn the_round_zero_window_grows_for_a_fast_destination() {
        // The destination acknowledges each batch of data after its normal delay (`WINDOW`), or once it has read the
        // batch, whichever is later.
        let speed = |destination: u64| {
            let (mut read, mut elapsed) = (0, Duration::ZERO);
            while elapsed < 3000 * MS {
                let window = window_in_round_zero(read, elapsed);
                elapsed += WINDOW.max(Duration::from_secs_f64(window as f64 / destination as f64));
                read += window;
            }
            read as f64 / elapsed.as_secs_f64() / destination as f64
        };
        assert!(speed(300 * MIB) > 0.99 && speed(5000 * MIB) > 0.85);
        assert_eq!(window_in_round_zero(3000 * MIB, 10_000 * MS), 64 * MIB);
    }

    /// Measurements of a guest that dirties `dirty` bytes/s within a working set of `set` bytes.
    fn measured(memory: u64, dirty: u64, set: u64, disk: u64) -> Measured {
        Measured {
            memory_bytes: memory,
            dirty_bytes_per_s: dirty,
            working_set_bytes: set,
            bandwidth_bytes_per_s: disk,
            rate_bytes_per_s: None,
            sync: 4 * MS,
        }
    }

    /// Simulates a pre-copy. Returns the number of rounds after the first, and the final decision.
    fn simulate(
        limits: Limits,
        memory: u64,
        dirty: u64,
        set: u64,
        disk: u64,
    ) -> (u32, RoundDecision) {
        let Estimate { verdict, rounds, .. } = measured(memory, dirty, set, disk).pre_copy(limits);
        (rounds - 1, verdict)
    }

    #[test]
    fn dirty_rate_of_half_the_bandwidth_converges_in_a_few_rounds_at_any_memory_size() {
        for memory in [256, 4096, 65536] {
            let (rounds, verdict) =
                simulate(limits(), memory * MIB, 500 * MIB, memory * MIB, 1000 * MIB);
            assert_eq!(verdict, RoundDecision::Converged);
            assert!(rounds <= 18, "{rounds} rounds for {memory} MiB");
        }
    }

    #[test]
    fn memory_that_takes_an_hour_to_write_converges_as_well() {
        let (usual, memory) = (Limits::usual(50 * MS), MIB << 20);
        assert_eq!(
            simulate(usual, memory, 125 * MIB, memory, 250 * MIB).1,
            RoundDecision::Converged
        );
    }

    #[test]
    fn dirty_rate_above_the_bandwidth_is_soon_reported_as_stuck_unless_working_set_is_small() {
        let (rounds, verdict) = simulate(limits(), 1024 * MIB, 2000 * MIB, 800 * MIB, 1000 * MIB);
        assert_eq!(verdict, RoundDecision::Stuck);
        assert!(rounds <= 4, "{rounds}");
        let (_, verdict) = simulate(limits(), 1024 * MIB, 2000 * MIB, 16 * MIB, 1000 * MIB);
        assert_eq!(verdict, RoundDecision::Converged);
    }

    #[test]
    fn three_slow_rounds_do_not_prevent_convergence() {
        let mut convergence = Convergence::new(limits(), 1024 * MIB);
        // The guest rewrites 512 MiB at 300 MiB/s.
        let round = |bytes: u64, storage_mib_s: u64| {
            let took = Duration::from_millis(bytes * 1000 / MIB / storage_mib_s);
            let remaining = (bytes * 300 / storage_mib_s).min(512 * MIB);
            Round { bytes, took, busy: took, remaining, sync: MS }
        };
        let mut verdict = convergence.after_round_zero(&round(1024 * MIB, 600));
        let mut slow = [300; 3].into_iter();
        while verdict == RoundDecision::Continue {
            let next = round(convergence.remaining, slow.next().unwrap_or(600));
            verdict = convergence.after_round(&next);
        }
        assert_eq!(verdict, RoundDecision::Converged);
    }

    #[test]
    fn guest_is_throttled_only_as_much_as_needed() {
        let slowed = |dirty| {
            let measured = measured(1024 * MIB, dirty * MIB, 800 * MIB, 1000 * MIB);
            let Estimate { verdict, brake, .. } = measured.pre_copy(limits().slowing());
            (verdict, brake)
        };
        assert_eq!(slowed(500), (RoundDecision::Converged, 0));
        assert_eq!(slowed(1500), (RoundDecision::Converged, 50));
        assert_eq!(slowed(3000), (RoundDecision::Converged, 75));
        assert_eq!(slowed(100_000), (RoundDecision::Stuck, 90));
    }

    #[test]
    fn reported_dirty_rate_compensates_for_throttling() {
        let mut convergence = Convergence::new(limits().slowing(), 800 * MIB);
        let round = |remaining| Round {
            bytes: 800 * MIB,
            took: 1000 * MS,
            busy: 1000 * MS,
            remaining,
            sync: MS,
        };
        convergence.after_round_zero(&round(800 * MIB));
        assert_eq!(convergence.after_round(&round(800 * MIB)), RoundDecision::Continue);
        assert_eq!(convergence.brake(), 25);
        convergence.after_round(&round(600 * MIB));
        assert_eq!((convergence.brake(), convergence.dirty_rate()), (25, 800 * MIB));
    }

    #[test]
    fn limits_end_a_pre_copy_that_converges_too_slowly() {
        let slow = |limits| simulate(limits, 4096 * MIB, 850 * MIB, 4096 * MIB, 1000 * MIB);
        assert_eq!(slow(Limits { rounds_max: 4, ..limits() }), (4, RoundDecision::Stuck));
        assert_eq!(
            slow(Limits { append_factor: 0, append_bytes_min: 5000 * MIB, ..limits() }).1,
            RoundDecision::Stuck
        );
        let hurried = Limits { time_max: Duration::from_secs(6), ..limits() };
        assert_eq!(slow(hurried).1, RoundDecision::Stuck);
    }

    #[test]
    fn predicted_downtime_is_the_sum_of_overhead_sync_and_copy_time() {
        let mut convergence = Convergence::new(limits(), 100 * MIB);
        let round = Round {
            bytes: 100 * MIB,
            took: 400 * MS,
            busy: 100 * MS,
            remaining: 30 * MIB,
            sync: 4 * MS,
        };
        assert_eq!(convergence.after_round_zero(&round), RoundDecision::Continue);
        assert_eq!(convergence.downtime(30 * MIB), 5 * MS + 8 * MS + 30 * MS);
        assert_eq!((convergence.bandwidth(), convergence.dirty_rate()), (1000 * MIB, 75 * MIB));
        // The downtime fits the budget. The pre-copy converges after the next round if little dirty memory remains, or
        // if the amount has stopped shrinking.
        let next = |remaining| {
            let mut next = convergence;
            next.after_round(&Round { remaining, ..round })
        };
        assert_eq!(next(4 * MIB), RoundDecision::Converged);
        assert_eq!(next(20 * MIB), RoundDecision::Continue);
        assert_eq!(next(25 * MIB), RoundDecision::Converged);
    }

    #[test]
    fn final_round_runs_only_if_it_leaves_clearly_less_dirty_memory() {
        let after = |dirty_mib_s: u64| {
            let mut convergence = Convergence::new(limits(), 100 * MIB);
            let remaining = dirty_mib_s * MIB / 10;
            let round =
                Round { bytes: 100 * MIB, took: 100 * MS, busy: 100 * MS, remaining, sync: 2 * MS };
            convergence.after_round_zero(&round);
            convergence
        };
        // At 1,000 MiB/s, a round of 4 MiB takes 6 ms including the sync. Meanwhile the first guest dirties 0.6 MiB,
        // and the second 3.6 MiB.
        assert!(after(100).is_worth_a_round(4 * MIB));
        assert!(!after(600).is_worth_a_round(4 * MIB));
        // A quarter of a MiB is too little dirty memory to be worth another round and its sync.
        assert!(!after(100).is_worth_a_round(MIB / 4));
    }

    #[test]
    fn final_rounds_have_a_byte_budget_after_a_slow_destination() {
        let mut convergence = Convergence::new(limits(), 10_000 * MIB);
        // The source writes 1,000 MiB/s, the destination reads 300, and the guest dirties 255.
        let round = |bytes: u64| {
            let busy = MS * (bytes / MIB) as u32;
            Round { bytes, took: busy * 10 / 3, busy, remaining: bytes / 100 * 85, sync: MS }
        };
        let mut verdict = convergence.after_round_zero(&round(10_000 * MIB));
        while verdict == RoundDecision::Continue {
            verdict = convergence.after_round(&round(convergence.remaining));
        }
        let remaining = convergence.remaining;
        assert!(verdict == RoundDecision::Stuck && convergence.exceeds_budget(remaining));
        assert!(!convergence.has_room(remaining));
        assert!(
            convergence.is_worth_a_round(remaining) && convergence.has_room_at_last(2 * remaining)
        );
    }

    proptest! {
        #[test]
        fn pre_copy_always_terminates(
            memory in 1u64..1 << 42, dirty in 0u64..1 << 36, set in 0u64..1 << 42, disk in 1u64..1 << 34,
        ) {
            let (rounds, verdict) = simulate(limits(), memory, dirty, set, disk);
            let most = limits().rounds_max + last::ROUNDS_MAX;
            prop_assert!(rounds <= most && verdict != RoundDecision::Continue);
        }
    }
}
