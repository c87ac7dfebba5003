//! The lab's libvirt host, from which VMs are imported. It runs on this machine, in namespaces whose only links are
//! ports of the management and the guests' network. `tests/lab/libvirt/run.sh` does the work.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cluster::DATA;
use crate::fabric::{Fabric, Network, mac};
use crate::machine::socket;
use crate::namespaces::Namespaces;
use crate::wire::Outcome;

/// The host's name in scenarios.
pub const LIBVIRT: &str = "libvirt";
/// The host's number in its MAC and IP addresses.
const INDEX: u8 = 102;

/// The files from which the host is made.
#[derive(Clone, Debug)]
pub struct Files {
    pub script: PathBuf,
    /// The image of its root file system.
    pub root: PathBuf,
    /// The image of its guest.
    pub guest: PathBuf,
}

pub struct Libvirt {
    script: Command,
    /// The directory with its logs.
    pub directory: PathBuf,
    running: Option<Namespaces>,
}

impl Libvirt {
    /// Connects the host to the networks, but does not start it.
    pub fn new(
        files: &Files,
        layer: &Path,
        directory: PathBuf,
        fabric: &Fabric,
        sockets: &Path,
    ) -> Result<Self> {
        let is_root = rustix::process::geteuid().is_root();
        ensure!(is_root, "the libvirt host needs root, for its namespaces and its taps");
        for network in [Network::Management, Network::Guests] {
            let port = socket(sockets, LIBVIRT, network.name());
            fabric.attach(network, LIBVIRT, mac(network, INDEX), &port)?;
        }
        let mut script = Command::new(&files.script);
        script.arg(&directory).arg(sockets).arg(&files.root).arg(layer).arg(&files.guest);
        Ok(Self { script, directory, running: None })
    }

    /// Starts the host with new copies of its files.
    pub fn start(&mut self) -> Result<()> {
        self.stop();
        let started = Namespaces::start(&self.script, &self.directory);
        self.running = Some(started.context("start the libvirt host")?);
        Ok(())
    }

    pub fn stop(&mut self) {
        self.running = None;
    }

    /// Runs a program in root's home directory.
    pub fn run(&self, argv: &[&str], input: &str, limit: Duration) -> Result<Outcome> {
        let running = self.running.as_ref().context("this needs `vm NAME under libvirt`")?;
        let mut child = running
            .enter()
            .args(["/usr/bin/env", "--ignore-environment", "--chdir=/root", "HOME=/root"])
            .args(["PATH=/usr/local/bin:/usr/sbin:/usr/bin", "LANG=C.UTF-8"])
            .arg(format!("BELLWETHER_CONFIG={DATA}/admin/bell.toml"))
            .args(["timeout", "--kill-after=1", &limit.as_secs().to_string()])
            .args(argv)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("start nsenter")?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(input.as_bytes())?;
        }
        Ok(child.wait_with_output()?.into())
    }
}
