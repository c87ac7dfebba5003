//! Runs the leader's loops, restarts any that ends, and tracks their health.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use bellwether_types::backoff::Backoff;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

const RESTART_DELAY_MAX: Duration = Duration::from_secs(30);
const RESTART: Backoff = Backoff::new(Duration::from_millis(100), RESTART_DELAY_MAX);

/// The health of each loop of the present leadership, by name.
#[derive(Default)]
pub struct Loops(Mutex<BTreeMap<&'static str, LoopHealth>>);

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct LoopHealth {
    pub is_running: bool,
    /// How often the loop has returned or panicked.
    pub failures: u64,
}

impl Loops {
    pub fn health(&self) -> Vec<(&'static str, LoopHealth)> {
        self.0.lock().iter().map(|(name, health)| (*name, *health)).collect()
    }

    /// Runs a loop, and restarts it whenever it ends. This stops if `is_needed` returns false when the loop ends, or
    /// when the future is dropped.
    pub async fn supervise(
        &self,
        name: &'static str,
        start: impl Fn() -> BoxFuture<'static, ()>,
        is_needed: impl Fn() -> bool,
    ) {
        let note = |is_running, failures| {
            self.0.lock().insert(name, LoopHealth { is_running, failures });
        };
        let (mut backoff, mut failures) = (RESTART, 0);
        loop {
            note(true, failures);
            let begun = Instant::now();
            let has_panicked = AssertUnwindSafe(start()).catch_unwind().await.is_err();
            if !is_needed() {
                return;
            }
            failures += 1;
            note(false, failures);
            tracing::error!(
                name,
                has_panicked,
                "a loop of the leader has ended; starting it again"
            );
            if begun.elapsed() > RESTART_DELAY_MAX {
                backoff = RESTART;
            }
            sleep(backoff.next_delay()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn a_loop_that_returns_or_panics_is_counted_and_started_again() {
        let (loops, (started, mut starts)) = (Loops::default(), tokio::sync::watch::channel(0));
        let start = || {
            started.send_modify(|count| *count += 1);
            match *started.borrow() {
                1 => async {}.boxed(),
                2 => async { panic!("on purpose") }.boxed(),
                _ => pending().boxed(),
            }
        };
        tokio::select! {
            () = loops.supervise("flaky", start, || true) => panic!("it has given up"),
            _ = starts.wait_for(|count| *count == 3) => {}
        }
        assert_eq!(loops.health(), [("flaky", LoopHealth { is_running: true, failures: 2 })]);
    }
}
