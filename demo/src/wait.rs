//! Waiting for conditions.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use tokio::time::{MissedTickBehavior, interval};

/// The polling interval. It is much shorter than a typical wait, and much longer than one poll takes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls until the probe returns a value. An error counts as "not yet", because most requests fail for a while when
/// processes are killed on purpose. A timeout reports the last error.
pub async fn wait_for<T>(
    what: &str,
    timeout: Duration,
    mut probe: impl AsyncFnMut() -> Result<Option<T>>,
) -> Result<T> {
    let started = Instant::now();
    let mut pace = interval(POLL_INTERVAL);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = String::from("the condition is not met");
    while started.elapsed() < timeout {
        pace.tick().await;
        let left = timeout.saturating_sub(started.elapsed());
        match tokio::time::timeout(left, probe()).await {
            Ok(Ok(Some(found))) => return Ok(found),
            Ok(Ok(None)) => "the condition is not met".clone_into(&mut last),
            Ok(Err(error)) => last = format!("{error:#}"),
            // Keep the previous probe's result in the message: this probe may have begun just before the deadline.
            Err(_) => last.push_str(" (and the last probe timed out)"),
        }
    }
    bail!("waited {timeout:?} for {what}: {last}")
}

/// Waits for a condition that can be checked synchronously.
pub async fn wait_until(
    what: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> bool,
) -> Result<()> {
    wait_for(what, timeout, async || Ok(condition().then_some(()))).await
}
