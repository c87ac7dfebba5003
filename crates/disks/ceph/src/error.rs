//! The errors of managed Ceph on a host.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use bellwether_types::network::Cidr;
use bellwether_types::size::describe;

use crate::device::BYTES_MIN;

/// The cause of a failure. Each message names the remedy too, if there is one for an operator.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {operation} {path}: {cause}")]
    Failed { operation: String, path: PathBuf, cause: String },
    #[error("{program} failed: {last_message:.300}")]
    ProgramFailed { program: PathBuf, last_message: String },

    // The host.
    #[error("only root can run Ceph; set the host up as root")]
    NotRoot,
    #[error("the user `ceph` cannot enter {dir}; run `chmod o+x` on it")]
    DirectoryClosed { dir: PathBuf },
    #[error("{0}; install the package ceph-common")]
    DirectoryNotCreated(Box<Error>),
    #[error("Ceph is not installed; run `apt-get install {}`", .packages.join(" "))]
    NotInstalled { packages: Vec<&'static str> },
    #[error("cannot list this host's addresses: {0}")]
    AddressesUnknown(io::Error),
    #[error("this host has no address in the storage network {network}; give it one")]
    NoAddress { network: Cidr },
    #[error(
        "a Ceph monitor cannot listen on {address}, port {port} ({error}); if another Ceph cluster runs here, \
         use a separate storage network"
    )]
    CannotListen { address: IpAddr, port: u16, error: io::Error },
    #[error(
        "this host belongs to the Ceph cluster {own}; if that is no longer needed, remove {dir} and reboot"
    )]
    OtherCluster { own: String, dir: PathBuf },
    /// The leader has sent a storage network that cannot be parsed.
    #[error("{0}")]
    InvalidNetwork(String),
    /// The thread of a blocking step has panicked, or was cancelled.
    #[error("{0}")]
    WorkAborted(Box<dyn std::error::Error + Send + Sync>),

    // Devices.
    #[error("{path} is not a block device; `lsblk --paths` lists them")]
    NotBlockDevice { path: PathBuf },
    #[error(
        "{path} is in use: it is mounted, or belongs to swap, LVM, RAID or an OSD; choose another device"
    )]
    DeviceInUse { path: PathBuf },
    #[error("{path} has only {}; choose a device of at least {}", describe(*.bytes), describe(BYTES_MIN))]
    DeviceTooSmall { path: PathBuf, bytes: u64 },
    #[error("{path} is read-only; choose another device")]
    DeviceReadOnly { path: PathBuf },
    #[error("{path} overlaps the OSD on {osd}; choose another device")]
    DeviceOverlaps { path: PathBuf, osd: PathBuf },
    #[error("{path} holds data ({found}); to destroy that data, add `--erase {path}`")]
    DeviceHoldsData { path: PathBuf, found: String },
    #[error("{device} is not the device that --erase names; give the same one twice")]
    EraseMismatch { device: String },
    #[error("{device} is a disk of a VM; choose another device")]
    DeviceOfVm { device: String },
    #[error(
        "{device} holds an OSD of this cluster; remove that first with `bell storage ceph remove-disk`"
    )]
    DeviceHoldsOsd { device: String },
    #[error("its device is missing or unreadable")]
    DeviceMissing,

    // Daemons, and commands to them.
    #[error("no monitor has been chosen yet")]
    NoMonitor,
    #[error("the leader has not sent the monitors' key yet")]
    NoMonitorKey,
    #[error("{name} keeps exiting; see {log_dir}/bellwether-{name}.log")]
    DaemonKeepsExiting { name: String, log_dir: String },
    #[error("{name} does not stop")]
    DaemonDoesNotStop { name: String },
    #[error("Ceph does not answer")]
    NoAnswer,
    /// A command has failed, with this message from Ceph's client.
    #[error("{0}")]
    CommandFailed(String),
    #[error("cannot parse the output of `ceph {words}`: {error}")]
    UnreadableOutput { words: String, error: serde_json::Error },
    #[error("`ceph osd new` has printed {id:?}")]
    UnreadableOsdId { id: String },

    // The mount.
    #[error("the leader has not sent this host's key yet")]
    NoHostKey,
    #[error("Ceph is still mounted as {user}, from before this host joined again; reboot the host")]
    MountedAsFormerHost { user: String },
    #[error(
        "the storage cannot be mounted at {path}, which leads through a file or a symbolic link"
    )]
    MountPointIndirect { path: String },
    #[error("the storage cannot be mounted at {path}; unmount or move away what is there")]
    MountPointInUse { path: String },
    #[error("another file system is mounted at {path}; unmount it")]
    OtherFileSystem { path: PathBuf },
    #[error("the kernel has no Ceph client, and {0}; install ceph-fuse")]
    NoClient(Box<Error>),
    /// The mount's client cannot be identified.
    #[error("{0}")]
    ClientUnknown(Box<dyn std::error::Error + Send + Sync>),
}
