//! Checks that what a plan refers to exists, with the checks that its steps begin with.

use tonic::Status;

use super::plan::Plan;
use crate::base::commit::refusal;
use crate::scope::handler::AdminApi;

impl Plan {
    /// Other VMs are left out, because a client may be about to create them.
    pub fn check_references(&self, api: &AdminApi) -> Result<(), Status> {
        for disk in &self.new_disks {
            api.check_new_disk(disk)?;
        }
        if let Some(cd) = &self.hardware.cdrom {
            api.cd_path(cd.clone())?;
        }
        // The users of a pool are not told the names of nodes.
        if let Some(owners) = &self.rules.possible_owners
            && !api.scope.is_delegated()
        {
            for name in &owners.nodes {
                api.find_node(name)?;
            }
        }
        let state = api.controller.state();
        let mut pool = self.vm.pool.as_str();
        if let Some(wanted) = &self.pool {
            pool = wanted;
            if !pool.is_empty() {
                api.scope.find_pool(&state, pool)?;
            }
        }
        let of_new_disks = self.new_disks.iter().map(|it| &it.storage);
        for storage in of_new_disks.chain(self.moves.iter().map(|it| &it.storage)) {
            if storage.is_empty() {
                continue;
            }
            if !api.scope.is_delegated() {
                state.storage(storage).map_err(refusal)?;
            } else if !pool.is_empty() {
                api.scope.check_storage(&state, pool, storage)?;
            }
        }
        api.scope.resolve_networks(&state, &mut self.hardware.add_nics.clone())?;
        api.scope.resolve_networks(&state, &mut self.hardware.set_nics.clone())
    }
}
