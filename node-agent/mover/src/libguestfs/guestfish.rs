//! Runs `guestfish`, and gives it commands.

use std::io::{self, Read, Write};
use std::process::Child;
use std::sync::Arc;

use bellwether_nbd::Exports;
use bellwether_types::hex;
use bellwether_types::text::shorten;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::rand::{GetRandomFlags, getrandom};
use tonic::Status;

use super::{Home, await_exit};
use crate::failure::{Failure, Result};

/// Removes the home also if no appliance is launched, because a jailed mover cannot.
const SCRIPT: &str = r#"guestfish --no-progress-bars; rm -rf "$HOME""#;
/// The first start builds the appliance, and a damaged file system can hang it.
const SILENCE_MAX: Timespec = Timespec { tv_sec: 600, tv_nsec: 0 };
const REPLY_BYTES_MAX: usize = 256 << 20;
const ERROR_BYTES_MAX: usize = 16 << 10;

static STARTED: Mutex<Vec<io::Result<Guestfish>>> = Mutex::new(Vec::new());

/// The output of a command, or its error.
pub type Reply<T = Vec<u8>> = std::result::Result<T, CommandError>;

/// The message that guestfish has printed for a failed command.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CommandError(pub String);

impl CommandError {
    /// Whether the command's path leads to no file. guestfish gives no error number.
    pub fn is_absent(&self) -> bool {
        let endings =
            ["No such file or directory", "Not a directory", "symbolic links", "too long"];
        endings.iter().any(|ending| self.0.ends_with(ending))
    }
}

pub struct Guestfish {
    process: Child,
    home: Home,
    /// A random line that ends each reply. The appliance never sees it, so no file can imitate it.
    end: String,
    buffer: Vec<u8>,
}

impl Guestfish {
    /// Starts a process ahead of the job, because a jailed mover cannot. It ends with the mover's PID namespace.
    pub fn start_before_jail() {
        let started = Self::spawn(&["unshare", "--net", "--ipc"]);
        STARTED.lock().push(started);
    }

    /// Takes a process from before the jail, or else starts one.
    pub fn start() -> Result<Self> {
        let started = STARTED.lock().pop();
        started.unwrap_or_else(|| Self::spawn(&[])).map_err(unusable)
    }

    fn spawn(wrapper: &[&str]) -> io::Result<Self> {
        let home = Home::new()?;
        let mut end = [0; 16];
        getrandom(&mut end[..], GetRandomFlags::empty())?;
        let (end, buffer) = (format!("{}\n", hex::encode(&end)), vec![0; 1 << 16]);
        Ok(Self { process: home.shell(wrapper, SCRIPT).spawn()?, home, end, buffer })
    }

    /// Boots the appliance with these disks, whose names are their positions. Unless they are writable, what it writes
    /// to them, such as a replayed journal, is discarded.
    pub fn launch(
        &mut self,
        disks: Arc<dyn Exports + Send + Sync>,
        sector_bytes: &[u32],
    ) -> Result<()> {
        let is_read_only = !disks.is_writable();
        self.home.serve(disks)?;
        let server = format!("server:unix:{}", self.home.socket().display());
        for (name, bytes) in sector_bytes.iter().enumerate() {
            let add = format!(
                "add-drive {name} readonly:{is_read_only} format:raw protocol:nbd blocksize:{bytes}"
            );
            self.ask(&add, &[server.as_bytes()])?.map_err(unusable)?;
        }
        let launched = self.ask("launch", &[])?;
        // All files are open now. Removing them keeps others from the socket, and leaves nothing behind after a kill.
        self.ask("!rm -rf \"$HOME\"", &[])?.map_err(unusable)?;
        launched.map(drop).map_err(unusable)
    }

    pub fn ask(&mut self, command: &str, arguments: &[&[u8]]) -> Result<Reply> {
        let mut output = Vec::new();
        let keep = |part: &[u8]| {
            output.extend_from_slice(part);
            if output.len() > REPLY_BYTES_MAX {
                return Err(unusable("its reply exceeds 256 MiB"));
            }
            Ok(())
        };
        Ok(self.stream(command, arguments, keep)?.map(|()| output))
    }

    /// Runs a command, and passes its output to `sink` in parts.
    pub fn stream(
        &mut self,
        command: &str,
        arguments: &[&[u8]],
        mut sink: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<Reply<()>> {
        let Child { stdin: Some(stdin), stdout: Some(stdout), stderr: Some(stderr), .. } =
            &mut self.process
        else {
            return Err(unusable("it has no pipes"));
        };
        // The dash keeps guestfish running after an error.
        let (end, arguments) = (&self.end, String::from_iter(arguments.iter().map(|it| quote(it))));
        let _its_output_says_why =
            stdin.write_all(format!("-{command}{arguments}\necho {end}").as_bytes());
        let (mut output, mut errors) = (Vec::new(), Vec::new());
        loop {
            let is_done = output == end.as_bytes();
            let limit = if is_done { Timespec::default() } else { SILENCE_MAX };
            let mut pipes =
                [PollFd::new(stderr, PollFlags::IN), PollFd::new(stdout, PollFlags::IN)];
            retry_on_intr(|| poll(&mut pipes, Some(&limit))).map_err(unusable)?;
            let (pipe, into): (&mut dyn Read, _) = match pipes.map(|it| !it.revents().is_empty()) {
                [true, _] => (stderr, &mut errors),
                _ if is_done => {
                    let error = message(&errors);
                    return Ok(if error.is_empty() { Ok(()) } else { Err(CommandError(error)) });
                }
                [_, true] => (stdout, &mut output),
                _ => return Err(unusable("it has not answered for ten minutes")),
            };
            match pipe.read(&mut self.buffer).map_err(unusable)? {
                0 => return Err(unusable(format!("it has exited: {}", message(&errors)))),
                length => into.extend_from_slice(&self.buffer[..length]),
            }
            errors.truncate(ERROR_BYTES_MAX);
            if output.len() > end.len() {
                sink(output.drain(..output.len() - end.len()).as_slice())?;
            }
        }
    }
}

impl Drop for Guestfish {
    fn drop(&mut self) {
        // The end of its input makes guestfish stop the appliance.
        await_exit(&mut self.process);
    }
}

/// Escapes every byte, so that no name can be taken for a command.
fn quote(argument: &[u8]) -> String {
    format!(" \"{}\"", String::from_iter(argument.iter().map(|it| format!("\\x{it:02x}"))))
}

/// The errors in a command's standard error, as one line. It is empty if the command has only warned.
fn message(errors: &[u8]) -> String {
    let text = String::from_utf8_lossy(errors);
    let lines = text.lines().filter(|line| !line.starts_with("libguestfs: warning: "));
    let text = Vec::from_iter(lines).join(" ").replace("libguestfs: error: ", "");
    Vec::from_iter(text.split_whitespace()).join(" ")
}

fn unusable(why: impl std::fmt::Display) -> Failure {
    Failure(Status::failed_precondition(format!(
        "guestfish cannot read the disks: {}; install the packages guestfish and libguestfs-xfs, and check that \
         `libguestfs-test-tool` works for an ordinary user",
        shorten(&why.to_string(), 300)
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_no_error() {
        let warning = "libguestfs: warning: current user is not a member of the KVM group\n";
        assert_eq!(message(warning.as_bytes()), "");
        let both = format!("libguestfs: error: statns: /a: No such file or directory\n{warning}");
        assert_eq!(message(both.as_bytes()), "statns: /a: No such file or directory");
    }
}
