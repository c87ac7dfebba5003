//! Continues a download whose connection has broken.

use std::time::{Duration, Instant};

use bellwether_types::backoff::Backoff;

use crate::{Destination, Error, Job};

/// The delays before `RETRIES_MAX` retries add up to about a minute.
pub(crate) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
/// How many retries in a row may end without progress.
const RETRIES_MAX: u32 = 8;
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Repeats `attempt` after a transient error, if the server has identified the version of the file that `to` holds.
/// So a download that never began, for example because of a wrong URL, fails at once.
pub(crate) fn reconnecting(
    job: &Job,
    backoff: &Backoff,
    to: &mut dyn Destination,
    mut attempt: impl FnMut(&mut dyn Destination) -> Result<bool, Error>,
) -> Result<bool, Error> {
    let (mut furthest_bytes, mut retries) = (0, 0);
    loop {
        let reason = match attempt(&mut *to) {
            Err(Error::Download { reason, is_transient: true }) if !to.stored().1.is_empty() => {
                reason
            }
            outcome => return outcome,
        };
        // Compare with the furthest attempt, because a server that ignores ranges starts each one from the beginning.
        let bytes = to.stored().0;
        if bytes > furthest_bytes {
            (furthest_bytes, retries) = (bytes, 0);
        }
        if retries == RETRIES_MAX {
            let reason = format!(
                "it broke off after {furthest_bytes} bytes, and {RETRIES_MAX} attempts to continue it made no progress: {reason}"
            );
            return Err(Error::Download { reason, is_transient: false });
        }
        wait(job, bytes, backoff.after(retries))?;
        retries += 1;
    }
}

/// Waits for `delay`, unless the job is cancelled.
fn wait(job: &Job, bytes: u64, delay: Duration) -> Result<(), Error> {
    let until = Instant::now() + delay;
    loop {
        job.report("reconnecting", bytes, 0)?;
        let Some(rest) = until.checked_duration_since(Instant::now()) else { return Ok(()) };
        std::thread::park_timeout(rest.min(CANCEL_CHECK_INTERVAL));
    }
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use super::*;
    use crate::resume::Temporary;

    /// Runs a download whose attempt number `n`, counted from 1, breaks off at the offset `reached(n)`. Returns the
    /// number of attempts, and the error.
    fn broken(version: &str, flow: ControlFlow<()>, reached: fn(u64) -> u64) -> (u64, String) {
        let job = Job::new(&std::env::temp_dir(), move |_, _, _| flow);
        let (mut to, mut attempts) = (Temporary::new(tempfile::tempfile().unwrap()), 0);
        let backoff = Backoff::new(Duration::ZERO, Duration::ZERO);
        let outcome = reconnecting(&job, &backoff, &mut to, |to| {
            attempts += 1;
            to.restart(version).unwrap();
            to.advance(reached(attempts)).unwrap();
            Err(Error::Download { reason: "reset".into(), is_transient: true })
        });
        (attempts, outcome.unwrap_err().to_string())
    }

    #[test]
    fn only_attempts_without_progress_count_towards_the_limit() {
        let (attempts, error) = broken("a", ControlFlow::Continue(()), |n| n.min(20));
        assert_eq!(attempts, 28);
        let cause = "after 20 bytes, and 8 attempts to continue it made no progress: reset";
        assert!(error.ends_with(cause), "{error}");
        // Receiving the same bytes again is no progress.
        assert_eq!(broken("a", ControlFlow::Continue(()), |n| n % 2).0, 9);
    }

    #[test]
    fn a_download_that_is_cancelled_or_has_no_version_is_not_retried() {
        assert_eq!(broken("a", ControlFlow::Break(()), |n| n), (1, "cancelled".to_owned()));
        let failed = "the download failed: reset".to_owned();
        assert_eq!(broken("", ControlFlow::Continue(()), |n| n), (1, failed));
    }
}
