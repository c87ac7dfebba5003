//! `bell cluster recovery-key`, `backup`, `restore` and `confirm-access`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::parse;

#[derive(Subcommand, Debug)]
pub enum ClusterRecoveryCommand {
    /// Create the key that protects configuration backups and encrypted disks
    ///
    /// The key is shown only once, as the only line on standard output. Keep it outside the cluster: a backup cannot
    /// be restored without it, and anyone who has both controls the cluster. `bell setup` creates the first key.
    ///
    /// Once there is a key, the configuration is saved to the directory `configuration` on the shared storage after
    /// every change, at most once a minute.
    #[command(after_help = "Examples:\n  bell cluster recovery-key\n  \
        bell cluster recovery-key --replace")]
    RecoveryKey {
        /// Replace the existing key; earlier backups still need the old one
        ///
        /// The keys of encrypted disks are then wrapped again; `bell disk keys` shows when that is done.
        #[arg(long)]
        replace: bool,
        /// Use the key in this file instead of a new one, such as a key that is newer than a restored configuration
        #[arg(long, value_name = "FILE")]
        from_file: Option<PathBuf>,
    },
    /// Back up the cluster's configuration now
    ///
    /// The backup holds the definitions of VMs, networks, users and everything else that the controllers know, and
    /// the cluster's keys, encrypted with the recovery key. For the disks of VMs, see `bell backup`.
    #[command(after_help = "Examples:\n  bell cluster backup\n  \
        bell cluster backup --to cluster.bwconfig")]
    Backup {
        /// Write it to this new file, and not to the shared storage
        #[arg(long, value_name = "FILE")]
        to: Option<PathBuf>,
    },
    /// Rebuild a controller from a configuration backup, when all controllers are lost
    ///
    /// Run it on the host that is to be the controller, which may have a new address. It creates the data directory
    /// of a cluster of one. When that controller starts, it finds the nodes and adopts their running VMs.
    ///
    /// If one controller has survived, run `bellwether-controller recover` there instead: its state is newer.
    #[command(after_help = "Example:\n  \
        bell cluster restore /srv/bellwether/configuration --address 10.0.0.1")]
    Restore(ClusterRestoreArgs),
    /// Confirm the users, API tokens, directories and certificates that a recovery has suspended
    ///
    /// A recovered configuration may hold access that was revoked since. Revoke that again, also the roles of
    /// directory users, and confirm the rest. Without options, this lists what is suspended.
    ///
    /// If your own certificate is suspended, issue a new one with `bellwether-controller admin-identity`.
    #[command(after_help = "Examples:\n  bell cluster confirm-access\n  \
        bell cluster confirm-access --user ann --token monitoring\n  bell cluster confirm-access --all")]
    ConfirmAccess {
        /// A local user; can be repeated
        #[arg(long, value_name = "NAME")]
        user: Vec<String>,
        /// An API token, which also needs its owner confirmed; can be repeated
        #[arg(long, value_name = "NAME")]
        token: Vec<String>,
        /// A directory, with all its users; can be repeated
        #[arg(long, value_name = "NAME")]
        directory: Vec<String>,
        /// An administrator's certificates in `bell certificate list`; can be repeated
        #[arg(long, value_name = "NAME")]
        certificate: Vec<String>,
        /// Everything that is suspended
        #[arg(long)]
        all: bool,
    },
}

#[derive(Args, Debug)]
pub struct ClusterRestoreArgs {
    /// A backup, or a directory of backups, of which the newest is used
    pub backup: PathBuf,
    /// The address at which the other hosts reach this one
    #[arg(long, value_name = "IP")]
    pub address: IpAddr,
    /// Data directory of the new controller; it must be empty or not exist yet
    #[arg(long, value_name = "DIR", default_value = "/var/lib/bellwether/controller")]
    pub data_dir: PathBuf,
    /// The name of this host [default: its host name]
    #[arg(long)]
    pub name: Option<String>,
    /// Read the recovery key from this file, or from standard input for `-` [default: ask]
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// API port, for administrators and nodes
    #[arg(long, value_name = "PORT", default_value = "7400", value_parser = parse::port)]
    pub api_port: u16,
    /// Raft port, for traffic between controllers
    #[arg(long, value_name = "PORT", default_value = "7401", value_parser = parse::port)]
    pub raft_port: u16,
    /// Port for hosts that join the cluster
    #[arg(long, value_name = "PORT", default_value = "7402", value_parser = parse::port)]
    pub join_port: u16,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}
