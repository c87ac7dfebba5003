//! Runs `qemu-img` on open files, which it reaches as `/proc/self/fd/N`.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::process::{Child, Command, Stdio};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, FdFlags, fcntl_setfd};
use serde_json::Value;

use crate::job::read_at;
use crate::{Error, Format, Job};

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

/// A run of `qemu-img`, with the files that it inherits.
pub(crate) struct Qemu<'a> {
    job: &'a Job,
    /// The files that `qemu-img` inherits, each with the name to use for it in messages.
    files: Vec<(File, String)>,
}

impl<'a> Qemu<'a> {
    pub fn new(job: &'a Job) -> Result<Self, Error> {
        let version = Command::new("qemu-img").arg("--version").stdout(Stdio::null()).status();
        match version {
            Ok(_) => Ok(Self { job, files: Vec::new() }),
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
            _ => file.try_clone().map_err(failed)?,
        };
        fcntl_setfd(&copy, FdFlags::empty()).map_err(failed)?;
        let path = descriptor_path(&copy);
        self.files.push((copy, name.to_owned()));
        Ok(path)
    }

    /// The virtual size of an image.
    pub fn size(&self, format: Format, image: &str) -> Result<u64, Error> {
        let words = ["qemu-img", "info", "--output=json", "-f", format.driver(), image];
        let output = self.run(&[&INFO_LIMITS[..], &words].concat(), "checking the image", 0)?;
        let info: Value = serde_json::from_slice(&output).map_err(failed)?;
        info["virtual-size"].as_u64().ok_or_else(|| failed("it reported no size"))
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
