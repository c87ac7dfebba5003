//! Runs file system lookups that may block for minutes. A blocked path delays no other path, and uses at most one
//! thread.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;

/// A result that nobody has collected for this long is out of date.
const KEPT: Duration = Duration::from_secs(2);

/// A lookup's result. The error is a sentence for an operator.
pub type Found<T> = Result<T, String>;
type Pending<T> = watch::Receiver<Option<(Instant, Found<T>)>>;

/// Runs one blocking function on paths, with at most one thread for each path.
#[derive(Debug)]
pub struct Lookups<T> {
    look: fn(&Path) -> Found<T>,
    pending: Mutex<HashMap<PathBuf, Pending<T>>>,
}

impl<T: Clone + Send + Sync + 'static> Lookups<T> {
    pub fn new(look: fn(&Path) -> Found<T>) -> Self {
        Self { look, pending: Mutex::default() }
    }

    /// Returns the result for each path, or `None` for a lookup that takes longer than `timeout`. Such a lookup keeps
    /// running, and a later call collects its result.
    pub async fn all(&self, paths: &[PathBuf], timeout: Duration) -> Vec<Option<Found<T>>> {
        self.change(|pending| {
            pending.retain(|_, it| it.borrow().as_ref().is_none_or(|(at, _)| at.elapsed() < KEPT));
        });
        join_all(paths.iter().map(|path| self.one(path, timeout))).await
    }

    async fn one(&self, path: &Path, timeout: Duration) -> Option<Found<T>> {
        let mut pending = self.change(|pending| {
            pending.entry(path.to_owned()).or_insert_with(|| self.begin(path)).clone()
        });
        let ended = tokio::time::timeout(timeout, pending.wait_for(Option::is_some)).await.ok()?;
        let found = ended.ok().and_then(|ended| Option::clone(&ended));
        self.change(|pending| pending.remove(path));
        found.map(|(_, found)| found)
    }

    fn begin(&self, path: &Path) -> Pending<T> {
        let (look, path, (result, pending)) = (self.look, path.to_owned(), watch::channel(None));
        // Use a plain thread, because the runtime would wait for a `spawn_blocking` task at exit.
        let spawned = std::thread::Builder::new().spawn(move || {
            let found = look(&path);
            result.send_replace(Some((Instant::now(), found)));
        });
        let Err(error) = spawned else { return pending };
        watch::channel(Some((Instant::now(), Err(format!("cannot start a thread: {error}"))))).1
    }

    fn change<R>(&self, change: impl FnOnce(&mut HashMap<PathBuf, Pending<T>>) -> R) -> R {
        change(&mut self.pending.lock())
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
        let lookups = Lookups::new(|path| Ok(std::fs::read_to_string(path).unwrap()));
        let (short, long) = (Duration::from_millis(20), Duration::from_secs(30));
        for _ in 0..2 {
            assert_eq!(lookups.all(&paths[..1], short).await, [None]);
            assert_eq!(lookups.all(&paths[1..], long).await, [Some(Ok("now".to_owned()))]);
        }
        std::fs::write(&paths[0], "late").unwrap();
        assert_eq!(lookups.all(&paths[..1], long).await, [Some(Ok("late".to_owned()))]);
    }
}
