//! Reconciles each guest's balloon with its memory target.
//!
//! A VMM's balloon target can differ from the cluster state: the administrator has just changed it, the guest has
//! booted, or it has resumed from memory that was saved earlier. The agents' reports show the difference, and this
//! module corrects it.

use std::sync::Arc;
use std::time::Duration;

use bellwether_types::VmId;

use crate::base::agents;
use crate::base::controller::Controller;
use crate::base::jobs::BackgroundJobs;

/// The wait after a command, so that the next report can show its effect.
const PAUSE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Balloons(BackgroundJobs<VmId>);

impl Balloons {
    pub fn adjust(&mut self, controller: &Arc<Controller>) {
        let found: Vec<VmId> = controller.observed().asked_otherwise().collect();
        self.0.run(found, |vm| adjust(Arc::clone(controller), vm));
    }
}

async fn adjust(controller: Arc<Controller>, id: VmId) {
    let vm = controller.state().vms.get(&id).cloned();
    let Some(vm) = vm.filter(|vm| vm.place.runner().is_some()) else { return };
    match agents::adjust(&controller, &vm, None).await {
        Ok(()) => tracing::info!(vm_id = %id, mib = vm.spec.asked_back_mib(), "balloon target set"),
        Err(status) => tracing::warn!(vm_id = %id, %status, "cannot set the balloon target"),
    }
    tokio::time::sleep(PAUSE).await;
}
