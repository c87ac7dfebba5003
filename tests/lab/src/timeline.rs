//! The single log of a run: the lab's actions and every host's output, ordered by the lab's clock. Host clocks may
//! jump; this one does not.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use parking_lot::Mutex;

/// The source name of the lab's own lines.
pub const LAB: &str = "lab";

#[derive(Clone)]
pub struct Timeline {
    inner: Arc<Inner>,
}

struct Inner {
    started: Instant,
    /// The wall-clock time of the lab's start, in milliseconds since 1970.
    began_ms: u64,
    path: PathBuf,
    file: Mutex<File>,
}

impl Timeline {
    pub fn create(path: &Path) -> Result<Self> {
        let file = File::create(path).with_context(|| format!("create {}", path.display()))?;
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let inner = Inner {
            started: Instant::now(),
            began_ms: wall.as_millis() as u64,
            path: path.to_owned(),
            file: Mutex::new(file),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// When the lab started, in milliseconds since 1970. The lab sets its hosts' clocks from [`Self::wall_ms`], which
    /// counts on from this time.
    pub fn began_ms(&self) -> u64 {
        self.inner.began_ms
    }

    /// The current time in milliseconds since 1970, on the lab's clock, which never jumps.
    pub fn wall_ms(&self) -> u64 {
        self.inner.began_ms + self.now().as_millis() as u64
    }

    /// The time since the lab started.
    pub fn now(&self) -> Duration {
        self.inner.started.elapsed()
    }

    /// Adds a line.
    pub fn note(&self, source: &str, text: &str) {
        let mut file = self.inner.file.lock();
        let line = format!("{} {source:<8} {text}\n", stamp(self.now()));
        // A full disk must not stop the lab. The run itself reports what failed.
        let _ = file.write_all(line.as_bytes());
    }
}

/// Formats a time as right-aligned seconds, such as `  12.345`.
pub fn stamp(at: Duration) -> String {
    format!("{:>9.3}", at.as_secs_f64())
}
