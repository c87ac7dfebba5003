//! Why a LUN cannot be examined, mounted or served.

use std::io;
use std::path::{Path, PathBuf};

use bellwether_claim::Refusal;

pub type Result<T, E = LunError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum LunError {
    #[error("cannot {operation} {}: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    /// A program has failed, or a device, an address or a mount point is unfit.
    #[error(transparent)]
    Host(#[from] bellwether_ceph::Error),
    #[error(transparent)]
    Store(#[from] bellwether_member::MemberError),
    #[error("the configuration of the LUNs is damaged: {0}")]
    Decode(#[from] prost::DecodeError),
    #[error("the settings of LUN `{wwid}` are not valid")]
    BadSettings { wwid: String },
    #[error("the LUN is not visible; check the host's SAN login and the array's mapping")]
    NotVisible,
    #[error("no path to the LUN is up")]
    NoPath,
    #[error("the LUN has no multipath device; install multipath-tools, and see `multipath -ll`")]
    NoMultipath,
    #[error("the program `{program}` is missing; install the package {package}")]
    NotInstalled { program: &'static str, package: &'static str },
    #[error("the LUN does not support SCSI-3 persistent reservations")]
    NoReservations,
    #[error("the LUN is in use on this host: it is mounted, or has partitions or volumes that are")]
    InUse,
    #[error("the LUN is still mounted as a storage")]
    StillStorage,
    #[error("the LUN is a disk of a VM")]
    DiskOfVm,
    #[error("the LUN has less than {} MiB", super::examine::BYTES_MIN >> 20)]
    TooSmall,
    #[error("the LUN is read-only")]
    ReadOnly,
    #[error("the LUN does not hold the storage's file system")]
    OtherContents,
    #[error("the LUN holds data ({signatures}), and was not to be erased")]
    HasData { signatures: String },
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("a reservation command has failed: {0}")]
    Reservation(io::Error),
    #[error("a new path to the LUN must be registered")]
    NewPath,
    #[error("the file system or the NFS server has completed no request for {seconds} s")]
    Hung { seconds: u64 },
    #[error("the cluster has ended this server's term")]
    Dismissed,
    #[error("the kernel's NFS server has not asked for its clients' records")]
    NoClientTracking,
    #[error("the grace period could not be ended safely: {0}")]
    GraceFailed(io::Error),
    #[error("no interface of this host has an address in {0}")]
    NoInterface(String),
    #[error("the interface {0}, which is to carry the storage's traffic, has no link")]
    NoLink(String),
    #[error(
        "the loopback interface cannot carry the storage's traffic; give the subnet of another as its network"
    )]
    Loopback,
    #[error(
        "this host's kernel has no IPv6, which the storage's private network uses; boot it without `ipv6.disable`"
    )]
    NoIpv6,
}

pub trait Context<T> {
    fn at(self, operation: &'static str, path: impl AsRef<Path>) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn at(self, operation: &'static str, path: impl AsRef<Path>) -> Result<T> {
        self.map_err(|it| LunError::Io { operation, path: path.as_ref().into(), source: it.into() })
    }
}

/// Writes a setting of the kernel.
pub fn set(path: impl AsRef<Path>, value: &str) -> Result<()> {
    std::fs::write(&path, format!("{value}\n")).at("write", path)
}
