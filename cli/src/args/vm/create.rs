//! The options of `bell vm create` and `bell vm clone`.

use std::net::IpAddr;
use std::path::PathBuf;

use bellwether_types::network::Cidr;
use clap::Args;

use super::{NewSettings, PcArgs, VmProfileArgs};
use crate::args::RuleArgs;
use crate::parse::{self, DiskArg, NicArg};

#[derive(Args, Debug, Default)]
pub struct CreateArgs {
    /// VM name: letters, digits and hyphens, unique in the cluster
    #[arg(required_unless_present = "file")]
    pub name: Option<String>,
    /// Read the specification from a .toml or .json file of at most 1 MiB
    #[arg(short, long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Make the first disk a copy of this image, and set the guest up with cloud-init
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub image: Option<String>,
    /// Size of the disk that --image creates, such as 20G [default: the size of the image]
    #[arg(long, value_name = "SIZE", value_parser = parse::disk_bytes)]
    pub disk_size: Option<u64>,
    /// Storage for the new disks that do not name one [default: default]
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub storage: Option<String>,
    /// Encrypt its disks and NVRAM; the cluster needs a recovery key [default: as their storage does]
    #[arg(long)]
    pub encrypt: bool,
    /// The pool to create it in [default: none, or the only pool in which you may create VMs]
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub pool: Option<String>,
    /// SMBIOS OEM string (type 11), for passing first-boot settings to the guest; can be repeated
    #[arg(long = "oem-string", value_name = "TEXT")]
    pub oem_strings: Vec<String>,
    /// Add a disk: size=SIZE, name=NAME or path=PATH,format=raw; can be repeated
    ///
    /// size=SIZE[,storage=NAME][,image=NAME][,name=NAME] creates a managed disk, empty or as a copy of an image.
    /// name=NAME attaches an existing managed disk. path=PATH,format=raw and path=PATH,format=qcow2,readonly attach
    /// a file on the shared storage.
    ///
    /// Further comma-separated options: readonly, serial=TEXT, on-error=stop|report (on an I/O error, pause the VM
    /// or report the error to the guest), discard=unmap|ignore, cache=none|host (direct I/O or the host's page
    /// cache), bandwidth=RATE (limit in bytes per second: 50M is 50 MiB/s), iops=N (limit in requests per second),
    /// burst-ms=N (burst allowance), slot=N, bus=virtio|sata, sector-size=512|4096 (virtio only).
    /// To put a comma in the path, double it: path=/srv/a,,b.raw
    #[arg(long = "disk", value_name = "DISK", value_parser = parse::disk)]
    pub disks: Vec<DiskArg>,
    /// Add a NIC: network=NAME, bridge=NAME or tap=NAME; can be repeated [default with --image: network=default]
    ///
    /// Further comma-separated options: mac=ADDRESS, vlan=N, bandwidth=RATE (limit in each direction, such as
    /// 100Mbit or 10Gbit), spoofing=allow (allow other source addresses), isolated=yes (block traffic between
    /// isolated NICs on the same bridge and node), link=down, slot=N, model=virtio|e1000,
    /// trunk=10+20-29|all|none (VLANs whose tagged frames it carries).
    #[arg(long = "nic", value_name = "NIC", value_parser = parse::nic)]
    pub nics: Vec<NicArg>,
    /// Create the VM without a NIC
    #[arg(long, conflicts_with = "nics")]
    pub no_nic: bool,
    /// Possible owners: the only nodes that may run the VM, by name or ID [default: all nodes]
    #[arg(long = "owner", value_name = "NODE,..", value_delimiter = ',')]
    pub owners: Vec<String>,
    /// Start the VM after creating it
    #[arg(long)]
    pub start: bool,
    #[command(flatten)]
    pub settings: NewSettings,
    #[command(flatten)]
    pub pc: PcArgs,
    #[command(flatten)]
    pub cloud_init: CloudInitArgs,
    #[command(flatten)]
    pub profile: VmProfileArgs,
    #[command(flatten)]
    pub rules: RuleArgs,
}

#[derive(Args, Clone, PartialEq, Debug, Default)]
#[command(next_help_heading = "First boot (cloud-init)")]
pub struct CloudInitArgs {
    /// Allow SSH logins with the public keys in this file, such as ~/.ssh/id_ed25519.pub; can be repeated
    ///
    /// The file has one key on each line, or keys in the format of RFC 4716, which PuTTY saves. A VM can have at
    /// most 32 keys.
    #[arg(long = "ssh-key", value_name = "FILE")]
    pub ssh_keys: Vec<PathBuf>,
    /// The user to create for logins [default: the image's default user]
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub user: Option<String>,
    /// The guest's host name [default: the VM's name]
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub hostname: Option<String>,
    /// Pass this file to cloud-init: a #cloud-config document, a script, or either compressed with gzip; at most
    /// 256 KiB
    #[arg(long, value_name = "FILE")]
    pub user_data: Option<PathBuf>,
    #[command(flatten)]
    pub network: StaticAddressArgs,
    /// Create no cloud-init seed, for an image that does not use cloud-init
    #[arg(long, conflicts_with_all = ["ssh_keys", "user", "hostname", "user_data", "address", "gateway", "dns"])]
    pub no_cloud_init: bool,
}

#[derive(Args, Clone, PartialEq, Debug, Default)]
pub struct StaticAddressArgs {
    /// Static address of the first NIC, such as 192.0.2.10/24; not for `nat` and `isolated` networks, which assign
    /// addresses themselves [default: DHCP]
    #[arg(long, value_name = "CIDR", value_parser = parse::interface_address)]
    pub address: Option<Cidr>,
    /// Default gateway, for --address
    #[arg(long, value_name = "IP")]
    pub gateway: Option<IpAddr>,
    /// DNS server, for --address; can be repeated
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    pub dns: Vec<IpAddr>,
}

#[derive(Args, Debug)]
pub struct VmCloneArgs {
    /// Name or ID of the VM to copy
    pub vm: String,
    /// Name of the new VM
    pub name: String,
    /// Storage for the copied disks [default: the storage of each managed disk, otherwise `default`]
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub storage: Option<String>,
    /// Start the clone after creating it
    #[arg(long)]
    pub start: bool,
    #[command(flatten)]
    pub network: StaticAddressArgs,
}
