//! Lets a test wait for and release a process that is held at a failpoint.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::wait::{Cancel, Until, Waited, wait_for_file};

/// A directory in which processes report the failpoints they have reached and wait to be released.
#[derive(Clone, Debug)]
pub struct HoldDir {
    dir: PathBuf,
}

impl HoldDir {
    /// `dir` is the absolute path of an existing directory.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }

    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// The entry for the failpoint environment variable that makes a process wait at the named failpoint.
    pub fn entry(&self, name: &str) -> String {
        format!("{name}=hold:{}", self.dir.display())
    }

    /// Waits until a process is held at the failpoint, and returns its PID. Blocks the thread.
    pub fn wait_reached(&self, name: &str, timeout: Duration) -> io::Result<i32> {
        let file = format!("{name}.reached");
        match wait_for_file(&self.dir, &file, Until::Exists, Some(timeout), &Cancel::default())? {
            Waited::Done => {}
            other => {
                let what =
                    format!("no process reached the point `{name}`: {other:?} after {timeout:?}");
                return Err(io::Error::new(io::ErrorKind::TimedOut, what));
            }
        }
        let text = std::fs::read_to_string(self.dir.join(file))?;
        text.trim().parse().map_err(io::Error::other)
    }

    /// Releases every process that is held at the failpoint or reaches it later.
    pub fn release(&self, name: &str) -> io::Result<()> {
        std::fs::write(self.dir.join(format!("{name}.go")), "")
    }
}
