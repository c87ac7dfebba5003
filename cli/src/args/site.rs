//! `bell site …`: the other clusters that this one is paired with.

use clap::{ArgGroup, Args, Subcommand};

use crate::parse;

#[derive(Subcommand, Debug)]
pub enum SiteCommand {
    /// Print a token with which another cluster can pair with this one
    ///
    /// The token works once, and is a secret until then. At the other site, give it to `bell site pair`.
    #[command(after_help = "Examples:\n  bell site invite\n  \
        bell site invite branch-1 --quota 2T --only-mapped-networks --address dr.example.com:7402")]
    Invite {
        /// What this cluster will call the other site [default: that cluster's name]
        #[arg(value_parser = parse::name)]
        name: Option<String>,
        /// How long the token is valid
        #[arg(long = "ttl", alias = "valid", value_name = "TIME", default_value = "1h", value_parser = parse::seconds)]
        valid: u64,
        #[command(flatten)]
        terms: PairingArgs,
    },
    /// Pair with the cluster that printed a token
    ///
    /// Each site must reach the join port of the other's controllers, 7402 by default. Afterwards, either site can
    /// replicate VMs to the other.
    #[command(after_help = "Examples:\n  bell site pair west TOKEN\n  \
        bell site invite --context west | bell site pair west - --context east")]
    Pair {
        /// What this cluster will call the other site
        #[arg(value_parser = parse::name)]
        name: String,
        /// The token from `bell site invite`, or - to read it from standard input
        token: String,
        #[command(flatten)]
        terms: PairingArgs,
    },
    /// List the paired sites, and whether they answer
    #[command(after_help = "Example:\n  bell site list")]
    List,
    /// Show a site, its mappings and its replications
    #[command(after_help = "Example:\n  bell site show west")]
    Show {
        /// The site's name
        #[arg(value_parser = parse::name)]
        name: String,
    },
    Set(SiteSetArgs),
    /// End a pairing that no replication uses
    #[command(after_help = "Example:\n  bell site remove west")]
    Remove {
        /// The site's name
        #[arg(value_parser = parse::name)]
        name: String,
        /// Do not ask for confirmation on a terminal
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
pub struct PairingArgs {
    /// An address at which the other site reaches this one, such as a port forward; repeat for several [default: the
    /// controllers' own addresses]
    #[arg(long = "address", value_name = "HOST:PORT")]
    pub addresses: Vec<String>,
    /// How much the other site may store here, such as 2T [default: no limit]
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes_or_none)]
    pub quota: Option<u64>,
    /// Refuse the other site's VMs on networks that `bell site set --map-network` has not mapped
    #[arg(long)]
    pub only_mapped_networks: bool,
}

/// Change a site's addresses, limits and mappings
///
/// A replica uses the storages and networks that have the same names as at the other site. Where the names differ,
/// map them at the site that receives the VMs. `THEIRS=` removes a mapping.
#[derive(Args, Debug)]
#[command(
    group = ArgGroup::new("change")
        .args(["addresses", "quota", "limit", "map_storage", "map_network", "only_mapped_networks", "all_networks"])
        .required(true)
        .multiple(true),
    after_help = "Examples:\n  bell site set west --bandwidth 10M\n  \
    bell site set east --map-storage fast=default --map-network lan=dr-lan"
)]
pub struct SiteSetArgs {
    /// The site's name
    #[arg(value_parser = parse::name)]
    pub name: String,
    /// Replace the addresses at which this cluster reaches that site; repeat for several
    #[arg(long = "address", value_name = "HOST:PORT")]
    pub addresses: Vec<String>,
    /// How much that site may store here; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes_or_none)]
    pub quota: Option<u64>,
    /// Limit all replication to that site, in bytes per second: 10M is 10 MiB/s, and 0 is no limit
    #[arg(long = "bandwidth", alias = "limit", value_name = "RATE", value_parser = parse::bytes_per_s)]
    pub limit: Option<u64>,
    /// Keep the replicas of disks from its storage THEIRS on the storage OURS
    #[arg(long, value_name = "THEIRS=OURS", value_parser = parse::mapping)]
    pub map_storage: Vec<(String, String)>,
    /// Connect NICs from its network THEIRS to the network OURS
    #[arg(long, value_name = "THEIRS=OURS", value_parser = parse::mapping)]
    pub map_network: Vec<(String, String)>,
    /// Refuse its VMs on networks that are not mapped
    #[arg(long, conflicts_with = "all_networks")]
    pub only_mapped_networks: bool,
    /// Also give its VMs networks by name, which is the default
    #[arg(long)]
    pub all_networks: bool,
}
