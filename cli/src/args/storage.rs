//! `bell storage …`: the shared directories that hold managed disks and images.

use std::path::PathBuf;

use bellwether_types::lun::parse_wwid;
use bellwether_types::network::Cidr;
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub enum StorageCommand {
    /// Add a shared directory or a SAN LUN as a storage
    ///
    /// Mount a directory at the same path on every node first. The cluster checks that all online nodes see the same
    /// files there.
    ///
    /// A LUN must be visible on every node; `bell storage luns` lists them. The cluster formats it, one node serves it,
    /// and all mount it by themselves. Another node takes over if that one fails.
    #[command(after_help = "Examples:\n  bell storage add fast --path /mnt/nvme-nfs\n  \
        bell storage add san --lun 36001405e8f2b1c7d9a04f3b8c5d6e7f0 --lun-network 10.0.1.0/24")]
    Add {
        /// A name for the storage
        name: String,
        /// Its absolute path on the nodes
        #[arg(long, value_name = "DIR", value_parser = node_directory)]
        #[arg(required_unless_present = "lun", conflicts_with_all = ["lun", "lun_network", "erase"])]
        path: Option<PathBuf>,
        #[command(flatten)]
        san: LunArgs,
        /// Destroy the data on the LUN; give its WWID again
        #[arg(long, value_name = "WWID", requires = "lun")]
        erase: Option<String>,
    },
    /// List the SAN LUNs that the nodes see, and whether each can become a storage
    #[command(after_help = "Example:\n  bell storage luns")]
    Luns,
    /// List the storages with their free space, and check them from every online node
    #[command(after_help = "Example:\n  bell storage list")]
    List,
    /// Show a storage, and what each node finds when it checks it
    #[command(after_help = "Example:\n  bell storage show default")]
    Show {
        /// The storage's name
        name: String,
    },
    /// Set whether new disks on a storage are encrypted
    ///
    /// This covers created, cloned, imported, restored and moved disks, and new replicas. Existing disks do not change;
    /// see `bell vm disk move --encrypt`. The cluster needs a recovery key.
    #[command(after_help = "Example:\n  bell storage set default --encrypt on")]
    Set {
        /// The storage's name
        name: String,
        /// Encrypt new disks: on or off
        #[arg(long, value_name = "on|off", value_parser = ["on", "off"], hide_possible_values = true)]
        encrypt: String,
    },
    /// Remove a storage that holds no managed disk or image; no file is deleted
    ///
    /// A LUN is unmounted on all nodes, and stays reserved for this cluster. Adding it again brings its files back.
    /// A WWID instead of a name removes a LUN that an interrupted command has left without a storage.
    #[command(after_help = "Example:\n  bell storage remove fast")]
    Remove {
        /// The storage's name
        name: String,
    },
    /// Move the default storage to another directory
    ///
    /// Use this to switch from a local directory to shared storage before you add a second host. A cluster of several
    /// nodes can move it only to a SAN LUN or managed Ceph. All VMs must be off. The files are copied, and the old
    /// directory is left for you to delete; an old LUN is unmounted.
    #[command(after_help = "Examples:\n  bell storage move default --to /mnt/nfs/bellwether\n  \
        bell storage move default --lun 36001405e8f2b1c7d9a04f3b8c5d6e7f0")]
    Move {
        /// The storage; only `default` can be moved
        #[arg(value_parser = ["default"], hide_possible_values = true)]
        name: String,
        /// The absolute path of an existing, empty directory on the node
        #[arg(long, value_name = "DIR", value_parser = node_directory)]
        #[arg(required_unless_present = "lun", conflicts_with_all = ["lun", "lun_network", "erase"])]
        to: Option<PathBuf>,
        #[command(flatten)]
        san: LunArgs,
        /// Destroy the data on the LUN; give its WWID again
        #[arg(long, value_name = "WWID", requires = "lun")]
        erase: Option<String>,
    },
    /// Run a replicated storage on the nodes' own disks
    ///
    /// The cluster installs nothing: each node needs the packages ceph-mon, ceph-mgr, ceph-osd and ceph-mds. It keeps
    /// one copy of the data on each host with a disk, up to three. These commands never touch a Ceph cluster that
    /// you have set up yourself.
    #[command(
        subcommand,
        after_help = "Examples:\n  bell storage ceph disks\n  bell storage ceph add-disk n1 /dev/sdb\n  bell storage ceph status"
    )]
    Ceph(super::CephCommand),
}

#[derive(Args, Debug)]
pub struct LunArgs {
    /// The WWID of a blank iSCSI or Fibre Channel LUN that every node sees, as `multipath -ll` shows it
    #[arg(long, value_name = "WWID", value_parser = wwid)]
    pub lun: Option<String>,
    /// The subnet on whose interfaces the nodes reach the LUN's server. It must be one Ethernet segment or VLAN
    /// [default: that of the nodes' own addresses]
    #[arg(long, value_name = "CIDR", requires = "lun")]
    pub lun_network: Option<Cidr>,
}

fn wwid(text: &str) -> Result<String, &'static str> {
    parse_wwid(text).ok_or("give a WWID as `multipath -ll` or `bell storage luns` shows it")
}

/// Requires an absolute path, because this machine's working directory means nothing on the nodes.
fn node_directory(text: &str) -> Result<PathBuf, &'static str> {
    if !text.starts_with('/') {
        return Err("give the absolute path that the nodes use");
    }
    Ok(text.into())
}
