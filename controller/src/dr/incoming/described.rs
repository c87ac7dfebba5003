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
    /// The name of the file's volume at the owner site. Empty if the file is not a volume, or if that site runs release
    /// 0.2.
    pub volume: String,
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
        let id = vm.vm_id.parse::<VmId>().ok().filter(|id| id.to_string() == vm.vm_id);
        let id = id.ok_or_else(|| invalid(vm, "its ID is not a UUID"))?;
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
        let fits = |file: &v1::ReplicaFile| {
            let longest = file.token.len().max(file.content_hash.len());
            file.bytes <= VOLUME_BYTES_MAX && longest <= WORD_BYTES_MAX
        };
        if vm.files.iter().all(fits) {
            Ok(())
        } else {
            Err(invalid(vm, "a file, its token or its hash is too large"))
        }
    }

    /// The owner's names for the networks of the VM's NICs.
    pub fn networks(&self) -> BTreeSet<String> {
        let nics = self.record.spec.iter().flat_map(|spec| &spec.nics);
        nics.zip(&self.record.networks).map(|(nic, on)| network_name(nic, on)).collect()
    }

    /// Placeholder paths for the VM's files, so that the VM can be checked before the files exist.
    pub fn placeholders(&self) -> BTreeMap<String, String> {
        let path = |file: &File| (file.name.clone(), format!("/new {} of {}", file.name, self.id));
        self.files.iter().map(path).collect()
    }
}

/// The name under which a NIC's network is looked up in the network mapping between sites. A plain bridge or tap device
/// counts as a network.
pub fn network_name(nic: &v1::Nic, on: &v1::NicNetwork) -> String {
    let name = [&on.network, &nic.bridge, &nic.tap].into_iter().find(|it| !it.is_empty());
    name.cloned().unwrap_or_default()
}

fn files(record: &v1::BackedUpVm, spec: &Spec) -> Vec<File> {
    let disks = spec.disks.iter().zip(&record.disks).enumerate().map(|(index, (disk, was))| File {
        name: disk_file(index, disk),
        slot: u32::try_from(disk.slot_at(index)).ok().filter(|_| !disk.read_only),
        kind: record::volume_kind(disk, was),
        storage: if was.storage.is_empty() { DEFAULT_STORAGE } else { &was.storage }.into(),
        volume: was.name.clone(),
        path: disk.path.clone(),
    });
    let boot = [(KERNEL, &spec.kernel), (INITRD, &spec.initrd)].into_iter();
    let boot = boot.filter_map(|(name, path)| {
        Some(File {
            name: name.into(),
            slot: None,
            kind: VolumeKind::Kernel,
            storage: DEFAULT_STORAGE.into(),
            volume: String::new(),
            path: path.clone()?,
        })
    });
    disks.chain(boot).collect()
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
    let all = vms.iter().map(|vm| one_from_peer(state, vm)).collect::<Result<Vec<_>, _>>()?;
    let ids = BTreeSet::from_iter(all.iter().map(|vm| vm.id));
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
    vm.processor.clone().map(Processor::try_from).transpose().map_err(|it| invalid(vm, it))
}
