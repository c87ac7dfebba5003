//! Small jobs that the leader runs alongside its tasks, at most one per key at a time. They are aborted when the
//! leadership ends.

use std::collections::BTreeSet;

use tokio::task::JoinSet;

/// The running jobs, by key.
pub struct BackgroundJobs<K> {
    keys: BTreeSet<K>,
    running: JoinSet<K>,
}

impl<K> Default for BackgroundJobs<K> {
    fn default() -> Self {
        Self { keys: BTreeSet::new(), running: JoinSet::new() }
    }
}

impl<K: Copy + Ord + Send + 'static> BackgroundJobs<K> {
    /// Starts a job for every key that has none.
    pub fn run<F>(&mut self, found: impl IntoIterator<Item = K>, job: impl Fn(K) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        while let Some(ended) = self.running.try_join_next() {
            match ended {
                Ok(key) => drop(self.keys.remove(&key)),
                Err(error) => {
                    tracing::error!(%error, "a background job panicked");
                    // The error does not say which job panicked, so forget all keys. Jobs that are still running may
                    // then be started a second time, which is harmless.
                    self.keys.clear();
                }
            }
        }
        for key in found {
            if self.keys.insert(key) {
                let job = job(key);
                self.running.spawn(async move {
                    job.await;
                    key
                });
            }
        }
    }
}
