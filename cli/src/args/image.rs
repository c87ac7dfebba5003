//! `bell image …`: the templates from which disks are copied.

use std::path::PathBuf;
use std::str::FromStr;

use bellwether_import::Format as ImageFormat;
use clap::{Args, Subcommand};

use super::{DeleteVolumeArgs, FetchArgs};
use crate::parse;

#[derive(Subcommand, Debug)]
pub enum ImageCommand {
    /// Import a disk image or an ISO from a file or URL
    ///
    /// The image is downloaded, verified, decompressed (xz, gzip, zstd) and converted on this machine, and then
    /// uploaded, so no storage needs to be mounted here. Temporary files go to $TMPDIR or /var/tmp. Every format
    /// except raw needs qemu-img. A cancelled or failed import leaves nothing behind.
    ///
    /// With --on-cluster a node does all that for a URL, as a task that you can leave running with --detach.
    ///
    /// The upload resumes by itself after a lost connection. If the command is killed or gives up, repeat it within
    /// an hour with the same local file, and the upload continues where it stopped.
    ///
    /// A file that the image names, such as a backing file or an extent, is read only if you list it with --with.
    /// An OVA becomes a VM, as with `bell vm import`.
    #[command(after_help = "Examples:\n  \
        bell image import debian-12-genericcloud-amd64.qcow2 --name debian\n  \
        bell image import https://example.org/appliance.raw.xz --name appliance\n  \
        bell image import https://example.org/debian.qcow2 --name debian --on-cluster --detach\n  \
        bell image import debian-12-amd64-netinst.iso --name debian-netinst\n  \
        bell image import patched.qcow2 --with base.qcow2 --name patched")]
    Import(ImageImportArgs),
    /// List the images
    #[command(after_help = "Example:\n  bell image list")]
    List,
    /// Show an image: its size, storage, file, and where it was imported from
    ///
    /// The size is that of a disk created from the image, unless you ask for a larger one. Such disks are independent
    /// copies, so their VMs do not count as users of the image.
    #[command(after_help = "Examples:\n  bell image show debian\n  bell image show debian -o json")]
    Show {
        /// The image's name, as listed by `bell image list`
        name: String,
    },
    /// Delete an image
    ///
    /// Disks that were created from it are independent copies, and keep working. An ISO cannot be deleted while it is
    /// in a CD drive.
    #[command(after_help = "Example:\n  bell image delete debian --yes")]
    Delete(DeleteVolumeArgs),
}

#[derive(Args, Debug)]
pub struct ImageImportArgs {
    #[command(flatten)]
    pub fetch: FetchArgs,
    /// A name for the image, for `bell vm create --image` or `--cdrom`
    #[arg(long, value_name = "NAME", value_parser = parse::volume_name)]
    pub name: String,
    /// Its format after decompression: raw, qcow2, vhd (or vpc), vhdx, vmdk or vdi [default: detected]
    #[arg(long, value_name = "FORMAT", value_parser = <ImageFormat as FromStr>::from_str)]
    pub format: Option<ImageFormat>,
    /// The storage to keep it on [default: default]
    #[arg(long, value_name = "NAME")]
    pub storage: Option<String>,
    /// A backing file, data file or VMDK extent that the image may use; repeat for each
    #[arg(long, value_name = "FILE", conflicts_with = "on_cluster")]
    pub with: Vec<PathBuf>,
}
