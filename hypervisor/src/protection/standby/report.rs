//! The statistics of the syncs.

use std::time::{Duration, Instant};

use super::StandbyError;

/// The period over which [`Rates`] are taken.
const PERIOD: Duration = Duration::from_secs(2);

/// Where the thread that syncs publishes its [`Report`].
pub trait ProtectionStatus: Send + Sync {
    /// Lets `add` count one more sync.
    fn note_sync(&self, add: &mut dyn FnMut(&mut Report));
    fn note_end(&self, error: &StandbyError);
}

/// The status of the latest protection, for the API.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub epoch: u64,
    pub generation: u64,
    /// Whether the claim is known to name the standby.
    pub is_named: bool,
    /// Why the syncs have ended; `None` while they continue.
    pub end_reason: Option<String>,
    /// Whether an operation on the VM has ended them, and not a failure.
    pub is_suspended: bool,
    pub syncs: u64,
    pub bytes: u64,
    /// The total time for which syncs have stopped the vCPUs.
    pub paused: Duration,
    /// The total time from the start of each sync to its acknowledgement.
    pub took: Duration,
    pub recent: Rates,
}

/// A summary of the latest syncs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rates {
    pub latency: Duration,
    pub bytes_per_s: u64,
    pub median_pause: Duration,
    pub paused_percent: u32,
}

/// The measurements of one sync.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub bytes: u64,
    pub paused: Duration,
    pub took: Duration,
}

/// The syncs since the current period began.
pub(super) struct Period {
    begun: Instant,
    samples: Vec<Sample>,
}

impl Period {
    pub fn new() -> Self {
        Self { begun: Instant::now(), samples: Vec::new() }
    }

    /// Counts a sync in the report, and updates its rates if that ends the period.
    pub fn add(&mut self, sample: Sample, report: &mut Report) {
        report.syncs += 1;
        report.bytes += sample.bytes;
        report.paused += sample.paused;
        report.took += sample.took;
        self.samples.push(sample);
        let elapsed = self.begun.elapsed();
        if elapsed < PERIOD {
            return;
        }
        let mut samples = std::mem::replace(self, Self::new()).samples;
        samples.sort_unstable_by_key(|it| it.paused);
        let bytes: u64 = samples.iter().map(|it| it.bytes).sum();
        let paused: Duration = samples.iter().map(|it| it.paused).sum();
        report.recent = Rates {
            latency: samples.iter().map(|it| it.took).sum::<Duration>() / samples.len() as u32,
            bytes_per_s: bytes * 1000 / elapsed.as_millis() as u64,
            median_pause: samples[samples.len() / 2].paused,
            paused_percent: (paused.as_micros() * 100 / elapsed.as_micros()).min(100) as u32,
        };
    }
}
