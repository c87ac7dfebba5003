//! The VM as it is.

use bellwether_proto::v1;
use bellwether_types::Mac;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::vm::settings::Values;

use crate::wanted::Power;

/// A VM with the changes that wait for its next stop. The default is a VM that does not exist.
#[derive(Clone, Default, Debug)]
pub struct CurrentVm {
    pub vm: v1::Vm,
    /// It is [`spelled_out`], and counts instead of the specifications in `vm`.
    pub spec: v1::VmSpec,
    pub power: Power,
    pub settings: Values,
    /// By their names or by their numbers.
    pub possible_owners: Vec<String>,
    /// Likewise, best first.
    pub preferred_owners: Vec<String>,
    /// Those disks of `spec` that the wanted list is about. The others are left alone.
    pub disks: Vec<AttachedDisk>,
}

#[derive(Clone, Debug)]
pub struct AttachedDisk {
    pub disk: v1::Disk,
    /// `None` unless the disk is managed.
    pub volume: Option<Volume>,
}

/// A managed disk.
#[derive(Clone, Default, Debug)]
pub struct Volume {
    pub name: String,
    pub path: String,
    pub storage: String,
    pub bytes: u64,
    pub is_from_image: bool,
    /// Whether it belongs to another VM, and so cannot be attached.
    pub is_taken: bool,
}

impl CurrentVm {
    pub fn is_new(&self) -> bool {
        self.vm.id.is_empty()
    }

    /// Whether it has writable disks, and all of them are encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.spec.disks.iter().any(|disk| !disk.read_only) && !self.has_plain_disk()
    }

    pub(crate) fn has_plain_disk(&self) -> bool {
        self.spec.disks.iter().any(|disk| !disk.read_only && !is_encrypted(&disk.path))
    }
}

impl AttachedDisk {
    /// Its name, or else its path.
    pub(crate) fn label(&self) -> &str {
        match &self.volume {
            Some(volume) => &volume.name,
            None => &self.disk.path,
        }
    }
}

/// Fills in the slots and MAC addresses that the API omits because they follow from a device's position.
pub fn spelled_out(vm: &v1::Vm, spec: &v1::VmSpec) -> v1::VmSpec {
    let mut spec = spec.clone();
    for (index, disk) in (0..).zip(&mut spec.disks) {
        disk.slot.get_or_insert(index);
    }
    for (index, nic) in (0_u8..).zip(&mut spec.nics) {
        nic.slot.get_or_insert(index.into());
        if nic.mac.is_empty()
            && let Ok(id) = vm.id.parse()
        {
            nic.mac = Mac::of(id, index).to_string();
        }
    }
    spec
}

/// Fills in the default bus of a disk or model of a NIC, which the API leaves empty.
pub fn bus_or_model(word: &str) -> &str {
    if word.is_empty() { "virtio" } else { word }
}
