//! `bell vm import`, `bell vm cutover` and `bell vm export`: VMs as OVA files, and the VMs of other products.

use std::path::PathBuf;
use std::str::FromStr;

use bellwether_import::{Checksum, Location};
use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};

use super::ImportHardwareArgs;
use crate::parse;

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

/// Import an OVA, or VMs of VMware, Proxmox VE, libvirt or Hyper-V
///
/// The source decides whether a VM gets UEFI, a display, a TPM, SATA disks and e1000 NICs. The command prints its
/// choice, and the hardware options override it. The VM is left stopped unless you give --start. An import that fails
/// or is cancelled leaves nothing behind.
///
/// An OVA file or URL, or an .ovf file beside its disks, becomes one VM with the appliance's vCPUs, memory, NICs and
/// disks. The disks become the managed disks NAME-0, NAME-1 and so on. An ISO in its CD drive becomes the image
/// NAME-cd, and is inserted. Names that are in use are skipped. The OVA is uploaded, and a node converts it.
///
/// A description is the file in which another product defines a VM: a .vmx of VMware, a .conf of Proxmox VE, the .xml
/// of libvirt, or the .json that the inventory script writes on Hyper-V. Give up to 1,000 of them, or directories,
/// which are searched four levels deep. Each VM keeps its firmware, disk order, MAC addresses and SMBIOS UUID. Shut
/// the VMs down first, and begin with --dry-run.
///
/// Their disks are looked for below the description's directory and each --disk-dir. A node that finds them there
/// reads them in place, which needs the permission host.paths. Otherwise this machine uploads them. All VMs are
/// planned first, and nothing is imported if one is blocked. They are then imported one after the other; a failure
/// does not stop the rest, but Ctrl-C does.
///
/// With --warm, the VMs keep running while their disks are copied. Each copy then waits in the cluster, and `bell vm
/// cutover` later brings only the changes and creates the VM. For libvirt and Proxmox VE, run the command on the VMs'
/// host. To resume an interrupted copy, repeat the command within an hour.
///
/// With --detach, the command uploads what it must, and prints the tasks without waiting for them.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell vm import appliance.ova\n  \
    bell vm import export/db.ovf --configuration large --memory 16G\n  \
    bell vm import https://example.org/wiki.ova --name wiki --storage fast --network lan\n  \
    bell vm import /mnt/datastore1 --map-network 'VM Network=lan' --dry-run\n  \
    bell vm import 100.conf 101.conf --disk-dir /mnt/pve/images --map-network vmbr0.20=dmz\n  \
    bell vm import /srv/bellwether/staging/db/db.vmx --adopt --start\n  \
    bell vm import /etc/libvirt/qemu/web.xml --disk-dir /srv/images --warm --tag wave=1")]
pub struct VmImportArgs {
    /// One OVA or .ovf file, or its http or https URL; or descriptions, and directories that have some
    #[arg(required = true, value_name = "FILE|URL", value_parser = OsStringValueParser::new().try_map(Location::parse))]
    pub sources: Vec<Location>,
    #[command(flatten)]
    pub download: DownloadArgs,
    /// A name for the VM, if there is only one [default: the name in the source]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// The storage for the disks [default: default; with --adopt, the one that the files are on]
    #[arg(long, value_name = "NAME")]
    pub storage: Option<String>,
    /// The network for an OVA's NICs, or for those of a description whose network is not mapped and has no namesake
    /// here [default: `default`, if it exists]
    #[arg(long, value_name = "NAME")]
    pub network: Option<String>,
    /// The pool to create the VMs in [default: none]
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub pool: Option<String>,
    /// Start each VM after importing it; with --warm, after its cutover
    #[arg(long)]
    pub start: bool,
    /// Show what would be kept, changed and refused, and import nothing
    #[arg(long, conflicts_with = "on_cluster")]
    pub dry_run: bool,
    #[command(flatten)]
    pub descriptions: DescriptionArgs,
    #[command(flatten)]
    pub hardware: ImportHardwareArgs,
}

// The options that an OVA does not take. A doc comment here would become the help of `bell vm import`.
#[derive(Args, Debug)]
#[command(next_help_heading = "Descriptions of other products")]
pub struct DescriptionArgs {
    /// Connect the NICs of a port group, bridge or switch to a network here; FROM is NAME or NAME.VLAN, and TO is a
    /// network or bridge:NAME; can be repeated
    #[arg(long, value_name = "FROM=TO", value_parser = parse::network_mapping)]
    pub map_network: Vec<(String, String)>,
    /// Also look for disks below this directory, on the nodes and on this machine; can be given 15 times
    #[arg(long, value_name = "DIR")]
    pub disk_dir: Vec<PathBuf>,
    /// Take raw files and flat VMDKs that are on a storage of the cluster without copying them. Unless the storage has
    /// reflinks, the files are moved, and the source VM can no longer start
    #[arg(long)]
    pub adopt: bool,
    /// Copy the disks while the VMs run, and leave the rest to `bell vm cutover`
    #[arg(long, conflicts_with = "adopt")]
    pub warm: bool,
    /// The QMP socket of the QEMU that runs the VM, if there is only one VM [default: the monitor of libvirt or Proxmox
    /// VE on this machine]
    #[arg(long, value_name = "SOCKET", requires = "warm")]
    pub qmp: Option<PathBuf>,
    /// Have virt-v2v-in-place install virtio drivers in each guest, which then gets virtio devices; with --warm, at
    /// the cutover
    #[arg(long)]
    pub convert: bool,
    /// Add a tag to each VM, such as wave=1, by which `bell vm cutover` can select it; can be repeated
    #[arg(long = "tag", value_name = "KEY[=VALUE]", value_parser = parse::tag)]
    pub tags: Vec<(String, String)>,
    /// Do not add a udev rule to Linux guests that keeps the names of their NICs
    #[arg(long)]
    pub no_nic_names: bool,
    /// Do not ask whether the sources are off where nothing shows that, or whether --adopt may move files
    #[arg(short, long)]
    pub yes: bool,
}

/// Finish warm imports: copy the last changes, and create the VMs
///
/// `bell vm import --warm` copies a VM's disks while it runs. Then:
///
///     bell vm cutover --list          shows the copies
///     bell vm cutover web --test      boots a clone on an isolated network; the source keeps running
///     (shut the source down, and turn its autostart and HA off)
///     bell vm cutover web --start     copies the changes, and creates and starts the VM
///
/// All VMs are planned first, and nothing is changed if one is blocked. They are then cut over one
/// after the other; a failure does not stop the rest, but Ctrl-C does. A cutover that fails keeps
/// the copy, so you can repeat it. --discard deletes it.
///
/// The changes come from QEMU's dirty bitmap or Hyper-V's differencing disk. Without those, every
/// block is compared, which takes as long as reading the disk. --dry-run shows which applies.
///
/// If the disks were uploaded, run this command on the machine that uploaded them. The description
/// is read again, so the VM gets its latest settings. On Hyper-V, run the export script again after
/// the shutdown. The source's data stays as it is: to go back, stop the new VM and start the old one.
#[derive(Args, Debug)]
#[command(
    verbatim_doc_comment,
    after_help = "Examples:\n  bell vm cutover --list\n  \
    bell vm cutover web --test --keep 15m\n  \
    bell vm cutover --tag wave=1 --dry-run\n  \
    bell vm cutover --tag wave=1 --start\n  \
    bell vm cutover db --description /mnt/export/db.json --disk-dir /mnt/hyperv"
)]
pub struct CutoverArgs {
    /// The names of one or more warm imports
    #[arg(value_name = "NAME", value_parser = parse::name, required_unless_present_any = ["tags", "all", "list"])]
    pub names: Vec<String>,
    /// Select the warm imports that have this tag; if repeated, those that have all of them
    #[arg(long = "tag", value_name = "KEY[=VALUE]", value_parser = parse::tag_filter, conflicts_with = "names")]
    pub tags: Vec<String>,
    /// Select all warm imports
    #[arg(long, conflicts_with_all = ["names", "tags"])]
    pub all: bool,
    /// List the warm imports, or the selected ones
    #[arg(long, conflicts_with_all = ["test", "convert"], conflicts_with_all = CUTOVER_ONLY)]
    pub list: bool,
    /// Delete the copies, and remove their dirty bitmaps from the sources that this host runs; cannot be used with
    /// --dry-run
    #[arg(long, conflicts_with_all = ["list", "test", "convert"], conflicts_with_all = CUTOVER_ONLY)]
    pub discard: bool,
    /// Show how the changes would be found and what blocks each VM, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Start each VM as soon as it is created, even if its import had no --start
    #[arg(long)]
    pub start: bool,
    /// Install virtio drivers in each guest, even if its import had no --convert
    #[arg(long)]
    pub convert: bool,
    /// Do not install virtio drivers, even if the import had --convert
    #[arg(long, conflicts_with = "convert")]
    pub no_convert: bool,
    /// Add to the network mappings of the import, or replace one; can be repeated
    #[arg(long, value_name = "FROM=TO", value_parser = parse::network_mapping)]
    pub map_network: Vec<(String, String)>,
    /// Compare every block; needed if the base of a source disk has changed since the copy
    #[arg(long)]
    pub compare: bool,
    /// The source's description, if there is only one VM [default: the one from libvirt, or the file of the import]
    #[arg(long, value_name = "FILE")]
    pub description: Option<PathBuf>,
    /// Look for the disks below this directory, in place of the directories of the import; can be given 15 times
    #[arg(long, value_name = "DIR")]
    pub disk_dir: Vec<PathBuf>,
    /// Do not ask whether the sources are off where nothing shows that, or before --discard
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub test: WarmTestArgs,
}

/// The options that `--list`, `--test` and `--discard` do not take.
const CUTOVER_ONLY: [&str; 7] =
    ["dry_run", "no_convert", "map_network", "start", "compare", "description", "disk_dir"];

// A doc comment here would become the help of `bell vm cutover`.
#[derive(Args, Debug)]
#[command(next_help_heading = "Test boots")]
pub struct WarmTestArgs {
    /// Do not cut over, but boot a clone of each copy on an isolated network, and delete it. The test passes when
    /// qemu-guest-agent answers in the guest
    #[arg(long, conflicts_with_all = CUTOVER_ONLY)]
    pub test: bool,
    /// How long the guest agent has to answer [default: 10m]
    #[arg(long, value_name = "TIME", requires = "test", value_parser = parse::whole_seconds)]
    pub agent_wait: Option<u32>,
    /// Keep the clone for this long afterwards, to look at its screen; Ctrl-C ends that early
    #[arg(long, value_name = "TIME", requires = "test", value_parser = parse::whole_seconds)]
    pub keep: Option<u32>,
}

// Where an import gets its file. A doc comment here would become the help of the commands that include it.
#[derive(Args, Debug)]
pub struct FetchArgs {
    /// A file on this machine, or an http or https URL
    #[arg(value_name = "FILE|URL", value_parser = OsStringValueParser::new().try_map(Location::parse))]
    pub source: Location,
    #[command(flatten)]
    pub download: DownloadArgs,
}

// How an import gets its file.
#[derive(Args, Debug)]
pub struct DownloadArgs {
    /// The checksum of the file as published, before decompression: sha256:HEX, sha512:HEX, or just HEX
    #[arg(long, value_name = "CHECKSUM", value_parser = <Checksum as FromStr>::from_str)]
    pub checksum: Option<Checksum>,
    /// Have a node download the URL instead of this machine; needs the permission volume.fetch
    #[arg(long)]
    pub on_cluster: bool,
}
