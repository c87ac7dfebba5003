//! Converts a primary's report on its standby.

use bellwether_types::text::shorten;
use bellwether_types::{StandbyReport, SyncState};

use crate::v1;

/// The reason comes from a VMM, and ends up in the replicated state.
const REASON_CHARS_MAX: usize = 400;

impl From<&StandbyReport> for v1::StandbyStatus {
    fn from(report: &StandbyReport) -> Self {
        Self {
            state: report.state.as_str().into(),
            reason: report.reason.clone(),
            generation: report.generation,
            latency_us: report.latency_us,
            bytes_per_s: report.bytes_per_s,
            paused_percent: report.paused_percent,
            ..Self::default()
        }
    }
}

impl From<&v1::StandbyStatus> for StandbyReport {
    /// An unknown state counts as not ready.
    fn from(status: &v1::StandbyStatus) -> Self {
        let state = SyncState::from_word(&status.state).unwrap_or_default();
        let reason = shorten(&status.reason, REASON_CHARS_MAX);
        let mut report = Self::new(status.generation, state, reason);
        (report.latency_us, report.bytes_per_s) = (status.latency_us, status.bytes_per_s);
        report.paused_percent = status.paused_percent.min(100);
        report
    }
}
