//! The cluster's named storages, managed files and networks.
//!
//! A managed file (a *volume*) is recorded before it is created and forgotten after it is removed, so that no crash
//! leaves a file that the cluster does not know:
//!
//! ```text
//!   AddVolume --> Creating -- FinishVolume --> Ready -- DeleteVolume --> Deleting -- ForgetVolume --> (gone)
//!                     \------------------ DeleteVolume ------------------^
//! ```
//!
//! The leader removes the files of `Deleting` volumes, and deletes `Creating` volumes that no running request is
//! working on.

pub(crate) mod apply;
mod purge;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bellwether_types::network::FirewallRule;
use bellwether_types::vm::{DiskBus, DiskSpec, Spec};
use bellwether_types::{Epoch, NodeId, VmId};

use crate::command::Rejection;
use crate::network::address_filter::AddressException;
use crate::network::{Network, PortForward};
use crate::state::{State, Vm};
use crate::vm::hardware::HardwareChange;
use crate::vm::profile::Quarantine;

/// The name of the storage that the cluster was created with.
pub const DEFAULT_STORAGE: &str = "default";
/// The largest volume: 64 TiB.
pub const VOLUME_BYTES_MAX: u64 = 64 << 40;
pub(crate) const NAME_LEN_MAX: usize = 80;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Catalog {
    /// The storages by name, except the default storage.
    pub storages: BTreeMap<String, Storage>,
    /// The storages that an event has reported as nearly full.
    pub low_on_space: BTreeSet<String>,
    /// The storages whose new disks and replicas are encrypted.
    pub encrypting: BTreeSet<String>,
    /// The volumes, by path.
    pub volumes: BTreeMap<String, Volume>,
    /// The networks, by name.
    pub networks: BTreeMap<String, Network>,
    /// The number of the newest network. Numbers are not reused.
    pub last_network: u32,
    /// The disks that were detached from a quarantined VM, by path. A VM that attaches such a disk is quarantined too.
    pub quarantined: BTreeMap<String, Quarantine>,
    /// Maps the path of a disk to a VM that is being deleted. The commit that deletes the VM also deletes the disk.
    pub purged_by: BTreeMap<String, VmId>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Storage {
    pub path: PathBuf,
    /// The text in the storage's marker file; empty for the default storage.
    pub marker: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VolumeKind {
    Disk,
    Image,
    /// A cloud-init seed. It is deleted when no VM refers to it.
    Seed,
    /// A disk's copy in a checkpoint of a stopped VM.
    Snapshot,
    /// A kernel or initrd that was restored from a backup. It is deleted when no VM refers to it.
    Kernel,
    /// A VM's UEFI variables and TPM state. The volume is deleted when no VM refers to it.
    Nvram,
    /// An uploaded file that an import converts. It never becomes `Ready`, so it is deleted when its task ends.
    Upload,
    /// An OVA that waits for its download.
    Export,
}

impl VolumeKind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Image => "image",
            Self::Seed => "seed",
            Self::Snapshot => "snapshot",
            Self::Kernel => "kernel",
            Self::Nvram => "nvram",
            Self::Upload => "upload",
            Self::Export => "export",
        }
    }

    /// The kind of the volume for a copy of this disk.
    pub fn for_copy_of(disk: &DiskSpec) -> Self {
        if disk.options.bus == DiskBus::Nvram { Self::Nvram } else { Self::Disk }
    }

    /// Whether operators refer to such a volume by its name.
    pub const fn is_named(self) -> bool {
        matches!(self, Self::Disk | Self::Image | Self::Export)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VolumeState {
    Creating,
    Ready,
    Deleting,
}

impl VolumeState {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Creating => "creating",
            Self::Ready => "ready",
            Self::Deleting => "deleting",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Volume {
    pub name: String,
    pub kind: VolumeKind,
    pub storage: String,
    pub bytes: u64,
    pub state: VolumeState,
    pub created_at: u64,
    /// Where the volume's contents came from, for display.
    pub source: String,
    /// The volume's pool; empty for none. Images are never in a pool.
    pub pool: String,
    /// A larger size that the volume may reach: an earlier size that a checkpoint can restore, or the size that it is
    /// being grown to.
    pub peak_bytes: u64,
    /// Whether this is an export that contains a host file other than a managed disk. Reading it then needs the
    /// permission for host paths.
    pub is_from_host: bool,
    /// The VM that an export was made from.
    pub exported_vm: Option<VmId>,
    /// Whether the last VM that could write this disk saw sectors of 4096 bytes.
    pub has_large_sectors: bool,
    /// Of two exports, the later one has the higher number, whatever the clocks showed. Unset before cluster version 4.
    pub export_number: Option<u64>,
}

/// The sizes of volumes whose files are complete, by path.
pub type Finished = BTreeMap<String, u64>;

/// A stopped VM whose disks were copied. The copy is consistent only if the VM has not run since.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopiedAt {
    pub vm: VmId,
    pub epoch: Epoch,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CatalogChange {
    AddStorage {
        name: String,
        storage: Storage,
    },
    RemoveStorage {
        name: String,
    },
    SetEncryption {
        name: String,
        encrypt: bool,
    },
    NoteSpace {
        name: String,
        free_bytes: u64,
        total_bytes: u64,
    },
    /// The default storage has been copied to `to`. Refused if anything has happened since event `since_event`.
    MoveDefaultStorage {
        to: PathBuf,
        since_event: u64,
    },
    /// Records a volume before its file is created. The path has a random part, so it is never reused.
    AddVolume {
        path: String,
        volume: Volume,
    },
    /// A volume's file is complete, or has grown.
    FinishVolume {
        path: String,
        bytes: u64,
    },
    DeleteVolume {
        path: String,
    },
    ForgetVolume {
        path: String,
    },
    RenameDisk {
        path: String,
        name: String,
    },
    CreateNetwork {
        name: String,
        network: Network,
    },
    DeleteNetwork {
        name: String,
    },
    SetGateway {
        name: String,
        node: NodeId,
    },
    AddForward {
        name: String,
        forward: PortForward,
    },
    RemoveForward {
        name: String,
        is_udp: bool,
        port: u16,
    },
    SetFirewall {
        name: String,
        rules: Vec<FirewallRule>,
    },
    SetAddressFilter {
        name: String,
        is_on: bool,
        exceptions: Vec<AddressException>,
    },
}

/// Whether a storage counts as nearly full. It becomes nearly full below 10% free space, and stays so until 15% is free
/// again.
pub fn is_low(was_low: bool, free_bytes: u64, total_bytes: u64) -> bool {
    free_bytes < total_bytes / 100 * if was_low { 15 } else { 10 }
}

/// Checks the name of a storage, volume or network, which becomes part of file names and of DNS.
pub fn check_name(what: &str, name: &str) -> Result<(), Rejection> {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
    let begins_well = name.starts_with(|it: char| it.is_ascii_alphanumeric());
    if begins_well && name.len() <= NAME_LEN_MAX && name.chars().all(is_plain) {
        Ok(())
    } else {
        Err(Rejection::invalid(format!(
            "`{}` is not a valid {what} name: use up to {NAME_LEN_MAX} letters, digits, hyphens, underscores \
             and dots, starting with a letter or digit",
            bellwether_types::text::excerpt(name)
        )))
    }
}

impl State {
    /// All storages by name, including the default one.
    pub fn storages(&self) -> BTreeMap<String, Storage> {
        let default = self.cluster.iter().map(|cluster| {
            let storage = Storage { path: cluster.storage.clone(), marker: String::new() };
            (DEFAULT_STORAGE.to_owned(), storage)
        });
        default.chain(self.catalog.storages.clone()).collect()
    }

    pub fn storage(&self, name: &str) -> Result<Storage, Rejection> {
        self.storages().remove(name).ok_or_else(|| {
            Rejection::not_found(format!("there is no storage `{name}`; see `bell storage list`"))
        })
    }

    /// The volume whose file this is.
    pub fn volume_at(&self, path: &Path) -> Option<&Volume> {
        self.catalog.volumes.get(path.to_str()?)
    }

    /// The name of the storage of a volume; the default one for any other file.
    pub fn storage_of(&self, path: &Path) -> &str {
        self.volume_at(path).map_or(DEFAULT_STORAGE, |volume| &volume.storage)
    }

    /// A disk or image that is not being deleted, with its path.
    pub fn find_volume(&self, kind: VolumeKind, name: &str) -> Option<(&String, &Volume)> {
        let is_live = |volume: &Volume| volume.state != VolumeState::Deleting;
        self.catalog
            .volumes
            .iter()
            .find(|(_, it)| it.kind == kind && it.name == name && is_live(it))
    }

    /// The VMs that use this file as a disk or boot file: now, after their pending changes, or in a checkpoint.
    pub fn users_of<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a Vm> {
        self.index.referrers_of(Path::new(path)).filter_map(|id| self.vms.get(&id))
    }
}

impl Vm {
    /// Every file that must not be deleted while this VM exists.
    pub fn referenced_files(&self) -> BTreeSet<&Path> {
        let kernels = self.untouched.iter().chain([&self.spec]).flat_map(boot_files);
        let coming = self.changes.iter().filter_map(|change| match change {
            HardwareChange::Kernel(path) | HardwareChange::Initrd(path) => path.as_deref(),
            _ => None,
        });
        let disks = self.all_disks().map(|disk| disk.path.as_path());
        let images = self.profile.restoring.iter().flat_map(|it| it.images());
        disks.chain(kernels).chain(coming).chain(images).chain(self.checkpointed_files()).collect()
    }

    /// The files that a revert to one of its checkpoints needs.
    pub fn checkpointed_files(&self) -> impl Iterator<Item = &Path> {
        let specs = self.checkpoints.iter().filter_map(|it| Some(&it.taken.as_ref()?.spec));
        let disks = specs.clone().flat_map(|spec| &spec.disks).map(|disk| disk.path.as_path());
        let copies = self.profile.checkpoints.iter().flat_map(|checkpoint| &checkpoint.copies);
        let copies = copies.flat_map(|(disk, copy)| [Path::new(disk), Path::new(copy)]);
        disks.chain(specs.flat_map(boot_files)).chain(copies)
    }
}

/// The kernel and the initrd.
pub(crate) fn boot_files(spec: &Spec) -> impl Iterator<Item = &Path> {
    spec.kernel.as_deref().into_iter().chain(spec.initrd.as_deref())
}
