//! `bell disk …`: managed disks, and importing a disk image.

use std::path::PathBuf;
use std::str::FromStr;

use bellwether_import::Format as ImageFormat;
use clap::{ArgGroup, Args, Subcommand};

use crate::parse;

#[derive(Subcommand, Debug)]
pub enum DisksCommand {
    /// List the managed disks, and the VMs that use them
    #[command(after_help = "Example:\n  bell disk list")]
    List,
    /// Show a managed disk: its size, storage, file, origin and the VMs that use it
    ///
    /// The size is what a guest sees; the sparse file may take less space. A VM also counts as a user if only one of
    /// its checkpoints has the disk. For how a VM attaches the disk, and for disks that are not managed, see
    /// `bell vm show`.
    #[command(after_help = "Examples:\n  bell disk show data\n  bell disk show data -o json")]
    Show {
        /// The disk's name, as listed by `bell disk list`
        name: String,
    },
    /// Create a managed disk, empty or as a copy of an image
    ///
    /// A managed disk is a sparse raw file that the cluster keeps on one of its storages. It takes space only as
    /// the guest writes to it.
    #[command(after_help = "Examples:\n  bell disk create data --size 20G\n  \
        bell disk create web-root --image debian --size 40G --storage fast")]
    Create(NewDiskArgs),
    /// Grow a managed disk, even while a VM uses it
    ///
    /// A disk cannot shrink. The guest must then grow its partitions and file systems.
    #[command(after_help = "Example:\n  bell disk resize data --size 50G")]
    Resize {
        /// The disk's name
        name: String,
        #[command(flatten)]
        size: NewSizeArgs,
    },
    /// Rename a managed disk, even while a VM uses it
    ///
    /// Its file keeps its path, and its VM and checkpoints keep the disk.
    #[command(after_help = "Example:\n  bell disk rename web-0 web-root")]
    Rename {
        /// The disk's name
        name: String,
        /// Its new name
        #[arg(value_parser = parse::volume_name)]
        new_name: String,
    },
    /// Delete a managed disk and all its data
    ///
    /// A disk cannot be deleted while a VM or one of its checkpoints has it.
    #[command(after_help = "Example:\n  bell disk delete data --yes")]
    Delete(DeleteVolumeArgs),
    /// Convert one disk image to a raw VM disk; for a template of many VMs, use `bell image import`
    ///
    /// With --to, the import runs locally and contacts no node, so run it on a machine that has the shared storage
    /// mounted. With --name, it uploads a managed disk from any machine. The disk appears under its final name only
    /// when it is complete. A cancelled or failed import leaves no file behind.
    ///
    /// VHD, VHDX, VMDK and VDI need qemu-img, as does qcow2 with --name, subclusters or a backing file. A file that
    /// the image names, such as a backing file or an extent, is read only if you list it with --with.
    ///
    /// Encrypted images and archives (OVA, tar, zip) are rejected with instructions. Compressed files are
    /// accepted only with --name.
    #[command(after_help = "Examples:\n  \
        bell disk import debian-12-genericcloud-amd64.qcow2 --format qcow2 \\\n      \
        --to /srv/bellwether/web-1.raw --size 20G\n  \
        bell disk import db.vmdk --format vmdk --with db-flat.vmdk --name db-root")]
    Import(ImportArgs),
    /// Check the key file of every encrypted disk, NVRAM and replica
    ///
    /// `current` means that the cluster's recovery key opens it. `former` means that a replaced key still does; the
    /// cluster changes that by itself. The command fails unless all are `current`.
    #[command(after_help = "Example:\n  bell disk keys")]
    Keys,
    /// Save the LUKS passphrase of an encrypted disk, for qemu-img or cryptsetup
    ///
    /// It opens this disk and its checkpoints permanently, even after the recovery key was replaced.
    #[command(after_help = "Example:\n  bell disk export-key web-0 --to web-0.key")]
    ExportKey {
        /// The disk's name, or a path from `bell disk keys`
        name: String,
        /// The file to create; only you can read it
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
    },
}

#[derive(Args, Debug)]
pub struct NewDiskArgs {
    /// A name for the disk
    #[arg(value_parser = parse::volume_name)]
    pub name: String,
    /// Its size, such as 20G or 1.5T [default with --image: the size of the image]
    #[arg(long, value_name = "SIZE", value_parser = parse::disk_mib, required_unless_present = "image")]
    pub size: Option<u64>,
    /// The storage to keep it on [default: default]
    #[arg(long, value_name = "NAME")]
    pub storage: Option<String>,
    /// Fill it with a copy of this image
    #[arg(long, value_name = "NAME")]
    pub image: Option<String>,
    /// Encrypt it; the cluster needs a recovery key [default: as its storage does]
    #[arg(long)]
    pub encrypt: bool,
    /// The pool to create it in [default: none, or the only pool in which you may create disks]
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub pool: Option<String>,
}

// The size for `bell disk resize` and `bell vm disk resize`. A doc comment here would become their help.
#[derive(Args, Debug)]
pub struct NewSizeArgs {
    /// The same as --size
    #[arg(value_name = "SIZE", value_parser = parse::disk_bytes, conflicts_with = "size")]
    positional: Option<u64>,
    /// The new size, such as 40G or 1.5T
    #[arg(long, value_name = "SIZE", value_parser = parse::disk_bytes, required_unless_present = "positional")]
    size: Option<u64>,
}

impl NewSizeArgs {
    pub fn bytes(&self) -> u64 {
        self.size.or(self.positional).unwrap_or_default()
    }
}

#[derive(Args, Debug)]
pub struct DeleteVolumeArgs {
    /// Its name
    pub name: String,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("destination").required(true).args(["to", "name"]))]
pub struct ImportArgs {
    /// The source image: a file or block device on this machine
    pub source: PathBuf,
    /// Format of the source image: raw, qcow2, vhd (or vpc), vhdx, vmdk or vdi; it is never auto-detected
    #[arg(long, value_name = "FORMAT", value_parser = <ImageFormat as FromStr>::from_str)]
    pub format: ImageFormat,
    /// Path of the new disk, which must not exist yet
    #[arg(long, value_name = "PATH")]
    pub to: Option<PathBuf>,
    /// Upload it as a managed disk with this name, instead of writing to a path
    #[arg(long, value_name = "NAME", value_parser = parse::volume_name)]
    pub name: Option<String>,
    /// The storage for the managed disk [default: default]
    #[arg(long, value_name = "NAME", conflicts_with = "to")]
    pub storage: Option<String>,
    /// Grow the new disk to this size, such as 20G or 1.5T [default: the size of the image]
    #[arg(long, value_name = "SIZE", value_parser = parse::disk_mib)]
    pub size: Option<u64>,
    /// A backing file, data file or VMDK extent that the image may use; repeat for each
    #[arg(long, value_name = "FILE")]
    pub with: Vec<PathBuf>,
}
