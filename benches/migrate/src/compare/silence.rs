//! Measures how long a guest's serial port is silent during a migration, by the host's clock.
//!
//! Output arrives in batches, so a line arrives up to [`BATCH_MS`] after it was written. To correct for that, this
//! module uses the guest's regular *ticks*: lines that contain the guest's own time. The tick that arrived with the
//! least delay gives the offset between the guest's clock and the host's. Source and destination each get their own
//! offset, so it does not matter whether the guest's clock ran during the pause.

/// How long the guest's output is buffered before it is delivered as one batch: a sleep of 2 ms, which Tokio rounds up
/// to the next millisecond.
const BATCH_MS: f64 = 3.0;
/// A gap in the guest's output counts as downtime if it is within this time of the switch from the source VMM to the
/// destination VMM.
const WINDOW_MS: f64 = 50.0;

/// The timestamps of one line of the guest's output.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The line's arrival time, by the host's clock.
    pub arrived_ms: f64,
    /// The guest's time, if the line is a tick.
    pub guest_ms: Option<f64>,
}

/// The gaps in the guest's output during one migration. The guest prints only at intervals (ticks), so each gap can
/// exceed the real pause by up to one interval.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Silence {
    /// The longest gap in the guest's output within [`WINDOW_MS`] of the switch from the source VMM to the destination
    /// VMM.
    pub downtime_ms: f64,
    /// The time from the guest's last line of output on the source to its first line on the destination.
    pub switchover_ms: f64,
    /// Like `switchover_ms`, but from the times at which the lines arrived. It is not corrected for the delay that the
    /// buffering of the guest's output adds.
    pub arrival_gap_ms: f64,
    /// The longest gap in the guest's output during the whole migration.
    pub longest_ms: f64,
    /// The longest gap between two ticks (lines with the guest's time), by the guest's clock. Only ticks within
    /// `WINDOW_MS` of the switch from the source to the destination count.
    pub guest_clock_gap_ms: f64,
    /// How far the guest's clock fell behind the host's. `guest_clock_gap_ms` is too short by this amount.
    pub guest_clock_lag_ms: f64,
}

impl Silence {
    /// Measures the gaps in the guest's serial output during a migration. Returns `None` unless the guest printed a
    /// `tick` line both at the source and at the destination.
    pub fn between(source: &[Sample], destination: &[Sample]) -> Option<Self> {
        let offsets = [clock_offset_ms(source)?, clock_offset_ms(destination)?];
        let (before, after) = (written_ms(source, offsets[0]), written_ms(destination, offsets[1]));
        let (paused, resumed) = (*before.last()?, *after.first()?);
        let written = [before, after].concat();
        let is_near = |from: f64, to: f64| to > paused - WINDOW_MS && from < resumed + WINDOW_MS;
        let near = written.windows(2).filter(|pair| is_near(pair[0], pair[1]));
        let samples = source.iter().chain(destination).zip(&written);
        let near_ticks: Vec<f64> = samples
            .filter(|(_, at)| is_near(**at, **at))
            .filter_map(|(sample, _)| sample.guest_ms)
            .collect();
        Some(Self {
            downtime_ms: longest(near),
            switchover_ms: resumed - paused,
            arrival_gap_ms: destination.first()?.arrived_ms - source.last()?.arrived_ms,
            longest_ms: longest(written.windows(2)),
            guest_clock_gap_ms: longest(near_ticks.windows(2)),
            guest_clock_lag_ms: offsets[1] - offsets[0],
        })
    }
}

/// The host's clock minus the guest's clock. It is estimated from the timestamped output line that arrived with the
/// least delay.
fn clock_offset_ms(samples: &[Sample]) -> Option<f64> {
    samples.iter().filter_map(|it| Some(it.arrived_ms - it.guest_ms?)).min_by(f64::total_cmp)
}

/// Estimates when each line was written, by the host's clock. A guest can be paused between reading its clock and
/// printing, so the time in a tick may be too early. But a line is buffered for at most `BATCH_MS`, so no estimate is
/// earlier than that long before the line arrived.
fn written_ms(samples: &[Sample], offset_ms: f64) -> Vec<f64> {
    let place = |latest: &mut f64, sample: &Sample| {
        let by_guest = sample.guest_ms.map_or(f64::MIN, |ms| ms + offset_ms);
        *latest = latest.max(by_guest).max(sample.arrived_ms - BATCH_MS);
        Some(*latest)
    };
    samples.iter().scan(f64::MIN, place).collect()
}

fn longest<'a>(pairs: impl Iterator<Item = &'a [f64]>) -> f64 {
    pairs.map(|pair| pair[1] - pair[0]).fold(0.0, f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes `count` samples of the guest's `tick` lines, which are written 2 ms apart and arrive in pairs. The first
    /// is written at `from_ms` by the host's clock. The guest's clock is `clock_lag_ms` behind the host's.
    fn ticks(from_ms: f64, count: u32, clock_lag_ms: f64) -> Vec<Sample> {
        let tick = |number: u32| Sample {
            arrived_ms: from_ms + f64::from(number / 2 * 4 + 3),
            guest_ms: Some(from_ms + f64::from(number * 2) - clock_lag_ms),
        };
        (0..count).map(tick).collect()
    }

    #[test]
    fn batched_ticks_and_a_stopped_guest_clock_do_not_change_the_measured_downtime() {
        for (count, arrival_gap_ms) in [(100, 12.0), (101, 10.0)] {
            for lag_ms in [0.0, 8.0] {
                let destination = ticks(f64::from(count - 1) * 2.0 + 10.0, 100, lag_ms);
                let expected = Silence {
                    downtime_ms: 10.0,
                    switchover_ms: 10.0,
                    arrival_gap_ms,
                    longest_ms: 10.0,
                    guest_clock_gap_ms: 10.0 - lag_ms,
                    guest_clock_lag_ms: lag_ms,
                };
                assert_eq!(Silence::between(&ticks(0.0, count, 0.0), &destination), Some(expected));
            }
        }
    }

    #[test]
    fn a_stall_is_downtime_only_near_the_switchover() {
        let source = [ticks(0.0, 10, 0.0), ticks(58.0, 100, 0.0)].concat();
        let destination = [ticks(266.0, 10, 0.0), ticks(304.0, 100, 0.0)].concat();
        let found = Silence::between(&source, &destination).unwrap();
        assert_eq!([found.switchover_ms, found.downtime_ms, found.longest_ms], [10.0, 20.0, 40.0]);
    }

    #[test]
    fn tick_delayed_by_the_pause_does_not_shorten_the_downtime() {
        let held_back = Sample { arrived_ms: 233.0, guest_ms: Some(200.0) };
        let destination = [vec![held_back], ticks(232.0, 100, 0.0)].concat();
        let found = Silence::between(&ticks(0.0, 100, 0.0), &destination).unwrap();
        assert_eq!(found.downtime_ms, 31.0);
    }
}
