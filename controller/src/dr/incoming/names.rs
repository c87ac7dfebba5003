//! Renames this site's stopped copy of a VM after the owner site has renamed the VM.

use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::command::Change;
use bellwether_proto::v1;
use bellwether_types::{VmId, VmPatch};

use super::described::Described;
use super::local::Arrival;
use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::tasks::Running;

/// Gives each copy the name that its VM would get if it arrived now. A failure does not affect the point, and the next
/// point tries again. `described` has the same VMs as `sent`, in the same order.
pub async fn follow(controller: &Arc<Controller>, sent: &[v1::ReplicaVm], described: &[Described]) {
    for (sent, vm) in sent.iter().zip(described) {
        let name = new_name(&controller.state(), sent, vm);
        let Some(name) = name else { continue };
        if let Err(error) = rename(controller, vm.id, name).await {
            tracing::debug!(vm_id = %vm.id, %error, "cannot rename the stopped copy of the VM");
        }
    }
}

fn new_name(state: &State, sent: &v1::ReplicaVm, vm: &Described) -> Option<String> {
    let copy = state.vms.get(&vm.id)?;
    if copy.spec.name == sent.name {
        return None;
    }
    let arrival = Arrival::of(state, state.replication_of(vm.id)?, None);
    let name = arrival.name(sent, &vm.record, Some(copy));
    if state.may_rename_copy(vm.id, &name) { Some(name) } else { None }
}

async fn rename(controller: &Arc<Controller>, vm: VmId, name: String) -> Result<(), Error> {
    let _reserved = Running::reserve_name(controller, &name).await?;
    let (name, patch) = (Some(name), VmPatch::default());
    commit(controller, Change::Reconfigure { vm, name, patch, hardware: Vec::new() }).await?;
    Ok(())
}
