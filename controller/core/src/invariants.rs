//! The invariants of the replicated state.

use core::net::Ipv4Addr;
use std::collections::BTreeSet;

use bellwether_types::{Epoch, TaskId};

use crate::command::Rejection;
use crate::state::{Index, Place, State, Vm};
use crate::storage::catalog::VolumeState;

/// An invariant that a state violates. A field `vm` holds the VM's name.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BrokenInvariant {
    #[error("VM {vm}: epoch {epoch} was never issued")]
    EpochNotIssued { vm: String, epoch: Epoch },
    #[error("task {0} works on a VM that it does not own")]
    TaskWithoutVm(TaskId),
    #[error("VM {vm} could run on partly reverted disks")]
    PartlyReverted { vm: String },
    #[error("VM {vm} is saved in state that no node can load")]
    SavedWithoutFile { vm: String },
    #[error("VM {vm} could undo a restore that is not under way")]
    UndoWithoutRestore { vm: String },
    #[error("VM {vm} has a standby, but no primary")]
    StandbyWithoutPrimary { vm: String },
    #[error("the address {0} is assigned twice")]
    DuplicateAddress(Ipv4Addr),
    #[error("a VM uses {path}, which is {}", state.as_str())]
    VolumeNotReady { path: String, state: VolumeState },
    /// The state has a backup policy or a restore that a command would be refused for.
    #[error(transparent)]
    Backups(Rejection),
    #[error("replication {name} {rule}")]
    Replication { name: String, rule: &'static str },
    #[error("the index does not match the state")]
    StaleIndex,
}

impl State {
    /// Checks the invariants that must hold after every command. Debug builds, tests and the simulator assert them.
    pub fn invariants(&self) -> Result<(), BrokenInvariant> {
        for vm in self.vms.values() {
            check_vm(vm)?;
        }
        for task in self.active_tasks() {
            let owned = self.vms.get(&task.vm).and_then(|vm| vm.task);
            if owned != Some(task.id) {
                return Err(BrokenInvariant::TaskWithoutVm(task.id));
            }
        }
        self.check_catalog()?;
        self.check_backups().map_err(BrokenInvariant::Backups)?;
        self.check_dr()?;
        if self.index != Index::of(self) {
            return Err(BrokenInvariant::StaleIndex);
        }
        Ok(())
    }

    /// Checks that no two NICs or nodes share an address, and that no VM refers to a volume that is incomplete or being
    /// deleted.
    fn check_catalog(&self) -> Result<(), BrokenInvariant> {
        let of_vms = self.vms.values().flat_map(|vm| &vm.profile.attachments);
        let overlays = self.catalog.networks.values().filter_map(|it| it.overlay.as_ref());
        let of_nodes = overlays.flat_map(|overlay| &overlay.nodes).map(|(_, address)| *address);
        let mut seen = BTreeSet::new();
        for address in of_vms.filter_map(|attachment| attachment.address).chain(of_nodes) {
            if !seen.insert(address) {
                return Err(BrokenInvariant::DuplicateAddress(address));
            }
        }
        for (path, volume) in self.catalog.volumes.iter() {
            if volume.state != VolumeState::Ready && self.users_of(path).next().is_some() {
                let path = path.clone();
                return Err(BrokenInvariant::VolumeNotReady { path, state: volume.state });
            }
        }
        Ok(())
    }
}

fn check_vm(vm: &Vm) -> Result<(), BrokenInvariant> {
    let name = &vm.spec.name;
    let epoch = match &vm.place {
        Place::Runner(runner) | Place::Revoked(runner) => Some(runner.epoch),
        Place::Sealed { file, .. } => Some(file.epoch),
        Place::Stopped => None,
    };
    if let Some(epoch) = epoch
        && epoch > vm.epoch
    {
        return Err(BrokenInvariant::EpochNotIssued { vm: name.clone(), epoch });
    }
    let is_sealed = matches!(vm.place, Place::Sealed { .. });
    if vm.coming_back().is_some() && !is_sealed {
        return Err(BrokenInvariant::PartlyReverted { vm: name.clone() });
    }
    if matches!(&vm.place, Place::Sealed { file, .. } if file.is_direct()) {
        return Err(BrokenInvariant::SavedWithoutFile { vm: name.clone() });
    }
    if vm.untouched.is_some() && vm.coming_back().is_none() {
        return Err(BrokenInvariant::UndoWithoutRestore { vm: name.clone() });
    }
    if vm.standby.is_some() && (is_sealed || vm.place == Place::Stopped) {
        return Err(BrokenInvariant::StandbyWithoutPrimary { vm: name.clone() });
    }
    Ok(())
}
