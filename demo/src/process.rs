//! The processes that the harness started, and their children.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::sync::oneshot;

/// Every process of a cluster carries the cluster's directory in this variable.
pub const ROOT_ENV: &str = "BELLWETHER_TEST_ROOT";
/// This variable holds the directory of the process's node.
pub const NODE_ENV: &str = "BELLWETHER_TEST_NODE";

const PROGRAMS: [&str; 4] = ["bellwether-controller", "bellwether-agent", "bellwether-vmm", "bell"];
/// The agent's hidden subcommand that runs a jailer. It is also the value of [`Found::program`] for a jailer.
pub const JAILER: &str = "jailer";
/// A killed process exits within this time, unless the kernel is in trouble.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How many times to search for processes to kill, because an agent that is being killed may start one more VMM.
const ROUNDS: usize = 20;

/// A controller or an agent that the harness started. Killed when dropped.
#[derive(Debug)]
pub struct Daemon {
    child: Child,
}

impl Daemon {
    /// Starts a program with its output appended to a log.
    pub fn spawn(command: &mut Command, log: &Path) -> Result<Self> {
        let mut out = append(log)?;
        writeln!(out, "--- {command:?}").with_context(|| format!("write {}", log.display()))?;
        let err = out.try_clone().with_context(|| format!("open {}", log.display()))?;
        let child = command
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err)
            .spawn()
            .with_context(|| format!("start {command:?}"))?;
        Ok(Self { child })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGKILL to this process alone.
    pub fn kill(mut self) {
        self.kill_and_reap();
    }

    /// Sends SIGTERM as a service manager does, and SIGKILL if the process does not exit in time.
    pub fn terminate(mut self, timeout: Duration) -> Result<bool> {
        let held = Held::open(self.child.id())?;
        held.signal(Signal::TERM);
        let ended = held.wait_gone(timeout);
        self.kill_and_reap();
        Ok(ended)
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    fn kill_and_reap(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.kill_and_reap();
    }
}

/// Runs the controller of a data directory until the channel closes. Tests supply this function, so that the demo need
/// not link the controller.
pub type RunController = fn(&Path, oneshot::Receiver<()>) -> Result<()>;

/// A controller inside the harness's own process. It stops when dropped.
#[derive(Debug)]
pub struct ControllerThread {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl ControllerThread {
    /// The same as a program's main thread has.
    const STACK_BYTES: usize = 8 << 20;

    pub fn spawn(run: RunController, data_dir: PathBuf) -> Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::Builder::new().stack_size(Self::STACK_BYTES).spawn(move || {
            if let Err(error) = run(&data_dir, stopped) {
                eprintln!("{}: {error:#}", data_dir.display());
            }
        });
        Ok(Self { stop, thread: thread.context("start a controller's thread")? })
    }

    pub fn is_running(&self) -> bool {
        !self.thread.is_finished()
    }

    /// Stops the controller, and waits until it has ended.
    pub fn stop(self) {
        drop(self.stop);
        let _ = self.thread.join();
    }
}

fn append(path: &Path) -> Result<File> {
    let file = OpenOptions::new().create(true).append(true).open(path);
    file.with_context(|| format!("open {}", path.display()))
}

/// A process held by a pidfd, which is safe against PID reuse.
struct Held {
    fd: rustix::fd::OwnedFd,
}

impl Held {
    fn open(pid: u32) -> Result<Self> {
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("not a process id")?;
        Ok(Self { fd: pidfd_open(pid, PidfdFlags::empty())? })
    }

    fn signal(&self, signal: Signal) {
        // Ignore errors, because the process may have exited meanwhile.
        let _ = pidfd_send_signal(&self.fd, signal);
    }

    /// Whether the process has ended within the time.
    fn wait_gone(&self, timeout: Duration) -> bool {
        let Ok(timeout) = Timespec::try_from(timeout) else { return false };
        let ready = poll(&mut [PollFd::new(&self.fd, PollFlags::IN)], Some(&timeout));
        matches!(ready, Ok(1..))
    }
}

/// A process of the cluster, found in `/proc`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found {
    pub pid: u32,
    pub program: String,
    pub arguments: Vec<String>,
}

impl Found {
    /// Whether it is a VM's VMM. An agent also runs that program to check its host, for example after it starts.
    pub fn is_vmm(&self) -> bool {
        self.program == "bellwether-vmm" && self.arguments.get(1).is_some_and(|it| it == "serve")
    }

    /// Whether one of the process's arguments contains this directory's path.
    pub fn names(&self, dir: &Path) -> bool {
        self.arguments.iter().any(|argument| argument.contains(&*dir.to_string_lossy()))
    }
}

/// All live Bellwether processes that belong to the directory of a cluster or a node.
pub fn processes_of(dir: &Path) -> Vec<Found> {
    pids().filter_map(|pid| look_at(pid, dir)).collect()
}

/// All processes of the machine.
pub fn pids() -> impl Iterator<Item = u32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten();
    entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok())
}

fn look_at(pid: u32, dir: &Path) -> Option<Found> {
    let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let arguments: Vec<String> = cmdline
        .split(|byte| *byte == 0)
        .map(|argument| String::from_utf8_lossy(argument).into_owned())
        .collect();
    let name = Path::new(arguments.first()?).file_name()?.to_str()?;
    // The agent and the jailer run their own executable through /proc/self/exe, so such a child is named `exe`.
    let program = match (name, arguments.get(1).map(String::as_str)) {
        ("bellwether-agent" | "exe", Some(JAILER)) => JAILER,
        ("exe", Some("mover")) => "bellwether-agent",
        _ if PROGRAMS.contains(&name) => name,
        _ => return None,
    };
    let found = Found { pid, program: program.to_owned(), arguments };
    if found.names(&dir.join("")) || carries(pid, dir) { Some(found) } else { None }
}

fn carries(pid: u32, dir: &Path) -> bool {
    let Ok(environ) = std::fs::read(format!("/proc/{pid}/environ")) else { return false };
    for variable in environ.split(|byte| *byte == 0) {
        for name in [ROOT_ENV, NODE_ENV] {
            let Some(rest) = variable.strip_prefix(name.as_bytes()) else { continue };
            if rest.strip_prefix(b"=") == Some(dir.as_os_str().as_bytes()) {
                return true;
            }
        }
    }
    false
}

/// One field of `/proc/PID/status`.
pub fn status_field(pid: u32, name: &str) -> Option<String> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    for line in status.lines() {
        if let Some((field, value)) = line.split_once(':')
            && field == name
        {
            return Some(value.trim().to_owned());
        }
    }
    None
}

/// The PID of a process's jailer, if the process is jailed.
pub fn jailer_of(found: &Found) -> Option<u32> {
    let parent = status_field(found.pid, "PPid")?.parse().ok()?;
    let cmdline = std::fs::read(format!("/proc/{parent}/cmdline")).ok()?;
    let subcommand = cmdline.split(|byte| *byte == 0).nth(1)?;
    if subcommand == JAILER.as_bytes() { Some(parent) } else { None }
}

/// Sends SIGKILL to a process, unless its PID has been reused. Also waits for the process's jailer to exit, because the
/// jailer holds the VM's claim.
pub fn kill(found: &Found) {
    let Some(held) = hold(found) else { return };
    let jailer = hold_running_jailer(found);
    held.signal(Signal::KILL);
    held.wait_gone(EXIT_TIMEOUT);
    if let Some(jailer) = jailer {
        jailer.wait_gone(EXIT_TIMEOUT);
    }
}

/// A frozen jailer is left out, because it would not exit.
fn hold_running_jailer(found: &Found) -> Option<Held> {
    let pid = jailer_of(found)?;
    if status_field(pid, "State").is_some_and(|state| state.starts_with('T')) {
        return None;
    }
    Held::open(pid).ok()
}

/// Sends SIGSTOP, to simulate a host that hangs.
pub fn freeze(found: &Found) {
    if let Some(held) = hold(found) {
        held.signal(Signal::STOP);
    }
}

/// Sends SIGCONT to resume a frozen process.
pub fn thaw(found: &Found) {
    if let Some(held) = hold(found) {
        held.signal(Signal::CONT);
    }
}

/// Opens a pidfd and then checks the process again, because its PID may have been reused.
fn hold(found: &Found) -> Option<Held> {
    let held = Held::open(found.pid).ok()?;
    let cmdline = std::fs::read(format!("/proc/{}/cmdline", found.pid)).ok()?;
    let first = cmdline.split(|byte| *byte == 0).next()?;
    if found.arguments.first()?.as_bytes() == first { Some(held) } else { None }
}

/// Sends SIGKILL to all processes of the cluster or node whose directory is `dir`, as simultaneously as possible.
pub fn kill_all_of(dir: &Path) {
    for _ in 0..ROUNDS {
        let found = processes_of(dir);
        if found.is_empty() {
            return;
        }
        let held: Vec<Held> = found.iter().filter_map(hold).collect();
        for process in &held {
            process.signal(Signal::KILL);
        }
        let deadline = Instant::now() + EXIT_TIMEOUT;
        for process in held {
            process.wait_gone(deadline.saturating_duration_since(Instant::now()));
        }
    }
}

/// Removes a cluster's directory, after unmounting any file system in it.
pub fn remove_root(root: &Path) {
    crate::kvm::remove_emulation(root);
    for mounted in mounts_below(root) {
        let _ = rustix::mount::unmount(&mounted, rustix::mount::UnmountFlags::DETACH);
    }
    let _ = std::fs::remove_dir_all(root);
}

fn mounts_below(root: &Path) -> Vec<PathBuf> {
    let Ok(mounts) = std::fs::read_to_string("/proc/self/mounts") else { return Vec::new() };
    let mut points = Vec::new();
    for line in mounts.lines() {
        let Some(point) = line.split(' ').nth(1) else { continue };
        if Path::new(point).starts_with(root) {
            points.push(PathBuf::from(point));
        }
    }
    points
}

#[cfg(test)]
mod tests {
    use super::Found;

    #[test]
    fn a_check_of_the_host_is_no_vmm() {
        for (command, is_vmm) in [("serve", true), ("check-secure-boot", false)] {
            let program = String::from("bellwether-vmm");
            let arguments = vec![program.clone(), command.into()];
            assert_eq!(Found { pid: 1, program, arguments }.is_vmm(), is_vmm);
        }
    }
}
