//! Limits the work that VM tasks give the leader at once, so that lease renewals are answered during a mass failover.
//!
//! A renewal waits behind the tasks that are ready to run, and behind the commands that are not applied yet. Both queues
//! are kept short here. Commands to agents are not limited, because a slow host must not hold up the others.

use bellwether_core::TaskKind;
use tokio::sync::Semaphore;

/// The most steps that begin while the runtime polls each ready task once.
const STEPS_MAX: usize = 16;
/// The most results of steps that are being committed. It fills two transactions of the Raft log.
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

/// A migration's guest may be paused, and migrations have a limit of their own.
fn is_exempt(kind: TaskKind) -> bool {
    kind == TaskKind::Migrate
}

impl Admission {
    /// Waits until a task may begin a step. The busier the runtime is, the fewer steps begin in a second.
    pub async fn admit_step(&self, kind: TaskKind) {
        if is_exempt(kind) {
            return;
        }
        let _permit = self.steps.acquire().await;
        tokio::task::yield_now().await;
    }

    /// Runs the commit of a step's result, once few enough are under way.
    pub async fn commit<T>(&self, kind: TaskKind, commit: impl Future<Output = T>) -> T {
        let _permit = if is_exempt(kind) { None } else { Some(self.commits.acquire().await) };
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
                admission.admit_step(TaskKind::Failover).await;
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
    async fn only_a_migration_commits_beyond_the_limit() {
        let admission = Admission::default();
        let mut under_way = Vec::new();
        for _ in 0..COMMITS_MAX {
            let mut commit = Box::pin(admission.commit(TaskKind::Failover, pending::<()>()));
            assert_eq!(tokio::task::unconstrained(&mut commit).now_or_never(), None);
            under_way.push(commit);
        }
        assert_eq!(admission.commit(TaskKind::Start, ready(())).now_or_never(), None);
        assert_eq!(admission.commit(TaskKind::Migrate, ready(())).now_or_never(), Some(()));
        under_way.pop();
        assert_eq!(admission.commit(TaskKind::Start, ready(())).now_or_never(), Some(()));
    }
}
