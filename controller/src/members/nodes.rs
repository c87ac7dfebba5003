//! RPCs for nodes: list, label, drain, resume, and an operator's confirmation that a node is down.

use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::maintenance::rolling::check_quorum;
use bellwether_core::placement::returns::PlacementChange;
use bellwether_core::placement::topology::{Labels, TopologyChange};
use bellwether_core::{Task, version};
use bellwether_proto::v1;
use bellwether_types::{NodeId, TaskId};

use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::view;
use crate::maintenance::hosts;
use crate::scope::Requester;
use crate::scope::lookup::find_node;

/// How long resuming a node waits for the drain's cancelled migrations to end.
const CLEAN_UP_MAX: Duration = Duration::from_secs(3);

/// Held from a drain's check until its commit, so that two drains do not both count on the other's host.
#[derive(Default)]
struct Draining(tokio::sync::Mutex<()>);

pub async fn list_nodes(
    controller: &Controller,
    _: &Requester,
    _: v1::ListNodesRequest,
) -> Result<v1::ListNodesReply, Error> {
    let state = controller.state();
    let now = controller.clock.now_ms();
    let observed = controller.observed();
    let nodes = state
        .nodes
        .values()
        .map(|node| view::node(&state, &observed, &controller.timing, now, node));
    let nodes: Vec<_> = nodes.collect();
    drop(observed);
    let nodes = nodes.into_iter().map(|node| with_jail(controller, node));
    Ok(v1::ListNodesReply { nodes: nodes.collect() })
}

pub async fn get_node(
    controller: &Controller,
    _: &Requester,
    request: v1::NodeRequest,
) -> Result<v1::NodeReply, Error> {
    node_reply(controller, &request.node)
}

pub async fn set_node(
    controller: &Controller,
    _: &Requester,
    request: v1::SetNodeRequest,
) -> Result<v1::HostLabels, Error> {
    let v1::SetNodeRequest { node, site, rack } = request;
    let name = host_with_id(controller, &node).unwrap_or(node);
    let change = TopologyChange::Label { host: name.clone(), site, rack };
    commit(controller, Change::Topology(change)).await?;
    let Labels { site, rack } = controller.state().topology.of(&name).clone();
    Ok(v1::HostLabels { name, site, rack })
}

fn host_with_id(controller: &Controller, id: &str) -> Option<String> {
    let state = controller.state();
    match state.find_node(id) {
        Some(node) => Some(node.name.clone()),
        None => Some(state.controllers.get(&id.parse::<u64>().ok()?)?.name.clone()),
    }
}

pub async fn drain_node(
    controller: &Controller,
    _: &Requester,
    request: v1::NodeRequest,
) -> Result<v1::NodeReply, Error> {
    let node = find_node(controller, &request.node)?.id;
    let _turn = controller.part::<Draining>().0.lock().await;
    if !request.force {
        let of_ceph = controller.state().check_ceph_drain(node).map_err(|it| it.to_string());
        let of_luns = controller.state().check_luns_spare(node).map_err(|it| it.to_string());
        of_ceph.and(of_luns).map_err(|why| {
            Error::refused(format!("{why}. VMs could stall if this host went down; to only move its VMs away, give --force"))
        })?;
    }
    commit(controller, Change::Cordon { node, cordoned: true }).await?;
    let mut reply = node_reply(controller, &request.node)?;
    let (controllers, state) = (hosts::controllers(controller), controller.state());
    if let Err(why) = check_quorum(&state, &controllers, node) {
        reply.warnings.push(format!("do not shut down {} yet: {why}", state.node_name(node)));
    }
    Ok(reply)
}

pub async fn resume_node(
    controller: &Controller,
    _: &Requester,
    request: v1::NodeRequest,
) -> Result<v1::NodeReply, Error> {
    let node = find_node(controller, &request.node)?.id;
    // If the cluster version is too low to migrate drained VMs back, a request that declines their return still
    // works: it uses the older command, which only resumes the node.
    let has_returns = controller.state().version >= version::MAINTENANCE;
    let change = match request.return_vms.filter(|wanted| *wanted || has_returns) {
        Some(return_vms) => Change::Placement(PlacementChange::Resume { node, return_vms }),
        None => Change::Cordon { node, cordoned: false },
    };
    commit(controller, change).await?;
    // A client waits for the tasks in the reply, and would mistake a cancelled migration for a failure of its
    // request. So wait for the cancelled migrations here, and leave them out of the reply. This also keeps their
    // VMs from being busy at the client's next request.
    let is_cancelled = |task: &Task| task.source == Some(node) && task.is_cancelled;
    let mut states = controller.raft.watch_state();
    let cleaned_up = states.wait_for(|view| !view.state.active_tasks().any(is_cancelled));
    let _in_time = tokio::time::timeout(CLEAN_UP_MAX, cleaned_up).await.is_ok();
    let mut reply = node_reply(controller, &request.node)?;
    let state = controller.state();
    reply.tasks.retain(|id| !state.tasks.get(&TaskId(*id)).is_some_and(is_cancelled));
    Ok(reply)
}

pub fn node_reply(controller: &Controller, name: &str) -> Result<v1::NodeReply, Error> {
    let node = find_node(controller, name)?;
    let state = controller.state();
    let tasks = state.active_tasks().filter(|task| task.source == Some(node.id));
    let tasks = tasks.map(|task| task.id.0).collect();
    let observed = controller.observed();
    let node = view::node(&state, &observed, &controller.timing, controller.clock.now_ms(), &node);
    drop(observed);
    Ok(v1::NodeReply { node: Some(with_jail(controller, node)), tasks, warnings: Vec::new() })
}

fn with_jail(controller: &Controller, node: v1::Node) -> v1::Node {
    let jail = controller.inventory.lock().jails.get(&NodeId(node.id)).cloned();
    v1::Node { jail: jail.unwrap_or_default(), ..node }
}

pub async fn confirm_node_down(
    controller: &Controller,
    _: &Requester,
    request: v1::NodeRequest,
    who: String,
) -> Result<v1::NodeReply, Error> {
    let node = find_node(controller, &request.node)?;
    if request.confirm != node.name {
        return Err(Error::invalid(format!(
            "type the node's name, {}, to confirm that it is down; you typed `{}`",
            node.name, request.confirm
        )));
    }
    commit(controller, Change::ConfirmDown { node: node.id, who }).await?;
    node_reply(controller, &node.name)
}

pub async fn unquarantine_node(
    controller: &Controller,
    _: &Requester,
    request: v1::NodeRequest,
    by: String,
) -> Result<v1::NodeReply, Error> {
    let node = find_node(controller, &request.node)?.id;
    commit(controller, Change::LiftQuarantine { node, by }).await?;
    node_reply(controller, &request.node)
}
