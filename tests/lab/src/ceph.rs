//! The lab's Ceph. Its daemons run on this machine, in namespaces whose only link is a port of the storage network.
//! `tests/lab/ceph.sh` does the work.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::fabric::{Fabric, Network, mac, mac_text};
use crate::namespaces::Namespaces;

/// The name of Ceph's switch port on the storage network, and the host number in its MAC address.
const PORT: (&str, u8) = ("ceph", 101);

/// What the hosts mount as the cluster's storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Storage {
    Nfs,
    Ceph,
    /// Managed Ceph, on the nodes' own disks.
    Own,
    /// An iSCSI LUN with two paths, which the nodes serve.
    Lun,
}

impl Storage {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Nfs => "nfs",
            Self::Ceph => "ceph",
            Self::Own => "own",
            Self::Lun => "lun",
        }
    }
}

/// The Ceph daemons. They exit when this is dropped, or when the thread that started them exits.
pub struct Ceph {
    namespaces: Namespaces,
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
        let (socket, address) = (sockets.join(PORT.0), mac(Network::Storage, PORT.1));
        fabric.attach(Network::Storage, PORT.0, address, &socket)?;
        let mut run = Command::new(script);
        run.arg("run").arg(directory).arg(socket).arg(mac_text(address));
        let namespaces = Namespaces::start(&run, directory).context("start Ceph")?;
        let key = namespaces.first_line.clone();
        Ok(Self { namespaces, script: script.to_owned(), directory: directory.to_owned(), key })
    }

    /// Runs a subcommand of `ceph.sh` in the namespaces of the Ceph daemons, and returns its output.
    pub fn order(&self, verb: &str, arguments: &[&str]) -> Result<String> {
        let output = self
            .namespaces
            .enter()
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
