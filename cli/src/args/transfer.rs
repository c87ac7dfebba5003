//! `bell vm import` and `bell vm export`: VMs as OVA files.

use std::path::PathBuf;
use std::str::FromStr;

use bellwether_import::{Checksum, Location};
use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};

use super::ImportHardwareArgs;

/// Export a VM that is not running as an OVA file
///
/// The OVA has the VM's name, vCPUs, memory, hardware settings, NICs and disks (as streamOptimized VMDK). It leaves
/// out the cloud-init seed, a kernel file, the CD, UEFI variables, TPM state, checkpoints, saved memory, MAC addresses
/// and placement rules.
///
/// A node writes the OVA on a storage, and this command then downloads and deletes it. The file appears only when it
/// is complete. With --detach and without --to, the cluster keeps the OVA for a day: --list shows it,
/// --from downloads it, and --delete deletes it.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell vm export web-1 --to web-1.ova\n  \
    bell vm export web-1 --detach\n  \
    bell vm export --list\n  \
    bell vm export --from web-1-5f0c3a1e --to web-1.ova")]
pub struct ExportArgs {
    /// The VM's name or ID; with --from it is optional, and the export must be of this VM
    #[arg(required_unless_present_any = ["from", "list", "delete"])]
    pub vm: Option<String>,
    /// The OVA file to write, which must not exist yet; required without --detach
    #[arg(long, value_name = "FILE")]
    pub to: Option<PathBuf>,
    /// The storage for the OVA and its temporary files [default: that of the VM's first disk]
    #[arg(long, value_name = "NAME")]
    pub storage: Option<String>,
    /// Download this export instead of writing a new one
    #[arg(long, value_name = "EXPORT", conflicts_with = "storage")]
    pub from: Option<String>,
    /// List the exports that the cluster keeps
    #[arg(long, conflicts_with_all = ["vm", "to", "storage", "from", "delete"])]
    pub list: bool,
    /// Delete this export without downloading it
    #[arg(long, value_name = "EXPORT", conflicts_with_all = ["vm", "to", "storage", "from"])]
    pub delete: Option<String>,
    /// With --delete, do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

/// Create a VM from an OVA file or URL, or from an .ovf file beside its disks
///
/// The VM gets the appliance's vCPUs, memory, NICs and disks, and is left stopped unless you give --start. The disks become the managed disks
/// NAME-0, NAME-1 and so on. An ISO in its CD drive becomes the image NAME-cd, and is inserted. Names that are in
/// use are skipped.
///
/// The OVA's firmware, controllers, NIC types and operating system decide whether the VM gets UEFI, a display, a TPM,
/// SATA disks and e1000 NICs. The command prints its choice, and the hardware options override it.
///
/// The OVA is uploaded, and a node converts it. With --detach, the command ends after the upload. An import that fails
/// or is cancelled leaves nothing behind.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell vm import appliance.ova\n  \
    bell vm import export/db.ovf --configuration large --memory 16G\n  \
    bell vm import https://example.org/wiki.ova --name wiki --storage fast --network lan")]
pub struct VmImportArgs {
    #[command(flatten)]
    pub fetch: FetchArgs,
    /// A name for the VM [default: the name in the OVA]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// The storage for its disks [default: default]
    #[arg(long, value_name = "NAME")]
    pub storage: Option<String>,
    /// The network for its NICs [default: `default`, if it exists]
    #[arg(long, value_name = "NAME")]
    pub network: Option<String>,
    /// Start the VM after importing it
    #[arg(long)]
    pub start: bool,
    #[command(flatten)]
    pub hardware: ImportHardwareArgs,
}

// Where an import gets its file. A doc comment here would become the help of the commands that include it.
#[derive(Args, Debug)]
pub struct FetchArgs {
    /// A file on this machine, or an http or https URL
    #[arg(value_name = "FILE|URL", value_parser = OsStringValueParser::new().try_map(Location::parse))]
    pub source: Location,
    /// The checksum of the file as published, before decompression: sha256:HEX, sha512:HEX, or just HEX
    #[arg(long, value_name = "CHECKSUM", value_parser = <Checksum as FromStr>::from_str)]
    pub checksum: Option<Checksum>,
    /// Have a node download the URL instead of this machine; needs the permission volume.fetch
    #[arg(long)]
    pub on_cluster: bool,
}
