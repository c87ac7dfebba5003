//! Finds and runs the host's network programs, with a time limit and without a shell.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use bellwether_types::text::shorten;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::de::DeserializeOwned;

use super::Error;

/// The time limit of one program run. It is long enough to load kernel modules on a busy host.
const RUN_TIMEOUT: Duration = Duration::from_secs(30);
const REASON_CHARS_MAX: usize = 300;

#[derive(Clone, Copy)]
pub struct Program {
    name: &'static str,
    /// The Debian package that provides the program.
    package: &'static str,
}

pub const IP: Program = Program { name: "ip", package: "iproute2" };
pub const BRIDGE: Program = Program { name: "bridge", package: "iproute2" };
pub const NFT: Program = Program { name: "nft", package: "nftables" };
pub const DNSMASQ: Program = Program { name: "dnsmasq", package: "dnsmasq-base" };

impl Program {
    pub fn find(self) -> Option<PathBuf> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let dirs = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
        dirs.map(|dir| dir.join(self.name)).find(|file| file.is_absolute() && file.is_file())
    }

    /// Returns the standard output. `what` completes the sentence "cannot …".
    pub fn run(
        self,
        what: &'static str,
        arguments: &[impl AsRef<OsStr>],
        input: &str,
    ) -> Result<String, Error> {
        let Self { name, package } = self;
        let mut command =
            Command::new(self.find().ok_or(Error::Missing { program: name, package })?);
        match capture(command.args(arguments).env("LC_ALL", "C"), input) {
            Ok((status, output, _)) if status.success() => Ok(output),
            Ok((status, _, errors)) => {
                let line = errors.lines().find(|line| !line.trim().is_empty());
                Err(self.failed(what, line.unwrap_or(&status.to_string())))
            }
            Err(error) => Err(self.failed(what, &error.to_string())),
        }
    }

    /// Runs a query of iproute2, and parses its JSON.
    pub fn query<T: DeserializeOwned>(self, what: &'static str, words: &str) -> Result<T, Error> {
        let arguments: Vec<&str> = ["-json"].into_iter().chain(words.split(' ')).collect();
        serde_json::from_str(&self.run(what, &arguments, "")?)
            .map_err(|error| self.failed(what, &format!("unexpected output: {error}")))
    }

    /// Runs commands of iproute2 until one fails. Runs no program if there are none.
    pub fn batch(self, what: &'static str, commands: &[String]) -> Result<(), Error> {
        if commands.is_empty() {
            return Ok(());
        }
        tracing::debug!(program = self.name, ?commands, "changing the host's network");
        self.run(what, &["-batch", "-"], &(commands.join("\n") + "\n")).map(drop)
    }

    pub fn failed(self, what: &'static str, reason: &str) -> Error {
        Error::Program { what, program: self.name, reason: shorten(reason, REASON_CHARS_MAX) }
    }
}

/// Runs a command and captures its output. It uses files in memory rather than pipes, which could fill up, or stay open
/// in a daemon.
fn capture(command: &mut Command, input: &str) -> io::Result<(ExitStatus, String, String)> {
    let file = || memfd_create("bellwether-network", MemfdFlags::CLOEXEC).map(File::from);
    let (mut stdin, stdout, stderr) = (file()?, file()?, file()?);
    stdin.write_all(input.as_bytes())?;
    stdin.rewind()?;
    let command = command.stdin(stdin).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let mut child = command.spawn()?;
    let process = pidfd_open(Pid::from_child(&child), PidfdFlags::empty()).map_err(io::Error::from);
    let ended = process.and_then(|process| await_exit(&process, RUN_TIMEOUT));
    if ended.is_err() {
        child.kill()?;
    }
    let status = child.wait()?;
    ended?;
    Ok((status, text_of(stdout)?, text_of(stderr)?))
}

fn text_of(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Waits until the process of a pidfd has ended.
pub fn await_exit(process: &OwnedFd, timeout: Duration) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        let left = Timespec::try_from(deadline.saturating_duration_since(Instant::now()));
        let left = left.map_err(io::Error::other)?;
        match poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&left)) {
            Ok(0) => return Err(io::ErrorKind::TimedOut.into()),
            Ok(_) => return Ok(()),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
