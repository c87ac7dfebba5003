//! A controller or an agent as a detached process, with a pid file and a log.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use bellwether_input::{locate, read_text};
use bellwether_member::{MemberRole, write_atomic};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use super::host::Layout;
use super::io_failure;
use crate::commands::cluster::member_failure;
use crate::exit::{Exit, Failure};

/// How long a process may take to end after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const LOG_TAIL_BYTES: u64 = 4096;
const KERNEL_BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Searches the directory of `bell`, then PATH, then the directories that usually only root's PATH has.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let beside = std::env::current_exe().ok().and_then(|own| Some(own.parent()?.to_owned()));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    let dirs = beside.into_iter().chain(std::env::split_paths(&path)).chain(system);
    dirs.map(|dir| dir.join(name)).find(|program| program.is_absolute() && program.is_file())
}

/// Like [`find_program`], but fails if the program is missing. The error tells the user to install the package for
/// `role`.
pub fn require_program(name: &str, role: MemberRole) -> Result<PathBuf, Failure> {
    find_program(name).ok_or_else(|| {
        Failure::new(Exit::Refused, format!("cannot find {name} beside bell or in PATH"))
            .remedy(format!("install the package bellwether-{role}"))
    })
}

pub fn pid_file(layout: &Layout, role: MemberRole) -> PathBuf {
    layout.base.join(format!("{role}.pid"))
}

pub fn log_file(layout: &Layout, role: MemberRole) -> PathBuf {
    layout.base.join(format!("{role}.log"))
}

/// The files that may be created when the role's program is started.
pub fn files(layout: &Layout, role: MemberRole) -> Vec<PathBuf> {
    let mut files = vec![pid_file(layout, role), log_file(layout, role)];
    if role == MemberRole::Agent && layout.is_private {
        files.extend([layout.runtime_dir(), private_settings(layout), boot_id_file(layout)]);
    }
    files
}

fn private_settings(layout: &Layout) -> PathBuf {
    layout.base.join("agent.toml")
}

fn boot_id_file(layout: &Layout) -> PathBuf {
    layout.base.join("boot_id")
}

/// Whether the pid file names a running process that uses this data directory. After a reboot, the pid may belong to an
/// unrelated process.
pub fn is_running(layout: &Layout, role: MemberRole) -> bool {
    let pid =
        read_text(&pid_file(layout, role)).ok().and_then(|pid| pid.trim().parse::<u32>().ok());
    let words = pid.and_then(|pid| std::fs::read(format!("/proc/{pid}/cmdline")).ok());
    let data_dir = layout.data_dir(role);
    let is_ours = |word: &[u8]| word == data_dir.as_os_str().as_bytes();
    words.is_some_and(|words| words.split(|byte| *byte == 0).any(is_ours))
}

/// Starts the role's program so that it outlives `bell` and its terminal.
pub fn spawn(layout: &Layout, role: MemberRole) -> Result<Child, Failure> {
    let program = require_program(&format!("bellwether-{role}"), role)?;
    let mut command = std::process::Command::new(&program);
    command.arg("run").arg("--data-dir").arg(layout.data_dir(role));
    match role {
        MemberRole::Controller => link_controller_settings(layout)?,
        MemberRole::Agent => {
            if let Some(settings) = agent_settings(layout)? {
                command.arg("--config").arg(settings);
            }
        }
    }
    let path = log_file(layout, role);
    let log = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
    let log = log.map_err(|error| io_failure("open", &path, &error))?;
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    command.current_dir("/").env_remove("BELLWETHER_JOIN_TOKEN").process_group(0);
    let spawned = Command::from(command).spawn();
    let mut child = spawned.map_err(|error| io_failure("start", &program, &error))?;
    let pid = format!("{}\n", child.id().unwrap_or_default());
    if let Err(failure) = write(&pid_file(layout, role), &pid) {
        // Kill the process, because without a pid file nothing could stop it later. The kill fails only if the process
        // has already exited.
        let _ = child.start_kill();
        return Err(failure);
    }
    Ok(child)
}

/// Stops the process with SIGTERM, and with SIGKILL after a timeout.
pub async fn stop(child: &mut Child) {
    let pid = child.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    // Both signals fail only if the process has ended already.
    let _ = pid.map(|pid| kill_process(pid, Signal::TERM));
    if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
}

pub fn log_tail(layout: &Layout, role: MemberRole) -> std::io::Result<String> {
    let mut log = File::open(log_file(layout, role))?;
    log.seek(SeekFrom::Start(log.metadata()?.len().saturating_sub(LOG_TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    log.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Links the packaged settings into the data directory, where the controller reads them. The systemd unit makes the
/// same link.
fn link_controller_settings(layout: &Layout) -> Result<(), Failure> {
    let packaged = Path::new("/etc/bellwether/controller.toml");
    let link = layout.data_dir(MemberRole::Controller).join("controller.toml");
    if layout.is_private || !packaged.exists() || link.exists() {
        return Ok(());
    }
    std::os::unix::fs::symlink(packaged, &link).map_err(|error| io_failure("create", &link, &error))
}

/// The agent's settings file. With `--dir`, the file is written only once, so that the user's edits are kept.
fn agent_settings(layout: &Layout) -> Result<Option<PathBuf>, Failure> {
    if !layout.is_private {
        return Ok(Some(locate(Path::new("/etc/bellwether/agent.toml"))).filter(|it| it.exists()));
    }
    notice_reboot(layout)?;
    let path = private_settings(layout);
    if !path.exists() {
        let runtime_dir = toml::Value::from(layout.runtime_dir().to_string_lossy().as_ref());
        write(&path, &format!("runtime_dir = {runtime_dir}\n"))?;
    }
    Ok(Some(path))
}

/// Removes the agent's runtime directory if the host has rebooted. The agent expects it to be empty then, like `/run`.
fn notice_reboot(layout: &Layout) -> Result<(), Failure> {
    let kernel = Path::new(KERNEL_BOOT_ID);
    let current = read_text(kernel).map_err(|error| io_failure("read", kernel, &error))?;
    let path = boot_id_file(layout);
    let runtime_dir = layout.runtime_dir();
    if read_text(&path).is_ok_and(|last| last != current) && runtime_dir.exists() {
        std::fs::remove_dir_all(&runtime_dir)
            .map_err(|error| io_failure("remove", &runtime_dir, &error))?;
    }
    write(&path, &current)
}

pub fn write(path: &Path, text: &str) -> Result<(), Failure> {
    write_atomic(path, text.as_bytes(), 0o644).map_err(|error| member_failure(&error))
}
