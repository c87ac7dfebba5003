//! `bell vm disk …` and `bell vm nic …`.

use bellwether_types::{LinkState, Mac};
use clap::{Args, Subcommand};

use super::ConfirmArgs;
use crate::args::NewSizeArgs;
use crate::parse::{self, DeviceChange, DiskArg, NicArg};

/// `bell vm disk …`. Disks can be hotplugged if the guest supports it.
#[derive(Subcommand, Debug)]
pub enum DiskCommand {
    /// Add a disk; it is hotplugged if the VM is running
    ///
    /// A running guest sees the disk immediately if its kernel supports hotplug, as Linux does. Otherwise the
    /// change is pending until the VM's next stop, and the command prints the reason. A SATA disk is never
    /// hotplugged.
    #[command(after_help = "Examples:\n  bell vm disk add web-1 size=100G,serial=DATA\n  \
        bell vm disk add web-1 name=archive,readonly\n  \
        bell vm disk add web-1 path=/srv/bellwether/web-1-data.raw,format=raw,serial=DATA")]
    Add(DiskArgs),
    /// Change a disk's options: immediately if the VM is stopped, otherwise after its next stop
    ///
    /// Its name or path identifies the disk. Without --keep, the options that you omit are reset to their defaults,
    /// and the command names them.
    #[command(after_help = "Examples:\n  bell vm disk set web-1 name=archive,iops=500 --keep\n  \
        bell vm disk set web-1 path=/srv/bellwether/web-1.raw,format=raw,bandwidth=100M --keep")]
    Set(SetDiskArgs),
    /// Grow a disk of a running or stopped VM; a running guest sees the new size immediately
    ///
    /// This does not grow the partitions or file systems inside the guest. Most cloud images grow their root file
    /// system at the next boot.
    #[command(after_help = "Examples:\n  bell vm disk resize web-1 archive --size 200G\n  \
        bell vm disk resize web-1 /srv/bellwether/web-1.raw --size 40G")]
    Resize {
        /// VM name or ID
        vm: String,
        /// Name or path of the disk, as listed by `bell vm show`
        disk: String,
        #[command(flatten)]
        size: NewSizeArgs,
    },
    /// Move a disk to another storage or encrypt it, whether the VM is running or stopped
    ///
    /// A running guest keeps running and sees no change. After a failure or a crash at any point, the VM has
    /// either the old disk or the complete new one. The new disk is a managed disk. A managed source is deleted
    /// afterwards, and any other file is left in place. `bell task cancel` cancels the copy.
    ///
    /// The VM must not be saved. Read-only disks and block devices are not moved. The next backup reads the whole
    /// disk. An encrypted disk stays encrypted.
    #[command(after_help = "Examples:\n  bell vm disk move web-1 web-1-0 --to fast\n  \
        bell vm disk move web-1 --all --to fast --bandwidth 100M\n  \
        bell vm disk move web-1 --all --encrypt\n  \
        bell vm disk move web-1 /srv/bellwether/web-1.raw --to fast --no-wait")]
    Move(DiskMoveArgs),
    /// Accept a disk file that was replaced or changed on purpose
    ///
    /// A running VM cannot be saved or migrated once a disk's path names another file than the one it has open.
    /// This switches the guest to the new file, which must have the same size. Whatever is only in the old file
    /// is lost, so pause the VM while you copy it.
    ///
    /// A saved VM is not restored on a disk that was written or replaced since the save. This allows it for the
    /// file as it is now. Do that only if the content is the same, for example after moving the storage:
    /// otherwise the guest corrupts its file systems, and `bell vm discard` is the safe way.
    ///
    /// A stopped VM needs neither: it boots from whatever file is there.
    #[command(after_help = "Example:\n  bell vm disk accept web-1 /srv/bellwether/web-1.raw")]
    Accept {
        #[command(flatten)]
        vm: ConfirmArgs,
        /// Name or path of the disk, as listed by `bell vm show`
        disk: String,
    },
    /// Remove a disk; if the VM is running, unmount the disk in the guest first
    ///
    /// A running guest is asked to release the disk (hot-unplug). If it does not, or if this is its boot disk, the
    /// removal is pending until the VM's next stop; repeat the command to retry. The image file is kept, and the
    /// other disks keep their addresses in the guest.
    #[command(after_help = "Example:\n  \
        bell vm disk remove web-1 /srv/bellwether/web-1-data.raw")]
    Remove {
        /// VM name or ID
        vm: String,
        /// Name or path of the disk, as listed by `bell vm show`
        disk: String,
    },
}

#[derive(Args, Debug)]
pub struct DiskMoveArgs {
    /// VM name or ID
    pub vm: String,
    /// Name or path of the disk, as listed by `bell vm show`
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    pub disk: Option<String>,
    /// Move every writable disk file that is not on the target yet
    #[arg(long)]
    pub all: bool,
    /// The target storage, as listed by `bell storage list`
    #[arg(long, value_name = "STORAGE", required_unless_present = "encrypt")]
    pub to: Option<String>,
    /// Encrypt the disk, and list its older copies that stay plain; without --to it stays on its storage
    #[arg(long)]
    pub encrypt: bool,
    /// Keep a managed source as an unattached disk
    #[arg(long)]
    pub keep_source: bool,
    /// Limit the copy, in bytes per second: 50M is 50 MiB/s; at least 1M [default: no limit]
    ///
    /// The limit is lifted at the end if the guest writes too fast for the copy to catch up.
    #[arg(long, value_name = "RATE", value_parser = parse::bytes_per_s)]
    pub bandwidth: Option<u64>,
}

#[derive(Args, Debug)]
pub struct DiskArgs {
    /// VM name or ID
    pub vm: String,
    /// The disk: size=SIZE, name=NAME or path=PATH,format=raw
    ///
    /// size=SIZE[,storage=NAME][,image=NAME][,name=NAME] creates a managed disk, empty or as a copy of an image.
    /// name=NAME attaches an existing managed disk. path=PATH,format=raw and path=PATH,format=qcow2,readonly attach
    /// a file on the shared storage.
    ///
    /// Further comma-separated options: readonly, serial=TEXT, on-error=stop|report (on an I/O error, pause the VM
    /// or report the error to the guest), discard=unmap|ignore, cache=none|host (direct I/O or the host's page
    /// cache), bandwidth=RATE (limit in bytes per second: 50M is 50 MiB/s), iops=N (limit in requests per second),
    /// burst-ms=N (burst allowance), slot=N, bus=virtio|sata. To put a comma in the path, double it: path=/srv/a,,b.raw
    #[arg(value_parser = parse::disk)]
    pub disk: DiskArg,
}

#[derive(Args, Debug)]
pub struct SetDiskArgs {
    /// VM name or ID
    pub vm: String,
    /// The disk as name=NAME or path=PATH,format=raw, with options as for `bell vm disk add`
    #[arg(value_parser = parse::disk_change)]
    pub disk: DeviceChange<DiskArg>,
    /// Keep the options that you omit; to drop readonly or iops, leave this out
    #[arg(long)]
    pub keep: bool,
}

#[derive(Args, Debug)]
pub struct SetNicArgs {
    /// VM name or ID
    pub vm: String,
    /// The NIC as mac=ADDRESS, with its network and options as for `bell vm nic add`
    #[arg(value_parser = parse::nic_change)]
    pub nic: DeviceChange<NicArg>,
    /// Keep the options that you omit, and the network if you name none
    #[arg(long)]
    pub keep: bool,
}

/// `bell vm nic …`. NICs can be hotplugged if the guest supports it.
#[derive(Subcommand, Debug)]
pub enum NicCommand {
    /// Add a NIC; it is hotplugged if the VM is running
    #[command(after_help = "Examples:\n  bell vm nic add web-1 network=backend\n  \
        bell vm nic add web-1 bridge=br0,vlan=7")]
    Add(NicArgs),
    /// Change a NIC's network or options: immediately if the VM is stopped, otherwise after its next stop
    ///
    /// The MAC address identifies the NIC. Without --keep, the options that you omit are reset to their defaults, and
    /// the command names them.
    #[command(
        after_help = "Example:\n  bell vm nic set web-1 mac=02:00:5e:10:00:01,bridge=br1 --keep"
    )]
    Set(SetNicArgs),
    /// Set a NIC's link up or down
    ///
    /// This is like connecting or disconnecting the network cable. The guest sees the change immediately, and the
    /// setting persists.
    #[command(after_help = "Example:\n  bell vm nic link web-1 02:00:5e:10:00:01 down")]
    Link {
        /// VM name or ID
        vm: String,
        /// MAC address of the NIC, as listed by `bell vm show`
        mac: Mac,
        /// up or down
        #[arg(value_parser = parse::link)]
        state: LinkState,
    },
    /// Remove a NIC; it is hot-unplugged if the VM is running
    ///
    /// A running guest is asked to release the NIC. If it does not, the removal is pending until the VM's next
    /// stop. The other NICs are unchanged in the guest.
    #[command(after_help = "Example:\n  bell vm nic remove web-1 02:00:5e:10:00:01")]
    Remove {
        /// VM name or ID
        vm: String,
        /// MAC address of the NIC, as listed by `bell vm show`
        mac: Mac,
    },
}

#[derive(Args, Debug)]
pub struct NicArgs {
    /// VM name or ID
    pub vm: String,
    /// The NIC: network=NAME, bridge=NAME or tap=NAME
    ///
    /// Further comma-separated options: mac=ADDRESS, vlan=N, bandwidth=RATE (limit in each direction, such as
    /// 100Mbit or 10Gbit), spoofing=allow (allow other source addresses), isolated=yes (block traffic between
    /// isolated NICs on the same bridge and node), link=down (only when adding a NIC), slot=N,
    /// model=virtio|e1000,
    /// trunk=10+20-29|all|none (VLANs whose tagged frames it carries).
    #[arg(value_parser = parse::nic)]
    pub nic: NicArg,
}
