//! Starts a process as PID 1 of a new PID namespace.

use std::fs::File;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus};
use std::sync::mpsc;
use std::{io, thread};

use rustix::process::{Signal, set_parent_process_death_signal};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// Makes the child join cgroups (v1) by writing to these `tasks` files, while it has only one thread.
pub(crate) fn join_cgroups(command: &mut Command, tasks: Vec<File>) {
    let join = move || tasks.iter().try_for_each(|mut file| file.write_all(b"0"));
    // SAFETY: the closure only makes system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(join) };
}

/// Runs `command` and waits for it to exit. Once the child has started, `command` is dropped, which closes the
/// descriptors that it holds. Then `on_spawn` is called on the calling thread, with the child's PID as this process
/// sees it. The child is killed if this process dies.
///
/// As PID 1, the child ignores signals for which it has no handler, except SIGKILL and SIGSTOP from outside.
pub fn spawn_in_pid_namespace(
    mut command: Command,
    on_spawn: impl FnOnce(u32),
) -> io::Result<ExitStatus> {
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
    let (sender, pid) = mpsc::sync_channel(1);
    // Use a dedicated thread, because a thread cannot start threads after `unshare`. That thread also waits for the
    // child, because the child gets its parent-death signal when the spawning thread ends.
    let parent = thread::Builder::new().name("parent".into()).spawn(move || {
        // SAFETY: the flags do not include FILES, so all threads keep seeing the same descriptors.
        unsafe { unshare_unsafe(UnshareFlags::NEWPID) }?;
        let mut child = command.spawn()?;
        drop(command);
        let _caller_is_gone = sender.send(child.id());
        child.wait()
    })?;
    if let Ok(pid) = pid.recv() {
        on_spawn(pid);
    }
    parent.join().map_err(|_| io::Error::other("the thread that waits for the child panicked"))?
}
