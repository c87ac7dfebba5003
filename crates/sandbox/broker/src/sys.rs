//! The few operations that need `unsafe`.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::io::{FdFlags, fcntl_setfd};

/// The environment variable that holds the inherited socket's descriptor number.
const VARIABLE: &str = "BELLWETHER_BROKER_FD";

/// Lets the process that `command` starts, and no other, inherit `socket`. Dropping `command` closes this process's
/// copy of the socket.
pub fn pass_socket(command: &mut Command, socket: UnixStream) {
    command.env(VARIABLE, socket.as_raw_fd().to_string());
    // SAFETY: the closure makes one system call, which is async-signal-safe, and does not allocate.
    unsafe { command.pre_exec(move || Ok(fcntl_setfd(&socket, FdFlags::empty())?)) };
}

/// Takes the socket that the parent gave to [`pass_socket`]. Call it before this process opens any file.
pub fn inherited_socket() -> io::Result<Option<UnixStream>> {
    static TAKEN: AtomicBool = AtomicBool::new(false);
    let Some(text) = std::env::var_os(VARIABLE) else { return Ok(None) };
    let number = text.to_str().and_then(|it| it.parse::<RawFd>().ok()).filter(|it| *it > 2);
    // SAFETY: F_SETFD takes an integer, and fails if the descriptor is not open.
    let is_open = |fd: &RawFd| unsafe { libc::fcntl(*fd, libc::F_SETFD, libc::FD_CLOEXEC) } == 0;
    match number.filter(is_open) {
        Some(fd) if !TAKEN.swap(true, Ordering::SeqCst) => {
            // SAFETY: the descriptor is open, was inherited for this purpose, and is taken only once.
            Ok(Some(unsafe { UnixStream::from_raw_fd(fd) }))
        }
        _ => Err(io::Error::other(format!("{VARIABLE} names no inherited socket; unset it"))),
    }
}

/// Runs `work` on this thread with another uid and gid for file access. An NFS client sends these credentials with
/// every later read and write of a file that `work` opens.
pub fn with_fsuid<T>(uid: u32, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    struct Restore(FsIds);
    impl Drop for Restore {
        fn drop(&mut self) {
            swap_fs_ids(self.0);
        }
    }
    let wanted = FsIds { uid, gid: uid };
    let _restore = Restore(swap_fs_ids(wanted));
    // setfsuid and setfsgid report no errors. To check the switch, call them with invalid IDs, which makes them return
    // the current ones.
    if swap_fs_ids(FsIds { uid: u32::MAX, gid: u32::MAX }) != wanted {
        return Err(io::Error::other(format!("cannot access files as uid {uid}: this needs root")));
    }
    work()
}

/// The IDs with which a thread accesses files.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FsIds {
    uid: u32,
    gid: u32,
}

fn swap_fs_ids(ids: FsIds) -> FsIds {
    // SAFETY: both calls take an integer, and affect only the calling thread.
    unsafe {
        FsIds {
            uid: libc::setfsuid(ids.uid).cast_unsigned(),
            gid: libc::setfsgid(ids.gid).cast_unsigned(),
        }
    }
}
