//! A script that runs on this machine as the first process of new network, mount and PID namespaces.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

/// All their processes exit when this is dropped, or when the thread that started them exits.
pub struct Namespaces {
    /// `unshare`, whose child is the script.
    process: Child,
    /// The line with which the script has reported that it is ready.
    pub first_line: String,
}

impl Namespaces {
    /// Starts the script, and waits for its first line. `directory` is recreated, and gets the script's errors.
    pub fn start(script: &Command, directory: &Path) -> Result<Self> {
        if directory.exists() {
            fs::remove_dir_all(directory)
                .with_context(|| format!("remove {}", directory.display()))?;
        }
        fs::create_dir(directory).with_context(|| format!("make {}", directory.display()))?;
        let log = directory.join("start.log");
        let mut process = Command::new("setsid")
            .args(["setpriv", "--pdeathsig", "KILL"])
            .args(["unshare", "--net", "--pid", "--mount-proc", "--kill-child"])
            .arg(script.get_program())
            .args(script.get_args())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(File::create(&log)?)
            .spawn()
            .context("start setsid")?;
        let output = process.stdout.take().context("the script has no output")?;
        let mut namespaces = Self { process, first_line: String::new() };
        let line = BufReader::new(output).lines().next().transpose()?;
        namespaces.first_line =
            line.with_context(|| format!("its script has failed; see {}", log.display()))?;
        Ok(namespaces)
    }

    /// A command whose further arguments run in the namespaces.
    pub fn enter(&self) -> Command {
        let namespaces = format!("/proc/{}/ns", self.process.id());
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={namespaces}/net"))
            .arg(format!("--mount={namespaces}/mnt"))
            .arg(format!("--pid={namespaces}/pid_for_children"));
        command
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        let _has_exited = self.process.kill();
        let _reaped = self.process.wait();
    }
}
