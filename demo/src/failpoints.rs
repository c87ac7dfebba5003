//! The test's side of dynamic failpoints (`BELLWETHER_FAILPOINTS=dir:PATH`): any failpoint of any process in the
//! cluster can be armed and released at run time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::wait::wait_for;

/// The directory that all processes of a cluster check at each failpoint.
#[derive(Clone, Debug)]
pub struct Failpoints {
    dir: PathBuf,
}

impl Failpoints {
    pub fn create(dir: PathBuf) -> Result<Self> {
        std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        Ok(Self { dir })
    }

    pub fn variable(&self) -> String {
        format!("dir:{}", self.dir.display())
    }

    /// Makes any process that reaches the failpoint wait there.
    pub fn hold(&self, point: &str) -> Result<Hold> {
        let hold = Hold { dir: self.dir.clone(), point: point.to_owned() };
        hold.forget_reached()?;
        write(&hold.file("hold"), "")?;
        Ok(hold)
    }

    /// Kills the first process that reaches the failpoint.
    pub fn kill(&self, point: &str) -> Result<()> {
        write(&self.dir.join(format!("{point}.kill")), "")
    }

    /// Makes the failpoint return an error with this text, until [`Failpoints::clear`].
    pub fn fail(&self, point: &str, text: &str) -> Result<()> {
        write(&self.dir.join(format!("{point}.error")), text)
    }

    /// Disarms everything.
    pub fn clear(&self) -> Result<()> {
        for entry in std::fs::read_dir(&self.dir)? {
            let path = entry?.path();
            match std::fs::remove_file(&path) {
                // A process that reaches a kill failpoint removes its `.kill` file, so the file may be gone already.
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("remove {}", path.display()));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Writes under a temporary name and renames, so that readers never see a partial file.
fn write(path: &Path, text: &str) -> Result<()> {
    let tmp = path.with_extension("new");
    std::fs::write(&tmp, text).with_context(|| format!("write {}", tmp.display()))?;
    std::fs::rename(&tmp, path).with_context(|| format!("arm {}", path.display()))
}

/// An armed failpoint. Dropping it releases all waiting processes.
#[derive(Debug)]
pub struct Hold {
    dir: PathBuf,
    point: String,
}

impl Hold {
    fn file(&self, kind: &str) -> PathBuf {
        self.dir.join(format!("{}.{kind}", self.point))
    }

    fn forget_reached(&self) -> Result<()> {
        match std::fs::remove_file(self.file("reached")) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// The PID of the process that is waiting at the failpoint, if any.
    pub fn reached(&self) -> Option<u32> {
        std::fs::read_to_string(self.file("reached")).ok()?.trim().parse().ok()
    }

    /// Waits until a process has reached the failpoint.
    pub async fn wait_reached(&self, timeout: Duration) -> Result<u32> {
        let what = format!("a process to reach {}", self.point);
        wait_for(&what, timeout, async || Ok(self.reached())).await
    }

    pub fn release(self) {}
}

impl Drop for Hold {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(self.file("hold"));
    }
}
