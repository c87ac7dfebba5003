//! The options of a test cluster.

use std::path::PathBuf;

use crate::process::RunController;

/// The location of the cluster's shared storage.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum StorageKind {
    /// A subdirectory of the cluster's temporary directory.
    #[default]
    Directory,
    /// A separate file system of this size, so that it can fill up. It needs permission to mount.
    Tmpfs { mib: u64 },
    /// A new directory below this path, for benchmarks of a particular storage.
    Below(PathBuf),
}

/// The options of a test cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The name of the cluster.
    pub name: &'static str,
    pub nodes: usize,
    /// Whether each node has an agent. Otherwise the nodes have only controllers.
    pub agents: bool,
    /// Runs the controllers on threads of this process. They then have no log files, failpoints or clocks of their own.
    pub in_process: Option<RunController>,
    /// The memory available to VMs on each node. It is fixed, so that tests do not depend on the machine.
    pub memory_mib: u64,
    /// How often an agent polls each VMM. The default shows changes quickly, but costs too much with many VMs.
    pub status_interval_ms: u64,
    pub storage: StorageKind,
    /// Lets tests pause and kill processes at failpoints. It needs a debug build.
    pub failpoints: bool,
    /// Give every node a wall clock that a test can make jump.
    pub wall_clocks: bool,
    /// Lines of `controller.toml` below `[timing]`.
    pub timing: Vec<(&'static str, u64)>,
    /// The setting `max_cluster_version` of each controller.
    pub max_cluster_version: Option<u32>,
    /// Lines of each node's `agent.toml`.
    pub agent: Vec<(&'static str, u64)>,
    /// Whether agents set up networks. Several agents that do so on one kernel undo each other's work.
    pub manage_networks: bool,
    /// Whether nodes replicate directly, which bypasses the emulated link between two sites.
    pub direct_replication: bool,
    /// A wrapper command for the agents. Each agent's command line is appended to it, and it must `exec` the agent.
    pub agent_wrapper: Vec<String>,
    /// A directory with the programs of an earlier release. If it is set, the cluster starts with those programs.
    pub release: Option<PathBuf>,
    /// Whether to emulate KVM although this machine has one.
    pub force_emulation: bool,
}

impl Options {
    /// Longer timeouts for tests in which no node fails, so that a busy machine is not mistaken for a dead one.
    pub fn patient(nodes: usize) -> Self {
        Self { nodes, timing: vec![("suspect_after_ms", 6_000)], ..Self::default() }
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            name: "demo",
            nodes: 3,
            agents: true,
            in_process: None,
            memory_mib: 2048,
            status_interval_ms: 50,
            storage: StorageKind::Directory,
            failpoints: false,
            wall_clocks: false,
            timing: Vec::new(),
            max_cluster_version: None,
            agent: Vec::new(),
            manage_networks: true,
            direct_replication: false,
            agent_wrapper: Vec::new(),
            release: None,
            force_emulation: false,
        }
    }
}
