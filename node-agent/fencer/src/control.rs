//! Requests to a running fencer, sent through a FIFO: disarm and exit, or run a watchdog drill.
//!
//! A signal would be simpler, but a shutdown, an operator's mistake or the kernel can also send signals, and those
//! must leave the watchdog armed.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{CWD, FileType, Mode, OFlags, mknodat, open};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::facts::Facts;

/// The FIFO's name in the fencer's directory.
pub const CONTROL_FILE: &str = "control";
/// The timeout for the fencer to act on a request. It reads its FIFO at once, but the host may be loaded.
const REPLY_TIMEOUT_S: i64 = 10;
/// How often the result of a request is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A request, written to the FIFO as one byte.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    /// The same byte as the watchdog's magic close.
    Disarm = b'V' as isize,
    Drill = b'D' as isize,
}

/// The fencer's end of the FIFO.
#[derive(Debug)]
pub struct Control {
    fifo: OwnedFd,
}

impl Control {
    /// Creates the FIFO. It is opened for reading and writing, so reads never return end of file.
    pub fn create(directory: &Path) -> io::Result<Self> {
        let path = directory.join(CONTROL_FILE);
        match mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        Ok(Self { fifo: open(&path, flags, Mode::empty())? })
    }

    pub fn fd(&self) -> &OwnedFd {
        &self.fifo
    }

    /// Returns the request that has arrived since the last call, if any.
    pub fn request(&self) -> Option<Request> {
        let mut bytes = [0; 64];
        let count = rustix::io::read(&self.fifo, &mut bytes).unwrap_or(0);
        let asked = |request: &Request| bytes[..count].contains(&(*request as u8));
        [Request::Disarm, Request::Drill].into_iter().find(asked)
    }
}

/// Why a request to disarm failed.
#[derive(Debug, thiserror::Error)]
pub enum StopError {
    #[error("no fencer is running in `{0}`")]
    NotRunning(String),
    #[error(
        "the fencer refused to stop: VMs on this node depend on the lease, or the watchdog is nowayout; \
         see its log. Drain the node (`bell node drain`), or leave the fencer running"
    )]
    Refused,
    #[error("send the request to the fencer: {0}")]
    Io(#[from] io::Error),
}

/// Why a watchdog drill (a test in which the watchdog must reset the host) did not reset it.
#[derive(Debug, thiserror::Error)]
pub enum DrillError {
    #[error("no fencer is running in `{0}`")]
    NotRunning(String),
    #[error("no watchdog is armed: set `watchdog = true` in fencer.toml, and reboot")]
    NotArmed,
    #[error(
        "this host has VMs, which the reset would kill: drain it first (`bell node drain NAME`)"
    )]
    HasVms,
    #[error("the fencer did not start the drill; see its log")]
    Refused,
    #[error(
        "the watchdog did NOT reset this host within {0} ms of the last pet, so it cannot provide a \
         fence proof. Check the firmware settings, or use another watchdog (`watchdog_device` in \
         fencer.toml)"
    )]
    DidNotFire(u64),
    #[error("send the request to the fencer: {0}")]
    Io(#[from] io::Error),
}

/// Asks the fencer to let the watchdog reset this host, and returns only if that fails. `begun` is called when the
/// drill starts, with the watchdog's timeout in milliseconds.
pub fn drill(runtime: &Path, begun: impl FnOnce(u64)) -> Result<(), DrillError> {
    let directory = runtime.join("fencer");
    let absent = || DrillError::NotRunning(directory.display().to_string());
    let facts = Facts::read(&directory)?.ok_or_else(absent)?;
    let period_ms = facts.watchdog.ok_or(DrillError::NotArmed)?.timeout_ms;
    if std::fs::read_dir(runtime.join("vms"))?.next().is_some() {
        return Err(DrillError::HasVms);
    }
    ask(&directory, Request::Drill)?.ok_or_else(absent)?;
    // The fencer removes its status file when it starts the drill (a test that the watchdog resets the host), so wait
    // for the file to disappear.
    if !wait_for(REPLY_TIMEOUT_S as u64 * 1000, || Ok(Facts::read(&directory)?.is_none()))? {
        return Err(DrillError::Refused);
    }
    begun(period_ms);
    let longest_ms = survival_ms(period_ms) + REPLY_TIMEOUT_S as u64 * 1000;
    wait_for(longest_ms, || Ok(Facts::read(&directory)?.is_some()))?;
    Err(DrillError::DidNotFire(survival_ms(period_ms)))
}

/// A watchdog drill has failed if the host is still up this long after the last pet: the watchdog's timeout plus 10 %,
/// plus time for the reset.
pub const fn survival_ms(period_ms: u64) -> u64 {
    period_ms + period_ms / 10 + 2_000
}

/// Polls until `is_so` returns true. Returns false after `longest_ms`.
fn wait_for(longest_ms: u64, is_so: impl Fn() -> io::Result<bool>) -> io::Result<bool> {
    let begun = Instant::now();
    loop {
        if is_so()? {
            return Ok(true);
        }
        if begun.elapsed() > Duration::from_millis(longest_ms) {
            return Ok(false);
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
}

/// Writes a request. Returns `None` if no fencer has the FIFO open.
fn ask(directory: &Path, request: Request) -> io::Result<Option<()>> {
    let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let fifo = match open(directory.join(CONTROL_FILE), flags, Mode::empty()) {
        Err(Errno::NXIO | Errno::NOENT) => return Ok(None),
        other => other?,
    };
    rustix::io::write(&fifo, &[request as u8])?;
    Ok(Some(()))
}

/// Asks the fencer in `directory` to disarm and exit, and waits until it has.
pub fn stop(directory: &Path) -> Result<(), StopError> {
    let absent = || StopError::NotRunning(directory.display().to_string());
    let facts = Facts::read(directory)?.ok_or_else(absent)?;
    let pid = i32::try_from(facts.pid).ok().and_then(Pid::from_raw).ok_or_else(absent)?;
    let fencer = match pidfd_open(pid, PidfdFlags::empty()) {
        Err(Errno::SRCH) => return Err(absent()),
        other => other.map_err(io::Error::from)?,
    };
    ask(directory, Request::Disarm)?.ok_or_else(absent)?;
    let mut fds = [PollFd::new(&fencer, PollFlags::IN)];
    let at_most = Timespec { tv_sec: REPLY_TIMEOUT_S, tv_nsec: 0 };
    match poll(&mut fds, Some(&at_most)).map_err(io::Error::from)? {
        0 => Err(StopError::Refused),
        _ => Ok(()),
    }
}
