//! Starts a VMM so that it outlives its agent.
//!
//! The VMM runs in its own session, so signals to the agent's session or terminal do not reach it. `setsid` must be
//! called in the new process, which safe Rust cannot do between fork and exec. The agent therefore starts its own
//! executable with a hidden subcommand, which calls `setsid` and then executes the VMM under the same PID. A jailed
//! VMM is started by a jailer instead, which is another hidden subcommand.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use bellwether_jail::Group;
use bellwether_jailer::Plan;

use crate::process::Process;
use crate::runtime_dir::{Home, read_tail};

/// The hidden subcommand that calls `setsid` and then executes the VMM.
pub const SHIM: &str = "exec-vmm";
/// The size at which a VMM's log is rotated.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// The executables that start a VMM.
#[derive(Clone, Debug)]
pub struct Launcher {
    /// The agent executable that serves as the shim, which calls `setsid` and executes the VMM.
    pub shim: PathBuf,
    pub vmm: PathBuf,
}

impl Launcher {
    /// Uses the running agent's own executable as the shim that executes the VMM. `/proc/self/exe` still points to that
    /// executable after an upgrade has replaced its file.
    pub fn new(vmm: PathBuf) -> Self {
        Self { shim: "/proc/self/exe".into(), vmm }
    }

    /// Starts a VMM that has no VM yet, in the directory `home` and without a jail.
    #[allow(clippy::zombie_processes, reason = "the owner of the VM reaps it through its pidfd")]
    pub fn spawn(&self, home: &Home) -> io::Result<Process> {
        let mut command = Command::new(&self.shim);
        command.arg(SHIM).arg("--").arg(&self.vmm).args(arguments(home));
        in_home(home)?(&mut command);
        Process::open(command.spawn()?.id())
    }

    /// Like [`Self::spawn`], in a jail. The grants must be in the directory already.
    pub async fn spawn_jailed(
        &self,
        home: &Home,
        state_key: Option<Vec<u8>>,
        group: Option<Group>,
    ) -> io::Result<Process> {
        let (program, arguments, grants) = (self.vmm.clone(), arguments(home), home.grants());
        let plan = Plan {
            program,
            arguments,
            grants,
            state_key,
            group,
            own_session: true,
            limits_log: true,
        };
        let (agent, configure) = (self.shim.clone(), in_home(home)?);
        let spawn = move || bellwether_jailer::spawn(&agent, &plan, configure);
        let spawned = tokio::task::spawn_blocking(spawn).await??;
        let jailer = Process::open(spawned.jailer.id())?;
        // Check that the process with the VMM's PID is this jailer's child. If the VMM has already exited, the jailer
        // has reaped it, and another process may have reused the PID.
        let is_its = |vmm: &Process| vmm.find_jailer().is_some_and(|it| it.pid() == jailer.pid());
        let vmm = Process::open(spawned.pid).ok().filter(is_its);
        Ok(match vmm {
            Some(vmm) => vmm.with_jailer(Some(jailer)),
            // The VMM has already exited, so return the jailer's process instead of the VMM's. The caller notices the
            // exit when it tries to connect to the VMM.
            None => jailer,
        })
    }
}

fn arguments(home: &Home) -> Vec<OsString> {
    let (socket, exit_file) = (home.socket().into(), home.exit_file().into());
    vec!["serve".into(), "--api-socket".into(), socket, "--exit-file".into(), exit_file]
}

/// Returns a function that sets a command's `argv[0]`, working directory and log.
fn in_home(home: &Home) -> io::Result<impl FnOnce(&mut Command) + Send + use<>> {
    let (directory, errors) = (home.dir().to_owned(), open_log(&home.log())?);
    let output = errors.try_clone()?;
    Ok(move |command: &mut Command| {
        command.arg0("bellwether-agent").current_dir(directory);
        command.stdin(Stdio::null()).stdout(output).stderr(errors);
    })
}

/// Replaces this process with the VMM. Returns only if that fails.
pub fn become_vmm(command: &[OsString]) -> io::Error {
    let Some((program, arguments)) = command.split_first() else {
        return io::Error::new(io::ErrorKind::InvalidInput, "no command was given");
    };
    if let Err(error) = rustix::process::setsid() {
        return error.into();
    }
    Command::new(program).args(arguments).exec()
}

/// Opens the log in append mode, so that writes continue at the new end after a truncation.
fn open_log(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

/// Limits the log's size: copies its newest part to `vmm.log.1`, and truncates the log. A line written between the two
/// steps is lost, which is acceptable for a log.
pub fn bound_log(home: &Home) -> io::Result<()> {
    let path = home.log();
    if std::fs::metadata(&path)?.len() <= LOG_BYTES_MAX {
        return Ok(());
    }
    let mut older = open_log(&path.with_extension("log.1"))?;
    older.set_len(0)?;
    older.write_all(&read_tail(&path, 2 * LOG_BYTES_MAX)?)?;
    OpenOptions::new().write(true).open(&path)?.set_len(0)
}

/// The last lines of the log, for an error message. The log itself is removed when a VMM fails to start.
pub fn last_words(home: &Home) -> String {
    const LINES: usize = 3;
    let log = read_tail(&home.log(), LOG_BYTES_MAX).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let mut lines: Vec<&str> = log.lines().rev().filter(|it| !it.is_empty()).take(LINES).collect();
    lines.reverse();
    crate::wire::cut(&lines.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime_dir::RuntimeDir;
    use bellwether_types::{Epoch, VmId};

    #[test]
    fn a_log_is_bounded_while_it_is_open() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = RuntimeDir::open(dir.path()).unwrap();
        let home = runtime.home(VmId::from_uuid(uuid::Uuid::from_u128(1)), Epoch(1));
        home.create().unwrap();
        let mut log = open_log(&home.log()).unwrap();
        log.write_all(&vec![b'x'; 1 << 21]).unwrap();
        bound_log(&home).unwrap();
        log.write_all(b"after").unwrap();
        assert_eq!(std::fs::read(home.log()).unwrap(), b"after");
        log.write_all(b" all\n\none\ntwo\nthree\n").unwrap();
        assert_eq!(last_words(&home), "one; two; three");
    }
}
