//! The changes that a VM needs.

use std::collections::BTreeSet;

use bellwether_proto::v1;

use crate::current::Volume;
use crate::differences::Differences;
use crate::problem::Problem;
use crate::wanted::Power;

/// For a new VM, the changes are those from a VM with the default settings and no devices.
#[derive(Default, Debug)]
pub struct Plan {
    pub power: Option<Power>,
    pub name: Option<String>,
    pub pool: Option<String>,
    pub edit: v1::EditVmRequest,
    pub rules: v1::VmChanges,
    /// Without the disks and NICs.
    pub hardware: v1::HardwareChanges,
    pub disks: DiskPlan,
    pub nics: NicPlan,
    pub lines: Lines,
    /// The wanted keys that have no effect, because the VM or the device exists.
    pub ignored: BTreeSet<&'static str>,
    /// A plan with a problem must not be carried out.
    pub problems: Vec<Problem>,
}

/// One line for each change.
#[derive(Default, Debug)]
pub struct Lines {
    pub power: Differences,
    pub settings: Differences,
    pub devices: Differences,
}

impl Lines {
    pub fn all(&self) -> Vec<String> {
        [self.power.0.as_slice(), &self.settings.0, &self.devices.0].concat()
    }
}

#[derive(Default, Debug)]
pub struct DiskPlan {
    /// For each wanted disk, its position in [`CurrentVm::disks`](crate::CurrentVm::disks), if the VM has it.
    pub partners: Vec<Option<usize>>,
    pub add: Vec<AddedDisk>,
    pub change: Vec<v1::Disk>,
    pub remove: Vec<Removal>,
    /// For the disks that the VM has.
    pub grow: Vec<v1::ResizeVolumeRequest>,
    /// For the existing disks that the VM gets.
    pub grow_added: Vec<v1::ResizeVolumeRequest>,
    /// Without the VM, which may not exist yet.
    pub moves: Vec<v1::MoveDiskRequest>,
}

#[derive(Debug)]
pub struct AddedDisk {
    /// Among the wanted disks.
    pub position: usize,
    /// The managed disk to attach, if it exists already.
    pub existing: Option<Volume>,
}

#[derive(Default, Debug)]
pub struct NicPlan {
    /// For each wanted NIC, its position among those of the VM, if the VM has it.
    pub partners: Vec<Option<usize>>,
    /// Positions among the wanted NICs.
    pub add: Vec<usize>,
    pub change: Vec<ChangedNic>,
    pub remove: Vec<Removal>,
}

#[derive(Debug)]
pub struct ChangedNic {
    /// Among the wanted NICs.
    pub position: usize,
    pub nic: v1::Nic,
}

#[derive(Debug)]
pub struct Removal {
    /// The path of a disk, or the address of a NIC.
    pub id: String,
    /// Its line in [`Lines::devices`].
    pub line: String,
}
