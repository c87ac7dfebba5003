//! Runs the commands of a server that act on its host: on its interfaces, and on multipath.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;

use bellwether_ceph::host::{command, run};

use crate::luns::devices::HostLun;
use crate::luns::error::{Context, Result};

#[derive(Clone)]
pub struct Host {
    network: Arc<File>,
    parent: String,
}

impl Host {
    pub fn open(network: &Path, parent: String) -> Result<Self> {
        Ok(Self { network: Arc::new(File::open(network).at("open", network)?), parent })
    }

    /// Runs a program in the host's network namespace, where multipathd listens too.
    fn run(&self, words: &[&str]) -> Result<String> {
        let namespace =
            format!("--net=/proc/{}/fd/{}", std::process::id(), self.network.as_raw_fd());
        Ok(run(command("nsenter").arg(namespace).args(words))?)
    }

    /// Creates an interface in this process's namespace.
    pub fn create_interface(&self, name: &str) -> Result<()> {
        let own = std::process::id().to_string();
        let words = ["ip", "link", "add", "link", &self.parent, "name", name, "netns", &own];
        self.run(&[&words[..], &["type", "macvlan", "mode", "bridge"]].concat()).map(drop)
    }

    pub fn multipathd(&self, words: &[&str]) {
        if let Err(error) = self.run(&[&["multipathd"], words].concat()) {
            tracing::warn!(command = words.join(" "), %error, "multipathd has refused a command");
        }
    }

    /// Removes the devices of partitions that the LUN had before it became a storage. It fails if one is in use.
    pub fn remove_partition_maps(&self, device: &HostLun) -> Result<()> {
        for partition in device.partition_maps() {
            run(command("dmsetup").args(["remove", &partition.name]))?;
        }
        Ok(())
    }

    /// Sets whether I/O waits while no path is up. Otherwise it fails, also what is already waiting.
    pub fn queue_without_paths(&self, device: &HostLun, queues: bool) {
        let Some(name) = device.map_name() else { return };
        let message = if queues { "queue_if_no_path" } else { "fail_if_no_path" };
        if let Err(error) = run(command("dmsetup").args(["message", &name, "0", message])) {
            tracing::warn!(message, %error, "cannot change the multipath device");
        }
    }
}
