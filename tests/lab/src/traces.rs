//! Tracks the files that a running lab keeps on this machine, and removes them when the lab exits or is interrupted.
//! The emulated hosts need no cleanup, because they exit with the lab's process.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};

/// The exit status of a program that SIGINT ended.
const INTERRUPTED: i32 = 130;

/// Files and directories to remove.
#[derive(Clone, Default)]
pub struct Traces {
    paths: Arc<Mutex<Vec<PathBuf>>>,
}

impl Traces {
    pub fn add(&self, path: PathBuf) {
        self.paths.lock().push(path);
    }

    /// Removes everything, newest first, so that a directory's contents are removed before it.
    pub fn remove(&self) {
        let mut paths = self.paths.lock();
        for path in paths.drain(..).rev() {
            // Some paths do not exist yet, or are already gone.
            let _gone =
                if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        }
    }

    /// From now on, Ctrl-C, SIGHUP and SIGTERM remove all recorded files and directories, and end this process.
    pub fn remove_at_signals(&self) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let traces = self.clone();
        let signals = runtime.block_on(async {
            let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
            kinds.map(signal).into_iter().collect::<std::io::Result<Vec<_>>>()
        });
        let mut signals = signals.context("wait for signals")?;
        thread::spawn(move || {
            runtime.block_on(async {
                let [interrupt, terminate, hangup] = &mut signals[..] else { return };
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                    _ = hangup.recv() => {}
                }
            });
            traces.remove();
            std::process::exit(INTERRUPTED);
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_removed_after_its_contents() {
        let directory = std::env::temp_dir().join(format!("bw-traces-{}", uuid::Uuid::new_v4()));
        fs::create_dir(&directory).unwrap();
        let file = directory.join("file");
        fs::write(&file, "x").unwrap();
        let traces = Traces::default();
        traces.add(directory.clone());
        traces.add(file);
        traces.add(directory.join("never-made"));
        traces.remove();
        assert!(!directory.exists());
    }
}
