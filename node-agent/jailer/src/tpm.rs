//! Starts `swtpm` for a VMM, which cannot start programs itself.
//!
//! The jailer starts its own executable again, in a new PID namespace and in the VMM's cgroup. That process waits for
//! a message on its socket, enters the jail and becomes swtpm. The VMM gets the other end of the socket.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use bellwether_broker::{Confinement, Grants, Serve, pass_socket, refused, wire};
use bellwether_jail::{Group, spawn_in_pid_namespace, swtpm};
use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::SUBCOMMAND;
use crate::log::Copier;

/// The environment variable that tells a child of the jailer to execute swtpm.
pub const VARIABLE: &str = "BELLWETHER_JAILER_SWTPM";

pub struct TpmService {
    uid: u32,
    group: Option<Group>,
    limits_log: bool,
    running: Mutex<Option<Running>>,
}

/// A running swtpm. Dropping it kills the process, and waits until it has exited.
struct Running {
    process: Option<OwnedFd>,
    waiter: Option<JoinHandle<io::Result<ExitStatus>>>,
}

impl Running {
    fn stop(&mut self) -> Option<io::Result<ExitStatus>> {
        let _has_exited = self.process.as_ref().map(|it| pidfd_send_signal(it, Signal::KILL));
        self.waiter.take()?.join().ok()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop();
    }
}

impl TpmService {
    pub fn new(uid: u32, group: Option<Group>, limits_log: bool) -> Self {
        Self { uid, group, limits_log, running: Mutex::default() }
    }

    /// Kills swtpm, so that the cgroup can be removed.
    pub fn stop(&self) {
        *self.running.lock() = None;
    }

    fn start(&self) -> io::Result<(Running, UnixStream)> {
        if swtpm::find().is_none() {
            return Err(io::Error::other("it is not installed; install the package swtpm"));
        }
        let mut running = Running { process: None, waiter: None };
        // The socket is declared after `running`, so on an error it is closed before `running` is dropped. A child that
        // is still waiting for its `Confinement` message then exits by itself.
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = Command::new("/proc/self/exe");
        command.arg(SUBCOMMAND).env_clear().env(VARIABLE, "1").process_group(0);
        let _copies_until_the_exit =
            if self.limits_log { Some(Copier::start(&mut command)?) } else { None };
        pass_socket(command.stdin(Stdio::null()).stdout(Stdio::null()), theirs);

        let (sender, spawned) = mpsc::sync_channel(1);
        let wait = move || spawn_in_pid_namespace(command, |pid| _ = sender.send(pid));
        running.waiter = Some(thread::Builder::new().name("swtpm".into()).spawn(wait)?);
        let Ok(host_pid) = spawned.recv() else {
            let error = running.stop().and_then(Result::err);
            return Err(error.unwrap_or_else(|| io::Error::other("its process did not start")));
        };
        let pid = Pid::from_raw(host_pid.cast_signed()).ok_or(io::ErrorKind::InvalidData)?;
        running.process = Some(pidfd_open(pid, PidfdFlags::empty())?);
        self.group.as_ref().map_or(Ok(()), |group| group.add(host_pid))?;
        wire::send(&ours, &Confinement { uid: self.uid, host_pid, is_runner: false }, &[])?;
        Ok((running, ours))
    }
}

impl Serve for TpmService {
    type Request = ();
    type Reply = ();

    /// Starts swtpm for the VMM. A VMM has at most one, so a new one replaces the previous one.
    fn serve(&self, grants: &Grants, (): (), _: Vec<OwnedFd>) -> io::Result<((), Vec<OwnedFd>)> {
        if !grants.tpm {
            return Err(refused("a TPM"));
        }
        let mut running = self.running.lock();
        *running = None;
        let (started, control) = self.start()?;
        *running = Some(started);
        Ok(((), vec![control.into()]))
    }
}

/// Runs in the jailer's child: enters the jail and executes swtpm. Returns only if that fails.
pub fn become_swtpm(jailer: UnixStream) -> io::Result<()> {
    let (confinement, _) = wire::receive::<Confinement>(&jailer)?;
    swtpm::exec_jailed(&confinement, jailer)
}
