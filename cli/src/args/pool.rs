//! `bell pool …`: sets of VMs with a quota, which can be delegated.

use clap::{Args, Subcommand};

use crate::parse;

#[derive(Subcommand, Debug)]
pub enum PoolCommand {
    /// Create a pool
    ///
    /// A user whose role is granted on the pool sees only its VMs and disks, and can use only the networks, images
    /// and storages that are listed here.
    #[command(after_help = "Example:\n  \
        bell pool create dev --vms 10 --vcpus 32 --memory 64G --disk 1T --network lab --image debian")]
    Create(PoolArgs),
    /// List the pools, with their use of their quotas
    #[command(after_help = "Example:\n  bell pool list")]
    List,
    /// Show a pool's quota, and what its users may use
    #[command(after_help = "Example:\n  bell pool show dev")]
    Show {
        /// The pool's name
        name: String,
    },
    /// Change a pool; settings that are left out stay as they are
    ///
    /// A pool that uses more than its new quota keeps what it has, but cannot grow.
    #[command(
        after_help = "Example:\n  bell pool set dev --memory 128G --vms 0 --image debian,ubuntu"
    )]
    Set(PoolArgs),
    /// Delete a pool that has no VMs or disks, with the grants and tokens on it
    #[command(after_help = "Example:\n  bell pool delete dev --yes")]
    Delete {
        /// The pool's name
        name: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Move a VM and its managed disks into a pool
    #[command(after_help = "Example:\n  bell pool add dev web")]
    Add {
        /// The pool's name
        #[arg(value_parser = parse::name)]
        name: String,
        /// VM name or ID
        vm: String,
    },
    /// Take a VM and its managed disks out of a pool
    #[command(after_help = "Example:\n  bell pool remove dev web")]
    Remove {
        /// The pool's name
        #[arg(value_parser = parse::name)]
        name: String,
        /// VM name or ID
        vm: String,
    },
}

#[derive(Args, Debug)]
pub struct PoolArgs {
    /// The pool's name: up to 40 letters, digits and hyphens
    pub name: String,
    /// One line that says what the pool is for
    #[arg(long, value_name = "TEXT")]
    pub description: Option<String>,
    /// The most VMs; 0 for no limit
    #[arg(long, value_name = "N")]
    pub vms: Option<u64>,
    /// The most vCPUs of all its VMs, running or not; 0 for no limit
    #[arg(long, value_name = "N")]
    pub vcpus: Option<u64>,
    /// The most memory of all its VMs, running or not, such as 64G; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = memory_or_none)]
    pub memory: Option<u64>,
    /// The most space for its managed disks and checkpoints, such as 1T; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes_or_none)]
    pub disk: Option<u64>,
    /// All networks that its users may put NICs on; '' for none
    #[arg(long = "network", value_name = "NAME,..", value_delimiter = ',')]
    pub networks: Option<Vec<String>>,
    /// All images that its users may use; '' for none
    #[arg(long = "image", value_name = "NAME,..", value_delimiter = ',')]
    pub images: Option<Vec<String>>,
    /// All storages on which its users may create disks; '' for `default` alone
    #[arg(long = "storage", value_name = "NAME,..", value_delimiter = ',')]
    pub storages: Option<Vec<String>>,
}

fn memory_or_none(text: &str) -> Result<u64, parse::SizeError> {
    if matches!(text, "0" | "none") { Ok(0) } else { parse::memory_mib(text) }
}
