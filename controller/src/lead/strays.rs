//! Clears away incarnations that nobody counts on.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::reconcile::{Stray, strays};
use bellwether_core::state::Node;
use bellwether_proto::v1;
use bellwether_types::TaskId;
use tonic::Status;

use super::errands::Errands;
use super::{Leadership, orders};
use crate::controller::Controller;

/// How long a release may take.
const RELEASE: Duration = Duration::from_secs(15);
/// A node can come back before its storage does.
const REMOVAL_ATTEMPTS: u32 = 20;

/// Releases that are under way. They end with the leadership whose term they carry.
#[derive(Default)]
pub struct Strays(Errands<Stray>);

impl Strays {
    /// Orders the release of every stray that is not being released already.
    pub fn clear(&mut self, controller: &Arc<Controller>, leadership: Leadership) {
        let found = strays(&controller.state(), &controller.observed());
        self.0.run(found, |stray| release(Arc::clone(controller), leadership, stray));
    }
}

async fn order_release(
    controller: &Controller,
    leadership: Leadership,
    stray: Stray,
    node: &Node,
) -> Result<(), Status> {
    let order = orders::order(leadership.term, TaskId(0), stray.vm, stray.epoch, node);
    let order = order.map_err(Status::unavailable)?;
    let mut request = tonic::Request::new(v1::ReleaseRequest { order: Some(order) });
    request.set_timeout(RELEASE);
    let mut agent = controller.links.agent(node).map_err(Status::unavailable)?;
    agent.release(request).await.map(drop)
}

async fn release(controller: Arc<Controller>, leadership: Leadership, stray: Stray) {
    let node = controller.state().nodes.get(&stray.node).cloned();
    let Some(node) = node.filter(Node::is_online) else {
        return tokio::time::sleep(RELEASE / 15).await;
    };
    let released = order_release(&controller, leadership, stray, &node).await;
    let (node, vm, epoch) = (stray.node.0, stray.vm, stray.epoch.0);
    match released {
        Ok(()) => {
            tracing::info!(node_id = node, vm_id = %vm, epoch, "a stray was released");
            // The next report would name it again if it was taken before the release.
            controller.note(|observed| {
                if let Some(report) = observed.nodes.get_mut(&stray.node) {
                    report.vms.retain(|seen| seen.vm != vm || seen.epoch != stray.epoch);
                }
            });
            let is_deleted = !controller.state().vms.contains_key(&vm);
            if is_deleted {
                remove_state_files(&controller, leadership, stray).await;
            }
        }
        Err(status) => {
            tracing::warn!(node_id = node, vm_id = %vm, epoch, %status, "a stray was not released");
            tokio::time::sleep(RELEASE / 15).await;
        }
    }
}

/// A VMM that was cut off can finish a save after its VM has been deleted. No later start would remove that file.
async fn remove_state_files(controller: &Controller, leadership: Leadership, stray: Stray) {
    for _ in 0..REMOVAL_ATTEMPTS {
        let Err(status) = order_removal(controller, leadership, stray).await else { return };
        tracing::warn!(vm_id = %stray.vm, %status, "cannot remove the state files of a deleted VM");
        tokio::time::sleep(RELEASE).await;
    }
}

async fn order_removal(
    controller: &Controller,
    leadership: Leadership,
    stray: Stray,
) -> Result<(), Status> {
    let node = controller.state().nodes.get(&stray.node).cloned();
    let node = node.ok_or_else(|| Status::not_found("the node has left the cluster"))?;
    let order = orders::order(leadership.term, TaskId(0), stray.vm, stray.epoch, &node);
    let mut request = tonic::Request::new(v1::RemoveStateRequest {
        order: Some(order.map_err(Status::unavailable)?),
        storage: orders::storage(&controller.state()),
        purge: false,
        checkpoints: None,
    });
    request.set_timeout(RELEASE);
    let mut agent = controller.links.agent(&node).map_err(Status::unavailable)?;
    agent.remove_state(request).await.map(drop)
}
