//! `bell demo`.

use std::path::PathBuf;

use clap::Args;

/// Run, live-migrate and fail over a real VM on a temporary three-node cluster on this machine
///
/// Starts three nodes, each with a controller and an agent, on loopback addresses and in a directory below /tmp. It
/// then creates a VM, migrates it, kills its node, kills the leader, restarts the node, drains and resumes a
/// node, saves and restores the VM, backs it up, deletes it and restores it from the backup.
/// The exit code is 0 only if every check passes. With `-o json` it prints the measurements.
///
/// It needs no root. Without access to /dev/kvm it emulates the VM's CPU, and says so. It does not use or change your
/// contexts, or a cluster that is installed on this host. The packages bellwether-agent and bellwether-controller
/// contain the programs that it runs.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell demo\n  bell demo -o json\n  bell demo --keep\n  \
                        bell demo --dr\n  \
                        bell demo --stop /tmp/bw-1a2b3c4d")]
pub struct DemoArgs {
    /// Show disaster recovery instead: two sites, replication, a test, a switchover, a failover and a failback
    #[arg(long, conflicts_with = "stop")]
    pub dr: bool,
    /// Leave the cluster running at the end, and print how to connect to it
    #[arg(long)]
    pub keep: bool,
    /// Emulate the VM's CPU even if this machine has KVM; only the built-in guest runs on it
    #[arg(long, conflicts_with = "stop")]
    pub emulate: bool,
    /// Stop the cluster that --keep left in this directory, and remove its files
    #[arg(long, value_name = "DIR", conflicts_with = "keep")]
    pub stop: Option<PathBuf>,
}
