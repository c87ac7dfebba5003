//! The options of `bell vm create` and `bell vm clone`.

use std::net::IpAddr;
use std::path::PathBuf;

use bellwether_types::network::Cidr;
use bellwether_types::{Arbiter, CpuModel, RestartPolicy};
use clap::Args;

use super::{PcArgs, VmProfileArgs};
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
    /// Memory size, such as 256M or 1.5G; a number without a unit is MiB [default with --image: 1G]
    #[arg(long, value_name = "SIZE", value_parser = parse::memory_mib, required_unless_present_any = ["file", "image"])]
    pub memory: Option<u64>,
    /// Balloon target: how much of its memory the guest should use; see `bell vm set --help` [default: all]
    #[arg(long, value_name = "SIZE", value_parser = parse::memory_target)]
    pub memory_target: Option<u64>,
    /// Number of vCPUs [default: 1]
    #[arg(long, value_name = "N")]
    pub vcpus: Option<u32>,
    /// The number of vCPUs to which `bell vm set --vcpus` can raise the running VM, or `none`
    #[arg(long, value_name = "N", value_parser = parse::max_vcpus)]
    pub max_vcpus: Option<u32>,
    /// The size to which `bell vm set --memory` can raise the running VM, or `none`; it grows in steps of
    /// 128M or more, and the maximum is not reserved
    #[arg(long, value_name = "SIZE", value_parser = parse::max_memory)]
    pub max_memory: Option<u64>,
    /// Boot this kernel directly: a bzImage (a distribution's vmlinuz) or an ELF image with a PVH entry point, as
    /// an absolute path on the shared storage [default: firmware boots the first bootable disk]
    #[arg(long, value_name = "PATH")]
    pub kernel: Option<PathBuf>,
    /// Initial RAM disk for --kernel, as an absolute path on the shared storage
    #[arg(long, value_name = "PATH")]
    pub initrd: Option<PathBuf>,
    /// Kernel command line, for --kernel
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub cmdline: Option<String>,
    /// CPU model: common, host, x86-64-v2, x86-64-v3 or x86-64-v4 [default: common]
    ///
    /// `common` exposes the CPU features that all of the VM's possible owners support. `host` exposes all features
    /// of the node on which the VM starts. An x86-64 level exposes at most the features of that level.
    ///
    /// CPU features are fixed at boot. The VM can migrate to, or be restored on, only nodes that support all of
    /// them. `bell node show` shows a node's CPU, and `bell explain vm` shows which features a node lacks.
    #[arg(long, value_name = "MODEL", value_parser = parse::cpu)]
    pub cpu: Option<CpuModel>,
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
    /// isolated NICs on the same bridge and node), link=down, slot=N, model=virtio|e1000.
    #[arg(long = "nic", value_name = "NIC", value_parser = parse::nic)]
    pub nics: Vec<NicArg>,
    /// Create the VM without a NIC
    #[arg(long, conflicts_with = "nics")]
    pub no_nic: bool,
    /// Possible owners: the only nodes that may run the VM, by name or ID [default: all nodes]
    #[arg(long = "owner", value_name = "NODE,..", value_delimiter = ',')]
    pub owners: Vec<String>,
    /// Restart priority: VMs with a higher number are restarted first [default: 0]
    #[arg(long, value_name = "N")]
    pub priority: Option<u32>,
    /// Failover policy when the VM's node fails: restart or never [default: restart]
    #[arg(long, value_name = "POLICY", value_parser = parse::restart_policy)]
    pub restart: Option<RestartPolicy>,
    /// Split-brain protection when the VM's node loses its lease: storage or lease [default: storage]
    ///
    /// A node loses its lease when it cannot reach the controllers. With `storage`, the VM keeps running: it holds
    /// locks on the shared storage, which prevent another node from starting it.
    ///
    /// With `lease`, the VM is paused when the lease expires. It is restarted elsewhere only with a fence proof
    /// (evidence that the old node can no longer write) from a hardware watchdog, a fence device or an operator.
    /// `bell node show` lists the fence proofs available for a node.
    #[arg(long, value_name = "ARBITER", value_parser = parse::arbiter)]
    pub arbiter: Option<Arbiter>,
    /// Start the VM after creating it
    #[arg(long)]
    pub start: bool,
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
