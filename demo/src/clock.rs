//! Wall-clock jumps: a library that is preloaded into a node's processes and adds an offset to the time of day.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Compiles `fakeclock.c`, the preloaded library that shifts a process's wall clock. This needs a C compiler, which any
/// machine that can link Rust programs has.
pub fn build_library(root: &Path) -> Result<PathBuf> {
    let source = root.join("fakeclock.c");
    std::fs::write(&source, include_str!("fakeclock.c")).context("write the library's source")?;
    let library = root.join("fakeclock.so");
    let mut command = Command::new("cc");
    command.args(["-shared", "-fPIC", "-O2", "-Wall", "-o"]).arg(&library).arg(&source);
    let output = command.output().context("start cc")?;
    let problems = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "compile {}: {problems}", source.display());
    Ok(library)
}

/// The wall clock of one node.
#[derive(Clone, Debug)]
pub struct WallClock {
    file: PathBuf,
}

impl WallClock {
    pub fn create(node_dir: &Path) -> Result<Self> {
        let clock = Self { file: node_dir.join("clock") };
        File::create(&clock.file).context("create the clock's file")?;
        clock.set(0)?;
        Ok(clock)
    }

    /// Offsets the node's clock by `seconds` from now on. The node's processes have the offset's file memory-mapped, so
    /// the file is overwritten in place.
    pub fn set(&self, seconds: i64) -> Result<()> {
        let file = File::options().write(true).open(&self.file).context("open the clock's file")?;
        file.write_all_at(&seconds.to_le_bytes(), 0).context("write the clock's file")
    }

    /// The environment variable that tells the library which clock to use.
    pub fn variable(&self) -> (String, String) {
        ("FAKE_CLOCK_FILE".to_owned(), self.file.display().to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_jumps_for_processes_that_preload_the_library() {
        let dir = std::env::temp_dir().join(format!("bw-clock-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir(&dir).unwrap();
        let preload = ("LD_PRELOAD".to_owned(), build_library(&dir).unwrap().display().to_string());
        let clock = WallClock::create(&dir).unwrap();
        clock.set(3_600).unwrap();
        let seconds = |environment: &[(String, String)]| -> i64 {
            let mut date = Command::new("date");
            date.arg("+%s").envs(environment.iter().cloned());
            String::from_utf8_lossy(&date.output().unwrap().stdout).trim().parse().unwrap()
        };
        let ahead = seconds(&[preload, clock.variable()]) - seconds(&[]);
        std::fs::remove_dir_all(&dir).unwrap();
        assert!((3_590..=3_610).contains(&ahead), "{ahead} s ahead");
    }
}
