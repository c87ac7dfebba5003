//! The files that the agent shares with the *runner*, here the process that runs a maintenance command. They survive a
//! reboot.
//!
//! | below `maintenance/` | written by | meaning |
//! |---|---|---|
//! | `lock` | | held by the runner whose command runs |
//! | `KEY/job.json` | agent | what to run |
//! | `KEY/started` | runner | on disk before the command starts, so that it never starts again |
//! | `KEY/output` | runner | the end of its standard output and error |
//! | `KEY/result.json` | runner | how it ended |
//!
//! An upgrade replaces the agent while its runner is at work, so later releases must read these files.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use bellwether_member::{create_private_dir, write_atomic};
use bellwether_proto::v1;
use rustix::fs::{FlockOperation, flock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::runtime_dir::read_tail;

const RECORDS_MAX: usize = 32;
/// How much of the output is reported.
const LINES_MAX: usize = 15;
const LINE_CHARS_MAX: usize = 200;
const TAIL_BYTES: u64 = 16 << 10;

#[derive(Serialize, Deserialize)]
pub struct Job {
    /// The command's name in `agent.toml`; empty for the reboot command.
    pub name: String,
    pub argv: Vec<String>,
    pub timeout_s: u64,
}

#[derive(Serialize, Deserialize)]
pub struct Ending {
    /// How the command ended, as in `RunCommandReply::state`.
    pub state: String,
    pub error: String,
    pub took_ms: u64,
}

#[derive(Clone)]
pub struct Records(PathBuf);

impl Records {
    pub const fn new(dir: PathBuf) -> Self {
        Self(dir)
    }

    pub fn of(&self, request: &v1::RunCommandRequest) -> Record {
        let v1::RunCommandRequest { task, attempt, begun_at_ms, name, .. } = request;
        let step = if name.is_empty() { "reboot" } else { "run" };
        Record(self.0.join(format!("{task}-{attempt}-{step}-{begun_at_ms}")))
    }

    /// Lists all records, oldest first.
    fn all(&self) -> io::Result<Vec<Record>> {
        let entries = match std::fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut dirs = Vec::new();
        for entry in entries {
            let (path, metadata) = entry.and_then(|it| Ok((it.path(), it.metadata()?)))?;
            if metadata.is_dir() {
                dirs.push((metadata.modified()?, path));
            }
        }
        dirs.sort();
        Ok(dirs.into_iter().map(|(_, path)| Record(path)).collect())
    }

    /// Removes the oldest records, so that there is space for one more.
    pub fn prune(&self) -> io::Result<()> {
        let mut surplus = self.all()?.into_iter().rev().skip(RECORDS_MAX - 1);
        surplus.try_for_each(|record| std::fs::remove_dir_all(record.0))
    }

    /// The duration of each command's last successful run, by the command's name.
    pub fn durations_ms(&self) -> io::Result<BTreeMap<String, u64>> {
        let succeeded = self.all()?.into_iter().filter_map(|record| {
            let ending = record.ending().ok()?.filter(|it| it.state == "succeeded")?;
            Some((record.job().ok()?.name, ending.took_ms))
        });
        Ok(succeeded.collect())
    }
}

/// The directory of one run of a command.
#[derive(Clone)]
pub struct Record(pub PathBuf);

impl Record {
    pub fn dir(&self) -> &Path {
        &self.0
    }

    pub fn key(&self) -> String {
        self.0.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    pub fn output(&self) -> PathBuf {
        self.0.join("output")
    }

    /// The command's status; `None` if it may be started now.
    pub fn status(&self) -> io::Result<Option<v1::RunCommandReply>> {
        // Try to take the lock. The process that runs a command holds the lock until it has written the result, so
        // getting the lock proves that no command is running.
        let lock = match self.lock(FlockOperation::NonBlockingLockExclusive) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            lock => Some(lock?),
        };
        let (state, error) = match self.ending()? {
            Some(ending) => (ending.state, ending.error),
            // Another process holds the lock, which all commands share. Either it is running this command, or this
            // command is waiting behind an earlier one. Both cases are reported as running.
            None if lock.is_none() => {
                return Ok(Some(v1::RunCommandReply {
                    state: "running".into(),
                    ..Default::default()
                }));
            }
            None if self.0.join("started").try_exists()? => {
                let error =
                    "the command was interrupted: the host rebooted, or its runner was killed";
                ("interrupted".into(), error.into())
            }
            None => return Ok(None),
        };
        Ok(Some(v1::RunCommandReply { state, error, output: self.last_lines() }))
    }

    /// Takes the lock file. The lock is held until the returned file is closed.
    pub fn lock(&self, operation: FlockOperation) -> io::Result<File> {
        let file =
            OpenOptions::new().create(true).append(true).open(self.0.with_file_name("lock"))?;
        flock(&file, operation)?;
        Ok(file)
    }

    pub fn write_job(&self, job: &Job) -> io::Result<()> {
        create_private_dir(&self.0).map_err(io::Error::other)?;
        for parent in self.0.ancestors().skip(1).take(2) {
            bellwether_broker::fs::sync_dir(parent)?;
        }
        self.write("job.json", job)
    }

    pub fn job(&self) -> io::Result<Job> {
        self.read("job.json")
    }

    /// Records that the command starts. Returns false if it was started before. The caller must hold the lock.
    pub fn mark_started(&self) -> io::Result<bool> {
        if self.0.join("started").try_exists()? {
            return Ok(false);
        }
        self.write("started", &std::process::id()).map(|()| true)
    }

    pub fn write_ending(&self, ending: &Ending) -> io::Result<()> {
        self.write("result.json", ending)
    }

    fn ending(&self) -> io::Result<Option<Ending>> {
        match self.read("result.json") {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            ending => ending.map(Some),
        }
    }

    fn last_lines(&self) -> Vec<String> {
        let tail = read_tail(&self.output(), TAIL_BYTES).unwrap_or_default();
        let tail = String::from_utf8_lossy(&tail);
        let lines = tail.split(['\n', '\r']).rev().filter(|line| !line.trim().is_empty());
        let mut lines: Vec<String> =
            lines.take(LINES_MAX).map(|line| line.chars().take(LINE_CHARS_MAX).collect()).collect();
        lines.reverse();
        lines
    }

    fn write(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        write_atomic(&self.0.join(name), &serde_json::to_vec(value)?, 0o600)
            .map_err(io::Error::other)
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> io::Result<T> {
        Ok(serde_json::from_slice(&std::fs::read(self.0.join(name))?)?)
    }
}
