//! Polling for a condition until a timeout.
//!
//! [`retry_every`] is the blocking form and [`wait_for_ok`] the async one. The others are shorthands for them.

use std::fmt::Display;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use tokio::time;

/// The timeout of a wait. It is long enough for the slowest machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The shortest pause between attempts, which is also the resolution of measurements that time a wait.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(20);
const NOT_MET: &str = "the condition is not met";

/// Calls `probe` until it has a value. An error counts as "not yet", and the last one is reported.
/// With a pause of zero, the thread only yields between attempts.
pub fn retry_every<T>(
    pause: Duration,
    what: &str,
    timeout: Duration,
    mut probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        let error = match probe() {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => None,
            Err(error) => Some(error),
        };
        if pause.is_zero() {
            thread::yield_now()
        } else {
            thread::park_timeout(pause)
        }
        if started.elapsed() >= timeout {
            let last = error.map_or(NOT_MET.to_owned(), |error| format!("{error:#}"));
            bail!("timed out after {timeout:?}: {what}: {last}");
        }
    }
}

/// Blocks until a condition holds, and panics after a minute. It spins, because tests of devices wait
/// thousands of times for another thread.
#[track_caller]
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    retry_every(Duration::ZERO, what, TIMEOUT, || Ok(condition().then_some(()))).unwrap();
}

/// Calls `probe` until it succeeds, and panics with its last error after a minute of tokio's clock.
pub async fn wait_for_ok<T, E: Display>(
    what: &str,
    mut probe: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let mut last = String::from("the probe does not return");
    let attempts = async {
        loop {
            let started = time::Instant::now();
            match probe().await {
                Ok(found) => return found,
                Err(error) => last = format!("{error:#}"),
            }
            // Pause longer after a costly probe, to leave the CPU free for the work that we are waiting for.
            time::sleep((started.elapsed() * 4).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    };
    let outcome = time::timeout(TIMEOUT, attempts).await;
    outcome.unwrap_or_else(|_| panic!("timed out after {TIMEOUT:?}: {what}: {last}"))
}

/// Like [`wait_for_ok`], for a probe that has no error to report.
pub async fn wait_for<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    wait_for_ok(what, async || probe().await.ok_or(NOT_MET)).await
}

/// Like [`wait_for`], for a condition that is not async.
pub async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, async || condition().then_some(())).await;
}
