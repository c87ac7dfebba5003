//! Other programs that a test runs beside a cluster, such as a directory server or Prometheus.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::Cluster;
use crate::process::Daemon;

/// A server process, which is killed when dropped.
pub type Server = Daemon;

impl Cluster {
    /// Starts a program, with its output in `NAME.log` of the cluster's directory.
    pub fn spawn_server(&self, name: &str, mut command: Command) -> Result<Server> {
        Daemon::spawn(&mut command, &self.root().join(format!("{name}.log")))
    }

    /// An address in the cluster's own loopback network that no node has.
    pub fn spare_address(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.subnet().address(SPARE_HOST), port)
    }
}

const SPARE_HOST: usize = 250;

/// Finds a program that `cargo xtask setup` installs.
pub fn tool(name: &str) -> Result<PathBuf> {
    let own = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/tools/bin");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = [PathBuf::from("/usr/bin"), PathBuf::from("/usr/sbin")];
    let directories = [own].into_iter().chain(system).chain(std::env::split_paths(&path));
    let found = directories.map(|directory| directory.join(name)).find(|it| it.is_file());
    found.with_context(|| format!("{name} is not installed; run `cargo xtask setup --servers`"))
}
