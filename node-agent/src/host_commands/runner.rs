//! The process that runs one maintenance command, enforces its timeout, and records its output and result.

use std::fs::OpenOptions;
use std::io::{self, PipeReader, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use rustix::fs::FlockOperation;
use rustix::process::{Pid, Signal, kill_process_group};

use super::records::{Ending, Job, Record};
use crate::runtime_dir::read_tail;

/// The agent's hidden subcommand that runs one maintenance command.
pub const SUBCOMMAND: &str = "run-host-command";
/// The size limit of the output file. When it is exceeded, the older half of the output is dropped.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// The time between SIGTERM and SIGKILL.
const KILL_DELAY: Duration = Duration::from_secs(10);
/// How long to wait for the end of the output, because a daemon that the command has started may keep the pipe open.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

pub fn main(dir: PathBuf) -> io::Result<()> {
    // `setsid` fails under systemd, where this process already leads a session.
    let _has_session = rustix::process::setsid();
    run(&Record(dir))
}

fn run(record: &Record) -> io::Result<()> {
    let _lock = record.lock(FlockOperation::LockExclusive)?;
    let job = record.job()?;
    if !record.mark_started()? {
        return Ok(());
    }
    let begun = Instant::now();
    let what = match job.name.as_str() {
        "" => "the reboot command".to_owned(),
        name => format!("command {name}"),
    };
    let (state, error) = match execute(&job, record.output()) {
        Ok(Some(status)) => match (status.code(), status.signal().unwrap_or(0)) {
            (Some(0), _) => ("succeeded", String::new()),
            (Some(code), _) => ("failed", format!("{what} exited with status {code}")),
            (None, signal) => ("interrupted", format!("{what} was killed by signal {signal}")),
        },
        Ok(None) => {
            ("failed", format!("{what} was killed after its timeout of {} s", job.timeout_s))
        }
        Err(error) => ("failed", format!("cannot execute {what}: {error}; check it in agent.toml")),
    };
    let took_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    record.write_ending(&Ending { state: state.into(), error, took_ms })
}

/// Runs the command. Returns `None` if it timed out.
fn execute(job: &Job, output: PathBuf) -> io::Result<Option<ExitStatus>> {
    let (program, arguments) = job.argv.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let (reader, writer) = io::pipe()?;
    let mut child = Command::new(program)
        .args(arguments)
        .current_dir("/")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .spawn()?;
    let group = Pid::from_child(&child);
    let recorded = in_thread(move || record_output(reader, &output));
    let exited = in_thread(move || child.wait());
    let status = exited.recv_timeout(Duration::from_secs(job.timeout_s)).ok().transpose()?;
    if status.is_none() {
        for signal in [Signal::TERM, Signal::KILL] {
            let _gone_already = kill_process_group(group, signal);
            let _exited = exited.recv_timeout(KILL_DELAY);
        }
    }
    let _recorded = recorded.recv_timeout(OUTPUT_TIMEOUT);
    Ok(status)
}

fn in_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Receiver<T> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(work()).is_ok());
    receiver
}

/// Copies the command's output to a file. It keeps reading even if the disk is full, because closing the pipe would
/// kill the command.
fn record_output(mut pipe: PipeReader, path: &Path) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = pipe.read(&mut buffer) {
        let _lost = append(path, &buffer[..length]);
    }
}

fn append(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    file.write_all(bytes)?;
    if file.metadata()?.len() > OUTPUT_BYTES_MAX {
        std::fs::write(path, read_tail(path, OUTPUT_BYTES_MAX / 2)?)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bellwether_proto::v1::RunCommandReply;

    use super::*;

    fn record(dir: &Path, script: &str, timeout_s: u64) -> Record {
        let record = Record(dir.join("maintenance/1"));
        assert_eq!(record.status().unwrap(), None);
        let argv = ["sh", "-c", script].map(String::from).into();
        record.write_job(&Job { name: "up".into(), argv, timeout_s }).unwrap();
        record
    }

    /// Polls until the command has ended. One check is not enough: between fork and exec, another test's child process
    /// can hold an inherited copy of the lock.
    fn ended(record: &Record) -> RunCommandReply {
        let replies = std::iter::repeat_with(|| record.status().unwrap().unwrap());
        replies.take(100_000).find(|reply| reply.state != "running").unwrap()
    }

    #[test]
    fn a_command_runs_once_and_its_output_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let runs = dir.path().join("runs");
        let script = format!("echo >>{}; seq 500000; echo broken >&2; exit 3", runs.display());
        let record = record(dir.path(), &script, 60);
        run(&record).unwrap();
        run(&record).unwrap();
        assert_eq!(std::fs::read(runs).unwrap(), b"\n");
        let reply = ended(&record);
        assert_eq!((&*reply.state, &*reply.error), ("failed", "command up exited with status 3"));
        assert_eq!(reply.output[13..], ["500000", "broken"]);
        assert!(std::fs::metadata(record.output()).unwrap().len() <= OUTPUT_BYTES_MAX);
    }

    #[test]
    fn a_command_is_killed_after_its_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let record = record(dir.path(), "sleep 600", 1);
        run(&record).unwrap();
        assert_eq!(ended(&record).error, "command up was killed after its timeout of 1 s");
    }

    #[test]
    fn a_command_whose_runner_died_is_not_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let record = record(dir.path(), "true", 60);
        let lock = record.lock(FlockOperation::LockExclusive).unwrap();
        assert!(record.mark_started().unwrap());
        assert_eq!(record.status().unwrap().unwrap().state, "running");
        drop(lock);
        run(&record).unwrap();
        assert_eq!(ended(&record).state, "interrupted");
    }
}
