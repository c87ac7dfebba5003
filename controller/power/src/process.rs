//! Runs a program that may hang, print endlessly, or leave child processes behind.
//!
//! The program gets its own process group, which is killed when the program exits or times out. Otherwise a fence
//! agent's child processes (ipmitool, ssh) could still switch a host's power after the fence agent has ended.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open};

use crate::outcome::Ended;

/// How much of each output stream is kept. The rest is read and discarded.
const OUTPUT_MAX: usize = 1 << 20;
/// The input must fit into a pipe's buffer, so that writing it never blocks.
const INPUT_MAX: usize = 32 << 10;

/// The result of running a program.
#[derive(Debug)]
pub struct Finished {
    pub ended: Ended,
    pub output: String,
    pub errors: String,
    pub took: Duration,
}

/// Runs a program with `input` on its standard input, and kills it after `at_most`. The program inherits no environment
/// variables, because a fence agent's settings must come only from its input.
pub fn run(program: &Path, input: &str, at_most: Duration) -> io::Result<Finished> {
    if input.len() > INPUT_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the parameters are too long"));
    }
    let started = Instant::now();
    let mut child = Command::new(program)
        .env_clear()
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
        .env("LC_ALL", "C")
        .current_dir("/")
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let followed = follow(&mut child, input, started, at_most);
    // Kill the process group even after an error, so that none of its processes survives. Reap the child only after the
    // kill, because reaping frees the PID for reuse.
    kill_group(&child);
    let status = child.wait()?;
    let (in_time, output, errors) = followed?;
    let ended = match (in_time, status.code(), status.signal()) {
        (false, ..) => Ended::Timeout,
        (true, Some(code), _) => Ended::Code(code),
        (true, None, signal) => Ended::Signal(signal.unwrap_or_default()),
    };
    Ok(Finished { ended, output, errors, took: started.elapsed() })
}

/// Writes the program's input, and collects its output until it exits. The returned boolean is false if the program
/// timed out.
fn follow(
    child: &mut Child,
    input: &str,
    started: Instant,
    at_most: Duration,
) -> io::Result<(bool, String, String)> {
    let number = i32::try_from(child.id()).ok().and_then(Pid::from_raw).ok_or(Errno::INVAL)?;
    let process = pidfd_open(number, PidfdFlags::empty())?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore a write error: if the program does not read its input, its own result reports the problem.
        let _broken_pipe = stdin.write_all(input.as_bytes());
    }
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let (Some(stdout), Some(stderr)) = (stdout, stderr) else { return Err(Errno::BADF.into()) };
    let (mut output, mut errors) = (Stream::new(stdout.into())?, Stream::new(stderr.into())?);
    let in_time = loop {
        let Some(left) = at_most.checked_sub(started.elapsed()) else { break false };
        let mut fds = vec![PollFd::new(&process, PollFlags::IN)];
        fds.extend([&output, &errors].into_iter().filter(|it| it.open).map(Stream::poll_fd));
        let left = Timespec::try_from(left).map_err(|_| Errno::INVAL)?;
        match poll(&mut fds, Some(&left)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let ended = !fds[0].revents().is_empty();
        output.drain()?;
        errors.drain()?;
        // Do not wait for the pipes to close: a leftover child process may hold them open indefinitely.
        if ended {
            break true;
        }
    };
    Ok((in_time, output.text(), errors.text()))
}

/// Sends SIGKILL to the process group. The program is not reaped yet, so its PID cannot have been reused.
fn kill_group(child: &Child) {
    let group = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    if let Some(group) = group {
        let _gone = kill_process_group(group, Signal::KILL);
    }
}

/// Standard output or standard error.
struct Stream {
    pipe: File,
    bytes: Vec<u8>,
    open: bool,
}

impl Stream {
    fn new(pipe: OwnedFd) -> io::Result<Self> {
        fcntl_setfl(&pipe, OFlags::NONBLOCK)?;
        Ok(Self { pipe: pipe.into(), bytes: Vec::new(), open: true })
    }

    fn poll_fd(&self) -> PollFd<'_> {
        PollFd::new(&self.pipe, PollFlags::IN)
    }

    /// Reads a bounded amount of the available output, so that a fast writer cannot keep the caller from checking its
    /// timeout.
    fn drain(&mut self) -> io::Result<()> {
        let mut buffer = [0; 16 << 10];
        for _ in 0..16 {
            match self.pipe.read(&mut buffer) {
                Ok(0) => {
                    self.open = false;
                    break;
                }
                Ok(count) => {
                    let room = OUTPUT_MAX.saturating_sub(self.bytes.len());
                    self.bytes.extend_from_slice(&buffer[..count.min(room)]);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes).into_owned()
    }
}
