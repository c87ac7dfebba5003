//! `bell disk …`: images, before a VM has them.

use std::path::PathBuf;
use std::str::FromStr;

use bellwether_types::DiskFormat;
use clap::{Args, Subcommand};

use crate::parse;

#[derive(Subcommand, Debug)]
pub enum ImageCommand {
    /// Make a raw disk for a VM out of an image, such as the cloud image of a distribution
    ///
    /// The work is done here, and no node is asked: run this on a machine that has the shared storage mounted.
    /// The disk has its name when all of it is on the storage; what is called off or fails leaves nothing.
    /// An image that is encrypted, or rests on another one, is refused with what to do. So are other
    /// formats (VMDK, VDI, VHD, VHDX), compressed files and archives (OVA, tar, zip).
    #[command(after_help = "Example:\n  \
        bell disk import debian-12-genericcloud-amd64.qcow2 --format qcow2 \\\n      \
        --to /srv/bellwether/web-1.raw --size 20G")]
    Import(ImportArgs),
}

#[derive(Args, Debug)]
pub struct ImportArgs {
    /// The image: a file or a device of this machine
    pub source: PathBuf,
    /// Its format, raw or qcow2: it is given, never guessed
    #[arg(long, value_name = "FORMAT", value_parser = <DiskFormat as FromStr>::from_str)]
    pub format: DiskFormat,
    /// The disk to make, where nothing has this name yet
    #[arg(long, value_name = "PATH")]
    pub to: PathBuf,
    /// Make it larger than the image, to this size, like 20G or 1.5T
    #[arg(long, value_name = "SIZE", value_parser = parse::disk_mib)]
    pub size: Option<u64>,
}
