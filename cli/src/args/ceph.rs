//! `bell storage ceph …`.

use bellwether_types::network::Cidr;
use clap::Subcommand;

#[derive(Subcommand, Debug)]
pub enum CephCommand {
    /// Show Ceph's health, redundancy and space, and the progress of a rebuild
    #[command(after_help = "Example:\n  bell storage ceph status")]
    Status,
    /// List Ceph's disks, and the devices that could be added
    #[command(after_help = "Example:\n  bell storage ceph disks")]
    Disks,
    /// Give a blank device of at least 5 GiB to Ceph
    ///
    /// The first disk creates Ceph and the storage `ceph`, which every node mounts. `bell vm disk move` moves a VM's
    /// disks there. It is safe to repeat this command.
    #[command(
        after_help = "Examples:\n  bell storage ceph add-disk n1 /dev/sdb --network 10.0.1.0/24\n  \
        bell storage ceph add-disk n2 /dev/sdb --erase /dev/sdb"
    )]
    AddDisk {
        /// Node name or ID
        node: String,
        /// The device's path on that node
        device: String,
        /// Destroy the data on the device, which you must name again here
        #[arg(long, value_name = "DEVICE")]
        erase: Option<String>,
        /// With the first disk: the subnet for Ceph's traffic [default: the nodes' own addresses]
        #[arg(long, value_name = "CIDR")]
        network: Option<Cidr>,
        /// With the first disk: where the nodes mount Ceph [default: /var/lib/bellwether/cephfs]
        #[arg(long, value_name = "DIR")]
        path: Option<String>,
    },
    /// Replace a failed or ageing disk with another device of its node
    ///
    /// Adds the new device, waits until Ceph has moved or rebuilt the data, and then removes the old disk.
    #[command(after_help = "Example:\n  bell storage ceph replace-disk n2 osd.1 --with /dev/sdc")]
    ReplaceDisk {
        /// Node name or ID
        node: String,
        /// The old disk, as `bell storage ceph disks` names it: its OSD or its device
        disk: String,
        /// The new device
        #[arg(long, value_name = "DEVICE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        with: String,
        /// Destroy the data on the new device, which you must name again here
        #[arg(long, value_name = "DEVICE")]
        erase: Option<String>,
    },
    /// Move the data off a disk or a node, and take it out of Ceph
    ///
    /// A disk is removed only when Ceph reports that it is safe to destroy. Until then, Ctrl-C puts it back into
    /// use. Its label is erased, but its old contents are not overwritten.
    #[command(
        after_help = "Examples:\n  bell storage ceph remove-disk n1 /dev/sdc\n  bell storage ceph remove-disk n4 --all"
    )]
    RemoveDisk {
        /// Node name or ID
        node: String,
        /// The disk, as `bell storage ceph disks` names it: its OSD or its device
        #[arg(required_unless_present = "all")]
        disk: Option<String>,
        /// Remove all disks of the node, and move its monitor to another node
        #[arg(long, conflicts_with = "disk")]
        all: bool,
        /// Go ahead even if fewer copies or monitors are left
        #[arg(long)]
        reduce_redundancy: bool,
    },
}
