//! Keeps a recovered cluster from starting a VM whose revert began in the lost part of the log, and never ended.

use std::collections::BTreeMap;

use bellwether_types::VmId;

use crate::state::{State, Vm};
use crate::vm::profile::DiskCheckpoint;

/// The name of the checkpoint that stands for a revert of which only the storage knows. It has no files, and deleting
/// it accepts the disks as they are.
pub(crate) const UNFINISHED_REVERT: &str = "unfinished-revert";

impl State {
    /// The records that the storage should have: the writable disks of each VM whose revert has not ended, and of
    /// the VM whose revert is `beginning`.
    pub fn revert_records(&self, beginning: Option<VmId>) -> BTreeMap<VmId, Vec<String>> {
        let mut records = BTreeMap::new();
        for vm in self.vms.values() {
            if vm.profile.reverting.is_some()
                || vm.coming_back().is_some()
                || beginning == Some(vm.id)
            {
                let writable = vm.spec.disks.iter().filter(|disk| !disk.read_only);
                records.insert(vm.id, writable.map(|it| it.path.display().to_string()).collect());
            }
        }
        records
    }

    /// Forgets [`UNFINISHED_REVERT`] once another revert or a backup has replaced the revert that it stands for.
    pub(crate) fn forget_replaced_revert(&mut self, id: VmId) {
        let Some(vm) = self.vms.get_mut(&id) else { return };
        if vm.profile.reverting.as_deref() != Some(UNFINISHED_REVERT) {
            // An operator may have given this name to a real checkpoint.
            vm.profile.checkpoints.retain(|it| it.name != UNFINISHED_REVERT || !it.is_lost());
        }
    }
}

/// Leaves the VM unable to start until an operator decides. See [`DiskCheckpoint::is_lost`].
pub(crate) fn mark_partly_reverted(vm: &mut Vm, at: u64) {
    if vm.profile.reverting.is_some() {
        return;
    }
    vm.profile.reverting = Some(UNFINISHED_REVERT.into());
    if vm.profile.checkpoint(UNFINISHED_REVERT).is_none() {
        vm.profile.checkpoints.push(DiskCheckpoint {
            name: UNFINISHED_REVERT.into(),
            at,
            by: "recovery".into(),
            copies: BTreeMap::new(),
            secure_firmware: None,
            is_adopted: true,
            may_be_unfinished: true,
        });
    }
}

/// [`State::forget_replaced_revert`] then drops the checkpoint.
pub(super) fn unmark_partly_reverted(vm: &mut Vm) {
    if vm.is_reverting_to_lost(UNFINISHED_REVERT) {
        vm.profile.reverting = None;
    }
}
