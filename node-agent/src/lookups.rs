//! Runs file system lookups that may block for minutes. A blocked path delays no other path, and uses at most one
//! thread.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;

/// A result that nobody has collected for this long is out of date.
const KEPT: Duration = Duration::from_secs(2);

/// Why a lookup has failed.
#[derive(Debug, thiserror::Error)]
pub enum LookupError<E> {
    #[error(transparent)]
    Failed(E),
    #[error("cannot start a thread: {0}")]
    NoThread(io::Error),
}

/// A lookup's result, which all callers that wait for it share.
pub type Found<T, E> = Result<T, Arc<LookupError<E>>>;
type Pending<T, E> = watch::Receiver<Option<Finished<T, E>>>;

#[derive(Debug)]
struct Finished<T, E> {
    at: Instant,
    found: Found<T, E>,
}

/// Runs one blocking function on paths, with at most one thread for each path.
#[derive(Debug)]
pub struct Lookups<T, E> {
    look: fn(&Path) -> Result<T, E>,
    pending: Mutex<HashMap<PathBuf, Pending<T, E>>>,
}

impl<T: Clone + Send + Sync + 'static, E: Send + Sync + 'static> Lookups<T, E> {
    pub fn new(look: fn(&Path) -> Result<T, E>) -> Self {
        Self { look, pending: Mutex::default() }
    }

    /// Returns the result for each path, or `None` for a lookup that takes longer than `timeout`. Such a lookup keeps
    /// running, and a later call collects its result.
    pub async fn all(&self, paths: &[PathBuf], timeout: Duration) -> Vec<Option<Found<T, E>>> {
        self.pending.lock().retain(|_, pending| match &*pending.borrow() {
            Some(finished) => finished.at.elapsed() < KEPT,
            None => true,
        });
        join_all(paths.iter().map(|path| self.one(path, timeout))).await
    }

    async fn one(&self, path: &Path, timeout: Duration) -> Option<Found<T, E>> {
        let mut pending =
            self.pending.lock().entry(path.to_owned()).or_insert_with(|| self.begin(path)).clone();
        let ended = tokio::time::timeout(timeout, pending.wait_for(Option::is_some)).await.ok()?;
        let found = match ended {
            Ok(finished) => finished.as_ref().map(|it| it.found.clone()),
            Err(_) => None,
        };
        self.pending.lock().remove(path);
        found
    }

    fn begin(&self, path: &Path) -> Pending<T, E> {
        let look = self.look;
        let path = path.to_owned();
        let (result, pending) = watch::channel(None);
        // Use a plain thread, because the runtime would wait for a `spawn_blocking` task at exit.
        let spawned = std::thread::Builder::new().spawn(move || {
            let found = look(&path).map_err(|error| Arc::new(LookupError::Failed(error)));
            result.send_replace(Some(Finished { at: Instant::now(), found }));
        });
        let Err(error) = spawned else { return pending };
        let found = Err(Arc::new(LookupError::NoThread(error)));
        watch::channel(Some(Finished { at: Instant::now(), found })).1
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    #[tokio::test]
    async fn blocked_path_lookup_delays_no_other_path_and_uses_only_one_thread() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["blocks", "answers"].map(|name| dir.path().join(name));
        mkfifoat(CWD, &paths[0], Mode::RWXU).unwrap();
        std::fs::write(&paths[1], "now").unwrap();
        let lookups = Lookups::new(|path| std::fs::read_to_string(path));
        let all = async |paths: &[PathBuf], timeout| {
            let found = lookups.all(paths, timeout).await;
            Vec::from_iter(found.into_iter().map(|it| it.map(Result::unwrap)))
        };
        let (short, long) = (Duration::from_millis(20), Duration::from_secs(30));
        for _ in 0..2 {
            assert_eq!(all(&paths[..1], short).await, [None]);
            assert_eq!(all(&paths[1..], long).await, [Some("now".to_owned())]);
        }
        std::fs::write(&paths[0], "late").unwrap();
        assert_eq!(all(&paths[..1], long).await, [Some("late".to_owned())]);
    }
}
