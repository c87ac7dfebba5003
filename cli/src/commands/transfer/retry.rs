//! Reconnects an upload or a download after a change of leader or a broken connection.

use bellwether_member::CallFailure;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::client::RETRY_INTERVAL;
use crate::exit::{Exit, Failure, exit_of, reason_of};
use crate::output::{Output, escape};
use crate::watch::RECONNECT_TIMEOUT;

/// Limits how long a transfer is retried while it makes no progress.
#[derive(Default)]
pub struct Retries {
    give_up_at: Option<Instant>,
}

impl Retries {
    /// Starts the time limit and tells the user, unless the limit is already running.
    pub fn note_failure(&mut self, output: &Output, transfer: &str, status: &Status) {
        if self.give_up_at.is_none() {
            output.note(&escape(&format!("retrying the {transfer}: {}", reason_of(status))));
            self.give_up_at = Some(Instant::now() + RECONNECT_TIMEOUT);
        }
    }

    pub fn note_progress(&mut self) {
        self.give_up_at = None;
    }

    pub fn are_exhausted(&self) -> bool {
        self.give_up_at.is_some_and(|until| Instant::now() > until)
    }
}

/// Repeats a query until the cluster answers or refuses it. Returns `None` if the cluster stays unreachable.
pub async fn until_answered<T, F>(query: impl Fn() -> F) -> Option<Result<T, Failure>>
where
    F: Future<Output = Result<T, Failure>>,
{
    let until = Instant::now() + RECONNECT_TIMEOUT;
    while Instant::now() <= until {
        sleep(RETRY_INTERVAL).await;
        match query().await {
            Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::Unknown) => {}
            answer => return Some(answer),
        }
    }
    None
}

/// Whether a request has failed because the leader has changed or the connection has broken.
pub fn is_interruption(status: &Status) -> bool {
    status.code() == Code::Aborted
        || matches!(exit_of(status.code()), Exit::Unknown | Exit::Unreachable)
        || matches!(CallFailure::of(status), CallFailure::Lost(_))
}
