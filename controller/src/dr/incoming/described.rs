//! Checks the VMs that the other site describes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::PathBuf;

use bellwether_controller_steps::dr::other_vms;
use bellwether_core::State;
use bellwether_core::storage::catalog::{DEFAULT_STORAGE, VOLUME_BYTES_MAX, VolumeKind};
use bellwether_core::vm::hardware::drives::is_cd;
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::vm::Spec;
use bellwether_types::{Processor, VmId};
use prost::Message;

use crate::backup::record::{self, INITRD, KERNEL, disk_file};
use crate::base::commit::Leading;
use crate::base::error::Error;

/// The most VMs in one replication, and so in a consistency group.
const VMS_MAX: usize = 32;
/// The size limit of a VM's encoded description. It suffices for a VM with the maximum number of tags, guest values and
/// firewall rules.
const DESCRIPTION_BYTES_MAX: usize = 256 << 10;
/// The longest token, hash or name of a capability.
const WORD_BYTES_MAX: usize = 128;
const NEEDS_MAX: usize = 64;
/// The highest epoch accepted from the other site. It leaves headroom for all the epochs that this site will assign.
pub const EPOCH_MAX: u64 = 1 << 62;

/// One VM of a point, with its description decoded.
pub struct Described {
    pub id: VmId,
    pub record: v1::BackedUpVm,
    /// The VM's specification, with the paths, bridges and nodes of the site that wrote it.
    pub spec: Spec,
    /// The VM's files, in the order of [`record::paths`].
    pub files: Vec<File>,
}

/// A disk, kernel or initrd of a VM, as the owner site describes it.
pub struct File {
    pub name: String,
    /// The disk's slot. It is set only for a writable disk.
    pub slot: Option<u32>,
    pub kind: VolumeKind,
    pub storage: String,
    /// The name of the file's volume at the owner site. `None` if the file is not a volume, or if that site runs
    /// release 0.2.
    pub volume: Option<String>,
    pub path: PathBuf,
}

pub fn invalid(vm: &v1::ReplicaVm, why: impl Display) -> Error {
    Error::invalid(format!(
        "the description of VM {} is not valid: {why}; check that both sites run the same release",
        excerpt(&vm.name)
    ))
}

impl Described {
    pub fn of(vm: &v1::ReplicaVm) -> Result<Self, Error> {
        // The ID becomes part of file names and keys, so accept only its canonical spelling.
        let id = match vm.vm_id.parse::<VmId>() {
            Ok(id) if id.to_string() == vm.vm_id => id,
            _ => return Err(invalid(vm, "its ID is not a UUID")),
        };
        if vm.description.len() > DESCRIPTION_BYTES_MAX {
            return Err(invalid(vm, "it is too long"));
        }
        let record =
            v1::BackedUpVm::decode(vm.description.as_slice()).map_err(|it| invalid(vm, it))?;
        let spec = v1::VmSpec { name: vm.name.clone(), ..record.spec.clone().unwrap_or_default() };
        let spec = Spec::try_from(spec).map_err(|it| invalid(vm, it))?;
        if spec.disks.iter().any(is_cd) {
            return Err(invalid(vm, "it has a CD among its files"));
        }
        if record.disks.len() != spec.disks.len() || record.networks.len() != spec.nics.len() {
            return Err(invalid(vm, "its lists of disks or NICs differ"));
        }
        Ok(Self { id, files: files(&record, &spec), record, spec })
    }

    /// Checks that the file list in `vm` names exactly the files that the VM's specification has.
    pub fn check_files(&self, vm: &v1::ReplicaVm) -> Result<(), Error> {
        let expected = BTreeSet::from_iter(self.files.iter().map(|it| (&it.name, it.slot)));
        let listed = BTreeSet::from_iter(vm.files.iter().map(|it| (&it.name, it.slot)));
        if listed != expected || vm.files.len() != expected.len() {
            return Err(invalid(vm, "its files are not those of its specification"));
        }
        for file in &vm.files {
            let longest = file.token.len().max(file.content_hash.len());
            if file.bytes > VOLUME_BYTES_MAX || longest > WORD_BYTES_MAX {
                return Err(invalid(vm, "a file, its token or its hash is too large"));
            }
        }
        Ok(())
    }

    /// The owner's names for the networks of the VM's NICs.
    pub fn networks(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        if let Some(spec) = &self.record.spec {
            for (nic, network) in spec.nics.iter().zip(&self.record.networks) {
                names.insert(network_name(nic, network));
            }
        }
        names
    }

    /// Placeholder paths for the VM's files, so that the VM can be checked before the files exist.
    pub fn placeholders(&self) -> BTreeMap<String, String> {
        let mut paths = BTreeMap::new();
        for file in &self.files {
            paths.insert(file.name.clone(), format!("/new {} of {}", file.name, self.id));
        }
        paths
    }
}

/// The name under which a NIC's network is looked up in the network mapping between sites. A plain bridge or tap device
/// counts as a network.
pub fn network_name(nic: &v1::Nic, on: &v1::NicNetwork) -> String {
    if !on.network.is_empty() {
        on.network.clone()
    } else if !nic.bridge.is_empty() {
        nic.bridge.clone()
    } else {
        nic.tap.clone()
    }
}

fn files(record: &v1::BackedUpVm, spec: &Spec) -> Vec<File> {
    let mut files = Vec::new();
    for (index, (disk, recorded)) in spec.disks.iter().zip(&record.disks).enumerate() {
        let slot = if disk.read_only { None } else { u32::try_from(disk.slot_at(index)).ok() };
        let storage = if recorded.storage.is_empty() { DEFAULT_STORAGE } else { &recorded.storage };
        let volume = if recorded.name.is_empty() { None } else { Some(recorded.name.clone()) };
        files.push(File {
            name: disk_file(index, disk),
            slot,
            kind: record::volume_kind(disk, recorded),
            storage: storage.into(),
            volume,
            path: disk.path.clone(),
        });
    }
    for (name, path) in [(KERNEL, &spec.kernel), (INITRD, &spec.initrd)] {
        let Some(path) = path else { continue };
        files.push(File {
            name: name.into(),
            slot: None,
            kind: VolumeKind::Kernel,
            storage: DEFAULT_STORAGE.into(),
            volume: None,
            path: path.clone(),
        });
    }
    files
}

/// Checks the VM descriptions that the other site has just sent. If `expected` is given, they must describe exactly
/// those VMs.
pub fn from_peer(
    state: &State,
    vms: &[v1::ReplicaVm],
    expected: Option<BTreeSet<VmId>>,
) -> Result<Vec<Described>, Error> {
    if !(1..=VMS_MAX).contains(&vms.len()) {
        return Err(Error::invalid(format!("a replication has 1 to {VMS_MAX} VMs")));
    }
    let mut all = Vec::new();
    let mut ids = BTreeSet::new();
    for vm in vms {
        let described = one_from_peer(state, vm)?;
        ids.insert(described.id);
        all.push(described);
    }
    if ids.len() == all.len() && expected.is_none_or(|expected| expected == ids) {
        Ok(all)
    } else {
        Err(other_vms::<Leading>())
    }
}

fn one_from_peer(state: &State, vm: &v1::ReplicaVm) -> Result<Described, Error> {
    let described = Described::of(vm)?;
    // A VM description with this site's cluster ID counts as written here, and bypasses the network mapping. So the
    // other site must not send one with that ID.
    if described.record.cluster_id == record::cluster_id(state) {
        return Err(invalid(vm, "it claims to be from the receiving site"));
    }
    let is_word = |text: &String| text.len() <= WORD_BYTES_MAX && !text.contains(char::is_control);
    let are_words = vm.needs.iter().chain([&vm.consistency]).all(is_word);
    if vm.epoch > EPOCH_MAX || vm.needs.len() > NEEDS_MAX || !are_words {
        return Err(invalid(vm, "its epoch, consistency or capabilities are out of range"));
    }
    processor(vm)?;
    Ok(described)
}

/// The CPU model that the guest has seen.
pub fn processor(vm: &v1::ReplicaVm) -> Result<Option<Processor>, Error> {
    let Some(sent) = vm.processor.clone() else { return Ok(None) };
    match Processor::try_from(sent) {
        Ok(processor) => Ok(Some(processor)),
        Err(error) => Err(invalid(vm, error)),
    }
}
