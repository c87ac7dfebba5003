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
        bell cluster set --quarantine-after 3 --quarantine-window 1h --quarantine-time 1h")]
    Set(ClusterSet),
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
    },
    /// Test what failover depends on: controllers, storage, locks, clocks, watchdogs, fence devices
    ///
    /// Every controller must respond to the leader. Every node writes a file on the shared storage and locks it
    /// while another node checks it, which detects storage that is only a copy and mounts whose locks are local to
    /// the host. Fence devices and storage fence agents are queried for their status. Certificates must be valid
    /// for at least 90 more days. If hosts have site labels, the controllers must survive the loss of each site.
    ///
    /// No VM is affected. The exit code is 1 if any check fails.
    #[command(after_help = "Example:\n  bell cluster validate")]
    Validate,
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
