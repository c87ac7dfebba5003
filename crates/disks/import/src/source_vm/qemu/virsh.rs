//! Runs `virsh` for one domain, with the user's default URI.

use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use bellwether_types::text::shorten;
use serde_json::Value;
use uuid::Uuid;

use super::monitor::MESSAGE_CHARS_MAX;
use super::socket::{OUTPUT_BYTES_MAX, Until, is_timeout};
use crate::Error;
use crate::job::read_at;

#[derive(Clone, Debug)]
pub(super) struct Domain {
    pub virsh: PathBuf,
    pub uuid: Uuid,
    pub timeout: Duration,
}

/// The output of `virsh dominfo`.
pub(super) struct Info(String);

impl Info {
    pub fn field(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
    }
}

impl Domain {
    /// Each of these fails with a clause that says why.
    pub fn info(&self) -> Result<Info, String> {
        self.run(&["dominfo", &self.uuid.to_string()]).map(Info)
    }

    pub fn inactive_xml(&self) -> Result<String, String> {
        self.run(&["dumpxml", "--inactive", &self.uuid.to_string()])
    }

    /// Whether `virsh list` has the domain. Without `--all`, that lists the running ones.
    pub fn is_listed(&self, options: &[&str]) -> Result<bool, String> {
        let listed = self.run(&[&["list", "--uuid"], options].concat())?;
        Ok(listed.split_whitespace().any(|word| word.parse() == Ok(self.uuid)))
    }

    /// Returns QEMU's reply. libvirt adds an `id` to the request.
    pub fn qmp(&self, request: &Value) -> Result<String, Error> {
        let words = ["qemu-monitor-command", &self.uuid.to_string(), &request.to_string()];
        self.run(&words).map_err(|reason| {
            // libvirt lists a domain for a moment after its QEMU has closed the monitor.
            let has_ended = reason.contains("domain is not running")
                || reason.contains("Unable to read from monitor")
                || reason.contains("End of file from qemu monitor")
                || self.is_listed(&[]) == Ok(false);
            if has_ended {
                return Error::QemuEnded;
            }
            Error::Qemu { reason, remedy: "check the domain with `virsh dominfo`, and try again" }
        })
    }

    fn run(&self, words: &[&str]) -> Result<String, String> {
        self.output(words).map_err(|error| {
            let command = words.first().copied().unwrap_or_default();
            if error.kind() == ErrorKind::NotFound {
                "virsh is not installed".into()
            } else if is_timeout(&error) {
                format!("`virsh {command}` has not answered in time")
            } else {
                let cause = shorten(&error.to_string(), MESSAGE_CHARS_MAX);
                format!("`virsh {command}` has failed: {cause}")
            }
        })
    }

    fn output(&self, words: &[&str]) -> io::Result<String> {
        let deadline = Instant::now() + self.timeout;
        let (ours, theirs) = UnixStream::pair()?;
        let errors = tempfile::tempfile().map_err(io::Error::other)?;
        let mut child = Command::new(&self.virsh)
            .args(words)
            .env("LC_ALL", "C.UTF-8")
            .env_remove("LANGUAGE")
            // Ctrl-C must not end the commands that clean up after it.
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(OwnedFd::from(theirs))
            .stderr(errors.try_clone()?)
            .spawn()?;
        let mut output = String::new();
        let mut input = Until { stream: &ours, deadline }.take(OUTPUT_BYTES_MAX);
        let mut read = input.read_to_string(&mut output);
        if input.limit() == 0 {
            read = Err(io::Error::other("it prints too much"));
        }
        if read.is_err() {
            let _ended_already = child.kill();
        }
        let status = child.wait()?;
        read?;
        if status.success() {
            return Ok(output);
        }
        let message = String::from_utf8_lossy(&read_at(&errors, 0, 4096)?).replace("error: ", "");
        let lines = Vec::from_iter(message.lines().filter(|line| !line.is_empty()));
        Err(io::Error::other(if lines.is_empty() { status.to_string() } else { lines.join("; ") }))
    }
}
