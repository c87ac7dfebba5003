//! Runs `qemu-img` and `qemu-nbd` on open files, which they reach as `/proc/self/fd/N`.

use std::fs::{File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, FdFlags, fcntl_dupfd_cloexec, fcntl_setfd};
use serde_json::{Value, json};

use crate::job::read_at;
use crate::{Error, Format, Image, Job};

/// The resource limits for inspecting an image. Reading its headers needs little, but a crafted image can ask for much
/// more.
const INFO_LIMITS: [&str; 3] = ["prlimit", "--as=2147483648", "--cpu=30"];
const AS_NOBODY: [&str; 5] =
    ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--no-new-privs"];
/// The capability to read images that only root may read. It gives no right to write.
const READ_ANY_FILE: [&str; 2] = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"];
/// How often to check whether the job was cancelled, while `qemu-img` prints nothing.
const CANCEL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
/// How much of each output stream is kept.
const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// How long an NBD server may be silent.
pub(crate) const NBD_TIMEOUT: Duration = Duration::from_secs(120);
/// Runs a command with the listening socket on its standard input as descriptor 3, as systemd's socket activation does.
const WITH_LISTENER: [&str; 4] =
    ["sh", "-c", "LISTEN_FDS=1 LISTEN_PID=$$ exec \"$@\" 3<&0 0<&1", "sh"];
/// The lowest descriptor of a shared file, which leaves 3 to the listening socket.
const SHARED_FD_MIN: i32 = 4;

/// A run of `qemu-img`, with the files that it inherits.
pub(crate) struct Qemu<'a> {
    job: &'a Job,
    /// The files that `qemu-img` inherits, each with the name to use for it in messages.
    files: Vec<(File, String)>,
    /// Whether it locks the images, and so refuses those of a running QEMU and keeps one from starting.
    pub takes_locks: bool,
}

impl<'a> Qemu<'a> {
    pub fn new(job: &'a Job) -> Result<Self, Error> {
        let version = Command::new("qemu-img").arg("--version").stdout(Stdio::null()).status();
        match version {
            Ok(_) => Ok(Self { job, files: Vec::new(), takes_locks: true }),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(Error::NoQemuImg),
            Err(error) => Err(failed(error)),
        }
    }

    /// Lets `qemu-img` inherit a file, and returns its path there.
    pub fn share(&mut self, file: &File, name: &str) -> Result<String, Error> {
        let copy = match File::open(descriptor_path(file)) {
            // A jailed process cannot reopen a file that its jailer has opened for it.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                let step = format!("reading {name}");
                self.job.store(&step, self.job.read(&step, file)?)?
            }
            // Every child of this process inherits the copy, which therefore must not share the file's locks.
            Ok(reopened) => reopened,
            Err(_) => file.try_clone().map_err(failed)?,
        };
        let copy = File::from(fcntl_dupfd_cloexec(copy, SHARED_FD_MIN).map_err(failed)?);
        fcntl_setfd(&copy, FdFlags::empty()).map_err(failed)?;
        let path = descriptor_path(&copy);
        self.files.push((copy, name.to_owned()));
        Ok(path)
    }

    /// Shares a file, and returns QEMU's block options for reading its raw bytes (the protocol layer).
    pub fn protocol(&mut self, image: &Image) -> Result<Value, Error> {
        let driver = if image.is_device() { "host_device" } else { "file" };
        let mut options =
            json!({ "driver": driver, "filename": self.share(&image.file, &image.name)? });
        if !self.takes_locks {
            options["locking"] = "off".into();
        }
        Ok(options)
    }

    /// The output of `qemu-img info`.
    pub fn info(&self, format: Format, image: &str) -> Result<Value, Error> {
        let words = ["qemu-img", "info", "--output=json", "-f", format.driver(), image];
        let output = self.run(&[&INFO_LIMITS[..], &words].concat(), "checking the image", 0)?;
        serde_json::from_slice(&output).map_err(failed)
    }

    /// The virtual size of an image.
    pub fn size(&self, format: Format, image: &str) -> Result<u64, Error> {
        let info = self.info(format, image)?;
        info["virtual-size"].as_u64().ok_or_else(|| failed("it reported no size"))
    }

    /// Runs `qemu-nbd`, which is at `program`, while `work` uses the only connection that it can get.
    pub fn with_nbd<T>(
        &self,
        program: &Path,
        options: &[&str],
        work: impl FnOnce(&UnixStream) -> Result<T, Error>,
    ) -> Result<T, Error> {
        const STEP: &str = "running qemu-nbd";
        let (listener, stream) = connected_listener().map_err(Error::during(STEP))?;
        let words = [&self.confinement()[..], &INFO_LIMITS, &WITH_LISTENER].concat();
        let errors = self.job.file()?;
        let mut child = Command::new(words[0])
            .args(&words[1..])
            .arg(program)
            .args(options)
            .stdin(OwnedFd::from(listener))
            .stdout(Stdio::null())
            .stderr(errors.try_clone().map_err(Error::during(STEP))?)
            .spawn()
            .map_err(Error::during(STEP))?;
        let outcome = work(&stream);
        let _ended_already = child.kill();
        child.wait().map_err(Error::during(STEP))?;
        if let Err(Error::Io { .. }) = outcome
            && let Ok(output) = read_at(&errors, 0, OUTPUT_BYTES_MAX as u64)
            && let Some(cause) = cause(&String::from_utf8_lossy(&output))
        {
            return Err(Error::during(STEP)(io::Error::other(self.with_names(cause))));
        }
        outcome
    }

    /// Converts an image of `bytes` bytes into a temporary file. `output` has the options for its format.
    pub fn convert(
        mut self,
        step: &str,
        format: Format,
        image: &str,
        bytes: u64,
        output: &[&str],
    ) -> Result<File, Error> {
        let file = self.job.file()?;
        let target = self.share(&file, "the temporary file")?;
        let words = ["qemu-img", "convert", "-p", "-f", format.driver()];
        self.run(&[&words[..], output, &[image, &target]].concat(), step, bytes)?;
        self.job.report(step, bytes, bytes)?;
        Ok(file)
    }

    /// The command prefix that runs `qemu-img` with the fewest privileges under which it can still open the files. In
    /// some containers, and on some NFS mounts, no privilege can be dropped.
    fn confinement(&self) -> Vec<&'static str> {
        let can_open = |words: &Vec<&str>| {
            let mut probe = Command::new(words[0]);
            probe.args(&words[1..]).args(["head", "-qc0"]);
            probe.args(self.files.iter().map(|(file, _)| descriptor_path(file)));
            probe.output().is_ok_and(|output| output.status.success())
        };
        if !rustix::process::geteuid().is_root() {
            return Vec::new();
        }
        let choices = [AS_NOBODY.to_vec(), [&AS_NOBODY[..], &READ_ANY_FILE].concat()];
        choices.into_iter().find(can_open).unwrap_or_default()
    }

    /// Runs a command to its end, and returns its standard output.
    fn run(&self, words: &[&str], step: &str, bytes: u64) -> Result<Vec<u8>, Error> {
        self.job.report(step, 0, bytes)?;
        let words = [&self.confinement()[..], words].concat();
        let errors = self.job.file()?;
        let mut child = Command::new(words[0])
            .args(&words[1..])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(errors.try_clone().map_err(failed)?)
            .spawn()
            .map_err(|error| failed(format!("cannot run {}: {error}", words[0])))?;
        let output = self.watch(&mut child, step, bytes);
        if output.is_err() {
            let _ended_already = child.kill();
        }
        let status = child.wait().map_err(failed)?;
        let output = output?;
        if status.success() {
            return Ok(output);
        }
        let error_output = read_at(&errors, 0, OUTPUT_BYTES_MAX as u64).map_err(failed)?;
        let cause = cause(&String::from_utf8_lossy(&error_output));
        Err(failed(cause.map_or_else(|| status.to_string(), |text| self.with_names(text))))
    }

    /// Replaces each `/proc/self/fd/N` in a message with the file name that the user knows.
    fn with_names(&self, text: String) -> String {
        let mut files = Vec::from_iter(&self.files);
        // Replace the higher numbers first, because the path of descriptor 1 is a prefix of that of 10.
        files.sort_by_key(|(file, _)| std::cmp::Reverse(file.as_raw_fd()));
        files.iter().fold(text, |text, (file, name)| text.replace(&descriptor_path(file), name))
    }

    /// Reads the child's output until it ends, and reports the progress in it.
    fn watch(&self, child: &mut Child, step: &str, bytes: u64) -> Result<Vec<u8>, Error> {
        let mut pipe = child.stdout.take().ok_or_else(|| failed("it has no output"))?;
        let (mut output, mut buffer, mut done) = (Vec::new(), [0; 4096], 0);
        loop {
            let ready = poll(&mut [PollFd::new(&pipe, PollFlags::IN)], Some(&CANCEL_INTERVAL));
            match ready {
                Ok(0) | Err(Errno::INTR) => {}
                Ok(_) => {
                    let read = pipe.read(&mut buffer).map_err(failed)?;
                    if read == 0 {
                        return Ok(output);
                    }
                    output.extend(buffer[..read].iter().take(OUTPUT_BYTES_MAX - output.len()));
                    done = percent(&buffer[..read]).map_or(done, |it| (bytes * it).div_ceil(100));
                }
                Err(error) => return Err(failed(io::Error::from(error))),
            }
            self.job.report(step, done, bytes)?;
        }
    }
}

/// The path at which a process can reopen one of its files.
pub(crate) fn descriptor_path(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// A listening socket without a name, and the one connection that waits for it.
fn connected_listener() -> io::Result<(UnixListener, UnixStream)> {
    let private = Permissions::from_mode(0o700);
    let directory = tempfile::Builder::new().prefix("bell-").permissions(private).tempdir()?;
    // The directory's own path may be too long for a socket.
    let opened = File::open(directory.path())?;
    let path = format!("{}/nbd", descriptor_path(&opened));
    let listener = UnixListener::bind(&path)?;
    let stream = UnixStream::connect(&path)?;
    stream.set_read_timeout(Some(NBD_TIMEOUT))?;
    Ok((listener, stream))
}

fn failed(reason: impl ToString) -> Error {
    Error::QemuImg(reason.to_string())
}

/// The last progress in output like `    (12.34/100%)\r`.
fn percent(output: &[u8]) -> Option<u64> {
    let (_, last) = str::from_utf8(output).ok()?.rsplit_once('(')?;
    last.split_once('.')?.0.parse().ok().filter(|percent| *percent <= 100)
}

/// The error messages of `qemu-img`, without its `json:` name for the image, which means nothing to the user.
fn cause(errors: &str) -> Option<String> {
    let lines = errors.lines().map(|line| match line.rsplit_once("}': ") {
        Some((_, cause)) => cause,
        None => line.trim_start_matches("qemu-img: "),
    });
    Some(lines.collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty())
}
