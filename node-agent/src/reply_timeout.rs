//! How long an agent waits for a controller's reply.
//!
//! A short timeout skips a dead controller before the node looks lost. But if the leader or a voter that it needs is far
//! away, every reply can take longer. So a request that has timed out is left running for as long again, and the
//! timeout is doubled while successful replies are slow. A dead controller never replies, so it never causes that.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tonic::{Response, Status};

#[derive(Default)]
pub(crate) struct ReplyTimeout {
    /// Whether the last successful reply took more than half of the usual timeout.
    is_slow: Arc<AtomicBool>,
}

impl ReplyTimeout {
    /// Waits for the reply to `call` for `usual`, or for twice as long while replies are slow.
    pub async fn wait<T: Send + 'static>(
        &self,
        usual: Duration,
        call: impl Future<Output = Result<Response<T>, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let doubled = usual.saturating_mul(2);
        let at_most = if self.is_slow.load(Ordering::Relaxed) { doubled } else { usual };
        let is_slow = Arc::clone(&self.is_slow);
        let request = tokio::spawn(async move {
            let sent = Instant::now();
            let reply = answered(doubled, call).await?;
            is_slow.store(sent.elapsed() > usual / 2, Ordering::Relaxed);
            Ok::<T, Status>(reply)
        });
        match timeout(at_most, request).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(error)) => Err(Status::internal(error.to_string())),
            Err(_) => Err(timed_out()),
        }
    }
}

/// Waits for the reply to `call`, and cancels the call after `at_most`.
pub(crate) async fn answered<T>(
    at_most: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match timeout(at_most, call).await {
        Ok(answer) => answer.map(Response::into_inner),
        Err(_) => Err(timed_out()),
    }
}

fn timed_out() -> Status {
    Status::deadline_exceeded("request timed out")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn is_answered(replies: &ReplyTimeout, reply_ms: u64) -> bool {
        let call = async move {
            tokio::time::sleep(Duration::from_millis(reply_ms)).await;
            Ok(Response::new(()))
        };
        replies.wait(Duration::from_millis(500), call).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn only_slow_replies_lengthen_the_timeout() {
        let replies = ReplyTimeout::default();
        let begun = Instant::now();
        for _ in 0..4 {
            assert!(!is_answered(&replies, 60_000).await);
        }
        assert!(begun.elapsed() < Duration::from_millis(2_100), "{:?}", begun.elapsed());

        // The first slow reply arrives while the second request waits.
        assert!(!is_answered(&replies, 750).await);
        assert!(!is_answered(&replies, 750).await);
        assert!(is_answered(&replies, 750).await);
        assert!(is_answered(&replies, 750).await);

        assert!(is_answered(&replies, 5).await);
        assert!(!is_answered(&replies, 750).await);
    }
}
