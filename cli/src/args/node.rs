//! `bell node …`.

use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// List the nodes with their phase, resource usage and number of VMs
    #[command(after_help = "Examples:\n  bell node list\n  bell node list --wide")]
    List {
        /// Also show what each host uses now, its uptime, and how many of its VMs would fail over
        #[arg(long)]
        wide: bool,
    },
    /// Show a node's phase, resources, VMs and available fence proofs
    #[command(alias = "status", after_help = "Example:\n  bell node show n1")]
    Show(NodeName),
    /// Set the site and rack of a node or a controller
    ///
    /// Anti-affinity groups are spread over sites, then racks. Labels that you omit are unchanged, and an empty value
    /// clears one. These sites are parts of one cluster; `bell site` pairs separate clusters.
    #[command(
        after_help = "Examples:\n  bell node set n1 --site east --rack r1\n  bell node set witness --site north"
    )]
    Set(NodeSet),
    /// Change the address of this host's controller and agent
    ///
    /// Run it on the host itself, once that has the new address. It needs no quorum. It updates the data directories
    /// and this user's contexts, and restarts the systemd services; VMs keep running. The rest of the cluster follows.
    ///
    /// If several controllers have new addresses, give them all with --controller, on each of those hosts.
    #[command(after_help = "Examples:\n  bell node set-address 10.1.0.2\n  \
        bell node set-address 10.1.0.1 --controller n2=10.1.0.2 --controller n3=10.1.0.3\n  \
        bell node set-address --controller n1=10.1.0.1")]
    SetAddress(super::SetAddressArgs),
    /// Put a node into maintenance: migrate its VMs away and place no new ones on it
    ///
    /// Waits until the node is empty, showing which VMs remain and what blocks them. If you interrupt the command
    /// or it times out, the drain continues. To cancel the drain, run `bell node resume`.
    #[command(
        visible_alias = "maintenance",
        after_help = "Examples:\n  bell node drain n1\n  bell node drain n1 --timeout 10m\n  bell node drain n1 --no-wait"
    )]
    Drain {
        #[command(flatten)]
        name: NodeName,
        /// Drain it even if managed Ceph or a LUN cannot do without its host; do not switch the host off then
        #[arg(long)]
        force: bool,
    },
    /// Take a node out of maintenance, or cancel its drain, so that it can run VMs again
    ///
    /// With --return, the VMs that the drain moved away migrate back, and the command waits for them. A VM that an
    /// operator has migrated or stopped since then stays where it is. If you interrupt the command, the migrations
    /// continue. `bell cluster set --return-after-drain on` makes --return the default.
    #[command(
        after_help = "Examples:\n  bell node resume n1\n  bell node resume n1 --return\n  bell node resume n1 --no-return"
    )]
    Resume(NodeResume),
    /// Release a node from quarantine and reset its failure count
    ///
    /// A node that repeatedly becomes unreachable is quarantined: for a while it receives no new VMs, but keeps the
    /// ones it has. At most a quarter of the nodes can be quarantined at a time. `bell cluster set` changes the
    /// thresholds.
    #[command(after_help = "Example:\n  bell node unquarantine n1")]
    Unquarantine(NodeName),
    /// Confirm that an unreachable node is powered off, so that its VMs can fail over
    ///
    /// This is manual fencing, for a node in the phase `unknown`. The cluster cannot verify your confirmation, and
    /// restarts the node's VMs elsewhere on that basis alone. A VM that is in fact still running keeps its disk
    /// locks, and the restart waits for them. Confirm only if the node is really powered off.
    #[command(
        after_help = "Examples:\n  bell node confirm-down n1\n  bell node confirm-down n1 --confirm n1"
    )]
    ConfirmDown(ConfirmDown),
    /// Remove a node from the cluster permanently
    ///
    /// Drain the node first. A node that is permanently down can be removed once its VMs run elsewhere. The node's
    /// certificate is no longer accepted afterwards: to rejoin, or to replace the node under the same name, a host
    /// needs a new join token.
    #[command(after_help = "Examples:\n  bell node drain n3\n  bell node remove n3")]
    Remove {
        /// Node name or ID
        node: String,
        /// Do not ask for confirmation on a terminal
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
pub struct NodeName {
    /// Node name or ID
    pub node: String,
}

#[derive(Args, Debug)]
pub struct NodeResume {
    /// Node name or ID
    pub node: String,
    /// Migrate the drained VMs back
    #[arg(long = "return", conflicts_with = "no_return")]
    pub return_vms: bool,
    /// Leave the drained VMs where they are; this also ends a return that is under way
    #[arg(long)]
    pub no_return: bool,
}

#[derive(Args, Debug)]
pub struct NodeSet {
    /// Name or ID of a node or a controller
    pub node: String,
    /// The host's site
    #[arg(long)]
    pub site: Option<String>,
    /// The host's rack within its site
    #[arg(long)]
    pub rack: Option<String>,
}

#[derive(Args, Debug)]
pub struct ConfirmDown {
    /// Node name or ID
    pub node: String,
    /// Repeat the node's name to confirm without a prompt
    #[arg(long, value_name = "NAME")]
    pub confirm: Option<String>,
}
