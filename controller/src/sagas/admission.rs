//! Limits the work that VM tasks give the leader at once, so that lease renewals are answered during a mass failover.
//!
//! A renewal waits behind the tasks that are ready to run, and behind the commands that are not applied yet. Both queues
//! are kept short here. Commands to agents are not limited, because a slow host must not hold up the others.

use tokio::sync::Semaphore;

/// The most steps that begin before other work gets a turn.
const STEPS_MAX: usize = 16;
/// The most results of steps that are being committed.
const COMMITS_MAX: usize = 128;

pub struct Admission {
    steps: Semaphore,
    commits: Semaphore,
}

impl Default for Admission {
    fn default() -> Self {
        Self { steps: Semaphore::new(STEPS_MAX), commits: Semaphore::new(COMMITS_MAX) }
    }
}

impl Admission {
    /// Waits until a task may begin a step. The busier the runtime is, the fewer steps begin in a second.
    pub async fn admit_step(&self) {
        let _permit = self.steps.acquire().await;
        tokio::task::yield_now().await;
    }

    /// Runs the commit of a step's result, once few enough are under way.
    pub async fn commit<T>(&self, commit: impl Future<Output = T>) -> T {
        let _permit = self.commits.acquire().await;
        commit.await
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn a_renewal_does_not_wait_for_all_steps_of_a_mass_failover() {
        const TASKS: usize = 2_000;
        let (admission, begun) = (Arc::new(Admission::default()), Arc::new(AtomicUsize::new(0)));
        let mut tasks = JoinSet::new();
        for _ in 0..TASKS {
            let (admission, begun) = (Arc::clone(&admission), Arc::clone(&begun));
            tasks.spawn(async move {
                admission.admit_step().await;
                begun.fetch_add(1, Ordering::Relaxed);
            });
        }
        let seen = Arc::clone(&begun);
        let ahead = tokio::spawn(async move { seen.load(Ordering::Relaxed) }).await.unwrap();
        assert!(ahead <= STEPS_MAX, "{ahead} steps began before the renewal");
        tasks.join_all().await;
        assert_eq!(begun.load(Ordering::Relaxed), TASKS);
    }

    #[tokio::test]
    async fn a_step_beyond_the_limit_waits_for_another_to_begin() {
        let admission = Admission::default();
        let mut steps = Vec::from_iter((0..=STEPS_MAX).map(|_| Box::pin(admission.admit_step())));
        for step in &mut steps {
            assert_eq!(step.now_or_never(), None);
        }
        assert_eq!((&mut steps[STEPS_MAX]).now_or_never(), None);
        assert_eq!((&mut steps[0]).now_or_never(), Some(()));
        assert_eq!((&mut steps[STEPS_MAX]).now_or_never(), None, "it yields once");
        assert_eq!((&mut steps[STEPS_MAX]).now_or_never(), Some(()));
    }

    #[tokio::test]
    async fn a_commit_beyond_the_limit_waits_for_another_to_end() {
        let admission = Admission::default();
        let mut under_way = Vec::new();
        for _ in 0..COMMITS_MAX {
            let mut commit = Box::pin(admission.commit(pending::<()>()));
            assert_eq!(tokio::task::unconstrained(&mut commit).now_or_never(), None);
            under_way.push(commit);
        }
        assert_eq!(admission.commit(ready(())).now_or_never(), None);
        under_way.pop();
        assert_eq!(admission.commit(ready(())).now_or_never(), Some(()));
    }
}
