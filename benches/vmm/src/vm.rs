//! A running VM under Bellwether's VMM or QEMU, and its serial port.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use bellwether_types::Mac;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

pub const MEMORY_MIB: u64 = 256;
pub const CMDLINE: &str = "bench=1";
/// The timeout for the guest's output. It is longer than any job, and longer than the guest waits for an unresponsive
/// device.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The disk and the NIC of a VM that is put under load.
pub struct Devices<'a> {
    pub disk: &'a Path,
    pub tap: &'a str,
    pub mac: Mac,
    pub has_checkpoint: bool,
}

/// A VMM's process, and its jailer's if it has one. Dropping it kills the VMM.
pub struct Processes {
    /// The jailer's process, or the VMM's if there is no jailer.
    child: Child,
    pub vmm_pid: u32,
    vmm: OwnedFd,
    log: PathBuf,
}

impl Processes {
    pub fn hold(child: Child, vmm_pid: u32, log: PathBuf) -> Result<Self> {
        let pid = Pid::from_raw(vmm_pid.cast_signed()).context("the VMM has no process ID")?;
        let vmm = pidfd_open(pid, PidfdFlags::empty())
            .with_context(|| format!("the VMM has exited; its log says: {}", read_log(&log)))?;
        Ok(Self { child, vmm_pid, vmm, log })
    }

    pub fn jailer_pid(&self) -> Option<u32> {
        Some(self.child.id()).filter(|pid| *pid != self.vmm_pid)
    }

    pub fn log(&self) -> String {
        read_log(&self.log)
    }
}

fn read_log(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

impl Drop for Processes {
    fn drop(&mut self) {
        let _may_have_exited = pidfd_send_signal(&self.vmm, Signal::KILL);
        // A jailer exits by itself, after it has removed the cgroup.
        let _status = self.child.wait();
    }
}

/// Sends text to the guest's serial port.
pub type Input = Box<dyn FnMut(String) -> Result<()>>;

pub struct Vm {
    pub processes: Processes,
    pub input: Input,
    pub lines: Receiver<String>,
}

impl Vm {
    /// Starts a VMM whose serial port is its standard input and output.
    pub fn on_stdio(command: &mut Command, log: PathBuf) -> Result<Self> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(&log)?);
        let mut child = command
            .spawn()
            .with_context(|| format!("start {}", command.get_program().display()))?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let pid = child.id();
        let processes = Processes::hold(child, pid, log)?;
        let (mut input, output) = pipes.context("the VMM has no pipes")?;
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            let mut output = BufReader::new(output).lines().map_while(Result::ok);
            output.try_for_each(|line| sender.send(line))
        });
        let input = Box::new(move |text: String| Ok(input.write_all(text.as_bytes())?));
        Ok(Self { processes, input, lines })
    }

    /// Waits for the line that begins with `prefix`, and returns the rest of it.
    pub fn expect(&self, prefix: &str) -> Result<String> {
        loop {
            let line = self.lines.recv_timeout(SILENCE_MAX).map_err(|error| {
                let log = self.processes.log();
                anyhow!("wait for the guest's line `{prefix}`: {error}; the VMM's log says: {log}")
            })?;
            if let Some(rest) = line.strip_prefix(prefix) {
                return Ok(rest.trim().to_owned());
            }
            if line.starts_with("FATAL") || line.starts_with("warn") {
                bail!("the guest reports `{line}`; the VMM's log says: {}", self.processes.log());
            }
        }
    }

    /// Runs one job of the guest's load generator.
    pub fn run(&mut self, job: &str) -> Result<Totals> {
        (self.input)(format!("{job}\n"))?;
        let reply = self.expect("bench ").with_context(|| format!("run the job `{job}`"))?;
        let field = |key: &str| {
            let value = reply.split(' ').find_map(|word| word.strip_prefix(key)?.parse().ok());
            value.with_context(|| format!("the guest's reply `{reply}` lacks `{key}`"))
        };
        Ok(Totals {
            requests: field("requests=")?,
            bytes: field("bytes=")?,
            seconds: field("ns=")? / 1e9,
            notifications: field("notifications=")?,
            interrupts: field("interrupts=")?,
        })
    }
}

/// A job's totals, as the guest counted and timed them.
pub struct Totals {
    pub requests: f64,
    pub bytes: f64,
    pub seconds: f64,
    pub notifications: f64,
    pub interrupts: f64,
}
