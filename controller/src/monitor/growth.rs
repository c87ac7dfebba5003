//! Says how fast each storage fills, and when it will be full.

use std::path::Path;
use std::sync::Arc;

use bellwether_proto::v1;

use super::history::{self, Range, Sample, Subject};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Requester;
use crate::storage::storages;

const DAY_S: u64 = 86_400;
/// A trend needs measurements over at least this time.
const SPAN_MS_MIN: u64 = 30_000;
/// No trend of one day says anything about a later time.
const FORECAST_S_MAX: u64 = 365 * DAY_S;

/// Lists the storages, with their forecasts.
pub async fn list_storages(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::ListStoragesRequest,
) -> Result<v1::ListStoragesReply, Error> {
    let mut reply = storages::list_storages(controller, requester, request).await?;
    for storage in &mut reply.storages {
        let subject = Subject::storage(Path::new(&storage.path));
        let hour = history::samples(controller, subject, Range::Hour).await?;
        let day = history::samples(controller, subject, Range::Day).await?;
        forecast(storage, &hour, &day);
    }
    Ok(reply)
}

/// The hour shows a sudden growth at once, and the day shows one that pauses, such as that of nightly jobs.
fn forecast(storage: &mut v1::Storage, hour: &[(u64, Sample)], day: &[(u64, Sample)]) {
    let rate = bytes_per_day(hour).max(bytes_per_day(day));
    storage.growth_bytes_per_day = rate;
    // The size is 0 if no node can reach the storage.
    if storage.total_bytes > 0
        && let Some(rate @ 1..) = rate
    {
        let full_in_s = (storage.free_bytes as f64 / rate as f64 * DAY_S as f64) as u64;
        storage.full_in_s = if full_in_s <= FORECAST_S_MAX { Some(full_in_s) } else { None };
    }
}

/// The slope of the least-squares line through the used space; 0 if that falls.
fn bytes_per_day(samples: &[(u64, Sample)]) -> Option<u64> {
    let ((first_ms, first), (last_ms, _)) = (samples.first()?, samples.last()?);
    if last_ms - first_ms < SPAN_MS_MIN {
        return None;
    }
    let days = |at_ms: u64| (at_ms - first_ms) as f64 / (DAY_S * 1_000) as f64;
    let middle = samples.iter().map(|(at_ms, _)| days(*at_ms)).sum::<f64>() / samples.len() as f64;
    let (mut covariance, mut variance) = (0.0, 0.0);
    for (at_ms, sample) in samples {
        let distance = days(*at_ms) - middle;
        covariance += distance * f64::from(sample.used_bytes - first.used_bytes);
        variance += distance * distance;
    }
    Some((covariance / variance).round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// Samples at even distances, with the used space in GiB.
    fn series(step_s: u64, used: &[u64]) -> Vec<(u64, Sample)> {
        let sample = |gib: &u64| Sample { used_bytes: (gib * GIB) as f32, ..Sample::default() };
        (0..).map(|step| step * step_s * 1_000).zip(used.iter().map(sample)).collect()
    }

    /// The growth in GiB per day, and the hours until the storage is full.
    fn outlook(free_gib: u64, hour: &[u64], day: &[u64]) -> (Option<u64>, Option<u64>) {
        let mut storage =
            v1::Storage { total_bytes: 1 << 50, free_bytes: free_gib * GIB, ..Default::default() };
        forecast(&mut storage, &series(1_800, hour), &series(DAY_S / 2, day));
        let growth = storage.growth_bytes_per_day.map(|bytes| (bytes + GIB / 2) / GIB);
        (growth, storage.full_in_s.map(|s| (s + 1_800) / 3_600))
    }

    #[test]
    fn the_faster_trend_says_when_a_storage_is_full() {
        assert_eq!(outlook(100, &[70, 70, 70], &[50, 60, 70]), (Some(20), Some(120)));
        assert_eq!(outlook(100, &[60, 65, 70], &[60, 60, 70]), (Some(240), Some(10)));
    }

    #[test]
    fn there_is_no_forecast_without_growth_or_measurements_or_beyond_a_year() {
        assert_eq!(outlook(100, &[70, 70, 70], &[90, 80, 70]), (Some(0), None));
        assert_eq!(outlook(100, &[70], &[]), (None, None));
        assert_eq!(outlook(10_000, &[70, 70, 70], &[50, 60, 70]), (Some(20), None));
        assert_eq!(bytes_per_day(&series(5, &[1, 2, 3])), None);
    }
}
