//! Runs `guestfish` without privileges, and gives it commands.

use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::{env, fs, thread};

use bellwether_types::hex;
use bellwether_types::text::shorten;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::rand::{GetRandomFlags, getrandom};
use tempfile::TempDir;
use tonic::Status;

use super::disks::Disks;
use crate::failure::{Failure, Result, no_thread};

/// The user that replaces root. No jailed process has this uid, and libguestfs caches its appliance under it.
const UID: u32 = 0x7000_0000;
const SOCKET: &str = "disks";
/// The appliance's kernel hangs on this paravirtual KVM, so there it runs under emulation.
const PVM_MODULE: &str = "/sys/module/kvm_pvm";
/// The first start builds the appliance, and a damaged file system can hang it.
const SILENCE_MAX: Timespec = Timespec { tv_sec: 600, tv_nsec: 0 };
const REPLY_BYTES_MAX: usize = 256 << 20;
const ERROR_BYTES_MAX: usize = 16 << 10;

static STARTED: Mutex<Option<io::Result<(Guestfish, UnixListener)>>> = Mutex::new(None);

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
    directory: TempDir,
    /// A random line that ends each reply. The appliance never sees it, so no file can imitate it.
    end: String,
    buffer: Vec<u8>,
}

/// Starts the process ahead of the job, because a jailed mover cannot. It ends with the mover's PID namespace.
pub fn start_before_jail() {
    let started = Guestfish::start(&["unshare", "--net", "--ipc"]);
    *STARTED.lock() = Some(started);
}

impl Guestfish {
    fn start(wrapper: &[&str]) -> io::Result<(Self, UnixListener)> {
        let private = fs::Permissions::from_mode(0o700);
        // In memory, because the appliance replays journals into a plaintext overlay here.
        let directory = tempfile::Builder::new()
            .prefix("bellwether-files-")
            .permissions(private)
            .tempdir_in("/dev/shm")?;
        let (home, socket) = (directory.path(), directory.path().join(SOCKET));
        let listener = UnixListener::bind(&socket)?;
        let mut command = Command::new("env");
        command.args(wrapper).args(["setpriv", "--no-new-privs"]);
        if rustix::process::geteuid().is_root() {
            [&socket, home].into_iter().try_for_each(|it| chown(it, Some(UID), Some(UID)))?;
            let kvm = fs::metadata("/dev/kvm").ok().map(|it| it.gid()).filter(|it| *it != 0);
            let ids = [("reuid", UID), ("regid", UID), ("groups", kvm.unwrap_or(UID))];
            command.args(ids.map(|(option, id)| format!("--{option}={id}")));
        }
        // The rest of the environment may hold credentials.
        let kept = ["PATH", "LIBGUESTFS_PATH", "LIBGUESTFS_HV", "LIBGUESTFS_BACKEND_SETTINGS"];
        command.env_clear();
        if Path::new(PVM_MODULE).exists() {
            command.env("LIBGUESTFS_BACKEND_SETTINGS", "force_tcg");
        }
        command.envs(kept.into_iter().filter_map(|it| Some((it, env::var_os(it)?))));
        command.envs(["HOME", "XDG_RUNTIME_DIR", "LIBGUESTFS_TMPDIR"].map(|it| (it, home)));
        command.env("LIBGUESTFS_BACKEND", "direct").current_dir("/");
        command.args(["guestfish", "--no-progress-bars"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut end = [0; 16];
        getrandom(&mut end[..], GetRandomFlags::empty())?;
        let (end, buffer) = (format!("{}\n", hex::encode(&end)), vec![0; 1 << 16]);
        Ok((Self { process: command.spawn()?, directory, end, buffer }, listener))
    }

    /// Boots the appliance with these disks. What it writes to them, such as a replayed journal, is discarded.
    pub fn launch(disks: &Arc<Disks>) -> Result<Self> {
        let started = STARTED.lock().take();
        let (mut fish, listener) = started.unwrap_or_else(|| Self::start(&[])).map_err(unusable)?;
        let served = Arc::clone(disks);
        let accept = move || {
            while let Ok((stream, _)) = listener.accept() {
                let disks = Arc::clone(&served);
                let serve = move || bellwether_nbd::serve(stream, &*disks);
                let _the_appliance_notices = thread::Builder::new().spawn(serve);
            }
        };
        thread::Builder::new().spawn(accept).map_err(no_thread)?;
        let server = format!("server:unix:{}", fish.directory.path().join(SOCKET).display());
        for (name, disk) in disks.all.iter().enumerate() {
            let add = format!(
                "add-drive {name} readonly:true format:raw protocol:nbd blocksize:{}",
                disk.sector_bytes
            );
            fish.ask(&add, &[server.as_bytes()])?.map_err(unusable)?;
        }
        let launched = fish.ask("launch", &[])?;
        // All files are open now. Removing them keeps others from the socket, and leaves nothing behind after a kill.
        fish.ask("!rm -rf \"$HOME\"", &[])?.map_err(unusable)?;
        launched.map(|_| fish).map_err(unusable)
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
        // The end of its input makes guestfish stop the appliance. A jailed mover can only wait for the output to end.
        drop(self.process.stdin.take());
        if let Some(stdout) = &self.process.stdout {
            let limit = Timespec { tv_sec: 1, tv_nsec: 0 };
            let _ends_by_itself = poll(&mut [PollFd::new(stdout, PollFlags::IN)], Some(&limit));
        }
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
        "guestfish cannot read the backup: {}; install the packages guestfish and libguestfs-xfs, and check that \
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
