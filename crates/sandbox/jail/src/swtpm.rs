//! Starts `swtpm`, the TPM emulator of one VMM (`swtpm(8)`).
//!
//! | VMM | parent of swtpm | confinement |
//! |---|---|---|
//! | jailed | its jailer, which calls [`exec_jailed`] in a new child | all layers of the jail |
//! | not jailed | the VMM | seccomp and Landlock, which need no privileges |
//!
//! The VMM gets one end of swtpm's control socket. swtpm keeps its working copy of the TPM's state in memory, so
//! nothing stays behind when it is killed. It exits when the VMM closes its sockets, and is killed with its parent.

use std::ffi::c_uint;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::{io, thread};

use bellwether_broker::{Confinement, Service, pass_socket};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Signal, set_parent_process_death_signal};
use rustix::thread::set_no_new_privs;

use crate::{Profile, landlock, seccomp};

/// The directory for swtpm's state. In the jail it is a small tmpfs.
pub(crate) const STATE_DIRECTORY: &str = "/tmp";

/// The path of the installed `swtpm`, if there is one.
pub fn find() -> Option<PathBuf> {
    crate::find_program("swtpm")
}

/// Starts swtpm for this VMM, and returns its control socket.
pub fn start() -> io::Result<UnixStream> {
    if !bellwether_broker::is_jailed() {
        return start_here();
    }
    let ((), mut fds) = bellwether_broker::call(Service::Tpm, &(), &[])?;
    fds.pop().map(UnixStream::from).ok_or_else(|| rustix::io::Errno::MFILE.into())
}

/// Enters the jail and replaces this process with swtpm. It returns only if that fails.
pub fn exec_jailed(confinement: &Confinement, control: UnixStream) -> io::Result<()> {
    let mut command = command(&control, &format!("{STATE_DIRECTORY}/state"))?;
    pass_socket(&mut command, control);
    crate::enter(confinement, Profile::Swtpm).map_err(io::Error::other)?;
    Err(command.exec())
}

fn command(control: &UnixStream, state: &str) -> io::Result<Command> {
    let program = find().ok_or_else(|| {
        io::Error::new(io::ErrorKind::NotFound, "it is not installed; install the package swtpm")
    })?;
    let mut command = Command::new(program);
    command.env_clear().args(["socket", "--tpm2", "--terminate"]);
    command.arg("--tpmstate").arg(format!("backend-uri=file://{state}"));
    command.arg("--ctrl").arg(format!("type=unixio,clientfd={}", control.as_raw_fd()));
    Ok(command)
}

fn start_here() -> io::Result<UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    let state = memfd_create("swtpm", MemfdFlags::CLOEXEC)?;
    let mut command = command(&theirs, &format!("/proc/self/fd/{}", state.as_raw_fd()))?;
    // A process group of its own, so that Ctrl-C reaches only the VMM.
    command.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
    let ruleset = landlock::swtpm_ruleset()?;
    let filter = seccomp::Filter::compile(Profile::Swtpm)?;
    let confine = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        close_on_exec();
        fcntl_setfd(&state, FdFlags::empty())?;
        fcntl_setfd(&theirs, FdFlags::empty())?;
        set_no_new_privs(true)?;
        ruleset.as_ref().map_or(Ok(()), landlock::enforce)?;
        filter.apply()
    };
    // SAFETY: the closure only makes system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(confine) };

    let (sender, started) = mpsc::sync_channel(1);
    // The parent-death signal kills swtpm as soon as the thread that spawned it ends. So spawn swtpm from a dedicated
    // thread, which lives until swtpm has exited.
    thread::Builder::new().name("swtpm".into()).spawn(move || {
        let child = command.spawn();
        drop(command);
        match child {
            Ok(mut child) => {
                let _caller_is_gone = sender.send(Ok(()));
                let _seen_on_its_socket = child.wait();
            }
            Err(error) => drop(sender.send(Err(error))),
        }
    })?;
    started.recv().map_err(io::Error::other)?.map(|()| ours)
}

/// Keeps the child from inheriting the VMM's other descriptors, on Linux 5.11 and later.
fn close_on_exec() {
    // SAFETY: the call takes only numbers, and closes nothing before `exec`.
    unsafe { libc::syscall(libc::SYS_close_range, 3u32, c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC) };
}
