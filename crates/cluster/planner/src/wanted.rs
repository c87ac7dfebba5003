//! The VM as it should be. Throughout, `None` means "leave it as it is".

use std::collections::BTreeMap;
use std::fmt;

use bellwether_proto::v1;
use bellwether_types::vm::MachineType;
use bellwether_types::vm::settings::Values;

use crate::current::Volume;

pub(crate) const MIB: u64 = 1 << 20;

/// The default leaves everything as it is.
#[derive(Clone, Default, Debug)]
pub struct WantedVm {
    pub power: Option<Power>,
    pub name: Option<String>,
    pub pool: Option<String>,
    pub settings: Values,
    pub tags: Option<BTreeMap<String, String>>,
    /// The key-value pairs for the guest.
    pub values: Option<BTreeMap<String, String>>,
    /// An empty command removes the monitor.
    pub monitor: Option<v1::ApplicationMonitor>,

    /// In the same form as [`CurrentVm::possible_owners`](crate::CurrentVm::possible_owners).
    pub possible_owners: Option<Vec<String>>,
    /// Likewise, best first.
    pub preferred_owners: Option<Vec<String>>,
    pub anti_affinity: Option<BTreeMap<String, String>>,
    pub affinity: Option<BTreeMap<String, String>>,
    pub start_after: Option<Vec<String>>,

    pub machine: Option<MachineType>,
    pub machine_revision: Option<MachineRevision>,
    pub boot_order: Option<Vec<String>>,
    pub oem_strings: Option<Vec<String>>,
    pub cdrom: Option<Cd>,
    pub second_cdrom: Option<Cd>,

    /// Whether all writable disks are encrypted.
    pub encrypt: Option<bool>,
    /// Any other of [`CurrentVm::disks`](crate::CurrentVm::disks) is detached.
    pub disks: Option<Vec<WantedDisk>>,
    /// Any other NIC is removed.
    pub nics: Option<Vec<WantedNic>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Power {
    Running,
    Stopped,
    Paused,
    Saved,
    #[default]
    Absent,
}

impl Power {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Paused => "paused",
            Self::Saved => "saved",
            Self::Absent => "absent",
        }
    }

    pub fn from_word(word: &str) -> Option<Self> {
        let all = [Self::Running, Self::Stopped, Self::Paused, Self::Saved, Self::Absent];
        all.into_iter().find(|it| it.as_str() == word)
    }
}

impl fmt::Display for Power {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[derive(Clone, Copy, Debug)]
pub enum MachineRevision {
    Exactly(u32),
    /// The VM keeps a higher revision.
    AtLeast(u32),
}

/// The contents of a CD drive. As in the API, an empty text means no CD.
#[derive(Clone, Debug)]
pub enum Cd {
    Path(String),
    Image(String),
}

#[derive(Clone, Debug)]
pub struct WantedDisk {
    pub id: DiskId,
    /// The managed disk with the wanted name, if there is one. A VM that lacks it gets it, instead of a new disk.
    pub existing: Option<Volume>,
    /// Only a new disk takes it.
    pub image: Option<String>,
    pub size: Option<Size>,
    pub storage: Option<String>,
    pub options: DiskOptions,
}

/// How a wanted disk is recognised among those of the VM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DiskId {
    /// The managed disk of this name.
    Name(String),
    Path(String),
    /// The VM's first disk. Only a new VM may lack it.
    First,
    /// The next managed disk that no other entry names.
    Next,
}

#[derive(Clone, Copy, Debug)]
pub enum Size {
    Bytes(u64),
    /// A disk has this size if it rounds up to it.
    Mib(u64),
}

impl Size {
    pub const fn bytes(self) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Mib(mib) => mib.saturating_mul(MIB),
        }
    }
}

/// The fields of [`v1::Disk`].
#[derive(Clone, Default, Debug)]
pub struct DiskOptions {
    pub burst_ms: Option<u32>,
    pub bus: Option<String>,
    pub cache: Option<String>,
    pub discard: Option<String>,
    pub format: Option<String>,
    pub iops: Option<u32>,
    pub mib_s: Option<u32>,
    pub on_error: Option<String>,
    pub read_only: Option<bool>,
    /// It cannot change while the disk is attached.
    pub sector_bytes: Option<u32>,
    pub serial: Option<String>,
    pub slot: Option<u32>,
}

/// A NIC is recognised by its address, then by its place, then by its position.
#[derive(Clone, Default, Debug)]
pub struct WantedNic {
    pub mac: Option<String>,
    pub place: Option<Place>,
    pub isolated: Option<bool>,
    /// Only a new NIC takes it.
    pub link: Option<String>,
    pub mbit_s: Option<u32>,
    pub model: Option<String>,
    pub slot: Option<u32>,
    pub spoofing: Option<String>,
    pub trunk: Option<String>,
}

/// The network, bridge or TAP device of a NIC.
#[derive(Clone, Debug)]
pub enum Place {
    /// By its name, which the cluster resolves.
    Network(String),
    /// With the fields of [`v1::Nic`]. `label` is what the user called it.
    Host { label: String, bridge: String, vlan: u32, tap: String },
}
