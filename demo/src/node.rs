//! One node: a controller and an agent, with the directories, address and boot ID of a separate host.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::process::Command;

use crate::binaries::Binaries;
use crate::clock::WallClock;
use crate::net::{AGENT_PORT, API_PORT, JOIN_PORT, RAFT_PORT};
use crate::process::{
    ControllerThread, Daemon, NODE_ENV, ROOT_ENV, RunController, kill_all_of, processes_of,
};
use crate::storage::mount_tmpfs;

/// The timeout for a controller or an agent to join the cluster. Joining takes one Raft commit.
const JOIN_TIME: Duration = Duration::from_secs(30);

/// The settings that all nodes of a cluster share.
#[derive(Clone, Debug)]
pub struct Setting {
    pub binaries: Binaries,
    pub root: PathBuf,
    /// The environment variables of all processes.
    pub environment: Vec<(String, String)>,
    /// See [`crate::Options::in_process`].
    pub in_process: Option<RunController>,
    pub memory_mib: u64,
    pub status_interval_ms: u64,
    pub controller_toml: String,
    /// Additional lines for `agent.toml`.
    pub agent_toml: String,
    /// See [`crate::Options::agent_wrapper`].
    pub agent_wrapper: Vec<String>,
    /// The preloaded library with which tests shift a node's wall clock.
    pub clock_library: Option<PathBuf>,
    /// The emulated KVM, if it must be preloaded.
    pub kvm_library: Option<PathBuf>,
}

/// A host of the cluster, simulated as far as that is possible on a shared kernel.
#[derive(Debug)]
pub struct Node {
    pub number: usize,
    pub name: String,
    pub address: IpAddr,
    dir: PathBuf,
    setting: Setting,
    controller: Option<Daemon>,
    controller_thread: Option<ControllerThread>,
    agent: Option<Daemon>,
    clock: Option<WallClock>,
}

impl Node {
    pub fn create(number: usize, address: IpAddr, setting: Setting) -> Result<Self> {
        let name = format!("node{number}");
        // Keep the path short: the VMMs' sockets are below it, and their paths are limited to 107 bytes.
        let dir = setting.root.join(format!("n{number}"));
        std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        let clock =
            if setting.clock_library.is_some() { Some(WallClock::create(&dir)?) } else { None };
        let node = Self {
            number,
            name,
            address,
            dir,
            setting,
            controller: None,
            controller_thread: None,
            agent: None,
            clock,
        };
        node.new_boot_id()?;
        node.make_runtime_dir()?;
        Ok(node)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn controller_dir(&self) -> PathBuf {
        self.dir.join("controller")
    }

    pub fn agent_dir(&self) -> PathBuf {
        self.dir.join("agent")
    }

    /// The node's `/run`.
    pub fn runtime_dir(&self) -> PathBuf {
        self.dir.join("r")
    }

    /// Creates the runtime directory on a tmpfs, as on a real host. Without permission to mount, the directory stays on
    /// the disk, where the agent's writes have to wait for the file system's journal.
    fn make_runtime_dir(&self) -> Result<()> {
        let path = self.runtime_dir();
        std::fs::create_dir(&path).with_context(|| format!("create {}", path.display()))?;
        let _on_the_disk = mount_tmpfs(&path, "mode=0700");
        Ok(())
    }

    pub fn log(&self, program: &str) -> PathBuf {
        self.dir.join(format!("{program}.log"))
    }

    pub fn api(&self) -> SocketAddr {
        SocketAddr::new(self.address, API_PORT)
    }

    pub fn web(&self) -> SocketAddr {
        SocketAddr::new(self.address, crate::net::WEB_PORT)
    }

    pub fn web_url(&self) -> String {
        format!("https://{}", self.web())
    }

    pub fn raft(&self) -> SocketAddr {
        SocketAddr::new(self.address, RAFT_PORT)
    }

    pub fn join_port(&self) -> SocketAddr {
        SocketAddr::new(self.address, JOIN_PORT)
    }

    pub fn agent_port(&self) -> SocketAddr {
        SocketAddr::new(self.address, AGENT_PORT)
    }

    fn new_boot_id(&self) -> Result<()> {
        let path = self.dir.join("boot_id");
        let id = uuid::Uuid::new_v4();
        std::fs::write(&path, format!("{id}\n"))
            .with_context(|| format!("write {}", path.display()))
    }

    fn settings(&self) -> Vec<(String, String)> {
        let own = (NODE_ENV.to_owned(), self.dir.display().to_string());
        let root = (ROOT_ENV.to_owned(), self.setting.root.display().to_string());
        let common = self.setting.environment.iter().cloned();
        let clock = self.clock.iter().map(WallClock::variable);
        let mut libraries = std::env::var("LD_PRELOAD").unwrap_or_default();
        for library in self.setting.clock_library.iter().chain(&self.setting.kvm_library) {
            libraries = format!("{} {libraries}", library.display());
        }
        let preload = ("LD_PRELOAD".to_owned(), libraries);
        common.chain([root, own, preload]).chain(clock).collect()
    }

    /// Joins a controller or an agent to the cluster with a token.
    pub async fn join(&self, role: &str, token: &str) -> Result<()> {
        let (program, data_dir) = match role {
            "controller" => (&self.setting.binaries.controller, self.controller_dir()),
            _ => (&self.setting.binaries.node()?.agent, self.agent_dir()),
        };
        join_with(program, token, &data_dir, &self.name, self.address).await?;
        match role {
            "controller" => self.write_controller_toml(),
            _ => self.write_agent_toml(),
        }
    }

    pub fn write_controller_toml(&self) -> Result<()> {
        let path = self.controller_dir().join("controller.toml");
        std::fs::write(&path, &self.setting.controller_toml)
            .with_context(|| format!("write {}", path.display()))
    }

    fn agent_toml(&self) -> PathBuf {
        self.dir.join("agent.toml")
    }

    fn read_agent_toml(&self) -> Result<String> {
        let path = self.agent_toml();
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    fn write_agent_toml(&self) -> Result<()> {
        let path = self.agent_toml();
        let mut text = format!(
            "vmm = {:?}\nruntime_dir = {:?}\nboot_id_path = {:?}\nmemory_mib = {}\n\
             vcpu_overcommit = 64\nstatus_interval_ms = {}\n",
            self.setting.binaries.node()?.vmm,
            self.runtime_dir(),
            self.dir.join("boot_id"),
            self.setting.memory_mib,
            self.setting.status_interval_ms,
        );
        text.push_str(&self.setting.agent_toml);
        std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))
    }

    pub fn start_controller(&mut self) -> Result<()> {
        if let Some(run) = self.setting.in_process {
            self.controller_thread = Some(ControllerThread::spawn(run, self.controller_dir())?);
            return Ok(());
        }
        let mut command = std::process::Command::new(&self.setting.binaries.controller);
        command.arg("run").arg("--data-dir").arg(self.controller_dir()).envs(self.settings());
        self.controller = Some(Daemon::spawn(&mut command, &self.log("controller"))?);
        Ok(())
    }

    pub fn start_agent(&mut self) -> Result<()> {
        let agent = &self.setting.binaries.node()?.agent;
        let mut command = std::process::Command::new(agent);
        if let Some((wrapper, words)) = self.setting.agent_wrapper.split_first() {
            command = std::process::Command::new(wrapper);
            command.args(words).arg(agent);
        }
        command.arg("run").arg("--data-dir").arg(self.agent_dir());
        command.arg("--config").arg(self.agent_toml()).envs(self.settings());
        self.agent = Some(Daemon::spawn(&mut command, &self.log("agent"))?);
        Ok(())
    }

    /// Offsets this node's wall clock by `seconds` from now on.
    pub fn set_clock(&self, seconds: i64) -> Result<()> {
        self.clock.as_ref().context("this cluster was started without wall clocks")?.set(seconds)
    }

    /// Sends SIGKILL to the controller alone, or stops it if it runs in this process.
    pub fn kill_controller(&mut self) {
        if let Some(thread) = self.controller_thread.take() {
            thread.stop();
        }
        if let Some(daemon) = self.controller.take() {
            daemon.kill();
        }
    }

    /// Sends SIGKILL to the agent alone. Its VMMs keep running.
    pub fn kill_agent(&mut self) {
        if let Some(daemon) = self.agent.take() {
            daemon.kill();
        }
    }

    /// Restarts the agent with SIGTERM, as a service manager does.
    pub fn restart_agent_gracefully(&mut self) -> Result<bool> {
        let ended = match self.agent.take() {
            Some(daemon) => daemon.terminate(Duration::from_secs(10))?,
            None => true,
        };
        self.start_agent()?;
        Ok(ended)
    }

    pub fn has_agent_settings(&self, lines: &str) -> Result<bool> {
        Ok(self.read_agent_toml()?.contains(lines))
    }

    /// Adds settings or tables to `agent.toml`, and restarts the agent.
    pub fn add_agent_settings(&mut self, lines: &str) -> Result<()> {
        let (path, mut text) = (self.agent_toml(), self.read_agent_toml()?);
        // Insert them before the first table, because a setting after it would belong to that table.
        text.insert_str(text.find("\n[").unwrap_or(text.len()), &format!("\n{lines}"));
        std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        self.restart_agent_gracefully().map(drop)
    }

    /// Switches to the controller program of another release, and restarts the controller.
    pub fn install_controller(&mut self, release: &Binaries) -> Result<()> {
        self.setting.binaries.controller.clone_from(&release.controller);
        self.kill_controller();
        self.start_controller()
    }

    /// Switches to the agent program of another release, and restarts the agent. Running VMs keep their VMMs.
    pub fn install_agent(&mut self, release: &Binaries) -> Result<()> {
        self.setting.binaries.node.clone_from(&release.node);
        self.write_agent_toml()?;
        self.restart_agent_gracefully().map(drop)
    }

    pub fn controller_pid(&self) -> Option<u32> {
        self.controller.as_ref().map(Daemon::pid)
    }

    pub fn agent_pid(&self) -> Option<u32> {
        self.agent.as_ref().map(Daemon::pid)
    }

    pub fn has_controller(&mut self) -> bool {
        self.controller.as_mut().is_some_and(Daemon::is_running)
            || self.controller_thread.as_ref().is_some_and(ControllerThread::is_running)
    }

    pub fn has_agent(&mut self) -> bool {
        self.agent.as_mut().is_some_and(Daemon::is_running)
    }

    /// Starts the controller and the agent if they are not running, as a service manager does after a crash.
    pub fn ensure_running(&mut self) -> Result<()> {
        if !self.has_controller() {
            self.start_controller()?;
        }
        if !self.has_agent() {
            self.start_agent()?;
        }
        Ok(())
    }

    /// Sends SIGKILL to everything that runs on this node, VMMs included.
    pub fn power_off(&mut self) {
        kill_all_of(&self.dir);
        self.kill_controller();
        self.kill_agent();
    }

    /// Replaces the host with a blank one that has the same name and address.
    pub fn replace(&mut self) -> Result<()> {
        self.power_off();
        for dir in [self.controller_dir(), self.agent_dir(), self.runtime_dir()] {
            empty(&dir).with_context(|| format!("empty {}", dir.display()))?;
        }
        self.new_boot_id()
    }

    /// Boots the node: `/run` is emptied, and no process of the previous boot may remain.
    pub fn power_on(&mut self) -> Result<()> {
        if !processes_of(&self.dir).is_empty() {
            bail!("{} is still running", self.name);
        }
        empty(&self.runtime_dir()).context("empty the runtime directory")?;
        self.new_boot_id()?;
        self.start_controller()?;
        self.start_agent()
    }
}

/// Empties a directory without removing it, because it may be a mount point.
fn empty(dir: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(entry.path())?
        } else {
            std::fs::remove_file(entry.path())?
        }
    }
    Ok(())
}

/// Runs the `join` subcommand of a controller or an agent.
pub async fn join_with(
    program: &Path,
    token: &str,
    data_dir: &Path,
    name: &str,
    address: IpAddr,
) -> Result<()> {
    let mut command = Command::new(program);
    command.arg("join").arg("--token").arg(token).arg("--data-dir").arg(data_dir);
    command.arg("--name").arg(name).arg("--address").arg(address.to_string());
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(JOIN_TIME, command.output()).await;
    let output = output.context("the join timed out")?.context("start the join")?;
    if output.status.success() {
        Ok(())
    } else {
        bail!("{}", String::from_utf8_lossy(&output.stderr).trim())
    }
}
