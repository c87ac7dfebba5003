//! Notices that a stream has stalled, or that its link is lost.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use super::Stream;
use crate::base::error::Error;
use crate::dr::link;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a stream may stall before it is abandoned, if the other site is not answering other calls either.
const STALL_MS_MAX: u64 = 3_000;

impl Stream {
    /// Records that the stream made progress, and returns the current time.
    pub fn note_progress(&self) -> u64 {
        let now_ms = self.now_ms();
        self.last_progress_ms.fetch_max(now_ms, Ordering::Relaxed);
        now_ms
    }

    fn stalled_ms(&self) -> u64 {
        self.now_ms().saturating_sub(self.last_progress_ms.load(Ordering::Relaxed))
    }

    /// Runs `work`, but fails if the stream carries no frame for `limit_s` seconds.
    pub async fn unless_stalled<T>(
        &self,
        limit_s: u64,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let stalled = async {
            sleep(Duration::from_secs(limit_s)).await;
            while self.stalled_ms() < limit_s * 1_000 {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            result = work => result,
            () = stalled => Err(Error::aborted(format!(
                "a point has made no progress for {limit_s} s; check the storage at both sites"
            ))),
        }
    }

    /// Waits until the link to the other site is lost. The stream's own connection would take a minute to notice the
    /// loss. During that time, a point that is still being read would slow the guests.
    pub(super) async fn link_lost(&self) -> Error {
        loop {
            sleep(CHECK_INTERVAL).await;
            let contact = link::contact(&self.controller, self.replication.peer);
            if !contact.reachable && self.stalled_ms() >= STALL_MS_MAX {
                return self.call_failed(&Error::unavailable("it does not answer"));
            }
        }
    }
}
