//! `bell cluster …` and `bell context …`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::ClusterSet;
use crate::parse;

#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Create a cluster with this host as its first controller
    ///
    /// Creates the cluster's certificate authority, the first controller's data directory and an administrator
    /// identity, and adds a context for the cluster. Mount the shared storage first: this command never creates it.
    ///
    /// Afterwards, start the controller and add hosts with `bell cluster join-token`. `bell setup` does all of this
    /// in one step, and also makes the host a node.
    #[command(after_help = "Example:\n  \
        bell cluster init --data-dir /var/lib/bellwether/controller \\\n      \
        --address 10.0.0.1 --storage /srv/bellwether")]
    Init(InitArgs),
    /// Create a token that lets one host join the cluster
    ///
    /// The token admits one host. It is the only line on standard output; the join command to run on the new host
    /// is printed on standard error.
    ///
    /// Without --role it is a host token for `bell join`, which admits the host as a node and as a controller.
    /// Controllers hold the cluster's keys, so keep it as secret as your administrator identity.
    #[command(after_help = "Examples:\n  bell cluster join-token\n  \
        bell cluster join-token --role agent --ttl 30m")]
    JoinToken {
        /// Admit the host in one role only: a controller manages the cluster, an agent runs VMs
        #[arg(long, value_enum)]
        role: Option<JoinRole>,
        /// How long the token is valid
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse::duration)]
        ttl: Duration,
    },
    /// Change cluster-wide settings
    ///
    /// Settings that you omit are unchanged. `bell cluster status` shows the current values.
    #[command(after_help = "Examples:\n  bell cluster set --reserve-nodes 1\n  \
        bell cluster set --return-after-drain on --enforce-rules on\n  \
        bell cluster set --quarantine-after 3 --quarantine-window 1h --quarantine-time 1h")]
    Set(ClusterSet),
    /// Suspend failover and fencing during work on the network, or end that
    #[command(
        subcommand,
        after_help = "Examples:\n  bell cluster ha off --for 2h\n  bell cluster ha on"
    )]
    Ha(super::HaCommand),
    /// Migrate VMs to even out the nodes' CPU and memory load
    ///
    /// A node's load is what its VMs were measured to use in the last minutes, as a share of what it offers. VMs
    /// migrate only while two nodes differ by more than the threshold, and only where their rules allow it. The
    /// command shows each node's load before and after, and why each VM moves.
    ///
    /// `bell cluster set --balance-threshold N` sets the threshold, and `--balance on` balances automatically.
    #[command(after_help = "Examples:\n  bell cluster balance --dry-run\n  bell cluster balance")]
    Balance(super::BalanceArgs),
    /// Update or reboot the hosts one at a time, while the VMs keep running
    ///
    /// For each host, the cluster checks quorum and capacity, moves the leadership away, drains the node, runs the
    /// command, reboots, validates the node, and migrates its VMs back. The plan is shown first.
    ///
    /// The command is not given here, only named. Each host defines it in /etc/bellwether/agent.toml, as a table
    /// `[commands.upgrade]` with `argv = ["apt-get", "-y", "upgrade"]`.
    ///
    /// The task continues if `bell` or the leader stops. It stops at the first failure, and leaves that host
    /// drained: fix the cause, and continue with --resume. `bell task cancel` stops it early.
    #[command(
        after_help = "Examples:\n  bell cluster maintain --run upgrade --reboot --dry-run\n  \
        bell cluster maintain --run upgrade --reboot\n  \
        bell cluster maintain --reboot --nodes n2,n3 --yes --no-wait\n  \
        bell cluster maintain --resume"
    )]
    Maintain(super::MaintainArgs),
    /// Remove a controller from the cluster permanently
    ///
    /// Use this for a host that is being retired or has already failed. Join its replacement first: a cluster of
    /// two controllers loses quorum when either is down. The removal is refused if the remaining controllers would
    /// have no quorum.
    ///
    /// If the host is also a node, it remains one; remove the node with `bell node remove`.
    #[command(after_help = "Example:\n  bell cluster remove-controller n3")]
    RemoveController {
        /// Controller name or ID, as listed by `bell cluster status`
        controller: String,
        /// Do not ask for confirmation on a terminal
        #[arg(short, long)]
        yes: bool,
    },
    /// Replace the cluster's certificate authority, without restarts
    ///
    /// All members first trust both CAs, and then get a certificate of the new one. The task waits for members that
    /// are down, and continues if `bell` or the leader stops. Saved VMs and checkpoints stay usable.
    ///
    /// Each administrator identity then renews itself with its next `bell` command. When --status lists nobody who
    /// uses the old CA, retire it with --finish. Browsers and `bell login` must then trust the new CA.
    #[command(
        after_help = "Examples:\n  bell cluster rotate-ca\n  bell cluster rotate-ca --status\n  \
        bell cluster rotate-ca --finish"
    )]
    RotateCa(super::RotateCaArgs),
    /// Test what failover depends on: controllers, storage, locks, clocks, watchdogs, fence devices
    ///
    /// Every controller must respond to the leader. Every node writes a file on the shared storage and locks it
    /// while another node checks it, which detects storage that is only a copy and mounts whose locks are local to
    /// the host. Fence devices and storage fence agents are queried for their status. Certificates must be valid
    /// for at least 90 more days. If hosts have site labels, the controllers must survive the loss of each site.
    ///
    /// No VM is affected. The exit code is 1 if any check fails.
    #[command(after_help = "Examples:\n  bell cluster validate\n  bell cluster validate --live")]
    Validate {
        /// Then test with a real guest, and report the times
        ///
        /// A built-in guest of 64 MiB boots on each node, and migrates round all nodes through the storage and over the
        /// network. Its VMM is then killed, and after the restart its disk must have every acknowledged write. The
        /// test VM is deleted afterwards, also if you cancel. Nodes in maintenance are skipped.
        #[arg(long)]
        live: bool,
    },
    #[command(flatten)]
    Recovery(super::ClusterRecoveryCommand),
    /// Save or shut down all VMs, so that the hosts can be powered off
    ///
    /// A VM is taken down before those that it starts after. From then until `bell cluster start`, no VM starts,
    /// migrates or fails over, and no host is fenced. The hosts themselves keep running.
    ///
    /// The exit code is 1 if a VM may still be running, for example on an unreachable node.
    #[command(after_help = "Examples:\n  bell cluster shutdown\n  \
        bell cluster shutdown --mode shutdown --guest-timeout 90s --yes")]
    Shutdown(super::ClusterShutdownArgs),
    /// Bring back the VMs that ran before `bell cluster shutdown`
    ///
    /// They start in dependency order, on their former nodes where possible. Saved VMs keep their memory, and paused
    /// ones stay paused. A shutdown that is still under way is ended.
    ///
    /// The exit code is 1 if a VM does not come up; the error names it and the reason.
    #[command(
        after_help = "Examples:\n  bell cluster start\n  bell cluster start --node-timeout 10m"
    )]
    Start(super::ClusterStartArgs),
    /// Show the controllers, the leader, and how many nodes and VMs are up
    #[command(after_help = "Example:\n  bell cluster status")]
    Status,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum JoinRole {
    Controller,
    Agent,
}

impl JoinRole {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Agent => "agent",
        }
    }
}

#[derive(Args, Debug)]
pub struct InitArgs {
    /// Data directory of the first controller; it must be empty or not exist yet
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// The address at which the other hosts reach this one
    #[arg(long, value_name = "IP")]
    pub address: IpAddr,
    /// The name of this host [default: its host name]
    #[arg(long)]
    pub name: Option<String>,
    /// The name of the cluster, and of the new context unless --context gives another
    #[arg(long, value_name = "NAME", default_value = "bellwether")]
    pub cluster_name: String,
    /// Path of the shared storage, which must already be mounted at the same path on every host
    #[arg(long, value_name = "DIR", default_value = "/srv/bellwether")]
    pub storage: PathBuf,
    /// API port, for administrators and nodes
    #[arg(long, value_name = "PORT", default_value = "7400", value_parser = parse::port)]
    pub api_port: u16,
    /// Raft port, for traffic between controllers
    #[arg(long, value_name = "PORT", default_value = "7401", value_parser = parse::port)]
    pub raft_port: u16,
    /// Port on which new hosts join the cluster
    #[arg(long, value_name = "PORT", default_value = "7402", value_parser = parse::port)]
    pub join_port: u16,
}

#[derive(Subcommand, Debug)]
pub enum ContextCommand {
    /// List the contexts; the current one is marked
    #[command(after_help = "Example:\n  bell context list")]
    List,
    /// Switch to another context
    #[command(after_help = "Example:\n  bell context use lab")]
    Use {
        /// Context name
        name: String,
    },
    /// Show a context, the current one by default
    #[command(after_help = "Example:\n  bell context show lab")]
    Show {
        /// Context name
        name: Option<String>,
    },
    /// Add a context, or update the endpoints and identity of an existing one
    ///
    /// A context tells `bell` how to reach one cluster: the API addresses of its controllers, and the administrator
    /// identity (certificate and key) to authenticate with.
    #[command(after_help = "Example:\n  bell context add lab --endpoint 10.0.0.1:7400 \
        --endpoint 10.0.0.2:7400 --identity /root/lab-admin")]
    Add(ContextAdd),
    /// Update a context's endpoints to the cluster's current controllers
    ///
    /// A new context lists only the first controller. Run this after controllers join or leave, so that commands
    /// keep working when one controller is down. The context of `bell setup` updates itself.
    #[command(after_help = "Example:\n  bell context refresh")]
    Refresh {
        /// Context name
        name: Option<String>,
    },
    /// Remove a context; its identity files are kept
    #[command(after_help = "Example:\n  bell context remove lab")]
    Remove {
        /// Context name
        name: String,
    },
}

#[derive(Args, Debug)]
pub struct ContextAdd {
    /// Context name
    pub name: String,
    /// API address of a controller; repeat for each controller
    #[arg(long = "endpoint", value_name = "IP:PORT", required = true)]
    pub endpoints: Vec<SocketAddr>,
    /// Directory that holds an administrator's ca.pem, cert.pem and key.pem
    #[arg(long, value_name = "DIR")]
    pub identity: PathBuf,
    /// Also make it the current context
    #[arg(long)]
    pub r#use: bool,
}
