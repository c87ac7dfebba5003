//! The lab's Ceph. Its daemons run on this machine, in namespaces whose only link is a port of the storage network.
//! `tests/lab/ceph.sh` does the work.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::fabric::{Fabric, Network, mac, mac_text};

/// The name of Ceph's switch port on the storage network, and the host number in its MAC address.
const PORT: (&str, u8) = ("ceph", 101);

/// What the hosts mount as the cluster's storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Storage {
    Nfs,
    Ceph,
    /// Managed Ceph, on the nodes' own disks.
    Own,
}

impl Storage {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Nfs => "nfs",
            Self::Ceph => "ceph",
            Self::Own => "own",
        }
    }
}

/// The Ceph daemons. They exit when this is dropped, or when the thread that started them exits.
pub struct Ceph {
    /// `unshare`, whose child is the first process of the PID namespace.
    process: Child,
    script: PathBuf,
    /// The directory with the daemons' settings and logs.
    pub directory: PathBuf,
    /// The secret with which the hosts mount.
    pub key: String,
}

impl Ceph {
    /// Starts the daemons, and returns when all are up. `directory` is recreated.
    pub fn start(script: &Path, directory: &Path, fabric: &Fabric, sockets: &Path) -> Result<Self> {
        let is_root = rustix::process::geteuid().is_root();
        ensure!(is_root, "`--storage ceph` needs root, for its namespaces and its tap");
        if directory.exists() {
            fs::remove_dir_all(directory)
                .with_context(|| format!("remove {}", directory.display()))?;
        }
        fs::create_dir(directory).with_context(|| format!("make {}", directory.display()))?;
        let (socket, address) = (sockets.join(PORT.0), mac(Network::Storage, PORT.1));
        fabric.attach(Network::Storage, PORT.0, address, &socket)?;
        let log = directory.join("start.log");
        let mut process = Command::new("setsid")
            .args(["setpriv", "--pdeathsig", "KILL"])
            .args(["unshare", "--net", "--pid", "--mount-proc", "--kill-child"])
            .args([script, Path::new("run"), directory, socket.as_path()])
            .arg(mac_text(address))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(File::create(&log)?)
            .spawn()
            .context("start Ceph")?;
        let output = process.stdout.take().context("Ceph's script has no output")?;
        let (script, directory) = (script.to_owned(), directory.to_owned());
        let mut ceph = Self { process, script, directory, key: String::new() };
        let key = BufReader::new(output).lines().next().transpose()?;
        ceph.key = key.with_context(|| format!("Ceph did not start; see {}", log.display()))?;
        Ok(ceph)
    }

    /// Runs a subcommand of `ceph.sh` in the namespaces of the Ceph daemons, and returns its output.
    pub fn order(&self, verb: &str, arguments: &[&str]) -> Result<String> {
        let namespaces = format!("/proc/{}/ns", self.process.id());
        let output = Command::new("nsenter")
            .arg(format!("--net={namespaces}/net"))
            .arg(format!("--mount={namespaces}/mnt"))
            .arg(format!("--pid={namespaces}/pid_for_children"))
            .arg(&self.script)
            .arg(verb)
            .arg(&self.directory)
            .args(arguments)
            .output()
            .context("start nsenter")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`ceph.sh {verb}` failed: {}", stderr.trim());
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }
}

impl Drop for Ceph {
    fn drop(&mut self) {
        let _has_exited = self.process.kill();
        let _reaped = self.process.wait();
    }
}
