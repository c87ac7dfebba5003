//! Frees the space of a state file after the guest has resumed from it.
//!
//! Freeing several gigabytes at once blocks all writers on the file system for a third of a second, just after the
//! guest has resumed. The file is therefore truncated in steps before it is deleted.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use bellwether_broker::fs::{Open, open, remove_file};
use bellwether_claim::identity::accepted_path;
use bellwether_memory::{RateLimit, StopSignal};

const STEP_BYTES: u64 = 64 << 20;
const BYTES_PER_S: u64 = 2 << 30;

/// A rate-limited removal of a file in the background. Dropping this value lifts the rate limit, and waits until the
/// removal has finished.
pub struct Consumption {
    hurry: Arc<StopSignal>,
    thread: Option<JoinHandle<()>>,
}

impl Consumption {
    /// Starts to remove a file that is no longer being read.
    pub fn start(path: PathBuf) -> io::Result<Self> {
        let hurry = Arc::new(StopSignal::default());
        let signal = Arc::clone(&hurry);
        let work = move || match give_back(&path, &signal) {
            Ok(()) => tracing::info!(path = %path.display(), "removed the consumed state file"),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot remove the consumed state file");
            }
        };
        let thread = thread::Builder::new().name("consume".to_owned()).spawn(work)?;
        Ok(Self { hurry, thread: Some(thread) })
    }
}

impl Drop for Consumption {
    fn drop(&mut self) {
        self.hurry.set();
        if let Some(thread) = self.thread.take() {
            let _already_reported = thread.join();
        }
    }
}

fn give_back(path: &Path, hurry: &StopSignal) -> io::Result<()> {
    let file = open(path, Open::write())?;
    // If the file has another hard link, do not truncate it, because a checkpoint still needs its contents.
    if file.metadata()?.nlink() == 1 {
        let rate = RateLimit::new(BYTES_PER_S);
        shrink(&file, |freed| rate.take(freed, hurry))?;
    }
    drop(file);
    let _usually_absent = remove_file(accepted_path(path));
    remove_file(path)
}

/// Truncates the file in steps until `may_continue` returns false. `may_continue` receives the bytes of storage that
/// each step freed, so a caller that limits the rate does not count the holes in a sparse file.
fn shrink(file: &File, mut may_continue: impl FnMut(u64) -> bool) -> io::Result<()> {
    let allocated = || file.metadata().map(|metadata| metadata.blocks() * 512);
    for step in (0..file.metadata()?.len().div_ceil(STEP_BYTES)).rev() {
        let before = allocated()?;
        bellwether_broker::fs::set_interim_len(file, step * STEP_BYTES)?;
        if !may_continue(before.saturating_sub(allocated()?)) {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_do_not_count_against_the_rate_limit() {
        let (file, mut counted) = (tempfile::tempfile().unwrap(), 0);
        io::Write::write_all(&mut &file, &[1; 8192]).unwrap();
        file.set_len(100 * STEP_BYTES).unwrap();
        shrink(&file, |freed| {
            counted += freed;
            true
        })
        .unwrap();
        assert_eq!(file.metadata().unwrap().len(), 0);
        assert!((1..STEP_BYTES).contains(&counted), "{counted}");
    }

    #[test]
    fn hard_linked_file_is_not_truncated() {
        let directory = tempfile::tempdir().unwrap();
        let [path, other] = ["a.state", "checkpoint.state"].map(|name| directory.path().join(name));
        std::fs::write(&path, "memory").unwrap();
        std::fs::hard_link(&path, &other).unwrap();
        drop(Consumption::start(path.clone()).unwrap());
        assert!(!path.exists());
        assert_eq!(std::fs::read(&other).unwrap(), b"memory");
        drop(Consumption::start(other.clone()).unwrap());
        assert!(!other.exists());
    }
}
