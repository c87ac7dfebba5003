//! Checks that what a plan refers to exists, with the checks that its steps begin with.

use super::plan::Plan;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Scope;
use crate::scope::lookup::find_node;
use crate::storage::volumes::check_new_disk;
use crate::vms::drives::cd_path;

impl Plan {
    /// Other VMs are left out, because a client may be about to create them.
    pub fn check_references(&self, controller: &Controller, scope: &Scope) -> Result<(), Error> {
        for disk in &self.new_disks {
            check_new_disk(controller, scope, disk)?;
        }
        for cd in self.hardware.cdrom.iter().chain(&self.hardware.second_cdrom) {
            cd_path(controller, scope, cd.clone())?;
        }
        // The users of a pool are not told the names of nodes.
        if !scope.is_delegated() {
            let lists = self.rules.possible_owners.iter().chain(&self.rules.preferred_owners);
            for name in lists.flat_map(|owners| &owners.nodes) {
                find_node(controller, name)?;
            }
        }
        let state = controller.state();
        let mut pool = self.vm.pool.as_str();
        if let Some(wanted) = &self.pool {
            pool = wanted;
            if !pool.is_empty() {
                scope.find_pool(&state, pool)?;
            }
        }
        let of_new_disks = self.new_disks.iter().map(|it| &it.storage);
        for storage in of_new_disks.chain(self.moves.iter().map(|it| &it.storage)) {
            if storage.is_empty() {
                continue;
            }
            if !scope.is_delegated() {
                state.storage(storage).map_err(refusal)?;
            } else if !pool.is_empty() {
                scope.check_storage(&state, pool, storage)?;
            }
        }
        scope.resolve_networks(&state, &mut self.hardware.add_nics.clone())?;
        scope.resolve_networks(&state, &mut self.hardware.set_nics.clone())
    }
}
