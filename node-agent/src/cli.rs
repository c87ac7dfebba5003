//! The command line.

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use bellwether_member::{JoinOptions, MemberConfig, MemberError, MemberRole, Ports};
use clap::{Args, Parser, Subcommand};

/// The introduction in `--help`.
const ABOUT: &str = "\
The Bellwether node agent. It runs the VMs that the cluster places on this host.

Adding a host to a cluster takes two steps. On any controller, or wherever `bell` is set up:

    bell cluster join-token --role agent

Then, on the host:

    BELLWETHER_JOIN_TOKEN=TOKEN bellwether-agent join \\
        --data-dir /var/lib/bellwether/agent --address 10.0.0.7
    systemctl start bellwether-agent

Without the package, start the agent with `bellwether-agent run --data-dir DIR`.

VMs keep running when the agent is stopped, killed or upgraded. The agent adopts them when it
starts again.";

/// The command line of `bellwether-agent`.
#[derive(Debug, Parser)]
#[command(name = "bellwether-agent", version, about = ABOUT, long_about = ABOUT)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Join a cluster, using a token from `bell cluster join-token --role agent`.
    ///
    /// Creates the data directory atomically. A token can be used only once. This does not start the agent: start
    /// its service, or run `bellwether-agent run`.
    Join(JoinArgs),
    /// Run the agent. It exits on SIGTERM or Ctrl-C; the VMs keep running.
    ///
    /// Logs go to standard error. RUST_LOG sets the log level (default: info).
    Run(RunArgs),
    /// Tell the cluster that this host is shutting down, and wait until its VMs have left.
    ///
    /// bellwether-leave.service runs this at host shutdown. `bell cluster set --host-shutdown` decides what happens
    /// to the VMs. The node gets no VMs until it has rebooted, or until two minutes after the timeout if it stays
    /// up. The exit code is 1 if the timeout passes, or if the cluster has no quorum for 15 s.
    Leave(LeaveArgs),
    /// Start a new session and execute the given command (the agent uses this to start VMMs).
    #[command(name = crate::launch::SHIM, hide = true)]
    ExecVmm {
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
    /// Start a VMM or a data mover in a jail, and serve its requests (the agent uses this).
    #[command(name = bellwether_jailer::SUBCOMMAND, hide = true)]
    Jailer,
    /// Run one backup job, given on standard input (the agent uses this to start data movers).
    #[command(name = bellwether_mover::process::SUBCOMMAND, hide = true)]
    Mover(bellwether_mover::Settings),
    /// Serve a SAN LUN to the cluster's nodes (the agent uses this).
    #[command(name = crate::luns::server::SUBCOMMAND, hide = true)]
    ServeLun(crate::luns::server::Settings),
    /// Run the maintenance command that is described in a directory (the agent uses this).
    #[command(name = crate::host_commands::runner::SUBCOMMAND, hide = true)]
    RunHostCommand { dir: PathBuf },
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// The join token. It is a secret: use the environment variable if other users can list processes.
    #[arg(long, env = "BELLWETHER_JOIN_TOKEN", hide_env_values = true)]
    pub token: String,
    /// Directory for this node's certificate, key and settings. It must be empty or not exist.
    #[arg(long)]
    pub data_dir: PathBuf,
    /// The IP address at which the controllers reach this host, without a port.
    #[arg(long)]
    pub address: IpAddr,
    /// Node name: letters, digits and hyphens. Default: the first label of the host name.
    #[arg(long)]
    pub name: Option<String>,
    /// The TCP port on which this agent accepts commands from the controllers.
    #[arg(long, default_value_t = Ports::default().agent)]
    pub agent_port: u16,
}

#[derive(Debug, Args)]
pub struct RunArgs {
    /// The data directory that `join` created.
    #[arg(long)]
    pub data_dir: PathBuf,
    /// Configuration file (TOML). All settings are optional: `vmm`, `runtime_dir` (/run/bellwether),
    /// `memory_reserve_mib` (512), `memory_mib`, `vcpu_overcommit` (4), `boot_id_path`, `renew_interval_ms` (a
    /// sixth of the lease), `status_interval_ms` (250), `patience` (timeout multiplier, 1), `handover_after_ms`
    /// (30000), `kill_hung_after_ms` (45000), `jail` (true). Default: `agent.toml` in the data directory, if it exists.
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// The cgroup for VMM processes, as a directory under /sys/fs/cgroup, so that they survive when the agent's
    /// cgroup is killed. Default: they stay in the agent's cgroup.
    #[arg(long, value_name = "DIR")]
    pub guests_group: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct LeaveArgs {
    /// The data directory that `join` created.
    #[arg(long)]
    pub data_dir: PathBuf,
    /// The agent's configuration file. Default: `agent.toml` in the data directory, if it exists.
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// How long to wait, from 10 to 1500 seconds. VMs that have not begun to migrate after half of it are saved or
    /// shut down.
    #[arg(long, env = "BELLWETHER_LEAVE_TIMEOUT_S", default_value_t = 600)]
    #[arg(value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(10..=1_500))]
    pub timeout_s: u64,
}

impl RunArgs {
    /// The file with the settings, if there is one.
    pub fn config_file(&self) -> Option<PathBuf> {
        config_file(&self.data_dir, self.config.as_deref())
    }
}

/// The named file, or else the one in the data directory if it exists.
pub fn config_file(data_dir: &Path, named: Option<&Path>) -> Option<PathBuf> {
    let default = bellwether_input::locate(&data_dir.join("agent.toml"));
    named.map(Path::to_owned).or_else(|| default.exists().then_some(default))
}

/// Joins this host to a cluster as a node.
pub async fn join(args: JoinArgs) -> Result<MemberConfig, MemberError> {
    bellwether_member::join(JoinOptions {
        token: args.token,
        data_dir: args.data_dir,
        name: args.name.unwrap_or_else(host_name),
        role: MemberRole::Agent,
        address: args.address,
        ports: Ports { agent: args.agent_port, ..Ports::default() },
    })
    .await
}

fn host_name() -> String {
    let uname = rustix::system::uname();
    let name = uname.nodename().to_string_lossy();
    name.split('.').next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn help_shows_how_to_join_and_hides_exec_vmm() {
        let help = Cli::command().render_long_help().to_string();
        assert!(help.contains("BELLWETHER_JOIN_TOKEN=TOKEN bellwether-agent join"), "{help}");
        assert!(!help.contains("exec-vmm"), "{help}");
    }
}
