//! Lets lease renewals share one confirmation of the leadership, which costs a call to every other controller.
//!
//! A renewal shares only a confirmation that has not begun yet, so the quorum is still asked after the renewal arrived,
//! as the lease protocol requires.

use std::time::Duration;

use bellwether_raft::ConfirmError;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::base::pace;

/// The term that a quorum has confirmed, or why none has.
type Confirmed = Result<u64, ConfirmError>;
type Confirmation = Shared<BoxFuture<'static, Confirmed>>;

#[derive(Default)]
pub struct Confirmations {
    /// The most recently scheduled confirmation of the leadership, and the time at which it starts to ask the quorum.
    newest: Mutex<Option<(Instant, Confirmation)>>,
}

impl Confirmations {
    /// Returns a shared future that confirms the leadership with a quorum. If a confirmation is scheduled and has not
    /// begun yet, that one is returned. Otherwise `confirm` is scheduled to begin at least `gap` after the previous one
    /// began.
    pub fn join(
        &self,
        gap: Duration,
        confirm: impl Future<Output = Confirmed> + Send + 'static,
    ) -> Confirmation {
        let mut newest = self.newest.lock();
        let now = Instant::now();
        let begins_at = match &*newest {
            Some((at, waiting)) if *at > now => return waiting.clone(),
            Some((at, _)) => now.max(*at + gap),
            None => now,
        };
        let delayed = async move {
            pace::wait_until(begins_at).await;
            confirm.await
        };
        let confirmation = delayed.boxed().shared();
        *newest = Some((begins_at, confirmation.clone()));
        confirmation
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn a_renewal_does_not_join_a_leadership_confirmation_already_in_progress() {
        let confirmations = Confirmations::default();
        let mut begun = confirmations.join(Duration::ZERO, pending());
        assert_eq!((&mut begun).now_or_never(), None);
        let next = confirmations.join(Duration::from_millis(1), ready(Ok(2)));
        assert!(!next.ptr_eq(&begun));
        assert_eq!(next.await, Ok(2));
    }

    #[tokio::test]
    async fn renewals_within_the_gap_share_the_next_confirmation() {
        let (confirmations, gap) = (Confirmations::default(), Duration::from_secs(3_600));
        assert_eq!(confirmations.join(gap, ready(Ok(1))).await, Ok(1));
        let second = confirmations.join(gap, ready(Ok(2)));
        assert!(confirmations.join(gap, ready(Ok(3))).ptr_eq(&second));
        assert_eq!(second.now_or_never(), None);
    }
}
