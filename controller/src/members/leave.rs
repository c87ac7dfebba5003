//! Tells a host that is shutting down whether it may proceed.

use bellwether_core::command::Change;
use bellwether_core::maintenance::shutdown::{Departure, ShutdownChange};
use bellwether_core::members::voters::controller_on;
use bellwether_proto::v1;
use bellwether_types::{BootId, NodeId};

use crate::base::commit::{commit, confirm};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::leadership::hand_over_to;

pub async fn leave(
    controller: &Controller,
    node: NodeId,
    boot_id: BootId,
    timeout_ms: u64,
) -> Result<v1::LeaveReply, Error> {
    confirm(controller).await?;
    if departure(controller, node, boot_id)? == Departure::Unannounced {
        let change = ShutdownChange::Leave { node, boot_id, timeout_ms };
        commit(controller, Change::Shutdown(change)).await?;
    }
    let reply = match departure(controller, node, boot_id)? {
        Departure::Free(reason) => v1::LeaveReply { done: reason.into(), ..Default::default() },
        Departure::Waiting { own, others } => {
            v1::LeaveReply { done: String::new(), vms: own as u64, other_vms: others as u64 }
        }
        Departure::Unannounced => return Err(Error::aborted("the node has just been resumed")),
    };
    move_leadership(controller).await;
    Ok(reply)
}

fn departure(controller: &Controller, id: NodeId, boot_id: BootId) -> Result<Departure, Error> {
    let state = controller.state();
    let Some(node) = state.nodes.get(&id).filter(|node| node.boot_id == Some(boot_id)) else {
        return Ok(Departure::Free("its agent has not registered in this boot"));
    };
    match state.departure(node) {
        Departure::Unannounced | Departure::Waiting { .. } if !node.is_online() => {
            Err(Error::unavailable("the agent on this host does not answer"))
        }
        departure => Ok(departure),
    }
}

/// If the leader's host is shutting down, transfers the leadership to a controller whose host is not.
async fn move_leadership(controller: &Controller) {
    let leaving: Vec<u64> = {
        let state = controller.state();
        let nodes = state.shutdown.leaving.keys().filter(|node| state.is_leaving(**node));
        nodes.filter_map(|node| Some(controller_on(&state, *node)?.id)).collect()
    };
    if leaving.contains(&controller.member.id.0) {
        let voters = controller.observed().voters.clone();
        let stays = |id| !leaving.contains(&id) && voters.0.get(&id) != Some(&false);
        hand_over_to(&controller.raft, stays).await;
    }
}
