//! The grants: the files and operations that a jailed process may request. The agent writes them, and the jailer
//! enforces them.
//!
//! A jailer outlives its agent, so it may read grants that a later release wrote: add keys, and never rename one.

use std::ffi::OsStr;
use std::io;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use bellwether_types::vm::NicSpec;
use bellwether_types::{BootId, Mac, NodeId, VmId};
use serde::{Deserialize, Serialize};

use crate::tcp::Ports;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grants {
    /// The runner's identity and limits. Set only for a VMM.
    pub runner: Option<RunnerGrant>,
    /// The VMs whose state files the process may decrypt.
    pub keys_of: Vec<VmId>,
    /// The VM's disks. The process can open them only through the jailer's `LockService`, which also locks them.
    pub disks: Vec<DiskGrant>,
    pub files: Vec<FileGrant>,
    /// The Unix sockets to which the process may connect.
    pub sockets: Vec<PathBuf>,
    pub nics: Vec<NicGrant>,
    /// Whether the process may have the jailer start `swtpm`.
    pub tpm: bool,
    /// The address and ports on which a VMM may listen for an incoming migration.
    pub listen: Option<Ports>,
    /// The destination to which a VMM may connect for an outgoing migration.
    pub peer: Option<SocketAddr>,
}

/// The identity and limits under which a VMM may take its VM's claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunnerGrant {
    pub vm_id: VmId,
    pub node: NodeId,
    pub boot_id: BootId,
    pub claim: PathBuf,
    /// The highest epoch under which the VMM may take the claim.
    pub epoch_max: u64,
    /// The longest `pause_ms` that the VMM may record in its pause promise. A successor waits for that long.
    pub pause_ms: u32,
    pub lease_page: PathBuf,
    /// The root directories of the storages that were tested and found to support fencing by ownership.
    pub by_owner: Vec<PathBuf>,
}

#[cfg(test)]
impl RunnerGrant {
    pub(crate) fn at(home: &Path) -> Self {
        Self {
            vm_id: VmId::from_uuid(uuid::Uuid::nil()),
            node: NodeId(1),
            boot_id: BootId::from_uuid(uuid::Uuid::nil()),
            claim: home.join("claim"),
            epoch_max: 1,
            pause_ms: 0,
            lease_page: home.join("lease"),
            by_owner: Vec::new(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskGrant {
    pub path: PathBuf,
    pub read_only: bool,
}

/// The host's side of a NIC. A VMM gets a tap only with exactly these settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicGrant {
    pub bridge: String,
    /// An existing tap in place of a bridge, or else the trunk, as in the NIC's options.
    pub tap: String,
    /// The NIC's MAC address. The new tap's name is derived from it, and the firewall's rules match on that name.
    pub mac: Option<Mac>,
    pub vlan: u16,
    pub isolated: bool,
}

impl NicGrant {
    /// The grant for a NIC, whose MAC address must already be set ([`NicSpec::named_at`]).
    pub fn of(nic: &NicSpec) -> Self {
        let (bridge, tap) = (nic.bridge.clone(), nic.options.tap.clone());
        Self { bridge, tap, mac: nic.mac, vlan: nic.options.vlan, isolated: nic.options.isolated }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileGrant {
    pub path: PathBuf,
    pub reach: Reach,
    /// Whether the process may also create, write, link, rename and remove regular files and directories.
    pub writable: bool,
}

/// Which paths a grant covers. Symbolic links are followed only in the granted path itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reach {
    File,
    /// The entries in the path's directory whose names begin with the path's last component, and everything below them.
    Prefix,
    /// The directory and everything below it.
    Tree,
}

impl FileGrant {
    pub fn read(path: impl Into<PathBuf>, reach: Reach) -> Self {
        Self { path: path.into(), reach, writable: false }
    }

    pub fn write(path: impl Into<PathBuf>, reach: Reach) -> Self {
        Self { path: path.into(), reach, writable: true }
    }

    /// Splits a path that this grant covers in two: the part that the grant names, and the rest, which the jailed
    /// process chose.
    pub(crate) fn split<'a>(&'a self, path: &'a Path) -> Option<(&'a Path, &'a Path)> {
        let base = match self.reach {
            Reach::File | Reach::Tree => self.path.as_path(),
            Reach::Prefix => self.path.parent()?,
        };
        let rest = path.strip_prefix(base).ok()?;
        let starts_with =
            |prefix: &OsStr| rest.as_os_str().as_bytes().starts_with(prefix.as_bytes());
        let is_covered = match self.reach {
            Reach::File => rest.as_os_str().is_empty(),
            Reach::Prefix => self.path.file_name().is_some_and(starts_with),
            Reach::Tree => true,
        };
        let stays_below = rest.components().all(|it| matches!(it, Component::Normal(_)));
        (is_covered && stays_below).then_some((base, rest))
    }
}

impl Grants {
    /// Replaces the file atomically.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        let staged = path.with_added_extension("new");
        crate::fs::replace_with(path, &staged, 0o600, &serde_json::to_vec(self)?)
    }

    pub fn load(path: &Path) -> io::Result<Self> {
        // Change the error kind. A caller would take NotFound to mean that the file it asked for is missing, not the
        // grants file.
        let unreadable = |error| io::Error::other(format!("read `{}`: {error}", path.display()));
        Ok(serde_json::from_slice(&std::fs::read(path).map_err(unreadable)?)?)
    }
}
