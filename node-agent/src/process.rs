//! Identifies, waits for and reaps processes, including those that an earlier agent started.
//!
//! A process is held by a pidfd, which is opened *before* its identity is checked, so PID reuse cannot confuse it
//! with another process. A pidfd reports the exit of any process, child or not. Children are reaped here; those
//! that an earlier agent left are reaped by init.
//!
//! A jailed VMM is the child of its jailer, which holds its claim. It has exited only when both have.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, timeout_at};

/// The most processes that one scan looks at.
const SCAN_MAX: usize = 4_194_304;
/// A field number of `/proc/<pid>/stat`.
pub(crate) const START_TIME_FIELD: usize = 22;
const PARENT_FIELD: usize = 4;
const USER_TIME_FIELD: usize = 14;
const SYSTEM_TIME_FIELD: usize = 15;
/// How long a jailer has to release the claim and the LUN reservations after its child has exited. After that, the
/// jailer is killed.
const JAILER_EXIT_MAX: Duration = Duration::from_secs(5);

/// A process that is held by a pidfd.
#[derive(Debug)]
pub struct Process {
    pid: Pid,
    fd: AsyncFd<OwnedFd>,
    start_ticks: u64,
    jailer: Option<Box<Self>>,
    /// When the exit of this process, as opposed to its jailer's, was first seen.
    exited_at: OnceLock<Instant>,
}

impl Process {
    /// Opens a pidfd for a process. Fails with ESRCH if there is none.
    pub fn open(pid: u32) -> io::Result<Self> {
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
        let fd = pidfd_open(pid, PidfdFlags::NONBLOCK)?;
        let start_ticks = start_ticks(pid)?;
        Ok(Self { pid, fd: watched(fd)?, start_ticks, jailer: None, exited_at: OnceLock::new() })
    }

    pub fn with_jailer(self, jailer: Option<Self>) -> Self {
        Self { jailer: jailer.map(Box::new), ..self }
    }

    pub fn jailer(&self) -> Option<&Self> {
        self.jailer.as_deref()
    }

    /// Whether the process is alive and has root's uid.
    pub fn is_root(&self) -> bool {
        let status = std::fs::read(format!("/proc/{}/status", self.pid())).unwrap_or_default();
        status.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"Uid:\t0\t"))
    }

    /// Opens the process's parent, if that is a jailer.
    pub fn find_jailer(&self) -> Option<Self> {
        let parent = || u32::try_from(stat_field(&read_stat(self.pid).ok()?, PARENT_FIELD)?).ok();
        let jailer = Self::open(parent()?).ok()?;
        (parent() == Some(jailer.pid()) && is_jailer(jailer.pid())).then_some(jailer)
    }

    pub fn pid(&self) -> u32 {
        self.pid.as_raw_nonzero().get().unsigned_abs()
    }

    /// The process's start time in clock ticks since boot. Together with the PID it identifies one process.
    pub fn start_ticks(&self) -> u64 {
        self.start_ticks
    }

    /// The CPU time that the process and its guest have used, in clock ticks.
    pub fn cpu_ticks(&self) -> Option<u64> {
        stat_cpu_ticks(&read_stat(self.pid).ok()?)
    }

    /// Whether one of its threads is in uninterruptible sleep, as when it waits for a storage or for swap.
    pub fn is_blocked(&self) -> bool {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.pid())).into_iter().flatten();
        threads.flatten().filter_map(|it| std::fs::read(it.path().join("stat")).ok()).any(|stat| {
            stat.rsplit(|byte| *byte == b')').next().is_some_and(|rest| rest.starts_with(b" D"))
        })
    }

    /// Sends SIGKILL, and succeeds if the process is already gone. The process's jailer is not killed, and holds the
    /// claim until it exits by itself.
    pub fn kill(&self) -> io::Result<()> {
        match pidfd_send_signal(self.fd.get_ref().as_fd(), Signal::KILL) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until the process has exited, and reaps it if it is our child. By then the kernel has closed its files:
    /// its locks are released, and it can issue no more writes.
    pub async fn exited(&self) -> io::Result<()> {
        self.exited_alone().await?;
        let Some(jailer) = self.jailer() else { return Ok(()) };
        // Callers may cancel and restart this wait, so the jailer's time limit counts from when this process was first
        // seen to have exited.
        let deadline = *self.exited_at.get_or_init(Instant::now) + JAILER_EXIT_MAX;
        if timeout_at(deadline, jailer.exited_alone()).await.is_err() {
            jailer.kill()?;
        }
        jailer.exited_alone().await
    }

    /// Waits until this process has ended, without reaping it. The owner of its [`std::process::Child`] reaps it.
    pub async fn ended(&self) -> io::Result<()> {
        self.fd.readable().await.map(drop)
    }

    async fn exited_alone(&self) -> io::Result<()> {
        self.ended().await?;
        self.reap()
    }

    fn reap(&self) -> io::Result<()> {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
        match waitid(WaitId::PidFd(self.fd.get_ref().as_fd()), options) {
            // Not a child of ours, or reaped already.
            Ok(_) | Err(rustix::io::Errno::CHILD) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

#[allow(
    deprecated,
    reason = "its successor is unsafe because of types that give other descriptors each time; an \
              OwnedFd owns one for its whole life, and unsafe code is forbidden here"
)]
fn watched(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(fd, Interest::READABLE)
}

/// A numeric field of `/proc/<pid>/stat`, numbered as in proc(5). The name, which is field 2, may contain anything.
pub(crate) fn stat_field(stat: &str, number: usize) -> Option<u64> {
    let (_, behind) = stat.rsplit_once(')')?;
    behind.split_ascii_whitespace().nth(number.checked_sub(3)?)?.parse().ok()
}

/// The user and system time in `/proc/<pid>/stat`, in clock ticks. The user time includes the guest's.
pub(crate) fn stat_cpu_ticks(stat: &str) -> Option<u64> {
    Some(stat_field(stat, USER_TIME_FIELD)? + stat_field(stat, SYSTEM_TIME_FIELD)?)
}

fn read_stat(pid: Pid) -> io::Result<String> {
    // A process chooses its own name, which need not be UTF-8.
    let stat = std::fs::read(format!("/proc/{}/stat", pid.as_raw_nonzero()))?;
    Ok(String::from_utf8_lossy(&stat).into_owned())
}

fn start_ticks(pid: Pid) -> io::Result<u64> {
    stat_field(&read_stat(pid)?, START_TIME_FIELD).ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, "the process's stat file has no start time")
    })
}

fn arguments(pid: u32) -> Vec<Vec<u8>> {
    let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    cmdline.split(|byte| *byte == 0).map(<[u8]>::to_vec).collect()
}

pub fn is_jailer(pid: u32) -> bool {
    arguments(pid).get(1).is_some_and(|it| it == bellwether_jailer::SUBCOMMAND.as_bytes())
}

/// Whether the process was started to serve on this socket.
pub fn serves_socket(pid: u32, socket: &Path) -> bool {
    arguments(pid).iter().any(|argument| argument == socket.as_os_str().as_bytes())
}

/// Finds all processes that were started to serve on this socket. This is the only way to find a VMM whose agent died
/// before recording the PID.
pub fn find_by_socket(socket: &Path) -> io::Result<Vec<u32>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")?.take(SCAN_MAX) {
        let name = entry?.file_name();
        let pid = name.to_str().and_then(|name| name.parse::<u32>().ok());
        if let Some(pid) = pid.filter(|pid| serves_socket(*pid, socket)) {
            found.push(pid);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    use super::*;

    #[tokio::test]
    async fn a_killed_child_is_seen_and_reaped() {
        let child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = child.id();
        let process = Process::open(pid).unwrap();
        assert!(process.start_ticks() > 0);
        process.kill().unwrap();
        process.exited().await.unwrap();
        assert_eq!(Process::open(pid).unwrap_err().raw_os_error(), Some(3));
        process.kill().unwrap();
        drop(child);
    }

    #[tokio::test]
    async fn a_jailed_process_has_exited_only_when_its_jailer_has() {
        let cat = || Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let (child, mut jailer) = (cat(), cat());
        let process = Process::open(child.id()).unwrap();
        assert!(process.find_jailer().is_none());
        let process = process.with_jailer(Process::open(jailer.id()).ok());
        process.kill().unwrap();
        process.exited_alone().await.unwrap();
        assert!(futures::FutureExt::now_or_never(process.exited()).is_none());
        drop(jailer.stdin.take());
        process.exited().await.unwrap();
        assert_eq!(Process::open(jailer.id()).unwrap_err().raw_os_error(), Some(3));
        drop((child, jailer));
    }

    #[test]
    fn a_process_is_found_by_its_argument() {
        let marker = format!("/nowhere/{}.sock", std::process::id());
        let mut child = Command::new("cat")
            .args(["-", &marker])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        // A new process's arguments appear in `/proc` only some time after `spawn` returns. Wait for the child to echo
        // a byte, by which time they are visible.
        child.stdin.as_mut().unwrap().write_all(b"x").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let found = find_by_socket(Path::new(&marker)).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(found, [child.id()]);
    }
}
